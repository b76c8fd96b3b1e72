"""The metadata service of a node: the `meta.*` methods of the shards this node leads.

A shard is served from the moment its replica here leads and has applied everything of earlier
terms, until it stops leading; what is volatile (leases, latches) lives and dies with that term.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Any, TypeVar

import msgspec
import trio

from cfs.core.api import meta
from cfs.core.api.access_times import Accessed
from cfs.core.api.backup import LoadRecords, ReadRecords
from cfs.core.api.cluster import Role
from cfs.core.api.entry_changes import EntryChanges, GetEntryChanges
from cfs.core.api.entry_checks import CheckEntries, OutdatedEntries
from cfs.core.api.gateways import GetReceipt, Receipt
from cfs.core.api.insight import GetContended, GetHolders
from cfs.core.api.layout import Layouts, LayoutsReply
from cfs.core.api.locking import BLANKET, LOCK_GRACE_S, SILENT_SESSION_S, LockGraph, LockGraphReply
from cfs.core.api.methods import (
    META_ACCESSED,
    META_CHANGED,
    META_CHECK_ENTRIES,
    META_COLLECT,
    META_COMPARE_ENTRIES,
    META_CONTENDED,
    META_END_SESSION,
    META_ENTRY_CHANGES,
    META_FEED,
    META_FIND_TRASH,
    META_GETATTR,
    META_GETLOCK,
    META_GETXATTR,
    META_HOLDERS,
    META_INTERNAL,
    META_LAYOUT,
    META_LAYOUTS,
    META_LIMITS,
    META_LISTXATTR,
    META_LOAD,
    META_LOCKGRAPH,
    META_LOCKWAIT,
    META_LOOKUP,
    META_MUTATE,
    META_NAMES,
    META_PURGE,
    META_READDIR,
    META_RECEIPT,
    META_RECORDS,
    META_RENEW,
    META_SESSION,
    META_SILENT,
    META_SNAPSHOT,
    META_SORTED_NAMES,
    META_STATFS,
    META_TRASH,
    Internal,
    InternalReply,
)
from cfs.core.api.quota import GetLimits
from cfs.core.api.reports import GetChanges
from cfs.core.api.session import EndSession, GetSilentSessions
from cfs.core.api.snapshots import (
    ChangedEntries,
    CompareEntries,
    FindNames,
    GetChanged,
    RunStage,
    Stage,
)
from cfs.core.api.sorted_names import SortedNames
from cfs.core.api.trash import FindTrash, ListTrash, PurgeTrash
from cfs.core.api.volumes import WHOLE_CLUSTER
from cfs.core.errors import CfsError, Malformed, Refused, Retryable, Unavailable
from cfs.core.ids import ROOT_GROUP, GroupId, Ino, ShardId, group_of, shard_of, shard_of_group
from cfs.core.kv import Reader
from cfs.core.meta import (
    changed_inodes,
    commands,
    entries,
    keys,
    queries,
    read,
    receipts,
    results,
    secondary,
)
from cfs.core.meta.conflict import inos_of
from cfs.core.meta.trash import is_enabled
from cfs.fs.kv.prefetch import NotCached, Restartable, rehearse, restarting
from cfs.fs.meta.leases import lock_graph
from cfs.fs.meta.leases.client_losses import ClientLosses
from cfs.fs.meta.leases.holders import contended, holders
from cfs.fs.meta.leases.leases import Session
from cfs.fs.meta.leases.lock_closes import await_closes
from cfs.fs.meta.replicas.host import Group, Host
from cfs.fs.meta.shard import (
    access_times,
    backups,
    certificates,
    changes,
    confinement,
    layouts,
    lookups,
    snapshot_view,
    trash,
    xattrs,
)
from cfs.fs.meta.shard.announcer import Announcer
from cfs.fs.meta.shard.full_disk import check_replication
from cfs.fs.meta.shard.leader import Belongs, ShardLeader, not_leader
from cfs.fs.meta.shard.mutation import Mutations
from cfs.fs.meta.shard.reader_flushes import FlushingRead
from cfs.fs.meta.shard.readers import check_reader, check_secondary, is_reading
from cfs.fs.meta.shard.reaper import reap
from cfs.fs.meta.shard.sorted_names import NameIndexes
from cfs.fs.meta.transactions import participant
from cfs.fs.meta.transactions.coordinator import Transactions
from cfs.fs.meta.transactions.leaders import CALL_S
from cfs.fs.meta.transactions.participant import NO_SESSION
from cfs.net.activity import note_activity
from cfs.net.handlers import Context, Handler, handles
from cfs.net.log import LOG
from cfs.net.periodic import pause_or_rest, run_periodically, until_next_poll
from cfs.net.ports import WallClock
from cfs.net.tasks import open_tasks
from cfs.net.workers import Worker

ROOT_SHARD = 0
SECONDARY_POLL_S = 1.0
"""How often workers check whether the metadata shard is on a secondary site."""
LEVEL_POLL_S = 1.0
"""How often a metadata shard compares its feature level with the cluster's."""

