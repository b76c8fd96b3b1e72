"""The primary's side of replication: serves recovery points and hands over its role.

A primary whose metadata has gone back must not take the secondary with it. It records each recovery
point before it serves it, and the secondary names its latest one in every request. A later point
than the recorded one proves a revert, and puts the primary on hold as a restore does. So does the
lack of a record that the secondary knows to have existed.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any

import msgspec
import trio

from cfs.core import levels
from cfs.core.api import meta, site
from cfs.core.api.methods import SITE_FOLLOW, SITE_INTRODUCE, SITE_MOMENT, SITE_STATE, SITE_YIELD
from cfs.core.errors import DeadlineExceeded, Refused, Retryable, Unavailable
from cfs.core.kv import Reader
from cfs.core.meta import commands as shard_commands
from cfs.core.root import restore_hold, restore_review, sites, volume_copies
from cfs.core.root.commands import NoteRollback
from cfs.core.root.records import get_counters
from cfs.core.root.replication import is_paused, read_replication
from cfs.core.root.settings import read_settings
from cfs.core.root.sites import SiteRecord, SiteRole, read_site
from cfs.core.times import past_ms
from cfs.fs.root.cluster.keys.admission import is_revoked
from cfs.fs.root.cluster.rollback import note_rollback
from cfs.fs.root.namespace.snapshots import Snapshots
from cfs.fs.root.runtime.all_shards import AllShards
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.sites.link import Connect, Link
from cfs.fs.root.sites.state import SiteState
from cfs.net.handlers import Context, Handler, handles
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

COMMAND_S = 15.0
WATCH_S = 2.0
"""How often the primary checks whether the other site has been promoted."""
NOT_PRIMARY = "this site is not the primary"
"""How every release refuses a recovery point if it has none to serve or hand over."""


class Source:
    """Handles the `site.*` RPC methods on the root Raft leader."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        shards: AllShards,
        snapshots: Snapshots,
        enrol: Callable[[str], Awaitable[None]],
        can_call: Callable[[Reader], bool],
        connect: Connect,
        site_state: SiteState,
        add_shards: Callable[[int], Awaitable[None]] | None = None,
        take_keys: Callable[[Link], Awaitable[object]] | None = None,
        meet: Callable[[Link, site.Site], Awaitable[None]] | None = None,
    ) -> None:
        """Build the dispatch table of the RPCs that the remote replication site calls.

        `enrol` enrols this site with the other one by its invitation, and `can_call` returns
        whether that has been done. `add_shards` is `ShardGrowth.start`, `take_keys` is
        `Follower.take_volume_keys`, and `meet` is `Overruling.meet`.
        """
        self.worker = Worker("peer-watch", has_problem=True)
        self._replica = replica
        self._shards = shards
        self._snapshots = snapshots
        self._enrol = enrol
        self._add_shards = add_shards
        self._take_keys = take_keys
        self._meet = meet
        self._can_call = can_call
        self._connect = connect
        self._site_state = site_state
        self._last = 0
        self._shards_open = False
        """Whether every shard is known to accept writes, provided this site is the primary."""
        self.asked_at = 0.0
        """Monotonic time of the secondary site's last request to this node; 0 if there was none."""
        self.handlers: Mapping[str, Handler] = {
            **handles(SITE_MOMENT, self._mark_recovery_point),
            **handles(SITE_STATE, self._state),
            **handles(SITE_YIELD, self._yield),
            **handles(SITE_INTRODUCE, self._introduce),
            **handles(SITE_FOLLOW, self._follow_again),
        }

    async def _mark_recovery_point(
        self, context: Context, request: site.CreateRecoveryPoint, _payload: Any
    ) -> site.RecoveryPoint:
        await self._replica.read()
        current = self._site_state.record
        peer = self._admit(context)
        if current is not None and current.peer != peer:
            raise Refused(f"{current.peer} is the other site already: run cfs site forget first")
        number, now_ms = self._next(), self._replica.now_ms()
        if current is None or current.role == SiteRole.WRITES:
            await self._check_history(request, peer)
            self._require_released("replication from")
            if is_paused(self._replica.state):
                raise Refused(f"replication is paused at {self._replica.cluster().name}")
            if current is not None and current.opening:
                raise Unavailable("this site is being promoted to primary: try again")
            await self._recover_keys()
            if (record := self._with_progress(current, peer, request, number)) != current:
                await self._site_state.change(current, record)
        elif not current.handed:  # the site being promoted may repeat its request
            raise Refused(f"{NOT_PRIMARY}: {current.peer} is")
        self.asked_at = trio.current_time()
        shard_count = self._replica.cluster().shard_count
        layout = volume_copies.layout(self._replica.state)
        await self._snapshots.mark_recovery_point(number)
        if current is not None and current.handed:  # renumber the handed-over recovery point
            record = msgspec.structs.replace(
                current, moment=number, handed=number, issued=self._issued(current, number)
            )
            await self._site_state.change(current, record)
        await self._replica.read()
        if self._replica.cluster().shard_count != shard_count:
            raise Unavailable("shards were added while the recovery point was marked: try again")
        if volume_copies.layout(self._replica.state) != layout:
            raise Unavailable("a volume changed while the recovery point was marked: try again")
        return self._described(number, now_ms)

    def _admit(self, context: Context) -> str:
        """Return the calling site's name, unless it was forgotten while its request waited."""
        peer = context.peer
        if is_revoked(self._replica.state, peer.serial):
            raise Refused(f"{self._replica.cluster().name} has forgotten {peer.name}")
        return peer.name

    async def _check_history(self, request: site.CreateRecoveryPoint, peer: str) -> None:
        """Go on hold if the secondary is ahead of this site. Raises Refused if it may be."""
        current, shown, received = self._site_state.record, request.shown, request.received
        is_lost = self._is_lost(shown, current, request.recorded_term)
        if is_lost or self._is_lost(received, current):
            await self._go_on_hold(peer)
        if shown or received:
            self._require_history("replication from")

    def _is_lost(self, point: int, current: SiteRecord | None, recorded_term: int = 0) -> bool:
        """Return whether the other site's recovery point proves an unnoticed revert of this one."""
        if current is None:  # a primary records its secondary before it serves the first point
            is_lost = bool(point)
        else:
            recorded = recorded_term >= current.term  # a later promotion has reset `issued`
            is_lost = sites.is_lost_point(
                point, moment=current.moment, issued=current.issued, recorded=recorded
            )
        replica = self._replica
        return is_lost and not restore_hold.covers(replica.state, point, replica.now_ms())

    def _is_ahead(self, remote: site.Site, current: SiteRecord | None) -> bool:
        """Return whether the other site's state proves an unnoticed revert of this one."""
        if current is None:
            return False
        is_promoted = remote.role == SiteRole.WRITES and remote.term > current.term
        if remote.role != SiteRole.FOLLOWS and not is_promoted:
            return False
        if remote.handed and remote.term <= current.term:  # its own point, which never arrived
            return False
        return self._is_lost(remote.moment, current, remote.recorded_term)

    def _issued(self, current: SiteRecord | None, number: int) -> int:
        """Return `SiteRecord.issued` for a handover, which may yet be undone."""
        return max(current.issued if current else 0, number) if self._records_points() else 0

    def _records_points(self) -> bool:
        return self._replica.require().level >= levels.ISSUED_POINTS

    async def _go_on_hold(self, peer: str) -> None:
        """Continue as after a restore. Raises Refused while the mirror may undo the revert."""
        if self._replica.may_be_behind():
            raise Refused(restore_hold.doubt(f"replication from {self._replica.cluster().name}"))
        if self._replica.require().level < NoteRollback.LEVEL:
            raise Refused(
                f"{self._replica.cluster().name} has gone back to before the state of {peer}: run "
                f"cfs admin upgrade finish there, or cfs failover {peer} --accept-loss at {peer}"
            )
        await note_rollback(self._replica, witnesses=[peer])
        if self._site_state.record is None:  # the hold must name the site that a release takes back
            await self._site_state.change(None, SiteRecord(role=SiteRole.WRITES, peer=peer))

    def _require_history(self, what: str) -> None:
        """Raise Refused if neither the mirror nor the recovery points can rule out a revert."""
        current = self._site_state.record
        if self._replica.may_be_behind() and not (current and current.issued):
            raise Refused(restore_hold.doubt(f"{what} {self._replica.cluster().name}"))

    def _require_released(self, what: str) -> None:
        """Keep a restored primary from rolling back the secondary, which has newer files."""
        restore_hold.require_released(self._replica.state, f"{what} {self._replica.cluster().name}")

    async def _recover_keys(self) -> None:
        """After a restore, fetch the keys created since the backup, so that no version recurs."""
        state = self._replica.state
        if self._take_keys and restore_hold.is_rolled_back(state) and self._can_call(state):
            async with self._connect() as link:
                await self._take_keys(link)

    def _with_progress(
        self, current: SiteRecord | None, peer: str, request: site.CreateRecoveryPoint, number: int
    ) -> SiteRecord:
        """Return the primary's record with the secondary's progress, and with a new point."""
        now_ms, published = self._replica.now_ms(), request.shown
        record = current or SiteRecord(role=SiteRole.WRITES, peer=peer)
        if current is None or published != current.moment:
            record = msgspec.structs.replace(
                record, moment=published, moment_ms=published, arrived_ms=now_ms
            )
        if not self._records_points():
            return record
        # A point from a clock that was ahead must not hide reverts for ever. It is forgotten once
        # the secondary has left it behind.
        earlier = max(record.issued, published, request.received)
        is_passed = current is not None and current.moment != published < now_ms
        issued = max(number, past_ms(earlier, now_ms) if is_passed else earlier)
        return msgspec.structs.replace(record, issued=issued)

    def _described(self, number: int, at_ms: int) -> site.RecoveryPoint:
        state, current = self._replica.state, self._site_state.record
        counters = get_counters(state)
        return site.RecoveryPoint(
            number=number,
            at_ms=at_ms,
            shard_count=self._replica.cluster().shard_count,
            records=sites.shared(state),
            next_snapshot=counters.next_snapshot,
            quota_version=counters.quota_version,
            quota_base=counters.quota_base,
            recorded=current is not None and current.issued >= number,
        )

    async def _state(self, _context: Context, _request: site.GetSite, _payload: Any) -> site.Site:
        state = await self._replica.read()
        current, can_call = read_site(state), self._can_call(state)
        name = self._replica.cluster().name
        rate, observed = read_replication(state).rate, self._site_state.observed
        unpaired = site.Site(
            name=name,
            role=SiteRole.WRITES,
            term=1,
            can_call=can_call,
            rate=rate,
            rolled_back=restore_hold.is_rolled_back(state),
            finds_chunks=True,
            period_s=read_settings(state).site_period_s,
            may_be_behind=self._replica.may_be_behind(),
            notices_reverts=True,
        )
        if current is None:
            return unpaired
        reviews = restore_review.unfinished(state)
        return msgspec.structs.replace(
            unpaired,
            role=current.role,
            term=current.term,
            moment=current.moment,
            moment_ms=current.moment_ms,
            issued=current.issued,
            recorded_term=current.recorded_term,
            handed=current.handed,
            safe_failback=True,
            paused=is_paused(state),
            full=observed.full,
            trouble=observed.trouble,
            missing_bytes=observed.missing_bytes,
            unreviewed=bool(reviews),
            closes_policies=restore_review.POLICIES in reviews,
            now_ms=self._replica.now_ms(),
        )

    async def _yield(
        self, context: Context, request: site.Demote, _payload: Any
    ) -> site.RecoveryPoint:
        await self._replica.read()
        self._require_released("a handover by")
        self._require_history("a handover by")
        number, now_ms = self._next(), self._replica.now_ms()
        async with self._site_state.role_lock:
            peer = self._admit(context)
            current = self._site_state.record
            term = current.term if current is not None else 1
            if request.term <= term:
                raise Refused(
                    f"this site is at term {term}: it does not yield to term {request.term}"
                )
            if current is not None and (current.role != SiteRole.WRITES or current.opening):
                raise Refused("this site is not the primary, so it has nothing to hand over")
            record = SiteRecord(
                role=SiteRole.FOLLOWS,
                peer=peer,
                term=request.term,
                moment=number,
                moment_ms=now_ms,
                arrived_ms=now_ms,
                handed=number,
                issued=self._issued(current, number),
            )

            async def act() -> None:
                await self._shards.command(shard_commands.Follow(), timeout_s=COMMAND_S)
                await self._snapshots.mark_while_frozen(
                    number
                )  # background changes have stopped too
                await self._site_state.change(current, record)

            self._shards_open = False
            await self._snapshots.while_frozen(number, act)
        return self._described(number, now_ms)

    async def watch(self) -> None:
        """Guard against split brain: become read-only if the other site has been promoted.

        This polls until cancelled, because the other site may not know that this one is back.
        """
        self._shards_open = False

        async def step() -> None:
            current = self._site_state.record
            if current is None or current.role != SiteRole.WRITES:
                return
            try:
                # An earlier leader or a failed demotion may have left some shards read-only.
                if not self._shards_open:
                    await self._site_state.open()
                    self._shards_open = True
                async with self._connect() as link:
                    await self._compare(link, current)
            finally:
                self._site_state.observed.peer = None

        # While the other site is unreachable, this site remains the primary.
        await run_periodically(
            step,
            WATCH_S,
            rests=lambda: self._site_state.record is None,
            worker=self.worker,
            failure_event="split_brain_check_failed",
        )

    async def _compare(self, link: Link, current: SiteRecord) -> None:
        seen = ""  # the other site's role at the last poll
        while self._shards_open and self._is_primary(current.term):
            before = self._site_state.record
            remote: site.Site = await link.call(SITE_STATE, site.GetSite(), timeout_s=WATCH_S)
            self._site_state.observed.peer = remote
            self._site_state.observed.peer_period_s = remote.period_s
            self.worker.last_error = ""
            if self._is_ahead(remote, before):
                await self._replica.read()  # the point may have been served during the call
                if self._is_primary(current.term) and self._is_ahead(
                    remote, self._site_state.record
                ):
                    with suppress(Refused):  # the secondary reports it
                        await self._go_on_hold(remote.name)
            if remote.role == SiteRole.WRITES and remote.term > current.term:
                await self._stop(current.term, remote)
                return
            # A new secondary without a record also reports WRITES, but not `safe_failback`.
            is_due = remote.role != SiteRole.ASIDE or remote.role != seen
            if is_due and remote.safe_failback and self._meet and self._is_primary(current.term):
                await self._meet(link, remote)
            seen = remote.role
            if remote.role == SiteRole.FOLLOWS and self._add_shards is not None:
                # A former primary may have added shards that it never replicated.
                with suppress(Refused):  # the secondary reports the difference
                    await self._add_shards(link.map.shard_count)
            await trio.sleep(WATCH_S)

    def _is_primary(self, term: int) -> bool:
        """Return whether this site is still the primary and its failover count is unchanged."""
        current = self._site_state.record
        return current is not None and (current.role, current.term) == (SiteRole.WRITES, term)

    async def _stop(self, term: int, remote: site.Site) -> None:
        """Demote a superseded primary site to read-only, keeping its unreplicated changes.

        The site is marked as diverged.
        """

        async def act() -> None:
            await self._shards.command(shard_commands.Follow(), timeout_s=COMMAND_S)
            current = self._site_state.record
            assert current is not None
            record = msgspec.structs.replace(
                current, role=SiteRole.ASIDE, term=remote.term, opening=0
            )
            await self._site_state.change(current, record)

        async with self._site_state.role_lock:
            if not self._is_primary(term):  # a planned failover finished meanwhile
                return
            LOG.error("site_taken_over", by=remote.name, term=remote.term)
            self._shards_open = False
            try:
                await self._snapshots.while_frozen(self._next(), act, urgent=True)
            except (Refused, Retryable, DeadlineExceeded):
                await act()  # a client that cannot flush must not keep the site writable

    async def _introduce(
        self, context: Context, request: site.Introduce, _payload: Any
    ) -> meta.Empty:
        await self._replica.read()
        if self._site_state.record is None and self._is_lost(request.shown, None):
            await self._go_on_hold(self._admit(context))  # the enrolment may fail for that reason
        await self._enrol(request.invitation)
        return meta.Empty()

    async def _follow_again(
        self, context: Context, request: site.BecomeSecondary, _payload: Any
    ) -> meta.Empty:
        """Make the old primary site a secondary once failback has merged its changes."""
        await self._replica.read()
        current = self._site_state.record
        if current is None or current.peer != context.peer.name or current.role == SiteRole.WRITES:
            raise Refused(f"this site is not a secondary of {context.peer.name}")
        if current.role == SiteRole.ASIDE:
            record = SiteRecord(role=SiteRole.FOLLOWS, peer=current.peer, term=request.term)
            await self._site_state.change(current, record)
        return meta.Empty()

    def _next(self) -> int:
        """Return a new recovery point number: the time in ms, made unique."""
        now_ms = self._replica.now_ms()
        self._last = max(past_ms(self._last, now_ms) + 1, now_ms)
        return self._last
