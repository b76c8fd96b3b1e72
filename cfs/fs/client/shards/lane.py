"""Send queues (lanes) that number, batch and retry a session's mutations in one metadata shard.

Each shard has two lanes, which share one sequence. The *names* lane carries operations that may
wait for a recall from another client. The *data* lane carries commits and size changes of files
that this client has write-leased, which never wait for other clients. So a flush that another
client waits for is never stuck behind an operation that waits for another client.

While a batch is in flight, the next one accumulates. If a batch in the names lane stalls on a
recall, later batches overtake it: concurrent operations are unordered, and a caller that needs an
order waits for one before issuing the next. The data lane is strictly FIFO, so a file's size and
data are applied in order. Once sent, a sequence number is retried until it gets a result, even if
the caller gave up, so the sequence has no gaps. A gateway's change takes effect only while its
`Mandate` is valid, and fails when that is revoked.

*Chained* operations are those already acknowledged to the application (`queue`). They are batched
separately, and the shard skips the rest of a request after the first one that it refuses. The lane
then fails the operations that depend on the refused one (`dependencies`) and resends the others, in
order, with new sequence numbers. Only chained operations may be *lazy*: sent when a batch is full,
when a caller waits (`hurry`), or after a short delay.

An operation may outlive the leases under which it was acknowledged. It carries the versions of its
inodes, so the shard refuses it if it conflicts with another client's change. All later operations
from before the loss then fail too, so that a prefix remains, as after a crash; a commit only with
a change on which its data may build. A commit needs the lease itself, so it is sent again behind an
`Acquire` that carries the file's version (`Reclaim`). One whose key was retired meanwhile is
encrypted again, and keeps its place too.

A chained operation that is cancelled in flight may have been stored. The lane then sends an empty
operation under its number, which returns the stored reply or keeps a late copy from taking effect.

When a whole request is refused, its operations are retried one at a time with the same sequence
numbers, so the error reaches only the operation that caused it.

For a journal (`queue_journal`), the next batch is numbered while it still grows (`EarlyBatch`).
An operation that a journal has made durable is never cancelled, and is retried until its reply.
"""

from __future__ import annotations

import errno
import math
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from itertools import chain, dropwhile, islice
from typing import Any, NamedTuple, Protocol

import trio

from cfs.core.api import meta
from cfs.core.errors import (
    CfsError,
    Condemned,
    DeadlineExceeded,
    FsError,
    Locked,
    NotLeader,
    Refused,
    Retryable,
    SessionExpired,
    StaleEpoch,
    Unavailable,
    from_wire,
)
from cfs.core.leases.fate import NO_TENURE, Tenure, includes
from cfs.core.meta.operations import OPERATIONS
from cfs.core.meta.sessions import SKIPPED
from cfs.fs.client.limits import Limits
from cfs.fs.client.programs import CHANGES, USER, Program, Programs
from cfs.fs.client.shards.backlog import Backlog
from cfs.fs.client.shards.dependencies import depends_on, describe, may_remove_original
from cfs.fs.client.shards.leader_clock import LeaderClock
from cfs.fs.client.shards.lock_sets import LockSets
from cfs.fs.client.shards.queue_log import LoggedOp, QueueLog
from cfs.fs.client.shards.shapes import checked, fits
from cfs.net.mandate import MANDATE, Mandate
from cfs.net.tasks import try_start

TRANSIENT_CODES = frozenset(
    kind.code for kind in (Retryable, NotLeader, StaleEpoch, Unavailable, Locked, SessionExpired)
)
"""Transient errors: the operation had no effect and is retried with its sequence number."""
PAUSE_MIN_S = 0.005
PAUSE_MAX_S = 0.2
"""Maximum backoff between retries after a transient error."""

Send = Callable[[meta.Mutate], Awaitable[meta.MutateReply]]


class SequenceNumbers:
    """The mutation sequence numbers of one session in one metadata shard."""

    __slots__ = ("_open", "held", "next")

    def __init__(self, first: int = 1) -> None:
        self.next = first
        self.held = False
        """Whether sequence numbering is paused, as another process may take over the session."""
        self._open: dict[int, None] = {}

    @property
    def open(self) -> bool:
        """Whether any batch of operations is still awaiting its reply."""
        return bool(self._open)

    def take(self, count: int) -> tuple[int, int]:
        """Allocate sequence numbers for a batch of metadata operations.

        Returns the first of them, and the lowest outstanding number.
        """
        first = self.next
        self.next += count
        self._open[first] = None
        return first, next(iter(self._open))

    def completed(self, first: int) -> None:
        """Mark a batch of metadata operations, given by its first sequence number, as completed."""
        del self._open[first]


