"""Follows the site that writes: moment after moment, each whole before it is seen.

One pass: the other site marks a moment in all its shards; what changed in each since the last one
comes over and is staged in the same shard here, after its chunks were stored; when all is there the
root group says so, and from then on the moment will be shown, whoever leads; readers wait while the
shards go over to it.

A pass that was interrupted leaves what it staged: of a shard that was through, the next one brings
only what changed since (`_staged`). So it is when data was collected at the other site before it
could come: whatever had it has changed, and comes with the next moment.

Until a moment is shown no garbage is condemned: nothing seen refers to what was stored for it.

A site that runs out of space gives up what it staged, so that garbage is collected, and tries again
at growing intervals; see also `space`. A pause cancels the pass, and keeps what it staged.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import TypeVar

import msgspec
import structlog
import trio

from cfs.core import levels
from cfs.core.api import root
from cfs.core.api.site import GetSite, Introduce, Moment, Site, TakeMoment
from cfs.core.api.snapshots import Stage
from cfs.core.errors import (
    CfsError,
    Condemned,
    Corrupt,
    DeadlineExceeded,
    NoSpace,
    NotFound,
    Refused,
    Retryable,
    Unavailable,
)
from cfs.core.ids import ShardId, group_of
from cfs.core.meta import commands as shard_commands
from cfs.core.root import commands, rounds
from cfs.core.root.machine import read_secret
from cfs.core.root.nodes import read_settings
from cfs.core.root.records import Phase, get_counters
from cfs.core.root.replication import read_replication
from cfs.core.root.sites import SECRET_FOLLOWS, SiteRecord, SiteRole, is_new, read_site
from cfs.fs.meta.state.moment import GONE
from cfs.fs.meta.state.snapshot import records_of
from cfs.fs.root.all_shards import AllShards, repeat
from cfs.fs.root.commands import s3
from cfs.fs.root.health.exposure import rate_limit
from cfs.fs.root.jobs.pace import Pace
from cfs.fs.root.jobs.progress import amount
from cfs.fs.root.keys.vault import Vault
from cfs.fs.root.replica import RootReplica
from cfs.fs.root.segments.relocator import Relocator
from cfs.fs.root.segments.rewriter import DataPath
from cfs.fs.root.segments.sweep import Shards
from cfs.fs.root.sites import space
from cfs.fs.root.sites.chunks import Chunks, Metered, Records, batches
from cfs.fs.root.sites.link import Connect, Incoming, Link
from cfs.fs.root.sites.standing import Standing
from cfs.fs.root.workers import Worker
from cfs.net.tasks import open_tasks

_LOG = structlog.get_logger()

RETRY_S = 2.0
LOOK_S = 0.5
WATCH_S = 2.0
"""How often a pass asks the primary whether it has paused or throttled replication."""
KEEP_OPEN_S = 30.0
"""How often the primary is told to keep a stream of records open while their data is copied."""
FULL_RETRY_S = 5.0
FULL_RETRY_S_MAX = 300.0
"""A full site waits twice as long after each attempt; garbage is collected meanwhile."""
COMMAND_S = 30.0
TRIES = 5
PATIENCE_S = 100.0
"""Less than the other site keeps a stream that nobody asks of."""
T = TypeVar("T")


class Paused(Refused):
    """An operator of one of the sites has paused replication."""


class Follower:
    """The root leader's agent of a site that follows."""

    def __init__(
        self, *, replica: RootReplica, shards: Shards, all_shards: AllShards, vault: Vault,
        connect: Connect, data: DataPath, worker: Worker, invite: Callable[[], Awaitable[str]],
        standing: Standing, room: Callable[[], int | None],
        raise_level: Callable[[], Awaitable[object]] | None = None,
    ) -> None:  # fmt: skip
        """`invite` makes an invitation to this site; `room`: see `_fits`.

        `raise_level` does what `cfs admin upgrade finish` does.
        """
        self._raise_level = raise_level
        self._standing = standing
        self._room = room
        self._all = all_shards
        self._replica = replica
        self._shards = shards
        self._vault = vault
        self._connect = connect
        self._data = data
        self._worker = worker
        self._invite = invite
        self.busy = False
        """What is stored now is referred to later: no garbage is to be condemned."""
        self._passing = trio.Lock()
        """Held by whoever brings a moment here, or takes over."""
        self._pass = trio.CancelScope()
        self._base = 0, 0
        """Term and moment that this site had when it staged something."""
        self._staged: dict[int, int] = {}
        """By shard: the moment up to which everything is staged."""
        self._lacking: dict[int, set[bytes]] = {}
        """By shard: keys of pages whose data was gone at the other site."""

        self._number = 0
        """Of the pass."""
        self._unreadable: dict[int, set[bytes]] = {}
        """By shard: keys of pages whose data the other site cannot read itself."""
        self._retry_s = FULL_RETRY_S
        """While this site is full: the interval between attempts."""
        self._woken = False
        self._deciding = trio.Lock()
        """Held from the last check for a pause until the decision to show a moment is logged."""
        self._pace: Pace | None = None
        """Outlasts a pass, so that the next one makes up for a burst."""
        self._urgent = False
        """The pass is the last one of a failover."""

    def wake(self) -> None:
        """Begin the next pass now."""
        self._woken = True

    async def settle(self) -> None:
        """Return once a pause that was just recorded is in force: nothing new is shown later."""
        async with self._deciding:
            pass
        known = self._standing.known
        with trio.move_on_after(COMMAND_S):
            while known is not None and known.showing:
                await trio.sleep(LOOK_S)
                known = self._standing.known

    async def begin(self) -> None:
        """Follow from the start, in a cluster that was made for it."""
        state = self._replica.state
        while is_new(state):
            try:
                peer = read_secret(state, SECRET_FOLLOWS).decode()
            except NotFound:
                return
            try:
                await self._replica.require().rise(levels.SITES)
                await self._replica.propose(commands.SetLevel(level=levels.SITES))
                record = SiteRecord(role=SiteRole.FOLLOWS, peer=peer)
                await self._standing.change(None, record)
            except Retryable:
                await trio.sleep(RETRY_S)

    @asynccontextmanager
    async def undisturbed(self) -> AsyncIterator[None]:
        """Let no moment come meanwhile; one on its way is given up."""
        self._pass.cancel()
        async with self._passing:
            yield

    async def run(self) -> None:
        """Follow until cancelled."""
        self.busy = True  # until it is known that nothing is half-way
        self._staged.clear()  # another leader may have staged something since
        self._lacking.clear()
        try:
            await self._follow()
        finally:
            self.busy = self._standing.observed.full = False
            self._report("")

    async def _follow(self) -> None:
        while True:
            if not self._follows():  # what it keeps is merged first
                self.busy = False
                await trio.sleep(LOOK_S)
                continue
            failed = self._woken = False
            try:
                with trio.CancelScope() as self._pass:
                    await self._look_over()
                failed = self._pass.cancelled_caught  # perhaps half-way through showing a moment
                self._report("")
            except Paused:
                self._report("")
                self._worker.state = "paused"
                self.busy = self.busy and (self._has_progress() or not self._has_copy())
                await trio.sleep(WATCH_S)
                continue
            except NoSpace:
                with trio.CancelScope() as self._pass:
                    await self._wait_for_space()
                continue
            except CfsError as error:
                self._standing.observed.peer = None
                self._report(str(error))
                _LOG.info("site_pass_failed", error=str(error))
                failed = not isinstance(error, Refused | Corrupt)  # those last
            self._worker.state = "idle"
            await self._pause(trio.current_time(), failed=failed)

    def _report(self, trouble: str) -> None:
        """Show why replication makes no progress, at both sites; empty: it does."""
        self._worker.last_error = self._standing.observed.trouble = trouble

    def _has_copy(self) -> bool:
        known = self._standing.known
        return known is not None and bool(known.moment)

    def _has_progress(self) -> bool:
        """Tell whether an interrupted pass has stored something that the next one can use."""
        known = self._standing.known
        return known is not None and self._base == (known.term, known.moment)

    def _check_pause(self) -> None:
        """Raise Paused if either site has paused replication."""
        state = self._standing.replication()
        if state is not None and state.paused_at:
            where = " and ".join(state.paused_at)
            raise Paused(f"replication is paused at {where}; cfs site resume continues it")

    async def _look_over(self) -> None:
        async with self._passing:
            if self._follows():
                await self.finish()
        async with self._connect() as link:
            there = await self._hear(link)
            self._check_pause()
            if not there.can_call:  # for the day when it follows
                invitation = await self._invite()
                await link.ask("site.introduce", Introduce(invitation=invitation))
            await self._match_level(link)
            async with open_tasks() as nursery:
                nursery.start_soon(self._listen, link)
                await self.pass_over(link, there)
                nursery.cancel_scope.cancel()

    async def _hear(self, link: Link) -> Site:
        there: Site = await link.ask("site.state", GetSite())
        self._standing.observed.peer = there
        return there

    async def _listen(self, link: Link) -> None:
        """Learn of the primary's pause and rate limit during a long pass."""
        while True:
            await trio.sleep(WATCH_S)
            with suppress(CfsError):  # the pass meets and reports the same error
                await self._hear(link)

    # --- out of space

    async def _wait_for_space(self) -> None:
        """Report that this site is full, free what can be freed, and wait for the next attempt."""
        observed = self._standing.observed
        again = observed.full  # the first time, collecting garbage may be enough
        self._retry_s = min(2 * self._retry_s, FULL_RETRY_S_MAX) if again else FULL_RETRY_S
        observed.full = True
        self._report("")
        self._worker.state = "full"
        _LOG.warning("site_full", retry_s=self._retry_s)
        until, fitted = trio.current_time() + self._retry_s, None
        while trio.current_time() < until and not self._woken and self._follows():
            try:
                async with self._passing:
                    await self.finish()
                    if self.busy:
                        await self._unstage()
                    self._check_pause()
                    async with self._connect() as link:
                        fits = await space.stored_bytes(link) <= (self._room() or 0)
                        freed = again and fits and not fitted and await self._evict(link)
                if freed or (fits and fitted is False):
                    self._retry_s = FULL_RETRY_S
                    until = trio.current_time() + FULL_RETRY_S
                fitted = fits
            except CfsError as error:
                self._report(str(error))
            await trio.sleep(FULL_RETRY_S)

    async def _evict(self, link: Link) -> bool:
        """Release data that the primary has deleted, if allowed; tell whether there was any."""
        known = self._known()
        if not known.moment or not space.may_evict(self._replica):
            return False
        self.busy = True
        taken = await self._take(link, known)
        before = read_replication(self._replica.state).evicted_moment
        await self._replica.propose(commands.SetReplication(evicted_moment=known.moment))
        released = await space.evict(
            link, self._shards, shard_count=taken.shard_count, mark=taken.number,
            since=known.moment, number=self._begin_pass(),
        )  # fmt: skip
        if released:
            text = f"out of space: released the data of files that {known.peer} has deleted"
            await self._replica.propose(commands.NoteEvent(kind="site", text=text))
        else:
            await self._replica.propose(commands.SetReplication(evicted_moment=before))
        await self._unstage()
        return bool(released)

    async def _unstage(self) -> None:
        """Give up everything that is staged, so that garbage can be collected."""
        self._base = 0, 0
        await self._all.repeat(
            shard_commands.Unstage(number=self._begin_pass()), timeout_s=COMMAND_S
        )
        self.busy = False

    # --- a pass

    async def _match_level(self, link: Link) -> None:
        """Raise a secondary that holds no data yet to the feature level of its primary.

        Once it holds data, giving up the way back to older software is the operator's decision.
        """
        known, wanted = self._known(), levels.of_records(link.map.level)
        is_empty = not known.moment and known.term == 1
        if not is_empty or not self._replica.require().level < wanted == levels.newest():
            return
        if self._raise_level is not None:
            try:
                await self._raise_level()
            except Refused as error:  # as a rule, a node that is still starting
                raise Unavailable(f"{link.map.name} is at level {wanted}; {error}") from error

    async def _pause(self, began: float, *, failed: bool) -> None:
        """Wait for the next pass, by the period that is set by then."""
        while True:
            period_s = RETRY_S if failed else read_settings(self._replica.state).site_period_s
            left_s = began + period_s - trio.current_time()
            if left_s <= 0 or self._woken:
                return
            await trio.sleep(min(left_s, LOOK_S))

    async def pass_over(self, link: Link, there: Site) -> None:
        """Bring the next moment here and show it."""
        async with self._passing:
            if not self._follows():  # it took over meanwhile
                return
            known = self._known()
            if there.role != SiteRole.WRITES:
                name = self._replica.cluster().name
                raise Refused(
                    f"neither {there.name} nor {name} writes: a change of roles was interrupted; "
                    "run cfs failover again, for whichever is to write"
                )
            if known.handed not in (0, there.moment):
                await self._standing.change(known, msgspec.structs.replace(
                    known, role=SiteRole.ASIDE, term=there.term, handed=0
                ))  # fmt: skip
                raise Refused(
                    f"{there.name} went on without what this site had handed over: run cfs "
                    f"failback at {there.name}"
                )
            if there.term > known.term:  # a takeover that was undone: the next one is to count more
                newer = msgspec.structs.replace(known, term=there.term)
                known = await self._standing.change(known, newer)
            await self.bring(link, None)

    async def bring(self, link: Link, given: Moment | None) -> SiteRecord:
        """Bring the next moment here, or the one given, for whom nothing disturbs.

        A given moment is the last of a primary that has stopped for a failover. Writers wait for
        it, so neither a pause nor the rate limit holds it up.
        """
        self._urgent = given is not None
        self.busy = True  # as long as something is staged and not shown
        await self.finish()
        if not self._urgent:
            self._check_pause()
        self._begin_pass()
        await self._garbage_rests()
        known = self._known()
        asked_ms = self._replica.now_ms()
        await self._fits(link, known)  # before the other site marks anything for us
        taken = given or await self._take(link, known)
        await self._keys(link)
        came = await self._stage_all(link, taken, known)
        if any(self._lacking.values()):
            raise Unavailable("some data was collected while it was on its way: the next moment "
                              "brings what took its place")  # fmt: skip
        async with self._deciding:
            if not self._urgent:
                self._check_pause()
            await self._standing.change(known, msgspec.structs.replace(
                known, showing=taken.number, moment_ms=asked_ms, handed=0
            ))  # fmt: skip
        await self._mirror(taken)
        shown = await self.finish()
        self.busy = self._standing.observed.full = False
        _LOG.info("moment_shown", number=taken.number, records=came.records, data=came.carried)
        self._worker.progress = (
            f"{came.records} records and {came.carried} bytes of data came with the last moment"
        )
        return shown

    def _begin_pass(self) -> int:
        """Give what is sent to the shards from now on a number; see `mirror_commands`.

        What a leader that is gone has sent, or a pass that was given up, may be on its way still.
        """
        self._number = max(self._number, self._replica.require().term << 32) + 1
        return self._number

    def _follows(self) -> bool:
        known = read_site(self._replica.state)
        return known is not None and known.role == SiteRole.FOLLOWS

    def _known(self) -> SiteRecord:
        known = self._standing.known
        if known is None or known.role != SiteRole.FOLLOWS:
            raise Refused("this site follows no other")
        return known

    async def _fits(self, link: Link, known: SiteRecord) -> None:
        """Raise Refused for a moment that this site cannot have, saying what to do."""
        here, there = self._replica.cluster(), link.map
        if there.shard_count != here.shard_count:
            raise Refused(
                f"{there.name} has {there.shard_count} shards, {here.name} {here.shard_count}: "
                f"make {here.name} anew with an invitation of {there.name}"
            )
        level = self._replica.require().level
        if levels.of_records(there.level) > level:
            raise Refused(
                f"{there.name} is at level {there.level}, {here.name} at {level}: upgrade every "
                f"node of {here.name}, then run cfs admin upgrade finish there"
            )
        room = None if known.moment else self._room()
        if room is None:
            return
        needed = await space.stored_bytes(link)
        if needed > room:
            raise Refused(
                f"{there.name} has {amount(needed)} of data, and {here.name} has room for "
                f"{amount(room)}: add storage nodes or disks to {here.name}"
            )

    async def _take(self, link: Link, known: SiteRecord) -> Moment:
        self._worker.state = "asking"
        request = TakeMoment(shown=known.moment)
        taken: Moment = await link.ask("site.moment", request, timeout_s=30)
        return taken

    async def _keys(self, link: Link) -> None:
        """Have every volume key that the other site has, and its keys and buckets of S3."""
        reply = await self.take_volume_keys(link)
        state = self._replica.state
        if reply.access is not None and reply.access != s3.read_access(self._vault, state):
            await s3.write_access(self._vault, self._replica, reply.access)

    async def take_volume_keys(self, link: Link) -> root.GetVolumeKeysReply:
        """Have every volume key that the other site has.

        A version is one key at both: only one of two sites makes new ones at a time.
        """
        reply: root.GetVolumeKeysReply = await link.ask(
            "root.keys", root.GetVolumeKeys(access=True)
        )
        have = get_counters(self._replica.state).key_version
        for version in range(have + 1, link.map.key_version + 1):
            if version in reply.keys:
                blob = self._vault.wrap_volume_key(version, reply.keys[version])
            else:
                blob = self._vault.new_volume_key(version)  # it was retired there: nothing needs it
            await self._replica.propose(commands.AddVolumeKey(version=version, blob=blob))
        return reply

    async def _garbage_rests(self) -> None:
        """Wait until no round is about to delete what a pass might refer to."""
        while any(  # noqa: ASYNC110 - the root group's state
            r.phase in (Phase.CONDEMNING, Phase.WITHDRAWING)
            for r in rounds.read_rounds(self._replica.state)
        ):
            await trio.sleep(0.1)

    # --- bringing

    async def _stage_all(self, link: Link, taken: Moment, known: SiteRecord) -> Chunks:
        self._worker.state = "bringing"
        count = self._replica.cluster().shard_count
        _, uploader, ready = self._data
        await ready()
        reader = Metered(link.fragments, self._spend)
        there = Relocator(shards=self._shards, data=DataPath(reader, uploader, ready))
        chunks = Chunks(there, uploader)
        if self._base != (known.term, known.moment):  # what was staged is gone
            self._base = known.term, known.moment
            self._staged.clear()
            self._lacking.clear()
        for shard in range(count):
            self._worker.progress = f"shard {shard + 1} of {count}"
            if self._staged.get(shard) != taken.number:
                await self._stage_shard(link, shard, taken.number, known.moment, chunks)
        return chunks

    def _rate(self) -> int:
        """Return the rate limit. Raises Paused, which ends a wait for it."""
        if self._urgent:
            return 0
        self._check_pause()
        return rate_limit(self._replica.state, self._standing.observed)

    async def _spend(self, count: int) -> None:
        self._pace = self._pace or Pace(self._rate, lambda: False)
        await self._pace.spend(count)
        self._standing.observed.received_bytes += count

    async def _stage_shard(
        self, link: Link, shard: int, number: int, since: int, chunks: Chunks
    ) -> None:
        """Stage what a shard had at a moment: what changed since the last one staged, or shown."""
        group = group_of(ShardId(shard))
        begun, lacking = self._staged.get(shard), set(self._lacking.get(shard, ()))
        stream = await link.export(group, number, begun or since)
        anew = stream.whole or begun is None
        if anew:
            self._staged.pop(shard, None)
            lacking = set()
            command = shard_commands.Unstage(number=self._number)
            await repeat(self._shards, group, command, timeout_s=COMMAND_S)
        chunks.lacking, chunks.unreadable = set(), self._unreadable.setdefault(shard, set())
        async with _kept_open(stream):
            while (piece := await self._patiently(stream.next)) is not None:
                await self._spend(len(piece))
                records = [
                    (key, b"" if value == GONE else value[1:]) for key, value in records_of(piece)
                ]
                lacking.difference_update(key for key, _ in records)
                await self._stage(group, records, chunks, anew=anew, whole=anew and stream.whole)
                anew = False
        if lacking:
            self._staged.pop(shard, None)
            self._unreadable[shard] |= lacking  # the next pass comes without
            raise Corrupt("data of some files cannot be read at the other site: cfs admin scrub "
                          "there names them")  # fmt: skip
        self._staged[shard], self._lacking[shard] = number, chunks.lacking

    async def _stage(
        self, group: int, records: Records, chunks: Chunks, *, anew: bool, whole: bool
    ) -> None:
        """Store the data of some records, and stage them."""
        for _ in range(TRIES):
            settled = await self._patiently(partial(chunks.settle, records))
            try:
                for batch in batches(settled):
                    command = shard_commands.Stage(
                        records=tuple(batch), anew=anew, whole=whole, number=self._number
                    )
                    await self._shards.command(group, command, timeout_s=COMMAND_S)
                    anew = whole = False
            except Condemned as error:
                chunks.forget(error.detail.get("segments", ()))
            else:
                return
        raise Unavailable("chunks are collected as fast as they come: try again")

    async def _patiently(self, act: Callable[[], Awaitable[T]]) -> T:
        """Do a part of a pass; do it again for a while when the other site is out of reach."""
        limit = trio.current_time() + PATIENCE_S
        while True:
            try:
                done = await act()
            except (Retryable, DeadlineExceeded) as error:
                if trio.current_time() > limit:
                    raise
                self._report(str(error))
                await trio.sleep(RETRY_S)
            else:
                self._report("")
                return done

    async def _mirror(self, taken: Moment) -> None:
        await self._replica.propose(
            commands.Mirror(
                records=taken.records, next_snapshot=taken.next_snapshot,
                quota_version=taken.quota_version, quota_base=taken.quota_base,
            )
        )  # fmt: skip

    # --- showing

    async def finish(self) -> SiteRecord:
        """Show the moment that is all here, if there is one.

        Where that fails readers wait for the next time: some of it may be seen.
        """
        known = self._known()
        if not known.showing:
            return known
        self._worker.state = "showing"
        async with self._standing.switching():
            await self._all.stage(known.showing, Stage.HIDE, timeout_s=COMMAND_S)
            command = shard_commands.Show(number=self._begin_pass())
            await self._all.repeat(command, timeout_s=COMMAND_S)
        shown = msgspec.structs.replace(
            known, moment=known.showing, showing=0, arrived_ms=self._replica.now_ms()
        )
        await self._standing.change(known, shown)
        with trio.CancelScope(shield=True), suppress(CfsError):
            await self._all.stage(known.showing, Stage.SEEN, timeout_s=COMMAND_S)
        return shown


@asynccontextmanager
async def _kept_open(stream: Incoming) -> AsyncIterator[None]:
    """Keep the primary from closing a stream as idle: the data of one piece can take hours."""

    async def remind() -> None:
        while True:
            await trio.sleep(KEEP_OPEN_S)
            with suppress(CfsError):  # asking for the next piece meets the same error
                await stream.keep_open()

    async with open_tasks() as nursery:
        nursery.start_soon(remind)
        yield
        nursery.cancel_scope.cancel()
