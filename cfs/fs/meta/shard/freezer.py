"""Pauses a metadata shard's mutations, so that a snapshot is one point in time across all shards.

    open      requests are admitted
    draining  WRITE leases are recalled, so clients commit their buffered changes; only requests
              from remaining lease holders are admitted, and requests in flight finish
    stopped   no client has buffered changes, no request is in flight, none is admitted

When all shards are stopped nothing changes anywhere, and the snapshot captures that state.
Cross-shard transactions whose coordinator is gone are finished before the mark is set. Reads
continue.

A freeze ends automatically after `FREEZE_S_MAX` or with the leader's term; a mark is then refused.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, Protocol

import trio

from cfs.core.api import meta
from cfs.core.api.snapshots import is_local
from cfs.core.errors import Refused, from_wire
from cfs.core.meta import commands, intents, read, results
from cfs.fs.meta.leases.recalls import Recalls
from cfs.fs.meta.replicas.host import Group

FREEZE_S_MAX = 15.0
"""The longest time for which a metadata shard blocks changes in order to take a snapshot.

It is well within the client timeout of 60 s.
"""
LEASES_AT_ONCE = 512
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


class Freezer:
    """The admission gate for one metadata shard leader's mutations."""

    def __init__(self, *, group: Group, recalls: Recalls, propose: Callable[..., Any]) -> None:
        self._group = group
        self._recalls = recalls
        self._propose = propose
        self.epoch = 0
        """The number of the snapshot for which the shard is blocking changes; 0 if none."""
        self._stopped = False
        self._marking = trio.Lock()
        self._in_flight = 0
        self._thawed = trio.Event()

    # --- the gate

    async def admitted(self, session: int, request: meta.Mutate) -> None:
        """Hold back a client's change while the metadata shard is quiesced for a snapshot."""
        while self.epoch and (self._stopped or not self._unblocks_recall(session, request)):
            await self._thawed.wait()

    @asynccontextmanager
    async def passing(self) -> AsyncIterator[None]:
        """Admit a background worker's mutation once the metadata shard is not frozen."""
        while self.epoch:
            await self._thawed.wait()
        self.enter()
        try:
            yield
        finally:
            self.leave()

    def enter(self) -> None:
        """Count a metadata change as in flight, so that a snapshot waits for it."""
        self._in_flight += 1

    def leave(self) -> None:
        """Count a metadata change as finished, so that a snapshot no longer waits for it."""
        self._in_flight -= 1

    def _unblocks_recall(self, session: int, request: meta.Mutate) -> bool:
        """Return whether a client may need this request to finish before it can return a lease."""
        state = self._group.state
        return request.chained or any(
            isinstance(op, meta.Release)
            or (isinstance(op, _UNDER_LEASE) and read.write_lease(state, op.ino) == session)
            for op in request.ops
        )

    # --- the stages

    async def freeze(self, leader: Term, epoch: int) -> None:
        """Quiesce the shard's mutations for a snapshot. Raises Refused when that takes too long."""
        if self.epoch != epoch:
            self.thaw(self.epoch)
            self.epoch = epoch
            leader.background(self._thaw_later, epoch)
        while not self._stopped:
            held = read.write_leases(self._group.state, LEASES_AT_ONCE)
            if held:
                await self._recalls.try_recall(held)
            elif not self._in_flight:
                self._stopped = True
                break
            await trio.sleep(POLL_S)
            if self.epoch != epoch:
                raise Refused("clients did not commit their writes in time; try again")

    async def hold(self, leader: Term, epoch: int) -> None:
        """Pause the metadata shard's mutations without recalling leases.

        Raises Refused if it does not quiesce.
        """
        if self.epoch != epoch:
            self.thaw(self.epoch)
            self.epoch = epoch
            leader.background(self._thaw_later, epoch)
        self._stopped = True
        until = trio.current_time() + HOLD_S
        while self._in_flight or _in_doubt(self._group):
            if trio.current_time() >= until or self.epoch != epoch:
                self.thaw(epoch)
                raise Refused("requests in flight did not finish in time; try again")
            await trio.sleep(HOLD_POLL_S)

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
        async with self._marking:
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
            self.epoch = 0
            self._stopped = False
            self._thawed.set()
            self._thawed = trio.Event()

    async def _thaw_later(self, epoch: int) -> None:
        try:
            await trio.sleep(FREEZE_S_MAX)
            async with self._marking:  # a mark on its way to the log comes first
                pass
        finally:
            self.thaw(epoch)  # also when the term ends, so waiters find the new leader


def _in_doubt(group: Group) -> bool:
    return any(part.phase is intents.Phase.PREPARED for part in read.open_transactions(group.state))