_T = TypeVar("_T")


class MetaService:
    """Serves client requests for the shards that this node leads."""

    def __init__(
        self,
        *,
        host: Host,
        clock: WallClock,
        shard_count: Callable[[], int],
        workers: Sequence[Callable[[ShardLeader], Awaitable[None]]] = (),
        expiry_clock: WallClock | None = None,
        level: Callable[[], int],
        lock_grace_s: Callable[[], float] = lambda: LOCK_GRACE_S,
        silent_session_s: Callable[[], float] = lambda: SILENT_SESSION_S,
        belongs: Belongs = lambda _session, _peer: True,
        is_full: Callable[[Group], bool] = lambda _group: False,
        admit: Callable[[Group], Awaitable[None]] | None = None,
        is_held: Callable[[], bool] = lambda: False,
        require_mirror: Callable[[], None] = lambda: None,
    ) -> None:
        """Create the RPC service for the metadata shards that this node leads.

        `expiry_clock` ends trash and file retention, unless `is_held`; `level` is the feature
        level. `belongs` tells whose a session may be: `SessionNumbers.belongs`. `is_full` tells
        whether a group's disks are full: `DiskSpace.is_full`. `admit` paces changes:
        `CatchUp.admit`. `require_mirror` raises Unavailable while no change may be acknowledged.
        """
        self.transactions = Transactions(shard_count=shard_count, leader_of=self.shard_leader)
        self._host = host
        self._clock = clock
        self._expiry_clock = expiry_clock or clock
        self._is_full = is_full
        self._name_indexes = NameIndexes(is_full)
        self._admit = admit
        self._is_held = is_held
        self._require_mirror = require_mirror
        self._mutations = Mutations(self.transactions, is_full, shard_count)
        self._shard_count = shard_count
        self._level = level
        self._lock_grace_s, self._silent_session_s = lock_grace_s, silent_session_s
        self._belongs = belongs
        self._workers = (
            _while_primary(reap),
            self.transactions.recover,
            self._watch_locks,
            _while_primary(self._empty_trash),
            self._sync_level,
            self._replay_journals,
            _while_primary(Announcer(self.transactions, clock, self._is_full).run),
            *map(_while_primary, workers),
        )
        self._shard_leaders: dict[int, tuple[ShardLeader, trio.CancelScope]] = {}
        self._losses = ClientLosses()
        self._wake = trio.Event()
        self._starts: dict[int, Restartable] = {}
        """By shard, the construction of a leader that an uncached page has interrupted."""
        self._loading: set[int] = set()
        """The shards for which a thread is still loading that page."""
        self.handlers = confinement.confine(self._handlers(), self.shard_leader, belongs)

    def _handlers(self) -> Mapping[str, Handler]:
        return {
            **handles(META_MUTATE, self._mutate),
            **handles(META_LOOKUP, self._lookup),
            **handles(META_GETATTR, self._getattr),
            **handles(META_READDIR, self._readdir),
            **handles(META_LAYOUT, self._layout),
            **handles(META_LAYOUTS, self._layouts),
            **handles(META_ACCESSED, self._accessed),
            **handles(META_GETXATTR, self._getxattr),
            **handles(META_LISTXATTR, self._listxattr),
            **handles(META_STATFS, self._statfs),
            **handles(META_FEED, self._changes),
            **handles(META_GETLOCK, self._getlock),
            **handles(META_LOCKWAIT, self._lockwait),
            **handles(META_LOCKGRAPH, self._lockgraph),
            **handles(META_SESSION, self._session),
            **handles(META_RENEW, self._renew),
            **handles(META_INTERNAL, self._internal),
            **handles(META_HOLDERS, self._holders),
            **handles(META_CONTENDED, self._contended),
            **handles(META_SILENT, self._silent),
            **handles(META_END_SESSION, self._end_session),
            **handles(META_SNAPSHOT, self._snapshot),
            **handles(META_CHANGED, self._changed),
            **handles(META_NAMES, self._names),
            **handles(META_CHECK_ENTRIES, self._check_entries),
            **handles(META_ENTRY_CHANGES, self._entry_changes),
            **handles(META_COMPARE_ENTRIES, self._compare_entries),
            **handles(META_RECORDS, self._records),
            **handles(META_LOAD, self._load),
            **handles(META_TRASH, self._trash),
            **handles(META_FIND_TRASH, self._find_trash),
            **handles(META_SORTED_NAMES, self._sorted_names),
            **handles(META_PURGE, self._purge),
            **handles(META_RECEIPT, self._receipt),
            **handles(META_LIMITS, self._limits),
        }

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Start and stop serving shards as leadership changes, until cancelled."""
        watched: set[int] = set()
        async with trio.open_nursery() as nursery:
            task_status.started()
            while True:
                self._wake = trio.Event()
                for number, group in list(self._host.groups.items()):
                    if number == ROOT_GROUP:
                        continue
                    if number not in watched:
                        watched.add(number)
                        group.watch(lambda _group: self._wake.set())
                    try:
                        self._follow(nursery, group)
                    except Unavailable as error:  # damaged: the host reports it and stops
                        LOG.warning("shard_not_led", group=number, error=str(error))
                with pause_or_rest(1.0):
                    await self._wake.wait()

    def shard_leader(self, shard: int) -> ShardLeader:
        """Return this node's leader object for a metadata shard. Raises NotLeader."""
        entry = self._shard_leaders.get(shard)
        if entry is None or not entry[0].group.is_leader:
            raise not_leader(shard, self._host.groups.get(group_of(ShardId(shard))))
        if entry[0].group.state.get(keys.STATE) is None:
            raise Unavailable(f"shard {shard} is being created; try again")
        return entry[0]

    def shard_leaders(self) -> list[ShardLeader]:
        """List the leader objects of the metadata shards that this node currently leads."""
        return [leader for leader, _ in self._shard_leaders.values() if leader.group.is_leader]

    # --- leadership

    def _follow(self, nursery: trio.Nursery, group: Group) -> None:
        shard = shard_of_group(GroupId(group.group))
        current = self._shard_leaders.get(shard)
        leads = group.is_leader and group.ready
        if current and not (leads and current[0].term == group.term):
            del self._shard_leaders[shard]
            current[1].cancel()
            LOG.info("shard_left", shard=shard, leader=group.leader)
            current = None
        if leads and current is None and shard not in self._loading:
            work = self._starts.pop(shard, None) or Restartable()
            try:
                leader = work.run(self._new_leader, shard, group)
            except NotCached as miss:
                self._starts[shard] = work
                self._loading.add(shard)
                nursery.start_soon(self._follow_after, shard, miss)
                return
            scope = trio.CancelScope()
            self._shard_leaders[shard] = (leader, scope)
            nursery.start_soon(self._serve_term, leader, scope)
            LOG.info("shard_led", shard=shard, term=group.term)

    async def _follow_after(self, shard: int, miss: NotCached) -> None:
        await miss.wait()
        self._loading.remove(shard)
        self._wake.set()

    def _new_leader(self, shard: int, group: Group) -> ShardLeader:
        return ShardLeader(
            shard=shard,
            group=group,
            clock=self._clock,
            expiry_clock=self._expiry_clock,
            resolve=self.transactions.resolve,
            belongs=self._belongs,
            level=self._level,
            lock_grace_s=self._lock_grace_s,
            silent_session_s=self._silent_session_s,
        )

    async def _serve_term(self, leader: ShardLeader, scope: trio.CancelScope) -> None:
        with scope:
            try:
                if leader.group.state.get(keys.STATE) is None:
                    if leader.shard >= self._shard_count():  # it is being added
                        await leader.group.log_config()
                    await leader.propose(commands.InitShard(root=leader.shard == ROOT_SHARD))
                await leader.run(*self._workers)
            except CfsError as error:
                # As a rule, leadership has ended or is about to; `_follow` checks again.
                LOG.info("shard_term_ended", shard=leader.shard, error=str(error))
                note_activity()
                if self._shard_leaders.get(leader.shard, (None,))[0] is leader:
                    del self._shard_leaders[leader.shard]

    # --- handlers

    async def _mutate(
        self, context: Context, request: meta.Mutate, _payload: Any
    ) -> meta.MutateReply:
        if context.peer.role in (Role.READER, Role.SITE):
            check_reader(request.ops)
        if context.peer.role != Role.META and any(getattr(op, "volume", 0) for op in request.ops):
            raise Refused("only metadata nodes create the root of a volume")
        if is_change := not is_reading(request.ops):
            self._require_mirror()
        if self._admit is not None:
            await self._admit(self.shard_leader(request.shard).group)
        await self.shard_leader(request.shard).stagger_serials()
        reply = await self._mutations.run(self.shard_leader(request.shard), context.peer, request)
        if is_change:  # this very write may have lost the last copy
            self._require_mirror()
        return reply

    def _lookup(self, context: Context, request: meta.Lookup, _payload: Any) -> Any:
        leader = self.shard_leader(request.shard)
        volume = confinement.visible_volume(leader, context.peer)
        if request.snapshot:
            return leader.serve_read(
                functools.partial(snapshot_view.lookup, leader.group, request, volume)
            )
        session = _session(leader, request.session, context)
        now = functools.partial(lookups.lookup, leader, session, request, volume)
        if request.following <= 0:
            return leader.serve_read(now)

        async def with_following() -> Any:
            await lookups.free_following(leader, request)
            reply = leader.serve_read(now)
            return reply if isinstance(reply, meta.LookupReply) else await reply

        return with_following()

    def _getattr(self, context: Context, request: meta.GetAttr, _payload: Any) -> Any:
        leader = self.shard_leader(request.shard)
        if request.snapshot:
            return leader.serve_read(
                functools.partial(snapshot_view.attributes, leader.group, request)
            )
        session = _session(leader, request.session, context)

        def now() -> meta.GetAttrReply:
            if request.committed:
                return snapshot_view.unleased(leader.group, leader.group.state, request.ino)
            leader.check_pinnable(request.ino, request.lease)
            leader.check_readable(request.on_behalf or request.session, (request.ino,))
            attr = read.attr(leader.group.state, request.ino)
            lease = leader.grant(session, request.ino, request.lease)
            return meta.GetAttrReply(at=leader.group.applied, attr=attr, lease=lease)

        if request.flushes and session is not None and not (request.lease or request.committed):
            volume = confinement.visible_volume(leader, context.peer)
            flushing = FlushingRead(leader, session, request, volume)
            return leader.serve_read(lambda: flushing.now() or now())
        return leader.serve_read(now)

    def _readdir(self, context: Context, request: meta.ReadDir, _payload: Any) -> Any:
        leader = self.shard_leader(request.shard)
        volume = confinement.visible_volume(leader, context.peer)
        if request.snapshot:
            return leader.serve_read(
                functools.partial(snapshot_view.listing, leader.group, request, volume)
            )
        session = _session(leader, request.session, context)
        return leader.serve_read(
            functools.partial(lookups.listing, leader, session, request, volume)
        )

    def _sorted_names(self, context: Context, request: SortedNames, _payload: Any) -> Any:
        leader = self.shard_leader(request.shard)
        _session(leader, request.session, context)
        writes = context.peer.role not in (Role.READER, Role.SITE)
        return self._name_indexes.page(leader, request, may_build=writes)

    def _layout(self, context: Context, request: meta.Layout, _payload: Any) -> Any:
        leader = self.shard_leader(request.shard)
        session = _session(leader, request.session, context)

        if request.offset < 0 or request.length < 0:
            raise Malformed("a layout's offset and length must not be negative")
        if request.snapshot:
            return leader.serve_read(functools.partial(snapshot_view.layout, leader.group, request))
        return leader.serve_read(functools.partial(layouts.layout, leader, session, request))

    async def _layouts(self, context: Context, request: Layouts, _payload: Any) -> LayoutsReply:
        leader = self.shard_leader(request.shard)
        session = _session(leader, request.session, context)
        if request.length < 0 or len(request.inos) > layouts.LAYOUTS_MAX:
            raise Malformed(
                f"a layouts request takes up to {layouts.LAYOUTS_MAX} files and a "
                "non-negative length"
            )
        await leader.free_soon(request.session, request.inos, of_readers=False)
        reply = leader.serve_read(functools.partial(layouts.layouts, leader, session, request))
        return reply if isinstance(reply, LayoutsReply) else await reply

    async def _accessed(self, _context: Context, request: Accessed, _payload: Any) -> meta.Empty:
        leader = self.shard_leader(request.shard)
        if secondary.is_secondary(leader.group.state):
            return meta.Empty()
        return await access_times.keep(leader, request)

    def _getxattr(self, _context: Context, request: meta.GetXattr, _payload: Any) -> Any:
        leader = self.shard_leader(request.shard)
        return leader.serve_read(functools.partial(xattrs.value, leader, request))

    def _listxattr(self, context: Context, request: meta.ListXattr, _payload: Any) -> Any:
        leader = self.shard_leader(request.shard)
        volume = confinement.visible_volume(leader, context.peer)
        return leader.serve_read(functools.partial(xattrs.names, leader, request, volume))

    def _statfs(self, context: Context, request: meta.StatFs, _payload: Any) -> Any:
        leader = self.shard_leader(request.shard)

        def now() -> meta.StatFsReply:
            if confinement.visible_volume(leader, context.peer) is not None:
                at = leader.group.applied  # clients get their totals from the root leader
                return meta.StatFsReply(inodes=0, logical_bytes=0, inline_bytes=0, at=at)
            totals = read.totals(leader.group.state)
            return meta.StatFsReply(
                inodes=totals.inodes,
                logical_bytes=totals.logical_bytes,
                inline_bytes=totals.inline_bytes,
                losses=self._losses.recent(),
                kept=leader.silences.kept_space(),
                newest_ms=max(totals.hlc, trash.newest_ns(leader.group.state)) // 1_000_000,
                at=leader.group.applied,
            )

        async def during_switch() -> meta.StatFsReply:
            await leader.group.read_barrier()
            return await restarting(now)

        # The status takes a silent shard for one without a leader, and a secondary's switch to a
        # large recovery point lasts minutes. Each shard's totals are from the old or the new one.
        return during_switch() if leader.barrier.closed else leader.serve_read(now)

    def _changes(self, _context: Context, request: GetChanges, _payload: Any) -> Any:
        leader = self.shard_leader(request.shard)
        return leader.serve_read(lambda: changes.page(leader.group.state, request))

    def _limits(self, context: Context, request: GetLimits, _payload: Any) -> Any:
        leader = self.shard_leader(request.shard)
        is_confined = confinement.visible_volume(leader, context.peer) is not None
        scope = context.peer.scope if is_confined else WHOLE_CLUSTER
        return leader.serve_read(functools.partial(leader.quota_shares.limited, scope))

    def _receipt(self, _context: Context, request: GetReceipt, _payload: Any) -> Any:
        leader = self.shard_leader(request.shard)
        return leader.serve_read(
            lambda: Receipt(exists=receipts.exists(leader.group.state, request.request_id))
        )

    def _getlock(self, context: Context, request: meta.GetLock, _payload: Any) -> Any:
        leader = self.shard_leader(request.shard)

        def now() -> meta.GetLockReply:
            state = leader.group.state
            leader.check_readable(request.session, (request.ino,), in_doubt=False)
            read.attr(state, request.ino)
            holder = leader.locks.first_conflict(request)
            if holder is not None:
                record = read.session(state, holder.session)
                name = record.name if record is not None else ""
                if context.peer.scope.tenant:  # it knows only the members of its own volume
                    other = leader.table.sessions.get(holder.session)
                    name = name if other and other.peer.scope == context.peer.scope else ""
                holder = msgspec.structs.replace(holder, name=name)
            return meta.GetLockReply(at=leader.group.applied, holder=holder)

        async def find() -> meta.GetLockReply:
            found = leader.serve_read(now)
            reply: meta.GetLockReply = await found if hasattr(found, "__await__") else found
            return reply

        async def find_live() -> meta.GetLockReply:
            reply = await find()
            is_asked = reply.holder is not None and not request.others  # by a program
            if is_asked and await leader.locks.revoke_dead_conflicts(request.session, request):
                reply = await find()
            if reply.holder is not None and request.awaits_closes:
                await await_closes(request, leader.locks, leader.table)
                holder = msgspec.structs.replace(reply.holder, name="")
                if holder.owner == BLANKET or leader.locks.first_conflict(request) != holder:
                    return await find()  # which also recalls a lease that was taken meanwhile
            return reply

        return find_live()

    async def _lockwait(
        self, context: Context, request: meta.LockWait, _payload: Any
    ) -> meta.LockWaitReply:
        await self.shard_leader(request.shard).recalls.rehearse((request.ino,))
        leader = self.shard_leader(request.shard)
        leader.table.require_session(request.session, context.peer)
        if request.kind == meta.LockKind.WRITE and not (request.host or request.leave):
            leader.turns.note_writer(request.session, request.ino, wants_turn=True)
        note_activity()
        scope = context.peer.scope
        return await leader.locks.wait(request, scope.volume if scope.tenant else None)

    def _lockgraph(self, _context: Context, request: LockGraph, _payload: Any) -> LockGraphReply:
        return self.shard_leader(ROOT_SHARD).deadlock_detector.report(request)

    async def _watch_locks(self, leader: ShardLeader) -> None:
        async def step() -> None:
            if self._shard_count() > 1:
                await lock_graph.report_waits(leader.shard, leader.locks, self.transactions.leaders)

        await run_periodically(
            step, lock_graph.PERIOD_S, wait_first=True, rests=lambda: not leader.locks.edges(0)
        )

    async def _session(
        self, context: Context, request: meta.OpenSession, _payload: Any
    ) -> meta.OpenSessionReply:
        leader, peer = self.shard_leader(request.shard), context.peer
        return await leader.open_session(peer, request, confinement.visible_volume(leader, peer))

    def _renew(self, context: Context, request: meta.Renew, _payload: Any) -> meta.RenewReply:
        not_here: list[int] = []
        unknown: list[int] = []
        full: list[int] = []
        has_trash = False
        if request.losses is not None:
            self._losses.note(context.peer.name, request.losses)
        for shard in dict.fromkeys(request.shards):
            entry = self._shard_leaders.get(shard)
            if entry is None or not entry[0].group.readable():
                not_here.append(shard)
                continue
            if request.end:
                entry[0].end_session(request.session, context.peer, request.answered.get(shard, 0))
                continue
            drop = [h for h in request.drop if shard_of(Ino(h.ino)) == shard]
            if not entry[0].renew(request, context.peer, drop):
                unknown.append(shard)
            elif request.predecessor:
                state, name = entry[0].group.state, context.peer.name
                entry[0].revocations.succeeded(state, request.predecessor, name)
            if self._is_full(entry[0].group):
                full.append(shard)
            has_trash = has_trash or is_enabled(entry[0].group.state)
        return meta.RenewReply(
            not_leader=tuple(not_here), unknown=tuple(unknown), trash=has_trash, full=tuple(full)
        )

    async def _holders(self, _context: Context, request: GetHolders, _payload: Any) -> Any:
        leader = self.shard_leader(request.shard)
        await leader.group.read_barrier()
        return await restarting(holders, leader, request.ino)

    async def _contended(self, _context: Context, request: GetContended, _payload: Any) -> Any:
        leader = self.shard_leader(request.shard)
        await leader.group.read_barrier()
        return await restarting(contended, leader, request.limit)

    async def _silent(self, _context: Context, request: GetSilentSessions, _payload: Any) -> Any:
        leader = self.shard_leader(request.shard)
        await leader.group.read_barrier()
        report = await restarting(leader.silences.report)
        if not request.with_certificates:
            return report
        shown = await restarting(certificates.shown, leader)
        return msgspec.structs.replace(report, certificates=shown)

    async def _end_session(self, _context: Context, request: EndSession, _payload: Any) -> Any:
        leader = self.shard_leader(request.shard)
        await leader.group.read_barrier()
        await leader.silences.end(request.session)
        return meta.Empty()

    async def _changed(self, context: Context, request: GetChanged, _payload: Any) -> Any:
        volume = confinement.visible_volume(self.shard_leader(request.shard), context.peer)
        return await self._read_settled(
            request.shard, lambda state: changed_inodes.changed(state, request, volume)
        )

    async def _names(self, context: Context, request: FindNames, _payload: Any) -> Any:
        volume = confinement.visible_volume(self.shard_leader(request.shard), context.peer)
        return await self._read_settled(
            request.shard, lambda state: changed_inodes.find_names(state, request, volume)
        )

    def _compare_entries(self, context: Context, request: CompareEntries, _payload: Any) -> Any:
        leader = self.shard_leader(request.shard)
        _session(leader, request.session, context)

        def now() -> ChangedEntries:
            if not request.later:
                leader.check_readable(request.session, (request.ino,))
            return leader.group.state.query(lambda kv: changed_inodes.compare_entries(kv, request))

        return leader.serve_read(now)

    def _entry_changes(self, context: Context, request: GetEntryChanges, _payload: Any) -> Any:
        leader = self.shard_leader(request.shard)
        _session(leader, request.session, context)

        def now() -> EntryChanges:
            leader.check_readable(request.session, (request.ino,))
            state, ino = leader.group.state, request.ino
            version = read.attr(state, ino).data_version
            changed = leader.entry_history.between(state, ino, request.since, version)
            return EntryChanges(at=leader.group.applied, version=version, entries=changed)

        return leader.serve_read(now)

    async def _check_entries(
        self, _context: Context, request: CheckEntries, _payload: Any
    ) -> OutdatedEntries:
        def outdated(state: Reader) -> tuple[int, ...]:
            found = ((entries.find(state, up, name), ino) for up, name, ino in request.entries)
            return tuple(ino for slot, ino in found if not slot or slot.ino != ino)

        return OutdatedEntries(inos=await self._read_settled(request.shard, outdated))

    async def _read_settled(self, shard: int, query: Callable[[Reader], _T]) -> _T:
        """Read a shard's current state, once no recovery point is partly applied."""
        leader = self.shard_leader(shard)
        await rehearse(leader.group.state.query, query)
        await leader.group.read_barrier()
        await leader.barrier.wait(leader)
        return query(leader.group.state)

    def _records(self, _context: Context, request: ReadRecords, _payload: Any) -> Any:
        return backups.read_records(self.shard_leader(request.shard), request)

    def _load(self, _context: Context, request: LoadRecords, _payload: Any) -> Any:
        leader = self.shard_leader(request.shard)
        return backups.load_records(leader, request, full=self._is_full(leader.group))

    def _trash(self, _context: Context, request: ListTrash, _payload: Any) -> Any:
        return trash.page(self.shard_leader(request.shard), request)

    def _find_trash(self, context: Context, request: FindTrash, _payload: Any) -> Any:
        tells_total = not context.peer.scope.tenant
        return trash.find(self.shard_leader(request.shard), request, tells_total=tells_total)

    async def _purge(self, _context: Context, request: PurgeTrash, _payload: Any) -> meta.Empty:
        leader = self.shard_leader(request.shard)
        if secondary.is_secondary(leader.group.state):
            check_secondary((request,))
        return await trash.purge(leader, request)

    async def _replay_journals(self, leader: ShardLeader) -> None:
        await leader.replayer.run(
            lambda node, request: self.transactions.leaders.call_node(
                node, META_COLLECT, request, CALL_S
            )
        )

    async def _empty_trash(self, leader: ShardLeader) -> None:
        await trash.maintain(
            leader, self._expiry_clock, lambda: self._is_full(leader.group), self._is_held
        )

    async def _sync_level(self, leader: ShardLeader) -> None:
        """Keep a metadata shard at the cluster's feature level."""

        async def step() -> None:
            await leader.group.raise_level(self._level())
            if leader.shard < self._shard_count():  # one that is being added awaits its `Seed`
                await leader.stagger_serials()

        await run_periodically(
            step,
            LEVEL_POLL_S,
            rests=True,
            tolerate=(Retryable,),
            worker=Worker("shard-level"),
            failure_event="shard_level_not_raised",
        )

    async def _snapshot(self, _context: Context, request: RunStage, _payload: Any) -> meta.Empty:
        leader = self.shard_leader(request.shard)
        if request.stage == Stage.FLUSH:
            await leader.freezer.flush(leader, request.epoch, request.coverage)
        elif request.stage == Stage.DRAIN:
            await leader.freezer.drain(leader, request.epoch, request.coverage.required)
        elif request.stage == Stage.QUIESCE:
            await leader.freezer.quiesce(leader, request.epoch, request.coverage)
        elif request.stage == Stage.FREEZE:
            await leader.freezer.freeze(leader, request.epoch, request.coverage.required)
        elif request.stage == Stage.MARK:
            await leader.freezer.mark(request.epoch)
        elif request.stage == Stage.HOLD:
            await leader.freezer.hold(leader, request.epoch)
        elif request.stage == Stage.REMEMBER:
            await leader.freezer.mark_recovery_point(request.epoch)
        elif request.stage == Stage.HIDE:
            await leader.barrier.close(leader)
        elif request.stage == Stage.SEEN:
            leader.barrier.open()
        else:
            leader.freezer.thaw(request.epoch)
        return meta.Empty()

    async def _internal(self, _context: Context, request: Internal, _payload: Any) -> InternalReply:  # noqa: C901 - one case per command
        leader = self.shard_leader(shard_of_group(GroupId(request.group)))
        if request.read:
            return InternalReply(result=await _answer(leader.group, request.command))
        command = commands.decode_command(request.command)
        await leader.recalls.rehearse(_recalled_by(command))
        leader = self.shard_leader(leader.shard)
        check_replication(leader.shard, command, full=self._is_full(leader.group))
        match command:
            case commands.TxnPrepare():
                await leader.quota_shares.ensure(self.transactions.call, (), command.steps)
                result = await participant.prepare(leader, command)
            case commands.TxnDecide():
                result = await participant.decide(leader, command)
            case commands.TxnFinish():
                result = await participant.finish(leader, command)
            case commands.ApplyStaged():
                if not leader.barrier.closed:
                    await leader.barrier.close(leader)
                _, (result,) = await leader.propose(command)
            case commands.MarkTree() | commands.AssignClass() | commands.InheritClass():
                result = await participant.mark(leader, command)
            case commands.Subscribe() | commands.Acknowledge():
                leader.subscribed.set()
                _, (result,) = await leader.work(command)
            case commands.SetTrash():
                result = await trash.set_retention(leader, command)
            case commands.SetCaps(epoch=epoch) if epoch:
                result = await leader.freezer.limit(command)
            case commands.Mend(ino=ino) | commands.DropEntry(parent=ino):
                await leader.recalls.clear(NO_SESSION, (ino,))
                _, (result,) = await leader.propose(command)
            case _:
                _, (result,) = await leader.propose(command)
                leader.wake_reaper()  # a deleted snapshot leaves records to trim
        return InternalReply(result=results.encode_result(result))