class OnSent(Protocol):
    """Is called when an early batch leaves the queue."""

    def __call__(self, *, is_awaited: bool) -> None:
        """`is_awaited` says that a caller needs the batch, and that nothing else has joined it."""


class EarlyBatch:
    """The sequence numbers `[first, stop)` of the operations at the head of a lane's queue."""

    __slots__ = ("first", "held_until", "on_sent", "size", "stop")

    def __init__(self, first: int, on_sent: OnSent) -> None:
        self.first = self.stop = first
        self.on_sent = on_sent
        self.size = 0
        self.held_until = 0.0
        """The time before which the batch is sent only if it is full, or a caller waits for it."""

    @property
    def count(self) -> int:
        """The number of operations."""
        return self.stop - self.first


class Reclaim(NamedTuple):
    """The conditions under which a chained commit may take back a WRITE lease that was revoked."""

    version: int
    """The file's version before the commit."""
    is_allowed: Callable[[], Awaitable[bool]]
    """Waits until it is known whether the writers have kept their locks."""


class PendingOp:
    """A queued or in-flight metadata operation and, once it completes, its result."""

    __slots__ = (
        "abandoned",
        "at",
        "before_send",
        "chained",
        "done",
        "error",
        "inos",
        "is_durable",
        "is_exposed",
        "is_in_doubt",
        "is_unlocked",
        "log_key",
        "mandate",
        "on_reply",
        "op",
        "program",
        "reclaim",
        "reencrypt",
        "result",
        "sets_only_times",
        "size",
        "tentative",
        "tenure",
        "unleased",
        "user",
        "versions",
        "withdrawn",
        "writers",
    )

    def __init__(
        self, op: Any, *, chained: bool = False, on_reply: Callable[[PendingOp], None] | None = None
    ) -> None:
        self.op = op
        self.chained = chained
        self.tentative = False
        """Whether the shard skips the operation rather than wait; see `meta.Mutate`."""
        self.on_reply = on_reply
        self.program: Program = None
        """The program whose change this is; None for commits, leases and locks."""
        self.tenure = NO_TENURE
        """That program's locks when it made the change, and the number of the change.

        A commit has the locks of its data, and the number of the last change before that.
        """
        self.writers: tuple[Program, ...] = ()
        """For a commit, the programs that wrote its data."""
        self.inos: tuple[int, ...] = ()
        """The inodes changed by a metadata operation that was acknowledged before being sent.

        See `queue`.
        """
        self.versions: dict[int, int] | None = None
        """The versions of those inodes before the operation; see `meta.Mutate`."""
        self.user: meta.Caller | None = None
        self.reclaim: Reclaim | None = None
        self.reencrypt: Callable[[], meta.Commit] | None = None
        """For a chained commit, returns its replacement under the present key."""
        self.log_key = 0
        """The key in the `QueueLog`, or 0."""
        self.done = trio.Event()
        self.abandoned = False
        self.withdrawn = False
        """Whether the metadata operation was removed from the send queue before it was sent."""
        self.unleased = False
        """Whether the client lost WRITE leases in the shard while the operation was pending."""
        self.is_exposed = False
        """Whether the lease on one of its own inodes was among them; see `locked_changes`."""
        self.is_unlocked = False
        """Whether the client has lost a lock of the `tenure`."""
        self.is_in_doubt = False
        """Whether it was cancelled in flight. Its dependents fail only if the shard lacks it."""
        self.sets_only_times = False
        """Whether it changes only timestamps, which are no part of the prefix that must remain."""
        self.before_send: Callable[[], Awaitable[None]] | None = None
        """Waits until it is known whether the operation must be cancelled."""
        self.mandate: Mandate | None = None
        self.is_durable = False
        """Whether the shard's replicas have the operation in a journal."""
        self.at = 0
        self.result: meta.OpResult | None = None
        self.error: CfsError | None = None
        """The operation's error if it failed without a result from its metadata shard.

        It is set before `settle` when a dependency fails.
        """
        self.size = OPERATIONS[type(op)].weight(op)

    def settle(self) -> None:
        """Mark the metadata operation as completed and run its callback."""
        self.done.set()
        if self.on_reply is not None:
            self.on_reply(self)

    @property
    def over(self) -> bool:
        """Whether the operation has completed or was withdrawn, so has no further effect."""
        return self.withdrawn or self.done.is_set()

    @property
    def failure(self) -> CfsError | None:
        """The error with which the metadata operation failed, if any."""
        if self.error is not None or self.result is None or self.result.error is None:
            return self.error
        return from_wire(self.result.error)

    def is_under(self, ino: int, holders: Collection[Program]) -> bool:
        """Return whether the change was made under a lock on a file, which `holders` have had."""
        return includes(self.tenure.files, ino, is_holder=self.program in holders)

    def follows(self, lost: PendingOp) -> bool:
        """Return whether this operation must fail with an earlier one for a prefix to remain.

        Data is ordered only among the changes of its own writers, as in `Fate`.
        """
        if not (lost.unleased and self.unleased) or lost.sets_only_times:
            return False
        if not isinstance(self.op, meta.Commit):
            return not isinstance(lost.op, meta.Commit) or self.program in lost.writers
        is_own = isinstance(lost.op, CHANGES) and lost.program in self.writers
        return is_own and self.tenure.changes >= lost.tenure.changes

    def needs(self, failed: PendingOp) -> bool:
        """Return whether this operation must not run after an earlier one that has failed."""
        is_writer = self.program is not None and self.program in failed.writers
        return depends_on(self.op, failed.op) or (
            is_writer and may_remove_original(self.op, failed.op, failed.failure)
        )


