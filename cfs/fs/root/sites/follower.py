"""Replication at the secondary site: fetches the primary's changes and applies them atomically.

In one pass, the primary marks a recovery point in all its shards. Each shard's changes since the
previous point are transferred and, after their chunks are stored, staged in the same shard here.
When everything is staged, the root group records that, and from then on any leader will publish the
recovery point. Readers wait while the shards switch to it.

An interrupted pass keeps its staged records, so the next pass fetches only the rest and any newer
changes (`checkpoints`). The same applies when the primary collects data before it is copied: the
records that referred to it have changed, and arrive with the next recovery point.

No garbage is condemned until the recovery point is published, because no visible record refers to
its new data yet.

A site that runs out of space discards its staged records, so that garbage is collected, and retries
at growing intervals; see also `space`. A pause cancels the pass and keeps the staged records.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from functools import partial
from typing import TypeVar

import msgspec
import trio

from cfs.core import levels
from cfs.core.api import root
from cfs.core.api.chunks import FileRange, FindUsers
from cfs.core.api.methods import (
    ROOT_KEYS,
    ROOT_RULES,
    SITE_INTRODUCE,
    SITE_MOMENT,
    SITE_STATE,
    SITE_USERS,
)
from cfs.core.api.notifications import GetRules
from cfs.core.api.site import CreateRecoveryPoint, GetSite, Introduce, RecoveryPoint, Site
from cfs.core.api.snapshots import Stage
from cfs.core.errors import (
    CfsError,
    Condemned,
    Corrupt,
    NoSpace,
    NotFound,
    Refused,
    Retryable,
    Unavailable,
)
from cfs.core.ids import ShardId, group_of
from cfs.core.meta import commands as shard_commands
from cfs.core.place import classes
from cfs.core.root import commands, rounds, sites
from cfs.core.root.machine import read_secret
from cfs.core.root.records import Phase, get_counters
from cfs.core.root.replication import read_replication
from cfs.core.root.settings import read_settings
from cfs.core.root.sites import SECRET_FOLLOWS, SiteRecord, SiteRole, is_new, read_site
from cfs.fs.data.segment_reader import SegmentReader
from cfs.fs.meta.state.recovery_point import DELETED
from cfs.fs.meta.state.snapshot import records_of
from cfs.fs.root.access import nfs, s3, smb
from cfs.fs.root.cluster.health.replication_lag import rate_limit
from cfs.fs.root.notifications.subscriptions import SUBSCRIPTIONS
from cfs.fs.root.runtime.all_shards import AllShards, repeat
from cfs.fs.root.runtime.jobs.pace import Pace
from cfs.fs.root.runtime.jobs.progress import amount
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Shards
from cfs.fs.root.runtime.tables import Stored
from cfs.fs.root.runtime.vault import Vault
from cfs.fs.root.sites import event_texts as texts
from cfs.fs.root.sites import space, volume_sync
from cfs.fs.root.sites.checkpoints import Checkpoints
from cfs.fs.root.sites.chunks import READS_MAX, Chunks, Losses, Metered, Records, Transfers, batches
from cfs.fs.root.sites.link import Connect, Incoming, Link
from cfs.fs.root.sites.missing import MissingData
from cfs.fs.root.sites.state import SiteState
from cfs.fs.root.storage.classes import kinds
from cfs.fs.root.storage.segments.locator import Locator
from cfs.fs.root.storage.segments.rewriter import DataPath
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.retry import retry
from cfs.net.tasks import open_tasks, run_until_error
from cfs.net.workers import Worker

RETRY_S = 2.0
POLL_S = 0.5
WATCH_S = 2.0
"""How often a running replication pass asks the primary whether it is paused or throttled."""
KEEP_OPEN_S = 30.0
"""Keepalive interval for the primary site's metadata stream while its file data is being copied."""
FULL_RETRY_S = 5.0
FULL_RETRY_S_MAX = 300.0
"""The maximum retry delay of replication at a secondary site that is out of space.

The delay doubles after each attempt; garbage is collected meanwhile.
"""
BLOCKED_S = 10.0
"""How long a pass receives nothing while this site lacks disks, before it names that cause."""
COMMAND_S = 30.0
TRIES = 5
SHARDS_AT_ONCE = 8
"""The number of shards whose changes are fetched concurrently, to share the round trips.

A full copy takes one shard at a time, because the primary spools each open stream to its disk.
"""
RETRY_TIMEOUT_S = 100.0
"""How long a failed step of replication between sites is retried.

This is below the primary's timeout for an idle stream.
"""
T = TypeVar("T")


