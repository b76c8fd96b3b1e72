"""FIFO wait queues for file locks on a metadata shard leader, with deadlock detection.

Nothing here is replicated. A waiter long-polls with `meta.lockwait`. It keeps its queue position
between polls, for a few seconds after the last contact. Each poll carries the time already waited,
so a new leader rebuilds the same order. When its turn comes, the client takes the lock with a
numbered operation; until then its position reserves the lock.

It is a waiter's turn when no other owner holds a conflicting lock, and no earlier waiter that could
go now requests one. As on Linux, a waiter that a held lock blocks delays no other request: the
holder may be waiting for that request, as a job does for a step that shares its lock. So only held
locks can form a cycle, and a cycle of POSIX locks is refused with EDEADLK. `lock_graph` finds
cycles across shards.

A blocking session that is presumed dead loses its locks on the file (`revocations`). One of the
cluster's own jobs has no grace period, because no program relies on its locks.

A client with WRITE on the file may have granted locks locally, so that lease is recalled before the
queue applies. From level 7, a client that has got its lock may take a blanket lock ahead of the
waiters, for one turn (`turns`). They recall its lease, which ends the blanket lock.
"""

from __future__ import annotations

import errno
import itertools
from bisect import insort
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import msgspec
import trio

from cfs.core.api.locking import BLANKET, JOB_OWNER, LockEdge
from cfs.core.api.meta import (
    GetLock,
    Lease,
    Lock,
    LockHolder,
    LockKind,
    LockWait,
    LockWaitReply,
)
from cfs.core.errors import FsError, NotLeader
from cfs.core.lock_hosts import is_host
from cfs.core.meta import file_locks, read
from cfs.fs.meta.leases.leases import LeaseTable
from cfs.fs.meta.leases.recalls import Recalls
from cfs.fs.meta.leases.revocations import Revocations
from cfs.fs.meta.replicas.host import Group

LONG_POLL_S = 2.0
"""Long-poll duration of a lock wait, well below the client's timeout per attempt."""
POLL_S = 0.5
"""How often a waiter checks for dead lock holders and expired queue positions."""
POSITION_TTL_S = 3.0
"""How long a lock waiter keeps its queue position after its last poll."""
WAITERS_MAX = 16_384
"""Limit on lock waiters per shard; further ones get ENOLCK."""
TENANT_WAITERS_MAX = 2048
"""The part of that limit which the tenants of one volume can take."""
GRAPH_MAX = 10_000
"""Maximum number of lock owners visited in one deadlock search."""

Key = tuple[int, bool, int]


class Waiter:
    """A client's blocking request for a file lock, waiting in the queue."""

    __slots__ = (
        "asking",
        "deadlocked",
        "end",
        "event",
        "flock",
        "ino",
        "kind",
        "leave_at",
        "owner",
        "recalled",
        "session",
        "since",
        "start",
        "ticket",
        "volume",
    )

    def __init__(self, request: LockWait, now: float, volume: int | None = None) -> None:
        self.volume = volume
        """The volume of the waiter, if it is a tenant."""
        self.session = request.session
        self.ticket = request.ticket
        self.owner = request.owner
        self.flock = request.flock
        self.ino = request.ino
        self.start = request.start
        self.end = request.end
        self.kind = request.kind
        self.since = now - request.waited_ms / 1000
        self.leave_at = now + POSITION_TTL_S
        self.asking = 0
        self.deadlocked = False
        self.recalled = False
        """Whether the file's write lease was recalled to learn of its holder's local locks."""
        self.event = trio.Event()

    @property
    def key(self) -> Key:
        """The key that identifies the lock owner."""
        return self.session, self.flock, self.owner

    @property
    def requested_lock(self) -> LockHolder:
        """The file lock that this waiter requests."""
        return LockHolder(
            session=self.session,
            owner=self.owner,
            start=self.start,
            end=self.end,
            kind=self.kind,
            pid=0,
            flock=self.flock,
        )

    def expired(self, now: float) -> bool:
        """Return whether the lock waiter's queue position has expired."""
        return not self.asking and self.leave_at <= now

    def conflicts(self, other: Waiter | Lock) -> bool:
        """Return whether this file lock request conflicts with another owner's request."""
        return (
            self.flock == other.flock
            and self.start <= other.end
            and other.start <= self.end
            and LockKind.WRITE in (self.kind, other.kind)
        )


