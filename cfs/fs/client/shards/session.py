"""Opens, renews and reasserts the client's session with each metadata shard.

A shard's leases are *trusted* until `term_ms` after the last acknowledged renewal was *sent*, by
this machine's `boot_clock`. That is always before the leader revokes them. Afterwards every
operation waits until the session is renewed.

The client reasserts its leases to a new leader, and after a stall in which some were revoked. If a
leader has expired the session, all state cached from the shard is dropped and the session restarts
without leases and locks; mutation sequence numbers continue. Replies that race with a reopening are
not cached.
"""

from __future__ import annotations

import contextlib
import errno
import math
from collections.abc import Callable
from typing import Any

import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.meta import Held
from cfs.core.api.methods import (
    META_LOCKWAIT,
    META_MUTATE,
    META_RENEW,
    META_SESSION,
    META_STATFS,
    Method,
    ReplyT,
    RequestT,
)
from cfs.core.errors import (
    CfsError,
    DeadlineExceeded,
    FsError,
    Refused,
    SessionExpired,
    SessionUnknown,
    Unavailable,
)
from cfs.core.ids import Ino, ShardId, group_of, shard_of
from cfs.fs.client.leases.drops import DROPS_MAX, Drops
from cfs.fs.client.leases.queue import Queue
from cfs.fs.client.leases.replies import Replies
from cfs.fs.client.leases.turns import Turns
from cfs.fs.client.limits import Limits
from cfs.fs.client.ports import Holder
from cfs.fs.client.programs import CHANGES, Program
from cfs.fs.client.recovery_log import Event
from cfs.fs.client.shards.lane import Lane, SequenceNumbers
from cfs.fs.client.shards.queue_log import QueueLog
from cfs.fs.client.shards.router import Router
from cfs.fs.client.shards.shard_session import ShardSession
from cfs.net.log import LOG
from cfs.net.pacer import Pacer
from cfs.net.periodic import until_next_poll
from cfs.net.tasks import open_tasks

CLOSE_TIMEOUT_S = 2.0
END_TIMEOUT_S = 6.0
"""How long the end of a session waits for shards without a leader."""
END_POLL_S = 0.25
KERNEL_ENTRIES_S = 1.2
"""How long after a suspend the kernel may use directory entries that have timed out meanwhile.

Path walks first check their directory's attributes, so they wait while no lease is trusted.
"""
LEASE_BYTES = 11
"""The size of one lease in a reassertion."""
LEASE_PROBE_BYTES = 64 << 10
"""The padding that measures the link before a larger reassertion."""
FAST_S = 0.25
"""A probe within this time may have measured only the latency, or a busy process."""
ADOPTED_S = 3.0
"""Lease duration assumed after taking over another process's session, until a shard reports it."""


class RetryLimit:
    """Limits the retries of a call to `timeout_s` in which the metadata nodes have answered.

    Time without them is left to the call's deadline, because this client may be the one cut off.
    """

    def __init__(self, session: Session, timeout_s: float) -> None:
        self._session = session
        self._timeout_s = timeout_s
        self._since = trio.current_time()

    def is_reached(self) -> bool:
        """Return whether to give up after an attempt that has just failed."""
        if self._session.silent_s():
            self._since = trio.current_time()
        return trio.current_time() >= self._since + self._timeout_s