class Lane:
    """A client's ordered send queue of metadata changes for one shard."""

    def __init__(
        self,
        *,
        shard: int,
        session: int,
        numbers: SequenceNumbers,
        send: Send,
        nursery: trio.Nursery,
        limits: Limits,
        overtake: bool,
        abandoned: Callable[[Any], None],
        committed: Callable[[meta.Attr, Iterable[PendingOp]], None],
        programs: Programs,
        log: QueueLog,
        backlog: Backlog,
    ) -> None:
        self._backlog = backlog
        self._log = log
        self._unlogged: PendingOp | None = None
        """The last operation that was queued before the feature level allowed logging it."""
        self._programs = programs
        self._shard = shard
        self._session = session
        self._numbers = numbers
        self._send = send
        self._nursery = nursery
        self._limits = limits
        self._overtake = overtake
        self._abandoned = abandoned
        self._committed = committed
        self._queue: deque[PendingOp] = deque()
        self._sent_at: dict[int, float] = {}
        self._in_flight: dict[PendingOp, None] = {}
        """Operations that have been sent and await a reply, in order."""
        self._sending: dict[trio.CancelScope, list[PendingOp]] = {}
        self.early: EarlyBatch | None = None
        self.lock_sets = LockSets()
        self._leader_clock = LeaderClock()
        self._watching = False
        self._urgent = False
        self._ready = trio.Event()

    def enqueue(
        self,
        op: Any,
        *,
        chained: bool = False,
        lazy: bool = False,
        tentative: bool = False,
        on_reply: Callable[[PendingOp], None] | None = None,
        inos: tuple[int, ...] = (),
        versions: dict[int, int] | None = None,
        tenure: Tenure = NO_TENURE,
    ) -> PendingOp:
        """Add a metadata operation to the send queue of its shard.

        Get its result from `result` or through the `on_reply` callback. `tenure` is for commits.
        """
        waiting = PendingOp(op, chained=chained, on_reply=on_reply)
        waiting.tentative, waiting.inos, waiting.versions = tentative, inos, versions
        waiting.tenure = tenure
        if (mandate := MANDATE.get()) is not None and _needs_mandate(op):
            waiting.mandate = mandate
        if isinstance(op, CHANGES):
            waiting.user = USER.get()
            program = waiting.program = self._programs.current()
            self._programs.changes += 1
            waiting.tenure = self._programs.tenure(program)
            if program is not None and program in self._programs.fenced:
                waiting.error = self._programs.refusal(program)
        needs_log = inos or isinstance(op, meta.Commit)
        if needs_log and self._log.is_enabled:
            logged = LoggedOp(
                self._shard, op, chained, waiting.program, inos or (op.ino,), versions
            )
            logged.locks = waiting.tenure.files
            # A successor must not send an operation without those ahead of it.
            logged.is_doubtful = self._unlogged is not None and not self._unlogged.over
            waiting.log_key = self._log.add(logged)
        elif needs_log and self._log.is_too_early:
            self._unlogged = waiting
        if chained:
            self.lock_sets.add(waiting.tenure.files)
        self._queue.append(waiting)
        if not lazy:
            self._urgent = True
        if not lazy or len(self._queue) >= self._limits.batch_ops:
            self._ready.set()
        self._pump()
        return waiting

    @property
    def may_be_passed(self) -> bool:
        """Whether an fsync journal write may overtake the queued metadata operations.

        It may if every operation has a waiting caller.
        """
        return not any(w.chained or w.abandoned for w in chain(self._in_flight, self._queue))

    def next_reply(self) -> trio.Event | None:
        """Return an event that is set when the batch in flight is answered, if there is one."""
        last = next(reversed(self._in_flight), None)
        return None if last is None or last.over or self._urgent else last.done

    def number_early(
        self, accepts: Callable[[PendingOp], bool], count_max: int, on_sent: OnSent
    ) -> list[PendingOp]:
        """Add all further queued operations to the `early` batch and return them, or add none.

        The batch begins and grows only while the session has no other request in the shard.
        """
        numbers, limits = self._numbers, self._limits
        early = self.early or EarlyBatch(numbers.next, on_sent)
        is_alone = numbers.next == early.stop and not (numbers.open and self.early is None)
        is_due = self._urgent or len(self._queue) >= min(count_max, limits.batch_ops)
        if is_due or numbers.held or not is_alone:
            return []
        new = list(islice(self._queue, early.count, None))
        size = early.size + sum(waiting.size for waiting in new)
        if not new or size > limits.batch_bytes or not all(map(accepts, new)):
            return []
        if self.early is None:
            self.early = early
            numbers.take(0)
        for waiting in new:
            numbers.next += 1
            self._log.numbered(waiting.log_key, numbers.next - 1)
        early.stop, early.size = numbers.next, size
        return new

    def leases_lost(self) -> None:
        """Mark all pending metadata operations as having been queued before a loss of leases."""
        for waiting in chain(self._in_flight, self._queue):
            waiting.unleased = True

    @property
    def newest(self) -> PendingOp | None:
        """The last of the pending operations."""
        return next(reversed(self._queue or self._in_flight), None)

    def maybe_applied(self, applied_seq: int) -> list[Any]:
        """Return the operations in flight if the shard, having reached a number, may have them."""
        if self.early is not None and self.early.first <= applied_seq:
            return [waiting.op for waiting in islice(self._queue, self.early.count)]
        sent = any(0 < first <= applied_seq for first in self._sent_at)
        return [waiting.op for waiting in self._in_flight] if sent else []

    def cancel(self, refusal: Callable[[PendingOp], CfsError | None]) -> None:
        """Fail the pending operations for which `refusal` returns an error, and their dependents.

        They are not sent again, but one that was in flight may have taken effect.
        """
        self._mark_failed(refusal)
        self._interrupt()

    def hold_back(self) -> bool:
        """Interrupt the requests whose mandate has lapsed; return whether there were any."""
        scopes = [scope for scope, part in self._sending.items() if _lapsed(part)]
        for scope in scopes:
            scope.cancel()
        return bool(scopes)

    def cancel_program(self, program: int, locked: int, *, interrupts: bool) -> None:
        """Fail the pending changes of a fenced program; with `interrupts`, as `cancel` does.

        Otherwise those in flight get the shard's answer. If the program has lost its lock on the
        file `locked`, its changes from before that lock are spared.
        """
        error = self._programs.refusal(program)
        own = (w for w in chain(self._in_flight, self._queue) if w.program == program)
        lost = set(dropwhile(lambda w: locked and not w.is_under(locked, (program,)), own))
        self._mark_failed(lambda waiting: error if waiting in lost else None)
        if interrupts:
            self._interrupt()

    def pending(self) -> list[PendingOp]:
        """Return the operations that have no result yet, in order."""
        return [w for w in chain(self._in_flight, self._queue) if not w.done.is_set()]

    def _mark_failed(self, refusal: Callable[[PendingOp], CfsError | None]) -> None:
        pending = self.pending()
        for index, waiting in enumerate(pending):
            if waiting.is_durable:
                continue
            if waiting.error is None and (error := refusal(waiting)) is not None:
                waiting.error = error
                waiting.is_in_doubt = waiting.chained and waiting in self._in_flight
                self._fail_dependents(waiting, () if waiting.is_in_doubt else pending[index + 1 :])

    def _interrupt(self) -> None:
        for scope, part in self._sending.items():
            if any(waiting.error is not None for waiting in part):
                scope.cancel()

    def send_again(self) -> None:
        """Interrupt the requests in flight, so that their retries wait for a new `before_send`."""
        for scope in self._sending:
            scope.cancel()

    def hurry(self) -> None:
        """Send the queued metadata operations without waiting to fill a batch."""
        self._urgent = bool(self._queue)
        self._ready.set()

    async def result(self, waiting: PendingOp, *, deadline: float) -> tuple[int, meta.OpResult]:
        """Wait until a metadata operation is applied exactly once; return (applied index, result).

        Raises the operation's error, or DeadlineExceeded after `deadline`. After a timeout or
        cancellation, an operation that was still queued is not applied; otherwise its outcome is
        unknown. If it takes effect later, the `abandoned` callback is called.
        """
        try:
            with trio.move_on_at(deadline):
                await waiting.done.wait()
        finally:
            waiting.abandoned = not waiting.done.is_set()
            if waiting.abandoned and waiting in self._queue:
                self._queue.remove(waiting)
                waiting.withdrawn = True
                self._ended(waiting)
        if waiting.error is not None:
            raise waiting.error
        if waiting.result is None:
            op = type(waiting.op).__name__
            raise DeadlineExceeded(f"{op}: timed out waiting for shard {self._shard}")
        if waiting.result.error is not None:
            raise from_wire(waiting.result.error)
        return waiting.at, waiting.result

    def resume(self) -> None:
        """Send the metadata operations that were queued while the session was suspended."""
        self._pump()

    def _pump(self) -> None:
        if not self._queue or self._numbers.held:
            return
        if self._sent_at:
            if not self._overtake or len(self._sent_at) >= self._limits.in_flight:
                return
            stalled = max(self._sent_at.values()) + self._limits.stall_s
            if trio.current_time() < stalled:
                if not self._watching:
                    self._watching = try_start(self._nursery, self._watch, stalled)
                return
        if try_start(self._nursery, self._run):  # a caller may clean up after the client has ended
            self._sent_at[0] = trio.current_time()  # until `_run` has numbered its batch

    async def _watch(self, until: float) -> None:
        await trio.sleep_until(until)
        self._watching = False
        self._pump()

    def _take_early(self, early: EarlyBatch) -> list[PendingOp]:
        """Take the early batch, with the operations behind it if their numbers can follow on."""
        self.early, is_urgent = None, self._urgent
        batch = [self._queue.popleft() for _ in range(early.count)]
        if self._numbers.next == early.stop:
            self._take(batch, early.size)
            self._numbers.next = early.first + len(batch)
        self._urgent = is_urgent and bool(self._queue)
        early.on_sent(is_awaited=is_urgent and len(batch) == early.count)
        return batch

    def _take(self, batch: list[PendingOp], size: int) -> list[PendingOp]:
        bytes_max = min(self._limits.batch_bytes, self._backlog.request_bytes())
        while self._queue and len(batch) < self._limits.batch_ops:
            if self._queue[0].error is not None:
                if batch:
                    break
                self._settle_failed(self._queue.popleft(), self._queue)  # only now, in order
                continue
            size += self._queue[0].size
            if batch and size > bytes_max:
                break
            if batch and self._queue[0].chained != batch[0].chained:
                break
            batch.append(self._queue.popleft())
        if not self._queue:
            self._urgent = False
        return batch

    async def _linger(self) -> None:
        """Wait briefly so that non-urgent operations can fill a batch."""
        if self._urgent or len(self._queue) >= self._limits.batch_ops:
            return
        self._ready = trio.Event()
        with trio.move_on_after(self._limits.linger_s):
            await self._ready.wait()
        while self.early is not None and not self._ready.is_set():
            if (left_s := self.early.held_until - trio.current_time()) <= 0:
                break
            with trio.move_on_after(min(left_s, self._limits.linger_s)):
                await self._ready.wait()

    async def _run(self) -> None:
        if not self._overtake:
            await self._linger()
        self._sent_at.pop(0, None)
        while self._queue and not self._numbers.held:
            if (early := self.early) is not None:
                batch, first, acked = self._take_early(early), early.first, early.first
            elif batch := self._take([], 0):
                first, acked = self._numbers.take(len(batch))
            else:
                break
            for seq, waiting in enumerate(batch, first):
                self._log.numbered(waiting.log_key, seq)
            self._sent_at[first] = trio.current_time()
            self._in_flight.update(dict.fromkeys(batch))
            try:
                await self._send_batch(batch, first, acked, is_early=early is not None)
            finally:
                for waiting in batch:
                    del self._in_flight[waiting]
                self._numbers.completed(first)
                del self._sent_at[first]
            if self._sent_at:
                break
            if self._queue and not self._overtake:
                self._sent_at[0] = trio.current_time()
                await self._linger()
                self._sent_at.pop(0, None)
        self._pump()

    async def _send_batch(
        self, batch: list[PendingOp], first: int, acked: int, *, is_early: bool
    ) -> None:
        """Send a batch until every operation has a result; retries keep their sequence numbers."""
        pause_s = PAUSE_MIN_S
        done, step = 0, len(batch)
        skipped: list[PendingOp] = []
        stale: PendingOp | None = None
        retired: PendingOp | None = None
        while done < len(batch):
            part = batch[done : done + step]
            try:
                reply = await self._send_part(part, first + done, acked)
            except CfsError as error:
                if len(part) == 1 and await _gives_up(part[0], error):
                    await self._look_up_result(part[0], first + done, acked)
                    self._fail(part[0], error, batch[done + 1 :])
                    done += 1
                step = 1
                continue
            before = done
            for waiting, received in zip(part, reply.results, strict=False):
                result = checked(waiting.op, received, self._shard)
                if result.error is not None and result.error[0] in TRANSIENT_CODES:
                    break
                done += 1
                is_last_part = before + len(part) == len(batch)  # so the rest is skipped
                reclaims = is_last_part and _may_reclaim(waiting, result)
                # The replay of the operations ahead of this one outdates the request's versions.
                follows_replay = is_early and is_last_part and waiting is not part[0]
                is_outdated = follows_replay and _is_stale(result)
                reencrypts = is_last_part and _may_reencrypt(waiting, result)
                if result.error == SKIPPED or reclaims or is_outdated or reencrypts:
                    stale = waiting if reclaims else stale
                    retired = waiting if reencrypts else retired
                    skipped.append(waiting)
                    continue
                waiting.at, waiting.result, waiting.error = reply.at, result, None
                if result.error is not None and waiting.chained:
                    self._fail_dependents(waiting, chain(batch[done:], self._queue))
                    step = 1
                self._settle(waiting)
            if done < before + len(part):
                pause_s = PAUSE_MIN_S if done > before else min(PAUSE_MAX_S, pause_s * 2)
                await trio.sleep(pause_s)
        if skipped:
            await self._requeue(skipped, stale, retired)

    async def _requeue(
        self, skipped: list[PendingOp], stale: PendingOp | None, retired: PendingOp | None
    ) -> None:
        """Put operations back; the first may be a commit that the shard has refused.

        That commit is `stale` if it lacks its lease, and `retired` if its key is.
        """
        if retired is not None:
            await _reencrypt(retired)
        ahead = [] if stale is None else await _reclaiming(stale)
        self._queue.extendleft(reversed([*ahead, *skipped]))
        self._urgent = True

    def _settle(self, waiting: PendingOp) -> None:
        result = waiting.result
        if isinstance(waiting.op, meta.Commit) and result is not None and result.error is None:
            behind = (w for w in chain(self._in_flight, self._queue) if not w.done.is_set())
            self._committed(result.attrs[0], behind)
        waiting.settle()
        self._ended(waiting)
        if waiting.abandoned and waiting.failure is None:
            self._abandoned(waiting.op)

    def _settle_failed(self, waiting: PendingOp, behind: Iterable[PendingOp]) -> None:
        if waiting.is_in_doubt:
            self._fail_dependents(waiting, behind)
        self._settle(waiting)

    def _ended(self, waiting: PendingOp) -> None:
        self._log.ended(waiting.log_key)
        if waiting.chained:
            self.lock_sets.remove(waiting.tenure.files)

    async def _look_up_result(self, waiting: PendingOp, seq: int, acked: int) -> None:
        """Fetch the result of an operation that was cancelled in flight, if the shard has it."""
        empty = PendingOp(meta.Release(inos=()), chained=True)
        while waiting.is_in_doubt:
            try:
                reply = await self._send(self._request([empty], seq, acked))
            except CfsError:
                return
            for result in reply.results[:1]:
                if result.error is None and result.attrs and fits(waiting.op, result, self._shard):
                    waiting.at, waiting.result, waiting.error = reply.at, result, None
                if result.error is None or result.error[0] not in TRANSIENT_CODES:
                    return
            await trio.sleep(PAUSE_MAX_S)

    async def _send_part(self, part: list[PendingOp], first: int, acked: int) -> meta.MutateReply:
        """Send operations in one request, or raise if one of them must not run."""
        while True:
            with trio.CancelScope() as scope:  # for `cancel`, `send_again` and `hold_back`
                self._sending[scope] = part
                try:
                    await _check_sendable(part)
                    while mandate := _lapsed(part, self._leader_clock.received_at):
                        await mandate.confirm(self._leader_clock.received_at)
                    return await self._send(self._request(part, first, acked))
                except Refused as refusal:
                    if not self._leader_clock.learn(refusal):
                        raise
                finally:
                    del self._sending[scope]

    def _request(self, part: list[PendingOp], first: int, acked: int) -> meta.Mutate:
        until = min((w.mandate.until for w in part if w.mandate), default=math.inf)
        return meta.Mutate(
            shard=self._shard,
            session=self._session,
            first_seq=first,
            acked=0 if self._log.may_have_journal else acked,
            ops=tuple(w.op for w in part),
            chained=part[0].chained,
            tentative=tuple(index for index, w in enumerate(part) if w.tentative),
            versions=first_versions(part),
            users=_users(part),
            expires=None if until == math.inf else self._leader_clock.translate(until),
        )

    def _fail(self, waiting: PendingOp, error: CfsError, behind: list[PendingOp]) -> None:
        """Fail a metadata operation with an error, unless it has turned out to be stored."""
        if waiting.result is not None:
            self._settle(waiting)
            return
        if waiting.error is None:
            waiting.error = error
            self._fail_dependents(waiting, chain(behind, self._queue))
        self._settle_failed(waiting, chain(behind, self._queue))
        if not waiting.chained:
            self._abandoned(waiting.op)

    def _fail_dependents(self, failed: PendingOp, behind: Iterable[PendingOp]) -> None:
        """Mark the queued operations that depend, directly or not, on a failed one as not to run.

        `behind` are the later operations. The marked ones are settled when their turn comes.
        """
        if failed.log_key:
            self._log.doubt()
        if not failed.chained:
            return
        cause = f"{describe(failed.op)} failed: {failed.failure}"
        lost = [failed]
        for waiting in behind:
            if not waiting.chained or waiting.error is not None:
                continue
            for earlier in reversed(lost):
                if waiting.follows(earlier):
                    waiting.error = FsError(errno.EIO, f"its leases were lost, and {cause}")
                elif waiting.needs(earlier):
                    waiting.error = FsError(errno.EIO, f"it depends on {cause}")
                else:
                    continue
                lost.append(waiting)
                break


