"""The pending outgoing calls of a connection.

Each call ends exactly once: `succeed`, `fail`, `expire`, `forget` (cancelled) or `fail_all`. The
payload bytes of unanswered calls are bounded; callers wait for credit in order.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import msgspec
import outcome
import trio

from cfs.core.errors import CfsError
from cfs.net.ports import ReplyCallback

CALLS_BYTES_MAX = 64 << 20
"""Limit on the payload bytes of pending RPCs per connection; see `cfs.net.serving`."""


class Call(msgspec.Struct, gc=False):
    """A pending RPC call: its callback, method number, times and payload size."""

    on_reply: ReplyCallback
    method: int
    began: float
    timeout_s: float
    deadline: float
    size: int


class Calls:
    """Pending RPC calls by request id."""

    def __init__(self) -> None:
        self._calls: dict[int, Call] = {}
        self._bytes = 0
        self._credit = trio.lowlevel.ParkingLot()
        self._began = 0.0

    def __len__(self) -> int:
        return len(self._calls)

    @property
    def busy_since(self) -> float | None:
        """The time since which calls have been pending continuously, or None if idle."""
        return self._began if self._calls else None

    @property
    def earliest_deadline(self) -> float:
        """The earliest deadline of any pending RPC call."""
        return min((call.deadline for call in self._calls.values()), default=math.inf)

    def may_send(self, size: int) -> bool:
        """Return whether `size` more bytes fit under the limit for RPC calls in flight.

        A single call is always allowed.
        """
        return not self._bytes or self._bytes + size <= CALLS_BYTES_MAX

    async def wait_credit(self) -> None:
        """Wait until a pending RPC call finishes and frees send credit."""
        await self._credit.park()

    def begin(self, request_id: int, call: Call, now: float) -> None:
        """Register an RPC call that was just sent."""
        if not self._calls:
            self._began = now
        self._calls[request_id] = call
        self._bytes += call.size

    def forget(self, request_id: int) -> Call | None:
        """Remove and return a pending RPC call, or None if it has already ended."""
        call = self._calls.pop(request_id, None)
        if call is not None and call.size:
            self._bytes -= call.size
            self._credit.unpark_all()
        return call

    @staticmethod
    def succeed(call: Call, reply: Any) -> None:
        """Pass a reply to the callback of an RPC already removed from the pending calls."""
        call.on_reply(outcome.Value(reply))

    @staticmethod
    def fail(call: Call, error: CfsError) -> None:
        """Pass an error to the callback of an RPC already removed from the pending calls."""
        call.on_reply(outcome.Error(error))

    def expire(self, now: float, postpone: Callable[[Call], float]) -> list[tuple[int, Call]]:
        """Remove and return the overdue RPC calls to which `postpone` gives no later deadline."""
        for pending in self._calls.values():
            if pending.deadline <= now:
                pending.deadline = postpone(pending)
        late = [i for i, call in self._calls.items() if call.deadline <= now]
        return [(i, call) for i in late if (call := self.forget(i)) is not None]

    def fail_all(self, error: Callable[[], CfsError]) -> None:
        """Fail all pending RPC calls, and wake the tasks that flow control has blocked.

        Each call gets its own error object.
        """
        calls, self._calls = self._calls, {}
        self._bytes = 0
        for call in calls.values():
            self.fail(call, error())
        self._credit.unpark_all()