class LockQueue:
    """The file lock waiters of one metadata shard leader."""

    def __init__(
        self, *, group: Group, table: LeaseTable, recalls: Recalls, revocations: Revocations
    ) -> None:
        self._table = table
        self._group = group
        self._term = group.term
        self._revocations = revocations
        self._recalls = recalls
        self._queues: dict[int, list[Waiter]] = {}
        self._by_owner: dict[Key, list[Waiter]] = {}
        self._count = 0
        self._by_volume: Counter[int | None] = Counter()
        self._sweep_at = 0.0

    # --- waiting

    async def wait(self, request: LockWait, volume: int | None = None) -> LockWaitReply:
        """Wait in the queue for a file lock (`meta.lockwait`); `volume` is that of a tenant.

        If the wait is cancelled, the queue position expires later.
        """
        if not self._group.readable():
            await self._group.read_barrier()
        if is_host(request.host):
            request = msgspec.structs.replace(request, session=request.host)
        waiter = self._find(request)
        if request.leave:
            if waiter is not None:
                self._remove(waiter)
                self.changed(waiter.ino)
            return LockWaitReply(granted=False)
        if waiter is None:
            waiter = self._enqueue(request, volume)
        waiter.asking += 1
        try:
            granted = await self._wait_turn(waiter, trio.current_time() + LONG_POLL_S)
        finally:
            waiter.asking -= 1
            waiter.leave_at = trio.current_time() + POSITION_TTL_S
        return LockWaitReply(granted=granted)

    async def _wait_turn(self, waiter: Waiter, until: float) -> bool:
        while True:
            if not self._group.is_leader or self._group.term != self._term:
                raise NotLeader("the shard's leader changed", leader=self._group.leader)
            if trio.current_time() >= self._sweep_at:
                self.sweep()
            if not waiter.recalled or self._is_blanketed(waiter):
                await self._recalls.recall((waiter.ino,), but=waiter.session, keep=Lease.READ)
                waiter.recalled = True  # from now on, local locks need a blanket lock
                continue
            holders = list(self._holders(waiter))
            if not holders and not self._is_behind(waiter):
                return True
            if waiter.deadlocked or (not waiter.flock and self._waits_for_itself(waiter.key)):
                self._remove(waiter)
                self.changed(waiter.ino)
                raise FsError(errno.EDEADLK, "waiting for this lock would cause a deadlock")
            if await self._revoke_dead(waiter.ino, holders):
                continue
            now = trio.current_time()
            if now >= until:
                return False
            if waiter.event.is_set():
                waiter.event = trio.Event()
            with trio.move_on_at(min(until, now + POLL_S)):
                await waiter.event.wait()

    def waiters(self) -> Iterator[Waiter]:
        """Yield the current waiters of all files."""
        now = trio.current_time()
        return (w for queue in self._queues.values() for w in queue if not w.expired(now))

    def _is_blanketed(self, waiter: Waiter) -> bool:
        """Return whether another client that blocks a waiter is granting locks locally."""
        writer = read.write_lease(self._group.state, waiter.ino)
        blankets = (h.session for h in self._holders(waiter) if h.owner == BLANKET)
        return writer is not None and writer != waiter.session and writer in blankets

    def first_conflict(self, request: GetLock) -> LockHolder | None:
        """Return the first known lock that conflicts with a `GetLock` request."""
        state, ino, session = self._group.state, request.ino, request.session
        if not request.others:
            return next(self._conflicts(session, request), None)
        now = trio.current_time()
        requested = (
            w.requested_lock
            for w in self._queues.get(ino, ())
            if w.session != session and not w.expired(now)
        )
        return next(itertools.chain(read.locks_of_others(state, ino, session), requested), None)

    def is_of_job(self, holder: LockHolder) -> bool:
        """Return whether a lock belongs to one of the cluster's jobs."""
        record = read.session(self._group.state, holder.session)
        return holder.owner == JOB_OWNER and record is not None and record.no_grace

    def is_ending(self, ino: int, holder: LockHolder) -> bool:
        """Return whether a lock is a blanket lock whose client has stopped granting locks."""
        return (
            holder.owner == BLANKET and read.write_lease(self._group.state, ino) != holder.session
        )

    # --- effects of client operations on waiters

    def in_order(self, session: int, ops: Sequence[Any]) -> Sequence[Any]:
        """Mark lock operations that would jump the queue, so that they are refused.

        This also applies `file_locks.without_unsafe_mark`.
        """
        state = self._group.state
        ops = [file_locks.without_unsafe_mark(state, o) if _acquires(o) else o for o in ops]
        if not self._queues:
            return ops
        return tuple(
            msgspec.structs.replace(op, yields=True)
            if _acquires(op) and self._overtakes(op.host or session, op)
            else op
            for op in ops
        )

    async def expire_dead_holders(self, session: int, ops: Iterable[Any]) -> None:
        """Revoke the locks of dead clients that block the lock requests of programs."""
        for op in ops:
            if _acquires(op) and op.owner != BLANKET:
                await self.revoke_dead_conflicts(op.host or session, op)

    async def revoke_dead_conflicts(self, session: int, wanted: Lock | GetLock) -> bool:
        """Revoke the locks of dead clients that conflict with one; return whether any did."""
        return await self._revoke_dead(wanted.ino, self._conflicts(session, wanted))

    def applied(self, session: int, op: Lock) -> None:
        """Update a file lock's wait queue after a lock or unlock; wake waiters that can proceed."""
        queue = self._queues.get(op.ino)
        if not queue:
            return
        if op.owner == BLANKET and op.kind != LockKind.NONE:
            for waiter in queue:
                waiter.event.set()  # to recall it
        for waiter in queue:
            if waiter.key == (op.host or session, op.flock, op.owner) and (
                (waiter.start, waiter.end, waiter.kind) == (op.start, op.end, op.kind)
            ):
                self._remove(waiter)
                break
        self.changed(op.ino)

    def changed(self, ino: int | None = None) -> None:
        """Wake the lock waiters whose turn has come, on one file or on all files."""
        for file_ino in list(self._queues) if ino is None else (ino,):
            for waiter in self._queues.get(file_ino, ()):
                if waiter.asking and not self._is_held(waiter) and not self._is_behind(waiter):
                    waiter.event.set()

    def sweep(self) -> None:
        """Remove lock waiters whose queue positions have expired."""
        now = trio.current_time()
        self._sweep_at = now + POLL_S / 2
        lapsed = [w for queue in self._queues.values() for w in queue if w.expired(now)]
        for waiter in lapsed:
            self._remove(waiter)

    # --- deadlocks across shards

    def edges(self, waited_s: float) -> tuple[LockEdge, ...]:
        """Return the wait-for edges of POSIX lock waits that are at least `waited_s` old."""
        horizon = trio.current_time() - waited_s
        return tuple(
            LockEdge(
                session=w.session,
                owner=w.owner,
                ticket=w.ticket,
                holders=tuple(dict.fromkeys((h.session, h.owner) for h in self._holders(w))),
            )
            for queue in self._queues.values()
            for w in queue
            if not w.flock and w.since <= horizon
        )

    def refuse(self, victims: Iterable[tuple[int, int]]) -> None:
        """Fail with EDEADLK the file lock waits that were chosen as deadlock victims.

        They are identified by session and ticket.
        """
        chosen = set(victims)
        for queue in self._queues.values():
            for waiter in queue:
                if (waiter.session, waiter.ticket) in chosen:
                    waiter.deadlocked = True
                    waiter.event.set()

    # --- private

    def _find(self, request: LockWait) -> Waiter | None:
        for waiter in self._queues.get(request.ino, ()):
            if (waiter.session, waiter.ticket) == (request.session, request.ticket):
                return waiter
        return None

    def _enqueue(self, request: LockWait, volume: int | None) -> Waiter:
        if self._count >= WAITERS_MAX:
            self.sweep()
        if self._count >= WAITERS_MAX:
            raise FsError(errno.ENOLCK, f"{WAITERS_MAX} requests wait for locks already")
        if volume is not None and self._by_volume[volume] >= TENANT_WAITERS_MAX:
            raise FsError(
                errno.ENOLCK, f"{TENANT_WAITERS_MAX} requests of the volume wait for locks"
            )
        waiter = Waiter(request, trio.current_time(), volume)
        self._by_volume[volume] += 1
        insort(self._queues.setdefault(waiter.ino, []), waiter, key=lambda w: w.since)
        self._by_owner.setdefault(waiter.key, []).append(waiter)
        self._count += 1
        return waiter

    def _remove(self, waiter: Waiter) -> None:
        queue = self._queues.get(waiter.ino, [])
        if waiter not in queue:
            return
        queue.remove(waiter)
        if not queue:
            del self._queues[waiter.ino]
        own = self._by_owner[waiter.key]
        own.remove(waiter)
        if not own:
            del self._by_owner[waiter.key]
        self._count -= 1
        self._by_volume[waiter.volume] -= 1

    def _holders(self, waiter: Waiter) -> Iterator[LockHolder]:
        return self._conflicts(waiter.session, waiter)

    def _conflicts(self, session: int, wanted: Waiter | Lock | GetLock) -> Iterator[LockHolder]:
        return read.conflicting_locks(
            self._group.state,
            wanted.ino,
            session,
            wanted.owner,
            wanted.start,
            wanted.end,
            wanted.kind,
            flock=wanted.flock,
        )

    def _is_held(self, waiter: Waiter) -> bool:
        return next(self._holders(waiter), None) is not None

    def _earlier(self, waiter: Waiter) -> Iterator[Waiter]:
        now = trio.current_time()
        for other in self._queues.get(waiter.ino, ()):
            if other is waiter:
                return
            if other.key != waiter.key and other.conflicts(waiter) and not other.expired(now):
                yield other

    def _is_behind(self, waiter: Waiter) -> bool:
        return not all(map(self._is_held, self._earlier(waiter)))

    def _overtakes(self, session: int, op: Lock) -> bool:
        """Return whether a lock operation would jump ahead of a conflicting waiter.

        Every request yields to a waiter that no held lock blocks. A blocking request that has to
        wait anyway yields to all, or an unlock just ahead of it in the log would let it pass them.
        So does a blanket lock outside a turn, which no program has asked for.
        """
        now = trio.current_time()
        key = (session, op.flock, op.owner)
        for waiter in self._queues.get(op.ino, ()):
            if waiter.key == key:
                if (waiter.start, waiter.end, waiter.kind) == (op.start, op.end, op.kind):
                    return False
                continue
            if waiter.expired(now) or not waiter.conflicts(op):
                continue
            if not self._is_held(waiter):
                return True
            if op.waits and (op.owner == BLANKET or any(self._conflicts(session, op))):
                return True
        return False

    def _waits_for_itself(self, start: Key) -> bool:
        """Return whether a lock owner's wait is part of a cycle of held locks.

        A search that grows too large returns False; a later poll finds the cycle.
        """
        seen = {start}
        stack = [start]
        now = trio.current_time()
        while stack and len(seen) < GRAPH_MAX:
            for waiter in self._by_owner.get(stack.pop(), ()):
                if waiter.expired(now):
                    continue
                keys = [(h.session, h.flock, h.owner) for h in self._holders(waiter)]
                if start in keys:
                    return True
                fresh = [key for key in keys if key not in seen]
                seen.update(fresh)
                stack.extend(fresh)
        return False

    async def _revoke_dead(self, ino: int, holders: Iterable[LockHolder]) -> bool:
        """Revoke the locks of a file's dead holders; return whether there were any."""
        expired = False
        by_session = {h.session: h for h in holders if not is_host(h.session)}
        for session in sorted(by_session):
            if self._is_dead(by_session[session]):
                await self._revocations.revoke_locks(self._group.state, session, ino)
                expired = True
        return expired

    def _is_dead(self, holder: LockHolder) -> bool:
        session = holder.session
        term_over_at, entry = self._recalls.term_over_at, self._table.sessions.get(session)
        is_silent = trio.current_time() >= (entry.trusted_until() if entry else term_over_at)
        return self._revocations.is_dead(session, term_over_at) or (
            is_silent and self.is_of_job(holder)
        )


def _acquires(op: Any) -> bool:
    """Return whether an operation requests a file lock that its owner does not hold yet."""
    return type(op) is Lock and op.kind != LockKind.NONE and not op.held