def _needs_mandate(op: Any) -> bool:
    """Return whether an operation could undo a change that a gateway's successor has made.

    A commit cannot, since it needs the file's lease, but a late `Acquire` would give it that. The
    locks of this client's own session end with their files.
    """
    is_host_lock = isinstance(op, meta.Lock) and bool(op.host)
    return is_host_lock or isinstance(op, (*CHANGES, meta.Acquire, meta.UnlockHosts))


def _lapsed(part: list[PendingOp], since: float = -math.inf) -> Mandate | None:
    return next((w.mandate for w in part if w.mandate and not w.mandate.is_confirmed(since)), None)


async def _check_sendable(part: list[PendingOp]) -> None:
    """Raise the error of the first operation that must not run, once that is known of all."""
    for waiting in part:
        if waiting.before_send is not None and waiting.error is None:
            await waiting.before_send()
    for waiting in part:
        if waiting.error is not None:
            raise waiting.error


def _may_reclaim(waiting: PendingOp, result: meta.OpResult) -> bool:
    """Return whether a commit was refused for lack of its lease, for the first time."""
    return waiting.reclaim is not None and waiting.error is None and _is_stale(result)


def _may_reencrypt(waiting: PendingOp, result: meta.OpResult) -> bool:
    """Return whether a chained commit was refused for its retired key."""
    is_condemned = result.error is not None and result.error[0] == Condemned.code
    is_wanted = waiting.error is None and not waiting.abandoned
    return is_condemned and is_wanted and waiting.reencrypt is not None


