"""The metadata shard leader: lease handling around a replicated state machine.

A mutation goes through five stages, whose order keeps caches coherent:

1. *latch* the directory entries it touches, then the inodes (`latch`);
2. mark those inodes *pending*, so that no other session is granted a lease on them;
3. *recall* other sessions' conflicting leases (`recalls`), and wait until each has replied, or its
   lease has run out and is revoked in the log (`revocations`);
4. *propose*, and wait until applied;
5. clear the marks, release the latches, reply.

A read never waits for stage 3 of another session's mutation: it is served from the earlier state,
without a lease. It does wait for another session's WRITE lease to be recalled, and for a
cross-shard transaction that locks the records it reads.

A mutation of several inodes holds none of them while a recall is overdue (`exclusion`).

A request for a WRITE lease lets those reads pass between stages 1 and 2 (`turns`).

A new leader does not know the READ leases. Mutations wait until every session in the replicated
state has reasserted its leases, or a lease term has passed.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Any, TypeVar

import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.cluster import Role
from cfs.core.api.locking import LOCK_GRACE_S, SILENT_SESSION_S
from cfs.core.api.meta import Held, Lease
from cfs.core.errors import (
    CfsError,
    Corrupt,
    NotLeader,
    Refused,
    Retryable,
    SessionExpired,
    SessionUnknown,
    Unavailable,
)
from cfs.core.ids import Ino, ShardId, serial_start, shard_of
from cfs.core.leases.leader import is_fresh
from cfs.core.meta import commands, keys, quota, read, reservations, secondary, visibility
from cfs.core.meta.intents import Phase
from cfs.core.meta.records import STATE
from cfs.core.meta.trash import is_enabled
from cfs.fs.kv.prefetch import NotCached, Restartable, rehearse_each, restarting
from cfs.fs.meta.journal.replayer import Replayer, ended_by
from cfs.fs.meta.leases.contention import Contention
from cfs.fs.meta.leases.early_losses import EarlyLosses
from cfs.fs.meta.leases.entry_history import EntryHistory
from cfs.fs.meta.leases.latch import Latches
from cfs.fs.meta.leases.leases import FORGET_S, TERM_MS, LeaseTable, Session, not_owned
from cfs.fs.meta.leases.lock_graph import DeadlockDetector
from cfs.fs.meta.leases.lock_queue import LockQueue
from cfs.fs.meta.leases.recalls import Recalls
from cfs.fs.meta.leases.revocations import Revocations
from cfs.fs.meta.leases.silent_sessions import Silences
from cfs.fs.meta.leases.turns import Turns
from cfs.fs.meta.replicas.host import Group
from cfs.fs.meta.shard.buffered import BufferedChanges
from cfs.fs.meta.shard.freezer import Freezer
from cfs.fs.meta.shard.full_disk import ReserveShares
from cfs.fs.meta.shard.quota_share import QuotaShares
from cfs.fs.meta.shard.read_barrier import ReadBarrier
from cfs.fs.meta.shard.session_sweep import SessionSweep
from cfs.fs.meta.shard.spreader import Spreader
from cfs.net.accounts import BOUNDS
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.ports import WallClock
from cfs.net.rpc import Peer
from cfs.net.supervision import keep_running, run_once
from cfs.net.tasks import try_start
from cfs.net.workers import Worker

_T = TypeVar("_T")

LINGER_S = 3.0
"""How long deleting an unlinked inode is delayed, for clients that have just looked it up.