async def _answer(group: Group, query: bytes) -> bytes:
    """Answer another node's query, confirming the leadership again after each wait for the disk."""
    work = Restartable()
    while True:
        await group.read_barrier()
        try:
            return work.run(group.state.query, lambda kv: queries.answer(kv, query))
        except NotCached as miss:
            await miss.wait()


def _recalled_by(command: commands.Command) -> Iterator[int]:
    """Yield the inodes whose leases are recalled before another node's command is proposed."""
    match command:
        case commands.TxnPrepare() | commands.TxnDecide():
            yield from inos_of(command.steps)
        case commands.InheritClass():
            yield from command.inos
        case commands.MarkTree() | commands.AssignClass() | commands.Mend():
            yield command.ino
        case commands.DropEntry():
            yield command.parent
        case _:
            pass


def _while_primary(
    worker: Callable[[ShardLeader], Awaitable[None]],
) -> Callable[[ShardLeader], Awaitable[None]]:
    """Wrap a worker that changes files, so that it pauses on a secondary site."""

    async def run(leader: ShardLeader) -> None:
        while True:
            await _until_site_role(leader.group, is_secondary=False)
            async with open_tasks() as nursery:
                nursery.start_soon(worker, leader)
                await _until_site_role(leader.group, is_secondary=True)
                nursery.cancel_scope.cancel()

    return run


async def _until_site_role(group: Group, *, is_secondary: bool) -> None:
    """Wait until a shard that this node leads has a role in site replication."""
    while secondary.is_secondary(group.state) != is_secondary:
        await group.changed()
        await until_next_poll(SECONDARY_POLL_S)  # a busy shard changes with every command


def _session(leader: ShardLeader, session: int, context: Context) -> Session | None:
    """Find the caller's client session; session id 0 means reading without leases."""
    return leader.table.require_session(session, context.peer) if session else None
