"""Pauses a metadata shard's mutations, so that a snapshot is one point in time across all shards.

The root leader takes all shards through these stages together:

    flush     clients commit their buffered changes (`buffered`), and no request is held back
    drain     new requests in the required volume are held back, and its clients commit again
    quiesce   all new requests are held back, other volumes' clients get a moment to commit, and
              the cross-shard transactions end
    freeze    nothing is proposed, and the required volume has no buffered changes

Until the last stage, the requests that a client needs to return a lease are admitted. Only the
first two wait long, so a client that cannot store its changes stops no other volume. Below feature
level 8 there is only the last stage, which then waits for all clients.

When all shards are frozen nothing changes anywhere, and the snapshot captures that state. Of a
client that keeps its leases, it has what a crash would leave. A request that is waiting for such a
client has changed nothing yet, so only proposals count as in flight. Cross-shard transactions whose
coordinator is gone are finished before the mark is set. Reads continue.

A freeze ends automatically after `FREEZE_S_MAX` or with the leader's term; a mark is then refused.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any, Protocol

import trio

from cfs.core.api import meta
from cfs.core.api.locking import LOCK_GRACE_S
from cfs.core.api.snapshots import Coverage, is_local
from cfs.core.errors import CfsError, PlanAgain, Refused, Unavailable, from_wire
from cfs.core.ids import ALL_VOLUMES
from cfs.core.meta import commands, intents, read, results, visibility
from cfs.core.meta.operations import OPERATIONS
from cfs.fs.kv.prefetch import is_cold, rehearse
from cfs.fs.meta.replicas.host import Group
from cfs.fs.meta.shard.buffered import BufferedChanges

FREEZE_S_MAX = 15.0
"""The longest time for which a metadata shard blocks changes in order to take a snapshot.

It is well within the client timeout of 60 s.
"""
FLUSH_S = LOCK_GRACE_S + 5.0
"""The first stage's wait for the required volume: longer than a dead client's leases last."""
DRAIN_S = 10.0
"""How long the second stage holds back the required volume."""
PROMPT_S = 3.0
"""How long the first stage waits for the clients of other volumes."""
PAUSE_S = 1.0
"""How long a stage that holds back all volumes waits for a client, or for a transaction."""
POLL_S = 0.01
HOLD_S = 0.03
"""How long to wait for running requests when pausing a metadata shard for site replication.