It is longer than a busy client takes from lookup to use.
"""
LINGERING_MAX = 4096
FORGOTTEN_PER_ENTRY = 16
"""The number of session records, each with its last replies, that one log entry deletes."""
HELD_AT_ONCE = 4096
"""The number of reasserted leases that are checked before other requests get their turn."""
FREE_S = 0.05
"""How long a request waits for best-effort lease recalls before skipping contended inodes."""
_UNLOCKING = (commands.ExpireSession, commands.RevokeLocks)

Resolve = Callable[[bytes, int, int], Awaitable[None]]
Belongs = Callable[[int, Peer], bool]
"""Checks whether a client session number may belong to a member."""


class MustWaitError(Exception):
    """Signals that a metadata read must first wait for a lease recall, transaction or event.

    The leases to recall are WRITE leases. `task` is any other work that the read needs first.
    """

    def __init__(
        self,
        inos: Sequence[int] = (),
        lock: tuple[bytes, int] | None = None,
        event: trio.Event | None = None,
        reader: int = 0,
        task: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        super().__init__()
        self.reader = reader
        self.inos = inos
        self.lock = lock
        self.event = event
        self.task = task


class ShardLeader:
    """Serves a metadata shard for one term of this node's leadership."""

    def __init__(
        self,
        *,
        shard: int,
        group: Group,
        clock: WallClock,
        expiry_clock: WallClock,
        resolve: Resolve,
        belongs: Belongs = lambda _session, _peer: True,
        level: Callable[[], int],
        lock_grace_s: Callable[[], float] = lambda: LOCK_GRACE_S,
        silent_session_s: Callable[[], float] = lambda: SILENT_SESSION_S,
    ) -> None:
        """Set up the state for leading one metadata shard during one Raft term.

        `level` returns the cluster's feature level, as far as this node knows. A read may interrupt
        this (NotCached), so `group` is changed only after the last one.
        """
        self.shard, self.group, self.term = shard, group, group.term
        self.table, self.latches = LeaseTable(), Latches()
        self.orphans: set[int] = set()
        """Unlinked inodes, to be deleted once no client session holds them open."""
        self._level, self._resolve, self._belongs = level, resolve, belongs
        self._assemble_leases(expiry_clock, lock_grace_s, silent_session_s)
        buffered = BufferedChanges(group, self.table, self.recalls)
        self.freezer = Freezer(group, buffered, self.propose)
        self.replayer = Replayer(group, self._propose, lambda ino: self.orphaned(ino, lingers=True))
        self.spreader = Spreader(group, clock)
        self.quota_shares = QuotaShares(shard=shard, group=group)
        self.barrier = ReadBarrier(closed=secondary.showing(group.state))
        self.deadlock_detector = DeadlockDetector()
        """The cross-shard deadlock detector; used only on shard 0."""
        self.lingering: OrderedDict[int, float] = OrderedDict()
        """Recently unlinked inodes, each with the time at which it may be reclaimed."""
        self.reap = trio.Event()
        self.subscribed = trio.Event()
        """Set when a tree is subscribed to object events in this term."""
        self.committed = trio.Event()
        """Set when a proposal is applied. A worker that waits for the next one replaces it."""
        self._reaping: dict[int, trio.Event] = {}
        self.open_parts: dict[bytes, tuple[int, ...]] = {}
        """For each prepared cross-shard transaction, the inodes on which leases are withheld.

        They stay pending until the transaction is finished.
        """
        self.driving: dict[bytes, trio.Event] = {}
        """The cross-shard transactions that this leader is currently coordinating."""
        self.driven = 0
        """The count of transactions started in this term, which makes their ids unique."""
        self.unlocked: dict[bytes, trio.Event] = {}
        self.numbers_paid_at: dict[int, float] = {}
        """By volume, the time until which its tenants have used up their rate of inode numbers."""
        self.reserve_shares = ReserveShares()
        self._session_sweep = SessionSweep()
        self._clock, self._expiry_clock = clock, expiry_clock
        self._staggered = False
        self._nursery: trio.Nursery | None = None
        self._adopt()
        group.stopped = self.recalls.extend_deadlines
        group.replayed = self.replayer.replayed

    def _assemble_leases(
        self,
        expiry_clock: WallClock,
        lock_grace_s: Callable[[], float],
        silent_session_s: Callable[[], float],
    ) -> None:
        """Construct the components that pass leases and locks from one client to another."""
        shard, group = self.shard, self.group
        self._early_losses = EarlyLosses(group, lambda: self.level, self._propose)
        self.revocations = Revocations(
            shard=shard,
            table=self.table,
            propose=self.propose,
            on_unpinned=self.wake_reaper,
            level=lambda: self.level,
            lock_grace_s=lock_grace_s,
        )
        self.turns = Turns(lambda: self.level >= levels.TURNS)
        self.entry_history = EntryHistory(self.turns.is_shared)
        self.recalls = Recalls(
            shard=shard,
            group=group,
            table=self.table,
            propose=self.propose,
            outliving=self.outliving,
            revocations=self.revocations,
            turns=self.turns,
        )
        self.locks = LockQueue(
            group=group, table=self.table, recalls=self.recalls, revocations=self.revocations
        )
        self.contention = Contention()
        self.recalls.on_recalled = self.contention.recalled
        self.silences = Silences(
            group=group,
            table=self.table,
            recalls=self.recalls,
            revocations=self.revocations,
            clock=expiry_clock,
            level=lambda: self.level,
            silent_session_s=silent_session_s,
            orphans=self.orphans,
        )

    @property
    def level(self) -> int:
        """The highest feature level that the shard or the cluster is known to have."""
        return max(self._level(), self.group.level)

    def _adopt(self) -> None:
        """Load orphans, sessions and prepared transactions from the replicated state."""
        state = self.group.state
        self.silences.adopt()
        for part in read.open_transactions(state):
            if part.phase is Phase.PREPARED:
                self.open_parts[part.txid] = part.inos
                self.table.mark_pending(0, part.inos)

    def end_lingering(self) -> None:
        """Queue unlinked inodes for deletion once their grace period ends or too many wait."""
        now = trio.current_time()
        while self.lingering:
            ino, until = next(iter(self.lingering.items()))
            if until > now and len(self.lingering) <= LINGERING_MAX:
                return
            del self.lingering[ino]
            self.orphans.add(ino)

    async def run(self, *workers: Callable[[ShardLeader], Awaitable[None]]) -> None:
        """Run the metadata shard leader's background workers until cancelled.

        They belong to this Raft term.
        """
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(keep_running, self._sweep_sessions)
                for worker in workers:
                    nursery.start_soon(keep_running, worker, self)
        finally:
            self._nursery = None

    def background(self, function: Callable[..., Awaitable[None]], *args: Any) -> bool:
        """Start a background task for this Raft term; return False if the term has ended.

        An expected error of the task is only logged; see `cfs.net.supervision`.
        """
        return try_start(self._nursery, run_once, function, *args)

    async def outliving(self, function: Callable[..., Awaitable[Any]], *args: Any) -> Any:
        """Run a function to completion within this Raft term, even if the caller is cancelled.

        Returns its result or raises its error. Raises Unavailable if the term ends first.
        """
        done = trio.Event()
        results: list[Any] = []
        errors: list[Exception] = []

        async def run() -> None:
            try:
                results.append(await function(*args))
            except Exception as error:  # noqa: BLE001 - re-raised in the caller
                errors.append(error)
                if not isinstance(error, CfsError):
                    LOG.exception("background_failed", shard=self.shard)
            finally:
                done.set()

        if self.background(run):
            await done.wait()
        for error in errors:
            raise error
        for result in results:
            return result
        raise Unavailable(f"this node no longer leads shard {self.shard}")

    # --- proposing

    async def propose(self, *batch: commands.Command) -> tuple[int, list[Any]]:
        """Replicate commands as one Raft log entry; return (index, their results) once applied.

        Journals that they could end are replayed first. Raises NotLeader, Unavailable (the outcome
        is unknown).
        """
        journals = ended_by(batch)
        if journals is None:
            return await self._early_losses.propose(*batch)
        async with self.replayer.replayed(journals):
            return await self._early_losses.propose(*batch)

    async def _propose(self, *batch: commands.Command) -> tuple[int, list[Any]]:
        has_expiry = self._level() >= levels.TRUSTED_TIME
        expiry_ns = max(1, self._expiry_clock.time_ns()) if has_expiry else 0
        records_writers = max(self._level(), self.group.level) >= levels.LAST_WRITERS
        entry = commands.Batch(self._clock.time_ns(), batch, expiry_ns, records_writers)
        if self.group.level < levels.newest():
            await self._ensure_level(levels.needed(entry))
        if self.group.term != self.term:
            raise NotLeader(f"the leader of shard {self.shard} changed", leader=self.group.leader)
        result = await self.group.propose(commands.encode_batch(entry))
        self.committed.set()
        if any(type(command) in _UNLOCKING for command in batch):
            self.locks.changed()
        return result

    async def stagger_serials(self) -> None:
        """Move the inode counter to the shard's own start, once the cluster's level allows it."""
        if self._staggered or self._level() < levels.STAGGERED_SERIALS:
            return
        state = self.group.state
        if STATE.decode(state.get(keys.STATE) or b"").serial >= serial_start(ShardId(self.shard)):
            self._staggered = not secondary.is_secondary(state)
        elif not secondary.is_secondary(state):
            await self.propose(commands.StaggerSerials())

    async def work(self, *batch: commands.Command) -> tuple[int, list[Any]]:
        """Replicate a background worker's metadata changes through the shard's Raft log.

        Raises like `propose` and `working`.
        """
        async with self.working():
            return await self.propose(*batch)

    @asynccontextmanager
    async def working(self) -> AsyncIterator[None]:
        """Let a background worker propose file changes; waits while the metadata shard is frozen.

        Raises Unavailable on a secondary site, because the primary does that work.
        """
        async with self.freezer.passing():
            if secondary.is_secondary(self.group.state):
                raise Unavailable(f"shard {self.shard} is on a secondary site", taken=False)
            yield

    async def _ensure_level(self, level: int) -> None:
        """Raise the shard's feature level. Raises Unavailable until the cluster has it too.

        Clients use a feature as soon as they see its level in the map. They are never refused
        permanently, because they may already have acknowledged the operation.
        """
        if level <= self.group.level:
            return
        if level > self._level():
            raise Unavailable(
                (
                    f"a request to shard {self.shard} needs feature level {level}, but this "
                    f"node still sees the cluster at level {self._level()}"
                ),
                taken=False,
            )
        await self.group.raise_level(level)

    # --- reads

    def serve_read(self, now: Callable[[], _T]) -> Any:
        """Run a metadata read at once if it need not wait; otherwise return an awaitable.

        `now` runs again after each wait, which may interrupt any of its reads of the state.
        """
        work = Restartable()
        if self.group.readable() and not self.barrier.closed:
            try:
                return work.run(now)
            except (MustWaitError, NotCached) as wait:
                return self._read_later(work, now, wait)
            except Corrupt as error:
                return self._diagnose(error)
        return self._read_later(work, now, None)

    async def _diagnose(self, error: Corrupt) -> Any:
        """Determine whether corrupt metadata is local damage or common to all Raft replicas.

        Local damage stops the node with a diagnosis, and the client retries elsewhere. Otherwise
        raises `error`.
        """
        LOG.error("state_contradicts_itself", shard=self.shard, error=str(error))
        await self.group.recount()
        raise error

    async def _read_later(
        self, work: Restartable, now: Callable[[], _T], wait: MustWaitError | NotCached | None
    ) -> _T:
        with ExitStack() as places:
            while True:
                if isinstance(wait, NotCached):
                    await wait.wait()
                elif wait is not None:
                    await self._wait(wait, places)
                await self.group.read_barrier()
                if self.barrier.closed:
                    await self.barrier.wait(self)
                try:
                    return work.run(now)
                except (MustWaitError, NotCached) as again:
                    wait = again
                except Corrupt as error:
                    return await self._diagnose(error)  # type: ignore[no-any-return]

    async def _wait(self, wait: MustWaitError, places: ExitStack) -> None:
        if wait.task is not None:
            await wait.task()
        if wait.lock:
            await self.wait_unlocked(*wait.lock)
        if wait.event is not None:
            await wait.event.wait()
        if wait.inos:
            places.enter_context(self.turns.reading(wait.inos))
            with self.contention.waiting(wait.reader, inos=wait.inos):
                await self.recalls.recall(wait.inos, but=wait.reader, keep=Lease.READ)

    def check_readable(self, session: int, inos: Iterable[int], *, in_doubt: bool = True) -> None:
        """Make a read of inodes wait for another client's write lease or a transaction's lock.

        Raises `MustWaitError`. The holder of a write lease may have newer data.

        Not `in_doubt`: locks do not matter.
        """
        state = self.group.state
        foreign: list[int] = []
        for ino in inos:
            holder = read.write_lease(state, ino)
            if holder is not None and holder != session:
                foreign.append(ino)
            if in_doubt and (lock := self.locked(ino)):
                raise MustWaitError(lock=lock)
        if foreign:
            raise MustWaitError(foreign, reader=session)

    def locked(self, target: int | tuple[int, bytes]) -> tuple[bytes, int] | None:
        """Return the transaction lock on an inode or directory entry; cheap if none is prepared."""
        return read.locked(self.group.state, target) if self.open_parts else None

    async def wait_unlocked(self, txid: bytes, coordinator: int) -> None:
        """Wait for a cross-shard transaction's locks to be released, resolving it if necessary."""
        await self._resolve(txid, coordinator, self.shard)

    def owns(self, session: int, ino: int) -> bool:
        """Return whether a client session holds the exclusive WRITE lease on an inode."""
        return read.write_lease(self.group.state, ino) == session

    def grant(self, session: Session | None, ino: int, modes: int) -> int:
        """Grant unreplicated lease modes; return all modes the session holds, including WRITE."""
        if session is None:
            return 0
        return self.table.grant(session, ino, read.write_lease(self.group.state, ino), modes)

    async def free_soon(self, session: int, inos: Sequence[int], *, of_readers: bool) -> None:
        """Recall other clients' leases on some inodes, waiting only briefly for their replies.

        It recalls WRITE leases speculatively, and READ leases too with `of_readers`.

        Returns when that is done, or after `FREE_S`: then some may not be free yet.
        """
        held = await restarting(
            lambda: [i for i in inos if self.recalls.others(i, session, readers=of_readers)]
        )
        done = trio.Event()

        async def recall() -> None:
            try:
                await self.recalls.recall_speculatively(held, but=session, readers=of_readers)
            finally:
                done.set()

        if held and self.background(recall):
            with trio.move_on_after(FREE_S):
                await done.wait()

    # --- orphans

    @contextmanager
    def reaping_now(self, inos: Sequence[int]) -> Iterator[list[int]]:
        """Yield the given unlinked inodes that may be deleted now, and block new opens of them.

        Every `Reclaim` is proposed inside this block: a pin granted between the proposal and its
        application would protect nothing. None may be reclaimed while sessions of the previous
        leader can still reassert their pins. They can even after the lease term, until a
        conflicting change or `FORGET_S` ends them. Inodes that were already unlinked when this term
        began wait until every stalled client has returned or is parked.
        """
        table = self.table
        inos = () if table.unasserted else self.silences.unprotected(inos)
        free = [i for i in dict.fromkeys(inos) if not table.opened(i) and i not in self._reaping]
        done = trio.Event()
        for ino in free:
            self._reaping[ino] = done
        try:
            yield free
        except BaseException:
            if not (free and self.background(self._end_reaping_later, free, done)):
                self._end_reaping(free, done)
            raise
        self._end_reaping(free, done)

    async def _end_reaping_later(self, inos: list[int], done: trio.Event) -> None:
        """Let inodes be opened again once a cancelled Raft proposal to delete them has settled."""
        try:
            with suppress(CfsError):
                await self._propose()  # entries are applied in order
        finally:
            self._end_reaping(inos, done)

    def _end_reaping(self, inos: list[int], done: trio.Event) -> None:
        for ino in inos:
            del self._reaping[ino]
        done.set()

    def check_pinnable(self, ino: int, modes: int) -> None:
        """Raise `MustWaitError` if a request would open an inode that is being deleted."""
        if modes & Lease.OPEN and ino in self._reaping:
            raise MustWaitError(event=self._reaping[ino])

    def orphaned(self, ino: int, *, lingers: bool = False) -> None:
        """Record that an inode lost its last link.

        With `lingers` it is kept for `LINGER_S`: a program that looked its name up just before
        the removal, and uses the inode next, finds it, as on a local file system.
        """
        if (inode := read.inode(self.group.state, ino)) is not None and inode.trashed:
            return  # it is reported again when it is purged
        if not lingers:
            self.orphans.add(ino)
            self.wake_reaper()
            return
        self.lingering[ino] = trio.current_time() + LINGER_S
        if not 1 < len(self.lingering) <= LINGERING_MAX:  # else the reaper's timer is running
            self.end_lingering()  # the reaper may be in a long round
            self.wake_reaper()

    def may_linger(self, attr: meta.Attr) -> bool:
        """Return whether deleting an unlinked inode may be delayed: only if no quota limits it."""
        if not self.quota_shares.version:
            return True
        state = self.group.state
        return not any(quota.is_limited(quota.usage(state, d)) for d in quota.domains(attr))

    def wake_reaper(self) -> None:
        """Wake the worker that deletes unlinked inodes, because one may have become reclaimable."""
        self.reap.set()

    # --- sessions

    async def open_session(
        self, peer: Any, request: meta.OpenSession, volume: int | None = None
    ) -> meta.OpenSessionReply:
        """Open a client session, or let it reclaim its leases from this new shard leader.

        With `volume`, it gets no lease on another volume's inode. See `meta.OpenSession`.
        Raises SessionExpired, SessionUnknown, Refused.
        """
        await rehearse_each(partial(self._read_held, request.session, volume), request.held)
        await self.group.read_barrier()
        table, session = self.table, request.session
        self.check_owner(session, peer)
        self._check_fresh(request)
        visible = request.held if volume is None else await self._visible(request, volume)
        await self._resume(request)
        self._check_fresh(request)  # the session may have expired meanwhile
        status = read.session(self.group.state, session)
        is_open = status is not None and status.open
        registered = session in table.sessions
        revocations = status.revocations if status else 0
        informed = request.revocations == revocations
        lost_locks = status.lost_locks if status else ()
        if (
            request.held
            and not request.renewed
            and not (is_open and (registered or session in table.unasserted or not informed))
        ):
            # expired, or this leader's grace is over: conflicting changes may have happened
            raise SessionExpired(f"session {session} lost its leases on shard {self.shard}")
        if not registered:
            self._check_count(peer)
        no_grace = request.no_grace and self.level >= levels.WRITE_GRACE
        of_gateway = peer.role == Role.GATEWAY and self.level >= levels.NOTIFICATIONS
        if not is_open:
            await self.revocations.admit(
                commands.OpenSession(
                    session=session, name=peer.name, no_grace=no_grace, of_gateway=of_gateway
                )
            )
        entry = self._register(peer, replace(request, held=visible), informed=informed)
        state = self.group.state
        lost: list[int] = []
        for held in request.held:
            is_valid = 0 < held.ino < visibility.INO_END
            writer = read.write_lease(state, held.ino) if is_valid else None
            if table.of(held.ino).is_lost(session, writer, held.modes):
                lost.append(held.ino)
        status = read.session(state, session)
        applied, opened = (status.applied, status.opened_hlc) if status else (0, 0)
        return meta.OpenSessionReply(
            term_ms=TERM_MS,
            applied_seq=applied,
            lost=tuple(lost),
            opened=opened,
            trash=is_enabled(state),
            revocations=revocations,
            generation=entry.generation,
            lost_locks=lost_locks,
        )

    def _check_fresh(self, request: meta.OpenSession) -> None:
        """Raise SessionUnknown if a request that would register a session may be a delayed copy."""
        record = read.session(self.group.state, request.session)
        if record is None or request.session in self.table.sessions:
            return
        challenge = self.term, record.opened_hlc, int(record.open)
        if not is_fresh(request.challenge, challenge):
            message = f"session {request.session} must quote this leader's challenge; open it again"
            raise SessionUnknown(message, challenge=challenge)

    async def _visible(self, request: meta.OpenSession, volume: int) -> tuple[Held, ...]:
        """Return the reasserted leases on inodes of a volume, or on reserved numbers."""
        visible: list[Held] = []
        for count, held in enumerate(request.held, 1):
            if self._is_visible(request.session, volume, held.ino):
                visible.append(held)
            if not count % HELD_AT_ONCE:
                await trio.lowlevel.checkpoint()
        return tuple(visible)

    def _is_visible(self, session: int, volume: int, ino: int) -> bool:
        state = self.group.state
        found = visibility.volume_of(state, ino)
        may_appear = found is None and shard_of(Ino(ino)) == self.shard
        return found == volume or (may_appear and reservations.covers(state, session, volume, ino))

    def _read_held(self, session: int, volume: int | None, held: Held) -> None:
        """Read the records by which a reasserted lease is checked."""
        if volume is not None:
            self._is_visible(session, volume, held.ino)
        if 0 < held.ino < visibility.INO_END:
            read.write_lease(self.group.state, held.ino)

    def _register(self, peer: Any, request: meta.OpenSession, *, informed: bool) -> Session:
        """Record a session's leases; only its pins count unless it knows of all revocations."""
        table, session = self.table, request.session
        is_new, was_absent = session not in table.sessions, session in table.absent
        entry = table.open(session, peer, request.held if informed and not request.renewed else ())
        self.revocations.note_contact()
        entry.generation = max(entry.generation, request.generation)
        for held in request.held:
            if held.modes & Lease.OPEN:
                table.pin(entry, held.ino)
        if was_absent or (informed and entry.lapsed):
            self.wake_reaper()
        if informed:
            table.resume(entry)
        elif is_new:
            entry.lapsed = True
        return entry

    async def _resume(self, request: meta.OpenSession) -> None:
        """Wait until a returning session is not parked, and lists no acknowledged loss."""
        session, known = request.session, request.revocations
        while True:
            await self._conclude_revocations(session)
            record = read.session(self.group.state, session)
            if record is None:
                return
            if not record.silent_since_ns and not (
                record.lost_locks and record.revocations == known
            ):
                return
            await self.revocations.admit(commands.ResumeSession(session=session, revocations=known))

    async def _conclude_revocations(self, session: int) -> None:
        """Finish revoking the leases and locks of a stalled client that has returned."""
        entry = self.table.sessions.get(session)
        if entry is not None and entry.lapsed and not entry.doomed:
            entry.renewed_at = trio.current_time()  # so that further recalls wait for its answer
        await self.revocations.concluded(session)
        entry = self.table.sessions.get(session)
        if entry is not None and entry.doomed:
            await self.revocations.expire(session, when_untrusted=True)
            await self.revocations.concluded(session)

    def check_owner(self, session: int, peer: Any) -> None:
        """Raise Refused if a client session is known to belong to another member."""
        entry = self.table.sessions.get(session)
        if entry is not None:
            entry.bind(peer)
            return
        record = read.session(self.group.state, session)
        opened_by_another = record is not None and record.name != peer.name
        if opened_by_another or not self._belongs(session, peer):
            raise not_owned(session, peer)

    def _check_count(self, peer: Any) -> None:
        owner = peer.role, peer.name
        count = sum(entry.owner == owner for entry in self.table.sessions.values())
        if count >= BOUNDS.sessions and peer.role != Role.META:
            raise Refused(
                f"{peer.role} {peer.name} has {count} sessions open, the limit for one "
                "member: stop some of its mounts and programs, or wait a minute"
            )
        if peer.scope.tenant:
            count = sum(entry.peer.scope == peer.scope for entry in self.table.sessions.values())
            if count >= BOUNDS.volume_sessions:
                raise Refused(
                    f"the volume of {peer.name} has {count} sessions open, the limit for one "
                    "volume: stop some of its mounts and programs, or wait a minute"
                )

    def renew(self, request: meta.Renew, peer: Any, drop: Sequence[Held]) -> bool:
        """Renew a client session; return False if it must be opened first. Raises Refused."""
        self.revocations.note_contact()
        entry = self.table.sessions.get(request.session)
        if entry is None or entry.doomed or entry.lapsed:
            return False
        entry.bind(peer)
        entry.renewed_at = trio.current_time()
        entry.restarts, entry.unpinned = request.restarts, request.unpinned
        entry.serial = request.serial
        entry.note_uploads(request.uploads)
        drained = request.drained.get(self.shard, 0)
        if drained > entry.drained and self.level >= levels.RETURNING_CLIENTS:
            entry.drained = drained
            self.background(self._note_drained, entry)
        self.table.drop(entry, drop, request.generation)
        if any(lease.modes & Lease.OPEN and lease.ino in self.orphans for lease in drop):
            self.wake_reaper()
        return True

    async def _note_drained(self, entry: Session) -> None:
        record = await restarting(read.session, self.group.state, entry.session)
        if record is not None and record.drained < entry.drained <= record.revocations:
            try:
                await self.propose(
                    commands.NoteDrained(session=entry.session, revocations=entry.drained)
                )
            except Retryable:
                entry.drained = 0  # the next renewal repeats it

    def end_session(self, session: int, peer: Any, answered: int) -> None:
        """End a session at its client's request; see `meta.Renew`. Raises Refused."""
        self.check_owner(session, peer)
        self.background(self.revocations.end, session)
        if answered > 0:
            self._session_sweep.ended(session, answered, trio.current_time())

    async def _sweep_sessions(self) -> None:
        """Periodically park or expire silent sessions, and delete obsolete session records."""

        async def step() -> None:
            self.locks.sweep()
            if self._early_losses.is_due:  # an idle shard must not leave them to an election
                await self.propose()
            page = await restarting(self._session_sweep.next_page, self.group.state)
            await self.silences.sweep(session for session, record in page.items() if record.open)
            obsolete = self._session_sweep.obsolete(page, trio.current_time())
            if self._level() >= levels.LARGE_CLUSTERS:
                for start in range(0, len(obsolete), FORGOTTEN_PER_ENTRY):
                    await self.propose(*obsolete[start : start + FORGOTTEN_PER_ENTRY])

        await run_periodically(
            step,
            FORGET_S / 6,
            wait_first=True,
            shard=self.shard,
            tolerate=(Retryable,),
            worker=Worker("sessions", subject=f"shard {self.shard}"),
            failure_event="session_sweep_failed",
        )


def not_leader(shard: int, group: Group | None) -> NotLeader:
    """Return the NotLeader error for a metadata shard, with a leader hint."""
    leader = group.leader if group else None
    return NotLeader(f"the leader of shard {shard} is node {leader}", leader=leader)