class Session:
    """One client's session, in every metadata shard it uses."""

    def __init__(
        self,
        router: Router,
        replies: Replies,
        drops: Drops,
        holder: Holder,
        queue: Queue,
        limits: Limits,
        pacer: Pacer,
    ) -> None:
        self._pacer = pacer
        self._now = trio.current_time
        self.id = 0
        self.predecessor = 0
        """See `meta.Renew`."""
        self.serial: Callable[[], int] = lambda: 0
        """Returns `meta.Renew.serial`."""
        self.turns = Turns()
        self.drops = drops
        self.queue_log = QueueLog(queue.recovery_log, router.level)
        self._queue = queue
        self._router = router
        self._replies = replies
        self._holder = holder
        self._limits = limits
        self._shards: dict[int, ShardSession] = {}
        self._nursery: trio.Nursery | None = None
        self._reasserting: set[int] = set()
        self._numberings: dict[int, SequenceNumbers] = {}
        self._stopped = self._has_ended = False
        self._distrust_until = -math.inf

    async def start(self, nursery: trio.Nursery, session: int) -> None:
        """Start renewing the session; `session` is an unshared id from `root.session`."""
        self.id = session
        # Every cached answer reads the clock, and this saves two calls.
        self._now = trio.lowlevel.current_clock().current_time
        self._nursery = nursery
        nursery.start_soon(self._renew_forever)
        if self._limits.serves_programs:
            self._queue.backlog.start(nursery, self._probe)

    # --- trust

    def trusted(self, shard: int) -> bool:
        """Return whether the leases in `shard` are currently valid."""
        state = self._shards.get(shard)
        return state is not None and self._now() < state.trust_until

    def trust_left_s(self, shard: int) -> float:
        """Return how many seconds the leases in `shard` stay valid without a renewal."""
        state = self._shards.get(shard)
        return 0.0 if state is None else max(0.0, state.trust_until - self._now())

    def silent_s(self) -> float:
        """Return how many seconds the most overdue shard session has been expired, or 0.0."""
        ends = [s.trust_until for s in self._shards.values() if s.trust_until > -math.inf]
        return max(0.0, trio.current_time() - min(ends, default=math.inf))

    def distrust(self) -> list[int]:
        """Trust no lease for `KERNEL_ENTRIES_S`; return the inodes that the kernel may cache."""
        now = trio.current_time()
        self._distrust_until = now + KERNEL_ENTRIES_S
        for state in self._shards.values():
            state.trust_until = min(state.trust_until, now)
        return [held.ino for state in self._shards.values() for held in self._held(state)]

    def keeps_removed(self, ino: int) -> bool:
        """Return whether an inode would go to the trash if deleted.

        The answer is accurate while leases are valid.
        """
        state = self._shards.get(shard_of(Ino(ino)))
        return state is not None and state.trash

    def shard_state(self, shard: int) -> ShardSession | None:
        """Return the session state for a metadata shard, if the shard is in use."""
        return self._shards.get(shard)

    def is_full(self, shard: int) -> bool:
        """Return whether the metadata shard's disks were full as of its last reply."""
        state = self._shards.get(shard)
        return state is not None and state.full

    def is_loaded(self, shard: int) -> bool:
        """Return whether a shard spreads new directories automatically, as of its last reply."""
        state = self._shards.get(shard)
        return state is not None and state.loaded and self._router.shards() > 1

    def level(self) -> int:
        """Return the cluster's feature level."""
        return self._router.level()

    def check_space(self, shard: int) -> None:
        """Raise ENOSPC if the shard is full; call before acknowledging a change locally."""
        if self.is_full(shard):
            raise FsError(errno.ENOSPC, f"the metadata disks of shard {shard} are full")

    async def ensure(self, shard: int, deadline: float) -> ShardSession:
        """Open or renew the client's session with a metadata shard until its leases are valid.

        Raises DeadlineExceeded.
        """
        state = self._shards.get(shard) or self._enter(shard)
        while trio.current_time() >= state.trust_until:
            with trio.move_on_at(deadline) as scope:
                await self._open(state, deadline, state.trust_until)
            if scope.cancelled_caught:
                raise DeadlineExceeded(f"shard {shard}: the session was not renewed in time")
        return state

    # --- programs

    def own_locks(self) -> frozenset[int]:
        """Return the files on which the calling program holds an exclusive lock."""
        return self._queue.programs.own_locks()

    def may_change(self, program: Program) -> bool:
        """Return whether a program is known to have lost nothing. Raises EIO if it is fenced."""
        self._queue.programs.check(program)
        return not self._may_have_lost(program)

    async def confirm(self, program: Program, deadline: float) -> None:
        """Wait until `may_change` holds. Raises EIO, DeadlineExceeded."""
        while not self.may_change(program):
            await self.learn_of_losses(program, deadline)

    async def learn_of_losses(self, program: Program, deadline: float) -> None:
        """Wait until a program is fenced if it has lost anything. Raises DeadlineExceeded."""
        while self._may_have_lost(program):
            await self.learn_of_lost_locks(program, deadline)
            await self._queue.wait_for_program(program, deadline)

    async def learn_of_lost_locks(self, program: Program, deadline: float) -> None:
        """Reach each shard in which a program has locks. Raises DeadlineExceeded."""
        for shard in list(self._queue.programs.lock_shards.get(program, ())):
            await self.ensure(shard, deadline)

    def _may_have_lost(self, program: Program) -> bool:
        """Return whether a program has locks or queued operations that no trusted lease covers."""
        if program is None:
            return False
        queued = self._queue.newest_of.get(program)
        if queued is not None and (
            queued.unleased or not self.trusted(shard_of(Ino(queued.inos[0])))
        ):
            return True
        shards = self._queue.programs.lock_shards.get(program)
        return shards is not None and not all(map(self.trusted, shards))

    def cancel_program(self, program: int, locked: int) -> None:
        """Fail the changes of a fenced program that have not reached their shards."""
        for shard, state in self._shards.items():
            for lane in (state.data, state.names):
                lane.cancel_program(program, locked, interrupts=not self.trusted(shard))

    def hold_back(self) -> set[int]:
        """Do `Lane.hold_back` in all lanes; return the nodes that may yet get a copy."""
        return {
            node
            for shard, state in self._shards.items()
            for lane in (state.data, state.names)
            if lane.hold_back()
            for node in self._router.voters(group_of(ShardId(shard)))
        }

    # --- handover between processes

    def hold(self) -> bool:
        """Suspend the client's metadata changes and lease renewals for a process handover.

        Returns False instead if replies are outstanding.
        """
        if any(numbers.open for numbers in self._numberings.values()):
            return False
        self._stopped = True
        for numbers in self._numberings.values():
            numbers.held = True
        return True

    def resume(self) -> None:
        """Resume the client's suspended session with the metadata shards.

        The cache is valid again after the next renewal.
        """
        self._stopped = False
        for shard, numbers in self._numberings.items():
            numbers.held = False
            state = self._shards[shard]
            state.data.resume()
            state.names.resume()
        self.renew_now()

    def numbering(self) -> dict[int, int]:
        """Return the next operation sequence number for each metadata shard in use."""
        return {shard: numbers.next for shard, numbers in self._numberings.items()}

    def next_sequence(self, shard: int) -> int:
        """Return the next operation sequence number in one metadata shard."""
        numbers = self._numberings.get(shard)
        return 1 if numbers is None else numbers.next

    def openings(self) -> dict[int, int]:
        """Return `ShardSession.opened` for each metadata shard in use."""
        return {shard: state.opened for shard, state in self._shards.items()}

    def adopt(self, numbering: dict[int, int], openings: dict[int, int]) -> None:
        """Resume another process's session with the shards, continuing its sequence numbers."""
        for shard, number in numbering.items():
            state = self._enter(shard, SequenceNumbers(number))
            state.opened = openings.get(shard, 0)
            state.term_s = ADOPTED_S  # marks it as already open, so pins are reasserted
            self._reassert(state)

    async def resend(self, request: meta.Mutate, deadline: float) -> meta.MutateReply:
        """Send operations that have their sequence numbers from another process."""
        return await self._call(request.shard, META_MUTATE, request, deadline)

    # --- requests

    async def read(
        self, shard: int, method: Method[RequestT, ReplyT], request: RequestT, *, deadline: float
    ) -> ReplyT:
        """Send a read request to a shard, reopening the session if the leader requires it."""
        ino = getattr(request, "ino", 0) or getattr(request, "parent", 0)
        if self._pacer.is_limited and method is not META_LOCKWAIT:
            deadline = self._pacer.extend(deadline, self._limits.timeout_s)
        with self.turns.using(0 if method is META_LOCKWAIT else ino):
            await self._queue.before_read(request, deadline)
            await self.ensure(shard, deadline)
            began = trio.current_time()
            try:
                return await self._call(shard, method, request, deadline)
            except DeadlineExceeded as error:
                has_waited = trio.current_time() - began > self._limits.attempt_s
                if not (ino and has_waited and self.trusted(shard)):
                    raise
                raise DeadlineExceeded(
                    f"inode {ino}: timed out although shard {shard} answers; a silent client keeps "
                    "its files for lock_grace_s, so check cfs explain and try again"
                ) from error

    async def read_blocking(
        self, shard: int, method: Method[RequestT, ReplyT], request: RequestT
    ) -> ReplyT:
        """Do as `read` for a blocking lock request, which fails only if the shard does not answer.

        The leader holds the request while a silent client keeps the file's lease.
        """
        while True:
            deadline = trio.current_time() + self._limits.call_s
            try:
                return await self.read(shard, method, request, deadline=deadline)
            except DeadlineExceeded:
                if not self.trusted(shard):
                    raise

    async def mutate(
        self, shard: int, op: Any, *, deadline: float, follow: Callable[[Lane], None] | None = None
    ) -> tuple[int, meta.OpResult]:
        """Apply a metadata operation in its shard exactly once, after all queued operations.

        Return (applied index, result). `follow` may queue further operations right behind it.
        """
        if self._pacer.is_limited and not isinstance(op, meta.Release | meta.SuspendLeases):
            await self._pacer.wait_operation()
            self._pacer.count_operation()
            deadline = self._pacer.extend(deadline, self._limits.timeout_s)
        touched = self._holder.touched(op)
        async with self._queue.synchronous(op, touched, deadline):
            if isinstance(op, CHANGES):
                await self.confirm(self._queue.programs.current(), deadline)
            state = self._shards.get(shard)
            if state is None or trio.current_time() >= state.trust_until:
                state = await self.ensure(shard, deadline)
            touched = self._holder.touched(op)  # a name may refer to another inode by now
            in_flight, sent = self._queue.in_flight, trio.current_time()
            reply = await in_flight.send(
                state.names, op, touched, self._holder, deadline, follow=follow
            )
            self.turns.waited(touched.blocked, trio.current_time() - sent)
            return reply

    def trusted_lane(self, shard: int) -> Lane | None:
        """Return the shard's send queue for file data operations if its leases are valid."""
        state = self._shards.get(shard)
        return state.data if state and self._now() < state.trust_until else None

    def data_lane_of(self, shard: int) -> Lane:
        """Return the data lane of a shard in use, whether or not its leases are valid."""
        return self._shards[shard].data

    async def data_lane(self, shard: int, deadline: float) -> Lane:
        """Return the send queue for operations that never wait for lease recalls.

        Wait until the leases are valid first.
        """
        return (await self.ensure(shard, deadline)).data

    def release_later(self, ino: int) -> None:
        """Release the READ lease on `ino` once the kernel's cache of it has timed out."""
        state = self._shards.get(shard_of(Ino(ino)))
        if state is not None:
            self.drops.drop_read(ino, state.trust_until)

    # --- opening

    def _enter(self, shard: int, numbers: SequenceNumbers | None = None) -> ShardSession:
        assert self._nursery is not None, "start the session first"
        nursery = self._nursery
        numbers = self._numberings[shard] = numbers or SequenceNumbers()

        log = self._queue.recovery_log
        log.put(Event.NUMBERED, shard, numbers.next)

        async def send(request: meta.Mutate) -> meta.MutateReply:
            log.put(Event.NUMBERED, shard, numbers.next)
            while True:
                deadline = trio.current_time() + self._limits.timeout_s
                try:
                    reply = await self._call(shard, META_MUTATE, request, deadline)
                except DeadlineExceeded:
                    LOG.warning("mutation_repeat", shard=shard, seq=request.first_seq)
                else:
                    assert isinstance(reply, meta.MutateReply)
                    self._queue.backlog.count_stored(request.ops)
                    state.limits = max(state.limits, reply.limits)
                    state.at = max(state.at, reply.at)
                    state.full, state.loaded = reply.full, reply.loaded
                    if any(r.error and r.error[0] == SessionExpired.code for r in reply.results):
                        await self._open(state, deadline, state.trust_until, expired=True)
                    return reply

        def lane(*, overtake: bool) -> Lane:
            return Lane(
                shard=shard,
                session=self.id,
                numbers=numbers,
                send=send,
                nursery=nursery,
                limits=self._limits,
                overtake=overtake,
                abandoned=self._holder.abandoned,
                committed=self._queue.count_commit,
                programs=self._queue.programs,
                log=self.queue_log,
                backlog=self._queue.backlog,
            )

        state = ShardSession(shard, lane(overtake=False), lane(overtake=True))
        self._shards[shard] = state
        return state

    async def _call(
        self, shard: int, method: Method[RequestT, ReplyT], request: RequestT, deadline: float
    ) -> ReplyT:
        group = group_of(ShardId(shard))
        state = self._shards[shard]
        while True:
            seen = state.trust_until
            try:
                return await self._router.call(group, method, request, deadline=deadline)
            except SessionUnknown:
                await self._open(state, deadline, seen)
            except SessionExpired:
                await self._open(state, deadline, seen, expired=True)

    async def _open(
        self, state: ShardSession, deadline: float, seen: float, *, expired: bool = False
    ) -> None:
        """Open or re-establish the session with a shard, unless it was renewed in the meantime."""
        async with state.opening:
            if trio.current_time() < self._distrust_until:
                await trio.sleep_until(self._distrust_until)
            if state.trust_until != seen and trio.current_time() < state.trust_until:
                return
            shard = state.shard
            if self._has_ended:  # a background request has crossed the end, and must not undo it
                raise Unavailable(f"session {self.id} has ended")
            first = not state.term_s
            if not (expired or first):
                await self._shed_reads(state, deadline)
            held = () if expired or first else tuple(self._held(state))
            if not expired:
                try:
                    await self._assert(state, held, deadline, renewed=False)
                except SessionExpired:
                    expired = True
            if expired:
                LOG.warning("session_expired", shard=shard, session=self.id)
                state.trust_until = -math.inf
                self.drops.forget(shard, pins=True)
                state.data.leases_lost()
                self._holder.expired(shard)
                await self._assert(state, (), deadline, renewed=True)
                assert self._nursery is not None
                self._nursery.start_soon(self._holder.reopened, shard)

    async def _shed_reads(self, state: ShardSession, deadline: float) -> None:
        """Drop a shard's READ leases if a slow link would need longer than a term to list them.

        The session is silent until that list has arrived, and could lose its locks meanwhile.
        """
        size = len(self._held(state)) * LEASE_BYTES * len(self._shards)
        if size <= LEASE_PROBE_BYTES:
            return
        group = group_of(ShardId(state.shard))
        await self._router.call(
            group, META_STATFS, meta.StatFs(shard=state.shard), deadline=deadline
        )
        began, request = trio.current_time(), meta.Renew(session=self.id, shards=())
        if (node := self._router.leader(group)) is not None:
            with contextlib.suppress(CfsError):
                await self._router.call_node(
                    node, META_RENEW, request, bytes(LEASE_PROBE_BYTES), timeout_s=state.term_s
                )
        if trio.current_time() - began <= max(FAST_S, state.term_s * LEASE_PROBE_BYTES / size):
            return
        await trio.sleep_until(state.trust_until)  # the kernel's caches end with the trust
        if not self.trusted(state.shard):
            LOG.info("leases_shed", shard=state.shard)
            self.drops.forget(state.shard, pins=False)
            self._holder.revoked(state.shard, ())

    def _held(self, state: ShardSession) -> list[Held]:
        held = self.drops.held(state.shard)
        for lease in self._holder.held(state.shard):
            held[lease.ino] = held.get(lease.ino, 0) | lease.modes
        return [Held(ino, modes) for ino, modes in held.items()]

    async def _assert(
        self, state: ShardSession, held: tuple[Held, ...], deadline: float, *, renewed: bool
    ) -> None:
        """Open the session with the leader until it is renewed. Raises SessionExpired."""
        while True:
            request = meta.OpenSession(
                shard=state.shard,
                session=self.id,
                held=held,
                renewed=renewed,
                revocations=state.revocations,
                no_grace=not self._limits.serves_programs,
                generation=self.drops.generation,
                challenge=(),
            )
            with self._replies.reasserting(state.shard), self._replies.request() as token:
                sent, reply = await self._send_opening(request, deadline)
            if not renewed and reply.opened and state.opened not in {0, reply.opened}:
                # With no lease to reassert, the leader has reopened it; but its locks are gone.
                raise SessionExpired(f"session {self.id} had expired on shard {state.shard}")
            state.opened = reply.opened
            self._queue.recovery_log.put(Event.SESSION_OPENED, state.shard, reply.opened)
            state.trash = reply.trash
            state.term_s = reply.term_ms / 1000
            self._holder.reasserted(held, token)
            self.drops.acknowledged(state.shard, max(request.generation, reply.generation))
            if reply.lost_locks:  # first, or the loss of their leases would report them again
                state.data.leases_lost()
                self._holder.locks_revoked(state.shard, reply.lost_locks)
            if reply.lost:
                if self.level() >= levels.WRITE_GRACE:  # below it, a brief stall loses leases
                    state.data.leases_lost()
                self._holder.lost(state.shard, reply.lost)
            if reply.revocations == state.revocations:
                state.trust_until = sent + state.term_s
                return
            LOG.warning("leases_revoked", shard=state.shard, session=self.id)
            state.revocations = reply.revocations
            self.drops.forget(state.shard, pins=False)
            self._holder.revoked(state.shard, state.data.maybe_applied(reply.applied_seq))
            held, renewed = tuple(self._held(state)), False

    async def _send_opening(
        self, request: meta.OpenSession, deadline: float
    ) -> tuple[float, meta.OpenSessionReply]:
        """Answer the leader's challenges; return when the last request was sent, and its reply."""
        group = group_of(ShardId(request.shard))
        while True:
            sent = trio.current_time()
            try:
                reply = await self._router.call(group, META_SESSION, request, deadline=deadline)
            except SessionUnknown as error:
                request = replace(request, challenge=tuple(error.detail["challenge"]))
            else:
                return sent, reply

    # --- renewing

    async def _renew_forever(self) -> None:
        while True:
            terms = [s.term_s for s in self._shards.values() if s.term_s]
            await until_next_poll(min(terms, default=3.0) / 3)
            self.renew_now()

    def renew_now(self) -> None:
        """Start one round of session renewals, one call to each node that leads shards in use."""
        assert self._nursery is not None
        if self._stopped or trio.current_time() < self._distrust_until:
            return
        by_node: dict[int, list[ShardSession]] = {}
        for state in self._shards.values():
            if not state.term_s:
                continue
            node = self._router.leader(group_of(ShardId(state.shard)))
            if node is None:
                self._reassert(state)
            else:
                by_node.setdefault(node, []).append(state)
        for node, states in by_node.items():
            self._nursery.start_soon(self._renew, node, states)

    async def _probe(self, padding: bytes) -> None:
        """Send padding to a metadata node, in a renewal of no shard. Raises CfsError."""
        leaders = (self._router.leader(group_of(ShardId(shard))) for shard in self._shards)
        if (node := next(filter(None, leaders), None)) is None:
            raise Unavailable("no shard's leader is known")
        request = meta.Renew(session=self.id, shards=())
        await self._router.call_node(
            node, META_RENEW, request, padding, timeout_s=self._limits.attempt_s
        )

    async def end(self) -> None:
        """End the session in every shard, best effort: a shard that misses the end parks it.

        This waits for an election, but not for a cluster of which no node answers.
        """
        self._stopped = self._has_ended = True
        left = {state.shard for state in self._shards.values() if state.term_s}
        with trio.move_on_after(END_TIMEOUT_S):
            await self._send_ends(left, to_all_voters=False)
            while left and await self._send_ends(left, to_all_voters=True):  # noqa: ASYNC110
                await trio.sleep(END_POLL_S if left else 0)

    async def _send_ends(self, left: set[int], *, to_all_voters: bool) -> bool:
        """Remove the shards that take the end from `left`; return whether any node answered."""
        by_node: dict[int, list[int]] = {}
        for shard in sorted(left):
            group = group_of(ShardId(shard))
            leader = self._router.leader(group)
            for node in self._router.voters(group) if to_all_voters else (leader,):
                if node is not None:
                    by_node.setdefault(node, []).append(shard)
        answering: set[int] = set()

        async def send_end(node: int, shards: list[int]) -> None:
            numbers = self._numberings
            answered = {s: numbers[s].next - 1 for s in shards if not numbers[s].open}
            request = meta.Renew(
                session=self.id,
                shards=tuple(shards),
                end=True,
                answered=answered,
                losses=self._holder.loss_report(),
            )
            try:
                reply = await self._router.call_node(
                    node, META_RENEW, request, timeout_s=CLOSE_TIMEOUT_S
                )
            except CfsError as error:
                LOG.debug("session_end_failed", node=node, error=str(error))
                if isinstance(error, Refused):
                    left.difference_update(shards)
            else:
                answering.add(node)
                left.difference_update(set(shards).difference(reply.not_leader))

        async with open_tasks() as nursery:
            for node, shards in by_node.items():
                nursery.start_soon(send_end, node, shards)
        return bool(answering)

    async def _renew(self, node: int, states: list[ShardSession]) -> None:
        drops = self.drops.take(state.shard for state in states)
        request = meta.Renew(
            session=self.id,
            shards=tuple(s.shard for s in states),
            drop=tuple(drops),
            restarts=self._queue.recovery_log.is_started,
            predecessor=self.predecessor,
            losses=self._holder.loss_report(),
            generation=self.drops.generation,
            unpinned=self._holder.unpinned() if self.level() >= levels.SILENT_SESSIONS else None,
            uploads=self._holder.upload_report(),
            serial=self.serial(),
            drained={
                s.shard: s.revocations
                for s in states
                if s.revocations and s.data.newest is None and s.names.newest is None
            },
        )
        sent = trio.current_time()
        try:
            reply = await self._router.call_node(
                node, META_RENEW, request, timeout_s=min(s.term_s for s in states) / 2
            )
        except CfsError as error:  # refusals too: the mount keeps running and logs them
            LOG.info("renew_failed", node=node, error=str(error))
            self.drops.abandoned(drops, request.generation)
            for state in states:
                self._router.forget(group_of(ShardId(state.shard)), node)
                self._reassert(state)
            return
        failed = set(reply.not_leader) | set(reply.unknown)
        self.drops.answered(drops, request.generation, failed)
        for state in states:
            if state.shard not in failed:
                self.drops.acknowledged(state.shard, request.generation)
                if sent + state.term_s >= state.trust_until:  # replies may overtake each other
                    state.trust_until, state.trash = sent + state.term_s, reply.trash
                    state.full = state.shard in reply.full
                continue
            if state.shard in reply.not_leader:
                self._router.forget(group_of(ShardId(state.shard)), node)
            self._reassert(state)
        # `du` evicts faster than the periodic renewals release, so the leases would pile up.
        if len(drops) == DROPS_MAX and not failed and not self._stopped:
            assert self._nursery is not None
            self._nursery.start_soon(self._renew, node, states)

    def _reassert(self, state: ShardSession) -> None:
        if state.shard in self._reasserting:
            return
        assert self._nursery is not None
        self._reasserting.add(state.shard)
        self._nursery.start_soon(self._reassert_one, state, state.trust_until)

    async def _reassert_one(self, state: ShardSession, seen: float) -> None:
        try:
            await self._open(state, trio.current_time() + self._limits.timeout_s, seen)
        except CfsError as error:
            LOG.warning("reassert_failed", shard=state.shard, error=str(error))
        finally:
            self._reasserting.discard(state.shard)