class Paused(Refused):
    """An operator of one of the sites has paused replication."""


class TooFewDisks(Refused):
    """This site has too few working disks to store what it receives."""


class Follower:
    """Replicates from the primary site; runs on the secondary's root Raft leader."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        shards: Shards,
        all_shards: AllShards,
        vault: Vault,
        connect: Connect,
        data: DataPath,
        worker: Worker,
        invite: Callable[[], Awaitable[str]],
        site_state: SiteState,
        capacity: Callable[[], int | None],
        locator: Locator,
        missing: MissingData,
        raise_level: Callable[[int], Awaitable[object]] | None = None,
        match_shards: Callable[[int], Awaitable[None]] | None = None,
        lacks_disks: Callable[[], bool] = lambda: False,
        receiving: Callable[[Site | None], AbstractAsyncContextManager[object]] = nullcontext,
    ) -> None:
        """Create the worker that replicates from the primary site.

        `invite` creates an invitation to this site, `capacity` returns its size (see `_fits`),
        and `raise_level` runs `cfs admin upgrade finish`. `match_shards` is `ShardGrowth.match`.
        `lacks_disks` returns whether storing data may wait for a disk. `receiving` is
        `Overruling.receiving`.
        """
        self._receiving = receiving
        self._lacks_disks = lacks_disks
        self._raise_level = raise_level
        self._match_shards = match_shards
        self._site_state = site_state
        self._capacity = capacity
        self._all = all_shards
        self._replica = replica
        self._shards = shards
        self._vault = vault
        self._connect = connect
        self._data = data
        self._worker = worker
        self._invite = invite
        self.busy = False
        """Whether garbage collection must wait, as newly replicated data is not referenced yet."""
        self._pass_lock = trio.Lock()
        """The lock held during a replication pass or a failover."""
        self._pass = trio.CancelScope()
        self._checkpoints = Checkpoints(replica, shards)
        self._number = 0
        """The sequence number of the current pass of replication from the primary site."""
        self._locator = locator
        self._missing = missing
        self._losses = Losses()
        self._retry_s = FULL_RETRY_S
        """The interval between replication attempts while this site is out of space."""
        self._woken = False
        self._primary_classes: list[str] = []
        self._deciding = trio.Lock()
        """The lock that keeps a replication pause from racing with applying received changes.

        It is held from the last pause check until the decision to publish is logged.
        """
        self._pace: Pace | None = None
        """The rate limiter of replication between sites.

        It is kept across passes so that a burst is paid for later.
        """
        self._received = (0, 0)
        """The site's term at the last recovery point that the primary served, and that point."""
        self._urgent = False
        """Whether the current replication pass is the final one of a failover."""

    def lacking_classes(self) -> list[Problem]:
        """Report the primary's storage classes that this site lacks, also after its promotion."""
        site = self._site_state.record
        if site is None or (site.role == SiteRole.WRITES and not site.common):
            return []
        own = {each.name for each in self._replica.cluster().classes if not each.closed}
        return [
            Problem(
                kinds.CLASS_UNUSABLE,
                f"{site.peer} has the storage class {name}, which this site lacks, so such data is "
                f"in the default class here: run cfs class create {name}",
            )
            for name in self._primary_classes
            if name not in own
        ]

    def wake(self) -> None:
        """Begin the next replication pass now."""
        self._woken = True

    async def settle(self) -> None:
        """After a replication pause, wait until no more of the primary's changes can be applied."""
        async with self._deciding:
            pass
        site = self._site_state.record
        with trio.move_on_after(COMMAND_S):
            while site is not None and site.showing:
                await trio.sleep(POLL_S)
                site = self._site_state.record

    async def begin(self) -> None:
        """Store the initial replication state of a cluster that was created as a secondary site."""
        state = self._replica.state
        while is_new(state):
            try:
                peer = read_secret(state, SECRET_FOLLOWS).decode()
            except NotFound:
                return
            try:
                await self._replica.require().raise_level(levels.SITES)
                await self._replica.propose(commands.SetLevel(level=levels.SITES))
                record = SiteRecord(role=SiteRole.FOLLOWS, peer=peer)
                await self._site_state.change(None, record)
            except Retryable:
                await trio.sleep(RETRY_S)

    @asynccontextmanager
    async def suspended(self) -> AsyncIterator[None]:
        """Cancel the current replication pass and block new ones for the duration of a block."""
        self._pass.cancel()
        async with self._pass_lock:
            yield

    async def run(self) -> None:
        """Replicate from the primary until cancelled."""
        self.busy = True  # until it is clear that no pass is unfinished
        self._checkpoints.reset()  # another leader may have staged something since
        try:
            await self._follow()
        finally:
            self.busy = self._site_state.observed.full = False
            self._site_state.observed.missing_bytes, self._losses = 0, Losses()
            self._worker.state, self._worker.progress = "idle", ""
            self._report("")

    async def _follow(self) -> None:
        while True:
            if not self._is_secondary():  # a diverged site waits for the failback
                self.busy = False
                await trio.sleep(POLL_S)
                continue
            failed = self._woken = False
            try:
                with trio.CancelScope() as self._pass:
                    await self._run_pass()
                failed = self._pass.cancelled_caught  # possibly while publishing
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
                self._site_state.observed.peer = None
                self._report(str(error))
                LOG.info("site_pass_failed", error=str(error))
                failed = not isinstance(error, Refused | Corrupt)  # those errors persist
            self._worker.state = "idle"
            await self._pause(trio.current_time(), failed=failed)

    def _report(self, trouble: str) -> None:
        """Report to both sites why replication is stalled; an empty string clears the report."""
        self._worker.last_error = self._site_state.observed.trouble = trouble

    def _has_copy(self) -> bool:
        site = self._site_state.record
        return site is not None and bool(site.moment)

    def _has_progress(self) -> bool:
        """Return whether an interrupted replication pass stored data that the next can reuse."""
        site = self._site_state.record
        return site is not None and self._checkpoints.begun(site)

    def _check_pause(self) -> None:
        """Raise Paused if either site has paused replication."""
        state = self._site_state.replication()
        if state is not None and state.paused_at:
            where = " and ".join(state.paused_at)
            raise Paused(f"replication is paused at {where}; cfs site resume continues it")

    async def _run_pass(self) -> None:
        async with self._pass_lock:
            if self._is_secondary():
                await self.finish()
                await self._missing.count()
        async with self._connect() as link:
            remote = await self._fetch_peer_state(link)
            self._check_pause()
            if not remote.can_call:  # the primary needs a link to this site after a failover
                shown = self._require_secondary().moment
                request = Introduce(invitation=await self._invite(), shown=shown)
                await link.call(SITE_INTRODUCE, request)
            await self._match_level(link)
            async with open_tasks() as nursery:
                nursery.start_soon(self._watch_peer, link)
                await self.replicate_once(link, remote)
                nursery.cancel_scope.cancel()

    async def _fetch_peer_state(self, link: Link) -> Site:
        remote: Site = await link.call(SITE_STATE, GetSite())
        self._site_state.observed.peer = remote
        self._primary_classes = [each.name for each in link.map.classes if not each.closed]
        return remote

    async def _watch_peer(self, link: Link) -> None:
        """Learn of the primary's pause and rate limit during a long replication pass."""
        await run_periodically(
            lambda: self._fetch_peer_state(link),
            WATCH_S,
            wait_first=True,
            failure_event="site_state_not_fetched",
        )

    # --- out of space

    async def _wait_for_space(self) -> None:
        """Report that the secondary site is full, try to free space, and wait before retrying."""
        observed = self._site_state.observed
        again = observed.full  # the first time, collecting garbage may be enough
        self._retry_s = min(2 * self._retry_s, FULL_RETRY_S_MAX) if again else FULL_RETRY_S
        observed.full = True
        self._report("")
        self._worker.state = "full"
        LOG.warning("site_full", retry_s=self._retry_s)
        until, fitted = trio.current_time() + self._retry_s, None
        while trio.current_time() < until and not self._woken and self._is_secondary():
            try:
                async with self._pass_lock:
                    await self.finish()
                    if self.busy:
                        await self._unstage()
                    self._check_pause()
                    async with self._connect() as link:
                        fits = await space.stored_bytes(link) <= (self._capacity() or 0)
                        freed = again and fits and not fitted and await self._evict(link)
                if freed or (fits and fitted is False):
                    self._retry_s = FULL_RETRY_S
                    until = trio.current_time() + FULL_RETRY_S
                fitted = fits
            except CfsError as error:
                self._report(str(error))
            await trio.sleep(FULL_RETRY_S)

    async def _evict(self, link: Link) -> bool:
        """Free space at a full secondary site by dropping data that the primary has deleted.

        This happens only if allowed. Returns whether there was any such data.
        """
        site = self._require_secondary()
        if not site.moment or not space.may_evict(self._replica):
            return False
        require_history(await self._fetch_peer_state(link), site, self._replica.cluster().name)
        self.busy = True
        point = await self._request_point(link, site)
        await self._follow_shards(point)
        before = read_replication(self._replica.state).evicted_moment
        await self._replica.propose(commands.SetReplication(evicted_moment=site.moment))
        released = await space.evict(
            link,
            self._shards,
            shard_count=point.shard_count,
            mark=point.number,
            since=site.moment,
            number=self._begin_pass(),
        )
        if released:
            await self._replica.note(texts.SPACE_RELEASED(site.peer))
        else:
            await self._replica.propose(commands.SetReplication(evicted_moment=before))
        await self._unstage()
        return bool(released)

    async def _unstage(self) -> None:
        """Discard all unapplied updates from the primary, so that garbage can be collected."""
        self._checkpoints.reset()
        await self._all.repeat(
            shard_commands.Unstage(number=self._begin_pass()), timeout_s=COMMAND_S
        )
        self.busy = False

    # --- a pass

    async def _match_level(self, link: Link) -> None:
        """Raise a secondary that holds no data yet to the feature level of its primary.

        Once it holds data, giving up the way back to older software is the operator's decision.
        """
        site, wanted = self._require_secondary(), levels.of_records(link.map.level)
        is_empty = not site.moment and site.term == 1
        if not is_empty or not self._replica.require().level < wanted <= levels.newest():
            return
        if self._raise_level is not None:
            try:
                await self._raise_level(wanted)
            except Refused as error:  # usually a node that is still starting
                raise Unavailable(
                    f"{link.map.name} is at feature level {wanted}; {error}"
                ) from error

    async def _pause(self, began: float, *, failed: bool) -> None:
        """Sleep until the next replication pass is due, even if its period changes meanwhile."""
        while True:
            period_s = RETRY_S if failed else read_settings(self._replica.state).site_period_s
            left_s = began + period_s - trio.current_time()
            if left_s <= 0 or self._woken:
                return
            await trio.sleep(min(left_s, POLL_S))

    async def replicate_once(self, link: Link, remote: Site) -> None:
        """Check both sites' roles, then fetch and publish the next recovery point."""
        async with self._pass_lock:
            if not self._is_secondary():  # this site was promoted meanwhile
                return
            site, name = self._require_secondary(), self._replica.cluster().name
            require_history(remote, site, name)
            if advice := stalemate(remote, site, name):
                raise Refused(advice)
            if remote.role != SiteRole.WRITES:
                # Only the site with the higher term can have stopped for a failover.
                if remote.term > site.term and remote.handed == 0:
                    raise Refused(lost_promotion(name, remote.name))
                if site.term > remote.term and not site.handed:
                    raise Refused(lost_promotion(remote.name, name))
                raise Refused(
                    f"neither {remote.name} nor {name} is the primary, because a "
                    "failover was interrupted: run cfs failover again for the site "
                    "that should be primary"
                )
            # A restore can undo the handover. The primary's hold then protects this site's files.
            is_undone = remote.rolled_back and remote.term < site.term
            if site.handed not in (0, remote.moment) and not is_undone:
                await self._site_state.change(
                    site,
                    msgspec.structs.replace(site, role=SiteRole.ASIDE, term=remote.term, handed=0),
                )
                raise Refused(
                    f"{remote.name} was promoted without this site's last changes: run "
                    f"cfs failback at {remote.name}"
                )
            if remote.term > site.term:  # A failover was undone; the next one needs a higher term.
                newer = msgspec.structs.replace(site, term=remote.term)
                site = await self._site_state.change(site, newer)
            await self.fetch_point(link, None)
            await self._missing.retry(link, self._remote(link))

    async def fetch_missing(self, link: Link) -> int:
        """Ask again for data that the primary could not supply; return the bytes still missing.

        Needs the pass lock.
        """
        await self._fetch_peer_state(link)
        await self._missing.retry(link, self._remote(link), now=True)
        return self._site_state.observed.missing_bytes

    async def fetch_point(
        self, link: Link, given: RecoveryPoint | None, *, waits: bool = True
    ) -> SiteRecord:
        """Fetch the primary site's changes up to a recovery point, and make them visible here.

        That is the next recovery point, or the `given` one. Needs the pass lock.

        A given recovery point is the last one of a primary that has stopped for a failover. Writers
        wait for it, so neither a pause nor the rate limit delays it.

        Raises TooFewDisks if this site cannot store the data, unless it `waits` for a disk.
        """
        self._urgent = given is not None
        self.busy = True  # while records are staged but not published
        await self.finish()
        if not self._urgent:
            self._check_pause()
        self._begin_pass()
        await self._wait_for_collector()
        site = self._require_secondary()
        requested_ms = self._replica.now_ms()
        await self._fits(link, site)  # before the primary marks a recovery point
        point = given or await self._request_point(link, site)
        async with self._receiving(self._site_state.observed.peer):
            return await self._copy_point(link, point, site, requested_ms, waits=waits)

    async def _copy_point(
        self, link: Link, point: RecoveryPoint, site: SiteRecord, requested_ms: int, *, waits: bool
    ) -> SiteRecord:
        await self._follow_shards(point)
        await self._keys(link)
        async with open_tasks() as nursery:
            nursery.start_soon(partial(self._watch_disks, waits=waits))
            copied = await self._stage_all(link, point, site)
            nursery.cancel_scope.cancel()
        if self._checkpoints.lacking:
            self._losses.delays += 1
            raise Unavailable(
                "some data was garbage-collected during the transfer: the next recovery "
                "point replaces it"
            )
        if self._losses.marked:
            await self._missing.keep_previous(site)
        async with self._deciding:
            if not self._urgent:
                self._check_pause()
            is_recorded = point.recorded and self._replica.require().level >= levels.ISSUED_POINTS
            await self._site_state.change(
                site,
                msgspec.structs.replace(
                    site,
                    showing=point.number,
                    moment_ms=requested_ms,
                    handed=0,
                    issued=0,
                    recorded_term=site.term if is_recorded else 0,
                    arrived_ms=site.arrived_ms or requested_ms,
                ),
            )
        await self._copy_settings(point)
        published = await self.finish()
        self._losses = Losses()
        self.busy = self._site_state.observed.full = False
        LOG.info("moment_shown", number=point.number, records=copied.records, data=copied.carried)
        self._worker.progress = (
            f"the last recovery point brought {copied.records} records and {copied.carried} "
            "bytes of data"
        )
        return published

    async def _watch_disks(self, *, waits: bool) -> None:
        """Report a pass that waits for a disk of this site, or end it with TooFewDisks."""
        observed = self._site_state.observed
        while True:
            received = observed.received_bytes
            await trio.sleep(BLOCKED_S)
            trouble = (
                f"{self._replica.cluster().name} has too few working disks to store the replicated "
                "data: bring back or replace those that cfs status names there"
            )
            if received == observed.received_bytes and self._lacks_disks():
                self._report(trouble)
                if not waits:
                    raise TooFewDisks(trouble)
            elif observed.trouble == trouble:
                self._report("")

    def _begin_pass(self) -> int:
        """Return a new replication pass number, so that shards reject earlier passes' commands.

        See `secondary_commands`.

        Commands of a former leader or of an abandoned pass may still be in flight.
        """
        self._number = max(self._number, self._replica.require().term << 32) + 1
        return self._number

    def _is_secondary(self) -> bool:
        site = read_site(self._replica.state)
        return site is not None and site.role == SiteRole.FOLLOWS

    def _require_secondary(self) -> SiteRecord:
        site = self._site_state.record
        if site is None or site.role != SiteRole.FOLLOWS:
            raise Refused("this site is not a secondary")
        return site

    async def _fits(self, link: Link, site: SiteRecord) -> None:
        """Raise Refused if this site's shard count, feature level or capacity does not fit."""
        local, remote = self._replica.cluster(), link.map
        level = self._replica.require().level
        can_grow = max(level, remote.level) >= levels.SHARD_GROWTH
        if remote.shard_count != local.shard_count and not can_grow:
            raise Refused(
                f"{remote.name} has {remote.shard_count} shards, {local.name} "
                f"{local.shard_count}: recreate {local.name} with an invitation from "
                f"{remote.name}"
            )
        if levels.of_records(remote.level) > level:
            raise Refused(
                f"{remote.name} is at feature level {remote.level}, {local.name} at "
                f"{level}: upgrade every node of {local.name}, then run cfs admin "
                "upgrade finish there"
            )
        capacity = None if site.moment else self._capacity()
        if capacity is None:
            return
        needed = await space.stored_bytes(link)
        if needed > capacity:
            raise Refused(
                f"{remote.name} has {amount(needed)} of data, and {local.name} has space "
                f"for {amount(capacity)}: add storage nodes or disks to {local.name}"
            )

    async def _follow_shards(self, point: RecoveryPoint) -> None:
        """Add the shards that the primary has added."""
        if self._match_shards is not None:
            await self._match_shards(point.shard_count)

    async def _request_point(self, link: Link, site: SiteRecord) -> RecoveryPoint:
        self._worker.state = "asking"
        term, number = self._received
        request = CreateRecoveryPoint(
            shown=site.moment,
            received=number * (term == site.term),
            recorded_term=site.recorded_term,
        )
        point: RecoveryPoint = await link.call(SITE_MOMENT, request, timeout_s=30)
        self._received = site.term, point.number
        return point

    async def _keys(self, link: Link) -> None:
        """Copy the primary's volume keys and its settings for S3, NFS and SMB."""
        reply = await self.take_volume_keys(link)
        replica, vault = self._replica, self._vault
        own = vault.volume_keys(replica.state)
        if differing := [v for v, key in reply.keys.items() if own.get(v, key) != key]:
            raise Refused(
                f"volume key {min(differing)} of {link.map.name} differs from this site's, so new "
                "data would be unreadable here: save any files that only this site has, then "
                "create it again"
            )
        if reply.access is not None and reply.access != s3.read_access(vault, replica.state):
            async with Stored(s3.ACCESS, replica, vault).locked():
                await s3.write_access(vault, replica, reply.access)
        await Stored(nfs.EXPORTS, replica, vault).follow(reply.nfs)
        await Stored(smb.SMB, replica, vault).follow(reply.smb)
        if link.map.level >= levels.NOTIFICATIONS:
            rules = await link.call(ROOT_RULES, GetRules())
            await Stored(SUBSCRIPTIONS, replica, vault).follow(rules)

    async def take_volume_keys(self, link: Link) -> root.GetVolumeKeysReply:
        """Copy the other site's volume keys that this site lacks.

        A version means the same key at both sites, because only one site creates keys at a time.
        """
        reply: root.GetVolumeKeysReply = await link.call(
            ROOT_KEYS, root.GetVolumeKeys(access=True, nfs=True, smb=True)
        )
        have = get_counters(self._replica.state).key_version
        for version in range(have + 1, link.map.key_version + 1):
            if version in reply.keys:
                blob = self._vault.wrap_volume_key(version, reply.keys[version])
            else:
                blob = self._vault.new_volume_key(version)  # a placeholder for a retired key
            await self._replica.propose(commands.AddVolumeKey(version=version, blob=blob))
        await volume_sync.take_keys(link, reply.keys, self._replica, self._vault)
        return reply

    async def _wait_for_collector(self) -> None:
        """Delay replication while garbage collection marks data that replication might reuse."""
        while any(  # noqa: ASYNC110 - the root group's state
            r.phase in (Phase.CONDEMNING, Phase.WITHDRAWING)
            for r in rounds.read_rounds(self._replica.state)
        ):
            await trio.sleep(0.1)

    # --- staging

    async def _stage_all(self, link: Link, point: RecoveryPoint, site: SiteRecord) -> Transfers:
        self._worker.state = "bringing"
        count = self._replica.cluster().shard_count
        await self._data.ready()
        remote, transfers = self._remote(link), Transfers()
        self._checkpoints.begin(site)
        since = site.moment if site.arrived_ms else 0  # see `sites.require_full_copy`
        unfinished = set(range(count))

        async def stage(shard: int) -> None:
            chunks = Chunks(
                remote,
                self._data.uploader,
                locator=self._locator,
                users=partial(self._users, link),
                losses=self._losses,
                transfers=transfers,
                number=self._number,
                class_of=lambda segment: classes.of_segment(link.map, segment).name,
            )
            await self._stage_shard(link, shard, point.number, since, chunks)
            unfinished.remove(shard)
            self._worker.progress = f"shard {min(unfinished, default=shard) + 1} of {count}"

        self._worker.progress = f"shard 1 of {count}"
        await run_until_error(stage, range(count), at_once=SHARDS_AT_ONCE if since else 1)
        return transfers

    def _remote(self, link: Link) -> SegmentReader:
        return SegmentReader(Metered(link.fragments, self._spend), runs_at_once=READS_MAX)

    async def _users(self, link: Link, segments: Sequence[bytes]) -> Sequence[FileRange]:
        """Ask the primary which files refer to its segments, if its release can tell."""
        peer = self._site_state.observed.peer
        if peer is None or not peer.finds_chunks:
            return ()
        return (await link.call(SITE_USERS, FindUsers(segments=tuple(segments)))).ranges

    def _rate(self) -> int:
        """Return the replication rate limit. Raises Paused to end a throttled wait."""
        if self._urgent:
            return 0
        self._check_pause()
        return rate_limit(self._replica.state, self._site_state.observed)

    async def _spend(self, count: int) -> None:
        self._pace = self._pace or Pace(self._rate, lambda: False)
        await self._pace.spend(count)
        self._site_state.observed.received_bytes += count

    async def _stage_shard(
        self, link: Link, shard: int, number: int, since: int, chunks: Chunks
    ) -> None:
        """Fetch a shard's changes from the primary and store them, without making them visible.

        They are the changes since its last staged or published recovery point.
        """
        group = group_of(ShardId(shard))
        begun = await self._checkpoints.get(shard, self._number)
        if begun is not None and begun.mark == number and not begun.after:
            return
        resumable = link.map.level >= levels.SITE_RESUME
        if begun is not None and begun.after and not resumable:  # restored to an older level
            begun = None
        since, after = (begun.mark, begun.after) if begun else (since, b"")
        lacking = set(begun.lacking if begun else ())
        save = partial(self._checkpoints.put, shard, self._number)
        stream = await link.export(group, number, since, after)
        reset = stream.whole or begun is None
        if reset:
            self._checkpoints.discard(shard)
            since, after, lacking = number, b"", set()
            command = shard_commands.Unstage(number=self._number)
            await repeat(self._shards, group, command, timeout_s=COMMAND_S)
        async with _kept_open(stream):
            while (piece := await self._with_retries(stream.next)) is not None:
                await self._spend(len(piece))
                records = [
                    (key, b"" if value == DELETED else value[1:])
                    for key, value in records_of(piece)
                ]
                lacking.difference_update(key for key, _ in records)
                await self._stage(group, records, chunks, reset=reset, whole=reset and stream.whole)
                reset = False
                if resumable and records and (stream.whole or after):
                    # Until the copy is complete, it keeps the mark at which it began.
                    after = max(after, records[-1][0])
                    await save(mark=since, after=after, lacking=lacking | chunks.lacking)
        if lacking:
            self._checkpoints.discard(shard)
            self._losses.pages |= lacking  # the next pass does without their data
            raise Corrupt(
                "the data of some files cannot be read at the other site: run cfs admin "
                "repair there"
            )
        await save(mark=number, after=b"", lacking=chunks.lacking)

    async def _stage(
        self, group: int, records: Records, chunks: Chunks, *, reset: bool, whole: bool
    ) -> None:
        """Store a batch of the primary site's metadata to apply later, after copying its data."""
        for _ in range(TRIES):
            settled = await self._with_retries(partial(chunks.settle, records))
            try:
                for batch in batches(settled):
                    command = shard_commands.Stage(
                        records=tuple(batch), reset=reset, whole=whole, number=self._number
                    )
                    await self._shards.command(group, command, timeout_s=COMMAND_S)
                    reset = whole = False
            except Condemned as error:
                chunks.forget(error.detail.get("segments", ()))
            else:
                return
        raise Unavailable("copied chunks keep being garbage-collected: try again")

    async def _with_retries(self, act: Callable[[], Awaitable[T]]) -> T:
        """Run one replication step, retrying for a while if the primary is unreachable."""
        done = await retry(
            act,
            pause_s=RETRY_S,
            deadline=trio.current_time() + RETRY_TIMEOUT_S,
            on_error=lambda error: self._report(str(error)),
        )
        self._report("")
        return done

    async def _copy_settings(self, point: RecoveryPoint) -> None:
        state = self._replica.state
        counters = get_counters(state)
        command = commands.Mirror(
            records=point.records,
            next_snapshot=point.next_snapshot,
            quota_version=point.quota_version,
            quota_base=point.quota_base,
        )
        if (
            point.records != sites.shared(state)
            or point.quota_version != counters.quota_version
            or point.next_snapshot > counters.next_snapshot
            or point.quota_base > counters.quota_base
        ):
            async with self._vault.changing:  # it may destroy keys
                await self._replica.propose(command)

    # --- publishing

    async def finish(self) -> SiteRecord:
        """Make a fully received set of the primary site's changes visible to clients, if any.

        After a failure, readers stay blocked until the next attempt, because the switch may be
        partial.
        """
        site = self._require_secondary()
        if not site.showing:
            return site
        self._worker.state = "showing"
        async with self._site_state.switching():
            await self._all.stage(site.showing, Stage.HIDE, timeout_s=COMMAND_S)
            command = shard_commands.ApplyStaged(number=self._begin_pass())
            await self._all.repeat(command, timeout_s=COMMAND_S)
        arrived_ms = self._replica.now_ms() if site.arrived_ms else 0  # restored while showing
        published = msgspec.structs.replace(
            site, moment=site.showing, showing=0, arrived_ms=arrived_ms
        )
        await self._site_state.change(site, published)
        with trio.CancelScope(shield=True), suppress(CfsError):
            await self._all.stage(site.showing, Stage.SEEN, timeout_s=COMMAND_S)
        return published