It is short because recovery points are frequent.
"""
HOLD_POLL_S = 0.001
_UNDER_LEASE = (meta.Commit, meta.SetAttr, meta.CopyRange, meta.Charge, meta.Lock)


class Term(Protocol):
    """The interface for starting tasks that end when this node stops leading a metadata shard.

    See `ShardLeader`.
    """

    def background(self, function: Callable[..., Awaitable[None]], *args: Any) -> bool: ...


class _Flush:
    """The first stage of one snapshot, while it runs."""

    def __init__(self) -> None:
        self.ended = trio.Event()
        self.error: CfsError | None = Unavailable("this node no longer leads the shard")


class Freezer:
    """The admission gate for one metadata shard leader's mutations."""

    def __init__(
        self, group: Group, buffered: BufferedChanges, propose: Callable[..., Any]
    ) -> None:
        self._group = group
        self._buffered = buffered
        self._propose = propose
        self.epoch = 0
        """The number of the snapshot for which the shard is blocking changes; 0 if none."""
        self._closed: int | None = None
        """The volume in which new requests are held back."""
        self._closed_at = 0.0
        self._stopped = False
        self._flushes: dict[int, _Flush] = {}
        self._marking = trio.Lock()
        self._in_flight = 0
        self._transactions: dict[trio.CancelScope, float] = {}
        """The cross-shard transactions that this shard drives, and when each began."""
        self._reopened = trio.Event()

    # --- the gate

    async def admitted(self, session: int, volume: int, request: meta.Mutate) -> None:
        """Hold back a change by a client of `volume` while the shard is quiesced for a snapshot."""
        while self._stopped or (
            self._is_closed(volume, request) and not self._unblocks_recall(session, request)
        ):
            await self._reopened.wait()

    async def unfrozen(self) -> None:
        """Wait until an admitted request may be proposed; `proposing` must follow at once."""
        while self._stopped:
            await self._reopened.wait()

    @asynccontextmanager
    async def passing(self) -> AsyncIterator[None]:
        """Admit a background worker's mutation once the metadata shard is not frozen."""
        while self.epoch:
            await self._reopened.wait()
        with self.proposing():
            yield

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[None]:
        """Admit a planned cross-shard transaction.

        A freeze aborts one that takes long, because it may be waiting for any client. Raises
        PlanAgain then.
        """
        while self._closed == ALL_VOLUMES:
            await self._reopened.wait()
        with trio.CancelScope() as scope:
            self._transactions[scope] = trio.current_time()
            try:
                yield
            finally:
                del self._transactions[scope]
        if scope.cancelled_caught:
            raise PlanAgain("the transaction gave way to a snapshot; try again")

    @contextmanager
    def proposing(self) -> Iterator[None]:
        """Count a metadata change as in flight, so that a snapshot waits for it."""
        self._in_flight += 1
        try:
            yield
        finally:
            self._in_flight -= 1

    def _is_closed(self, volume: int, request: meta.Mutate) -> bool:
        if self._closed is None or volume != ALL_VOLUMES or self._closed == ALL_VOLUMES:
            return self._closed in {volume, ALL_VOLUMES}
        inos = (ino for op in request.ops for ino in OPERATIONS[type(op)].about(op))
        return any(visibility.volume_of(self._group.state, ino) == self._closed for ino in inos)

    def _unblocks_recall(self, session: int, request: meta.Mutate) -> bool:
        """Return whether a client may need this request to finish before it can return a lease."""
        state = self._group.state
        return request.chained or any(
            isinstance(op, meta.Release)
            or (isinstance(op, _UNDER_LEASE) and read.write_lease(state, op.ino) == session)
            for op in request.ops
        )

    # --- the stages

    async def flush(self, leader: Term, number: int, coverage: Coverage) -> None:
        """Make clients commit the changes that they have buffered so far. Raises Refused.

        The work outlives the request, whose repetitions have the same `number` and join it.
        """
        flush = self._flushes.get(number)
        if flush is None:
            flush = _Flush()
            if not leader.background(self._run_flush, number, flush, coverage):
                raise Unavailable("this node no longer leads the shard")
            self._flushes[number] = flush
        await flush.ended.wait()
        if flush.error is not None:
            raise flush.error

    async def _run_flush(self, number: int, flush: _Flush, coverage: Coverage) -> None:
        try:
            await self._flush(coverage)
            flush.error = None
        except CfsError as error:
            flush.error = error
        finally:
            flush.ended.set()
        if isinstance(flush.error, Refused):
            await trio.sleep(PAUSE_S)  # for a repetition that is on its way
        del self._flushes[number]

    async def _flush(self, coverage: Coverage) -> None:
        if coverage.others:
            with trio.move_on_after(PROMPT_S):
                await self._buffered.flush(ALL_VOLUMES, {})
                return
        if coverage.required is not None:
            late: dict[int, str] = {}
            with trio.move_on_after(FLUSH_S):
                await self._buffered.flush(coverage.required, late)
                return
            raise self._buffered.refusal(late)

    async def drain(self, leader: Term, epoch: int, volume: int | None) -> None:
        """Hold back a volume's new changes, and flush its buffered ones. Raises Refused."""
        self._close(leader, epoch, volume)
        late: dict[int, str] = {}
        until = self._closed_at + DRAIN_S
        if volume is not None and not await self._emptied(epoch, volume, until, late):
            raise self._buffered.refusal(late)

    async def quiesce(self, leader: Term, epoch: int, coverage: Coverage) -> None:
        """Hold back all new changes, and end those that need other shards. Raises Refused."""
        self._close(leader, epoch, ALL_VOLUMES)
        if coverage.others:
            await self._emptied(epoch, ALL_VOLUMES, trio.current_time() + PAUSE_S, {})
        while self._has_transactions():
            await self._poll(epoch)

    async def freeze(self, leader: Term, epoch: int, required: int | None) -> None:
        """Stop the shard once a volume has no buffered changes. Raises Refused."""
        self._close(leader, epoch, ALL_VOLUMES)
        until = trio.current_time() + PAUSE_S
        if required == ALL_VOLUMES:  # below level 8, no stage has drained the shard
            until = self._closed_at + FREEZE_S_MAX
        late: dict[int, str] = {}
        while required is None or await self._emptied(epoch, required, until, late):
            self._stopped = True
            while self._has_transactions() or self._in_flight:
                await self._poll(epoch)
            if required is None or self._buffered.any_in(required) is None:
                return
            self._reopen()  # a request in flight was granted a lease
        raise self._buffered.refusal(late)

    async def hold(self, leader: Term, epoch: int) -> None:
        """Pause the metadata shard's mutations without recalling leases.

        Raises Refused if it does not quiesce.
        """
        self._close(leader, epoch, ALL_VOLUMES)
        self._stopped = True
        until = trio.current_time() + HOLD_S
        while self._has_transactions() or self._in_flight or _in_doubt(self._group):
            if trio.current_time() >= until or self.epoch != epoch:
                self.thaw(epoch)
                raise Refused("requests in flight did not finish in time; try again")
            await trio.sleep(HOLD_POLL_S)

    def _close(self, leader: Term, epoch: int, volume: int | None) -> None:
        if self.epoch != epoch:
            self._group.journals.end_grants()
            self.thaw(self.epoch)
            self.epoch, self._closed_at = epoch, trio.current_time()
            leader.background(self._thaw_later, epoch)
        if self._closed != ALL_VOLUMES:  # a repeated request for an earlier stage opens nothing
            self._closed = volume

    async def _emptied(self, epoch: int, volume: int, until: float, late: dict[int, str]) -> bool:
        """Recall a volume's WRITE leases until none is left; return False if that takes long."""
        if is_cold():
            await rehearse(self._buffered.any_in, volume)
            await self._poll(epoch, 0.0)
        with trio.move_on_at(until) as waiting:
            while self._buffered.any_in(volume) is not None:
                await self._buffered.flush(volume, late)
                await self._poll(epoch, 0.0)
        return not waiting.cancelled_caught

    async def _poll(self, epoch: int, pause_s: float = POLL_S) -> None:
        await trio.sleep(pause_s)
        if self.epoch != epoch:
            raise Refused("clients did not commit their writes in time; try again")

    def _has_transactions(self) -> bool:
        """Return whether a cross-shard transaction is running, and abort those that take long."""
        for scope, began in self._transactions.items():
            if trio.current_time() >= began + PAUSE_S:
                scope.cancel()
        return bool(self._transactions)

    async def mark_recovery_point(self, number: int) -> None:
        """Mark a recovery point for site replication in a quiesced shard. Raises Refused."""
        while self._holds(number) and _in_doubt(self._group):  # noqa: ASYNC110 - as in `mark`
            await trio.sleep(HOLD_POLL_S)
        async with self._marking, self._group.replayed():
            if not self._holds(number) or _in_doubt(self._group):
                raise Refused("the shard did not stay frozen long enough; try again")
            await self._group.mark(number)

    async def mark(self, epoch: int) -> None:
        """Durably take the snapshot for which the metadata shard was quiesced. Raises Refused."""
        while self._holds(epoch) and _in_doubt(self._group):  # noqa: ASYNC110 - applied state
            await trio.sleep(POLL_S)
        async with self._marking, self._group.replayed():
            if not self._holds(epoch) or _in_doubt(self._group):
                raise Refused("the shard did not stay frozen long enough; try again")
            take = commands.TakeLocalSnapshot if is_local(epoch) else commands.TakeSnapshot
            _, (result,) = await self._propose(take(epoch=epoch))
        if isinstance(result, results.Failed):
            raise from_wire(result.error)

    async def limit(self, command: commands.SetCaps) -> results.Result:
        """Set the quota limits of a metadata shard that was quiesced for that purpose.

        Raises Refused.
        """
        async with self._marking:
            if not self._holds(command.epoch):
                raise Refused("the shard did not stay frozen long enough; try again")
            _, (result,) = await self._propose(command)
        return result  # type: ignore[no-any-return]

    def _holds(self, epoch: int) -> bool:
        return self.epoch == epoch and self._stopped

    def thaw(self, epoch: int) -> None:
        """Let the metadata shard accept changes again, if it was quiesced for this snapshot."""
        if epoch and self.epoch == epoch:
            self.epoch, self._closed = 0, None
            self._reopen()

    def _reopen(self) -> None:
        self._stopped = False
        self._reopened.set()
        self._reopened = trio.Event()

    async def _thaw_later(self, epoch: int) -> None:
        try:
            await trio.sleep(FREEZE_S_MAX)
            async with self._marking:  # a mark on its way to the log comes first
                pass
        finally:
            self.thaw(epoch)  # also when the term ends, so waiters find the new leader


def _in_doubt(group: Group) -> bool:
    return any(part.phase is intents.Phase.PREPARED for part in read.open_transactions(group.state))