async def _reencrypt(commit: PendingOp) -> None:
    """Encrypt a commit's data again, after a pause in which the client may get the new key."""
    await trio.sleep(PAUSE_MAX_S)
    if commit.reencrypt is not None and not commit.abandoned:  # or its flush has ended
        commit.op = commit.reencrypt()


def _is_stale(result: meta.OpResult) -> bool:
    return result.error is not None and from_wire(result.error).errno == errno.ESTALE


async def _gives_up(waiting: PendingOp, error: CfsError) -> bool:
    """Return whether an operation fails with its refused request, or else pause for a retry.

    The next request would acknowledge it, and so end its journal. A durable operation therefore
    fails only if the shard serves no further request, or has replayed it to become a secondary's.
    """
    is_evicted = error.is_foreign_session or error.detail.get("reason") == "revoked"
    if not waiting.is_durable or is_evicted or error.errno == errno.EROFS:
        return True
    await trio.sleep(PAUSE_MAX_S)
    return False


async def _reclaiming(commit: PendingOp) -> list[PendingOp]:
    """Return the operations to send ahead of a commit that lacks its lease.

    If the shard refuses them, it refuses the commit again. The client never uses the lease that
    they get, and gives it up when it is recalled.
    """
    reclaim, commit.reclaim = commit.reclaim, None
    assert reclaim is not None
    if not await reclaim.is_allowed():
        return []
    acquire = PendingOp(meta.Acquire(ino=commit.op.ino), chained=True)
    acquire.versions = {commit.op.ino: reclaim.version}
    return [acquire]


