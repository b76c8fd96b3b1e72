"""Tasks that wait for a Raft replica to apply a proposal or to reach a read index.

Each waiter has a token and is woken at most once. The result for a cancelled waiter is discarded.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from functools import partial
from typing import Any

import outcome
import trio


class Waiters:
    """The tasks that wait for proposals or reads of one Raft replica."""

    def __init__(self) -> None:
        self.tasks: dict[int, Callable[[outcome.Outcome[Any]], None]] = {}
        """The function that passes each waiter its result, by token."""
        self.proposals: dict[int, tuple[int, int]] = {}
        """The term and waiter token of each pending Raft proposal, by log index."""
        self._reads: list[tuple[int, int]] = []

    async def park(self, token: int, start: Callable[[], None]) -> Any:
        """Start a Raft proposal or linearizable read; return its result or raise its error."""
        early: list[outcome.Outcome[Any]] = []
        self.tasks[token] = early.append
        start()
        if early:
            await trio.lowlevel.checkpoint_if_cancelled()
            await trio.lowlevel.cancel_shielded_checkpoint()
            return early.pop().unwrap()
        self.tasks[token] = partial(trio.lowlevel.reschedule, trio.lowlevel.current_task())

        def abort(_raise_cancel: Any) -> trio.lowlevel.Abort:
            self.tasks.pop(token, None)
            return trio.lowlevel.Abort.SUCCEEDED

        return await trio.lowlevel.wait_task_rescheduled(abort)

    def complete(self, token: int, value: Any) -> None:
        """Wake the task that waits for a Raft proposal or read, passing it the result."""
        if (wake := self.tasks.pop(token, None)) is not None:
            wake(outcome.Value(value))

    def refuse(self, token: int, error: Exception) -> None:
        """Wake the task that waits for a Raft proposal or read, raising an error in it."""
        if (wake := self.tasks.pop(token, None)) is not None:
            wake(outcome.Error(error))

    def await_applied(self, token: int, index: int) -> None:
        """Queue a linearizable read to be answered once Raft log entry `index` is applied."""
        heapq.heappush(self._reads, (index, token))

    def applied(self, index: int) -> None:
        """Answer the linearizable reads that waited for log entries up to `index` to be applied."""
        reads = self._reads
        while reads and reads[0][0] <= index:
            self.complete(heapq.heappop(reads)[1], None)

    def fail_taken(self, error: Exception) -> None:
        """Fail the proposals and reads that Raft has accepted, after losing leadership."""
        tokens = [token for _, token in self.proposals.values()]
        tokens += [token for _, token in self._reads]
        self.proposals.clear()
        self._reads.clear()
        for token in tokens:
            self.refuse(token, error)

    def fail_all(self, error: Exception) -> None:
        """Fail every waiter, because the Raft replica is stopping."""
        self.fail_taken(error)
        for token in list(self.tasks):
            self.refuse(token, error)