def require_history(remote: Site, site: SiteRecord, name: str) -> None:
    """Raise Refused if the primary has gone back to a release that would not notice it.

    It must not be asked for a recovery point: it would note this site's as one that it knows.
    """
    if site.recorded_term and remote.role == SiteRole.WRITES and not remote.notices_reverts:
        raise Refused(
            f"{remote.name} has gone back to before its upgrade, and lacks changes that {name} "
            f"has: upgrade {remote.name} again, or run cfs failover {name} --accept-loss at {name}"
        )


def stalemate(remote: Site, site: SiteRecord, name: str) -> str:
    """Name the way out if one site has diverged and the other is not the primary; else ""."""
    roles = site.role, remote.role
    if SiteRole.WRITES in roles or SiteRole.ASIDE not in roles:
        return ""
    # Both sites must give the same advice, also if their terms are equal.
    (*_, behind), (*_, ahead) = sorted(
        [(site.term, site.moment, name), (remote.term, remote.moment, remote.name)]
    )
    return (
        f"neither site is the primary, because {behind} has gone back to an earlier state: stop "
        f"{behind}, run cfs failover {ahead} --accept-loss at {ahead}, and start {behind} again"
    )


def lost_promotion(behind: str, ahead: str) -> str:
    """Explain that both sites are secondaries because the primary was reverted or restored."""
    return (
        f"{behind} has gone back to before it became the primary, and only {ahead} has the later "
        f"changes: run cfs failover {ahead}"
    )


@asynccontextmanager
async def _kept_open(stream: Incoming) -> AsyncIterator[None]:
    """Send keepalives so that the primary does not close an export stream as idle.

    Copying the data of one piece can take hours.
    """

    async def remind() -> None:
        await run_periodically(
            stream.keep_open, KEEP_OPEN_S, wait_first=True, failure_event="site_keepalive_failed"
        )

    async with open_tasks() as nursery:
        nursery.start_soon(remind)
        yield
        nursery.cancel_scope.cancel()