def first_versions(batch: Sequence[PendingOp | LoggedOp]) -> dict[int, int]:
    """Return the version of each inode before a batch's first operation on it."""
    versions: dict[int, int] = {}
    for operation in reversed(batch):
        if operation.versions:
            versions |= operation.versions
    return versions


def _users(batch: list[PendingOp]) -> dict[int, meta.Caller | None]:
    """Return the positions at which the user of a batch's acknowledged operations changes."""
    users: dict[int, meta.Caller | None] = {}
    user = None
    for position, waiting in enumerate(batch):
        if waiting.inos and waiting.user != user:
            user = users[position] = waiting.user
    return users


class PiggybackedSetAttr:
    """An attribute change that may be sent in the same request as the commit of the file's data."""

    __slots__ = ("_lane", "_waiting", "op")

    def __init__(self, op: meta.SetAttr) -> None:
        self.op = op
        self._lane: Lane | None = None
        self._waiting: PendingOp | None = None

    @property
    def begun(self) -> bool:
        """Whether the attribute change has been queued for its metadata shard."""
        return self._waiting is not None

    def begin(self, lane: Lane) -> None:
        """Queue the attribute change for its metadata shard, unless it is already queued."""
        if self._waiting is None:
            self._lane, self._waiting = lane, lane.enqueue(self.op)

    async def result(self, deadline: float) -> tuple[int, meta.OpResult]:
        """Wait for the metadata shard's reply to the queued attribute change.

        Works like `Lane.result`. Call it after `begin`.
        """
        assert self._lane is not None
        assert self._waiting is not None
        return await self._lane.result(self._waiting, deadline=deadline)
