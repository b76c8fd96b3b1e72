"""The RPC methods of the fsync journal, served by Raft leaders and followers alike.

A follower's state may lag, so it accepts any record that belongs to the sender; the leader
validates. Raft terms fence records as they fence entries. A replica that has answered a term's
collection reports that term or a later one from then on, so no earlier leader finds a majority.

With a record, the replica grants the native engine the journal's next ones, if it would admit any
that a correct client sends. A grant ends before its records are read (`records`), before an entry
is applied, at a freeze, and when the replica's term, role or doubt changes or it stops.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from cfs.core import levels
from cfs.core.api.journal import Collect, Collected, JournalRecord, RecordKept, ReplayAll
from cfs.core.api.meta import Empty, ExtentKind
from cfs.core.api.methods import META_COLLECT, META_JOURNAL, META_REPLAY
from cfs.core.errors import Unavailable
from cfs.core.ids import GroupId, Ino, group_of, shard_of, shard_of_group
from cfs.core.meta import journal, read
from cfs.fs.kv.prefetch import restarting
from cfs.fs.meta.leases.leases import not_owned
from cfs.fs.meta.log import granted
from cfs.fs.meta.log.lone_writer import WAIT_S
from cfs.fs.meta.replicas.host import Group, Host
from cfs.fs.meta.shard.leader import Belongs, ShardLeader
from cfs.fs.meta.transactions.leaders import CALL_S, Leaders
from cfs.net.activity import note_activity
from cfs.net.handlers import Context, Handler, handles
from cfs.net.peer import Peer
from cfs.net.periodic import run_periodically
from cfs.net.tasks import run_all
from cfs.net.workers import Worker

POLL_S = 0.25
"""How often to drop obsolete fsync journal records and check on recovering replicas."""


class JournalService:
    """Serves the fsync journal RPCs for all Raft replicas on one metadata node."""

    def __init__(
        self,
        host: Host,
        leader_of: Callable[[int], ShardLeader],
        belongs: Belongs,
        linked: Callable[[Peer], str | None] = lambda _peer: None,
        *,
        require_mirror: Callable[[], None] = lambda: None,
    ) -> None:
        """`require_mirror` raises Unavailable while no record may be acknowledged."""
        self._require_mirror = require_mirror
        self._host = host
        self._leader_of = leader_of
        self._belongs = belongs
        self._linked = linked
        self.kept_count = 0
        """The number of fsync journal records that Python has accepted since startup."""
        self.handlers: Mapping[str, Handler] = {
            **handles(META_JOURNAL, self._store),
            **handles(META_COLLECT, self._collect),
            **handles(META_REPLAY, self._replay),
        }

    async def run(self, leaders: Leaders) -> None:
        """Drop obsolete fsync journal records and finish replicas' recovery, until cancelled."""

        async def finish_recovery(group: Group) -> None:
            """Ask the leader to replay all fsync journals, as this replica may have lost some."""
            request = ReplayAll(shard=shard_of_group(GroupId(group.group)), term=group.term)
            await leaders.call(group.group, META_REPLAY, request, timeout_s=CALL_S)
            group.end_doubt()

        def sweep(group: Group) -> None:
            if not (group.paused or group.removed):  # during a wait for the disk
                group.journals.sweep()

        async def step() -> None:
            groups = [g for g in self._host.groups.values() if g.has_journals and not g.paused]
            for group in groups:
                await restarting(sweep, group)
            if caught_up := [g for g in groups if g.doubtful and not g.machine.doubtful]:
                await run_all(finish_recovery, caught_up)

        await run_periodically(
            step,
            POLL_S,
            wait_first=True,
            rests=lambda: all(
                g.journals.is_empty and not g.doubtful for g in self._host.groups.values()
            ),
            worker=Worker("journal-recovery"),
            failure_event="journal_recovery_failed",
        )

    def _store(
        self, context: Context, record: JournalRecord, _payload: Any
    ) -> RecordKept | Awaitable[RecordKept]:
        self._require_mirror()
        granted.check(record, context.peer.scope.volume)
        shard, peer = shard_of(Ino(record.journal.ino)), context.peer
        group = self._group(group_of(shard))
        # A record stays until `at` is applied, so only a spare follower's lag is allowed for.
        at_max = group.last_index + (0 if group.is_leader else self._host.settings.spare_entries)
        if group.level < levels.JOURNALS or group.doubtful or record.at > at_max:
            raise Unavailable(f"this replica of shard {shard} is behind: commit")
        journal.check_sender(record, peer.scope, group.level)
        session = record.journal.session
        if not self._belongs(session, peer):
            raise not_owned(session, peer)
        voters: tuple[int, ...] = ()
        if group.is_leader:
            leader = self._leader_of(shard)
            leader.table.require_session(session, peer, bind=False)
            if leader.freezer.epoch or not leader.replayer.admits(record):
                raise Unavailable(f"shard {shard} accepts no record of this journal now: commit")
            voters = group.config.voters
        else:
            owner = read.session(group.state, session)
            if owner is None or owner.name != peer.name:
                raise not_owned(session, peer)
        group.journals.add(record, peer.name)
        note_activity()
        self.kept_count += 1
        reply = RecordKept(term=group.term, voters=voters)
        if (uri := self._linked(peer)) and self._may_grant(group, peer, record):
            terms = granted.Terms(peer.scope.volume, at_max)
            group.journals.grant(record, peer.name, uri, terms, reply)
        if not self._write(record.journal.ino):
            return self._once_written(reply)
        self._require_mirror()  # this very write may have lost the last copy
        return reply

    def _may_grant(self, group: Group, peer: Peer, record: JournalRecord) -> bool:
        """Return whether the admission of a record also holds for its successors.

        Each record of a tenant is metered, and each under a quota is estimated. Only a record with
        data shows that the client's key, which never gets older, is not retired.
        """
        if group.level < levels.NATIVE_JOURNALS or peer.scope.tenant:
            return False
        if record.journal.is_queue:  # it has no data, and is admitted only without quotas
            return True
        return not group.is_leader or (
            not read.totals(group.state).limits
            and any(extent.kind is ExtentKind.INLINE for extent in record.commit.extents)
        )

    def _write(self, ino: int) -> bool:
        """Start writing the log, and return whether it is already durable."""
        writer, lone_writer, file = self._host.writer, self._host.lone_writer, ("file", ino)
        lone_writer.note(file)
        if lone_writer.is_alone(file):
            return writer.write_within(WAIT_S)
        writer.submit()
        return False

    async def _once_written(self, reply: RecordKept) -> RecordKept:
        await self._host.writer.written()
        self._require_mirror()
        return reply

    async def _collect(self, _context: Context, request: Collect, _payload: Any) -> Collected:
        group = self._group(request.group)
        if group.term < request.term:
            raise Unavailable(f"group {request.group} is not in term {request.term} here yet")
        records = tuple(group.journals.by_serial().values())
        reply = Collected(records=records, doubtful=group.doubtful)
        await self._host.writer.written()  # the term must survive a restart
        return reply

    async def _replay(self, _context: Context, request: ReplayAll, _payload: Any) -> Empty:
        leader = self._leader_of(request.shard)
        if leader.term < request.term:
            raise Unavailable(f"shard {request.shard} has a later leader")
        await leader.group.read_barrier()
        async with leader.replayer.replayed():
            return Empty()

    def _group(self, number: int) -> Group:
        group = self._host.groups.get(number)
        if group is None or group.paused:
            raise Unavailable(f"group {number} has no replica in use on node {self._host.node}")
        return group
