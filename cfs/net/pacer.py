"""Slows a tenant's process down to the limits of its volume.

Work waits *before* it starts: a read before it is sent and timed, a change before it is
acknowledged. Storing acknowledged changes never waits, and neither does a lease renewal, so a limit
cannot cost leases or data. While the client answers a recall, reads do not wait either.

A process that is alone runs at the volume's full rates. If several are busy, the volume gets into
debt at the root leader (`meter`), and each halves its rates for every second of that. They settle
at equal shares, and what one of them does not use goes to the others.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, NoReturn

import trio

from cfs.core.api.loads import UNMETERED, WRITE_BACK, Standing, bytes_asked, operations_of
from cfs.core.api.meta import Mutate
from cfs.core.errors import CfsError
from cfs.net.meter import DEBT_S_MAX, WRITE_BACK_OPERATIONS
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

BURST_S = 0.1
"""How far a process may be ahead of its rates."""
POLL_S = 0.5
"""How often a busy process asks for its volume's debt."""
LEEWAY_S = 2.0
"""The debt up to which the rest of an append goes ahead, and metadata requests ignore bandwidth.

They cannot ignore it altogether, because their replies carry small files.
"""
STATE_BYTES = 16
_RATE, _PAID_AT = 0, 1
_EPSILON_S = 1e-6


class TokenBucket:
    """A token bucket that serves its waiters in order. A `rate` of 0 is unlimited.

    `state` holds two doubles: the rate, and the time at which all work is paid for. Processes with
    one clock can share it. They take no lock, so a rare simultaneous charge is lost.
    """

    def __init__(self, state: memoryview[float] | None = None) -> None:
        self._state = state or memoryview(bytearray(STATE_BYTES)).cast("d")
        self._waiters: dict[object, trio.CancelScope] = {}
        self.waited_at = -math.inf
        """When the last wait ended."""

    @property
    def waiters(self) -> int:
        """The number of tasks that wait."""
        return len(self._waiters)

    @property
    def rate(self) -> float:
        """The amount of work for each second."""
        return self._state[_RATE]

    def owed_s(self) -> float:
        """Return the time that the rate takes to pay for all work so far."""
        return max(0.0, self._state[_PAID_AT] - trio.current_time()) if self.rate else 0.0

    def is_open(self) -> bool:
        """Return whether work may start now."""
        return self.owed_s() < BURST_S + _EPSILON_S

    def charge(self, amount: int) -> None:
        """Count work without waiting."""
        if rate := self.rate:
            now = trio.current_time()
            self._state[_PAID_AT] = max(self._state[_PAID_AT], now) + amount / rate

    def set(self, rate: float) -> None:
        """Change the rate; `wake` applies it to the tasks that wait."""
        if rate != self.rate:
            owed = self.owed_s() * self.rate
            self._state[_PAID_AT] = trio.current_time() + (owed / rate if rate else 0.0)
            self._state[_RATE] = rate

    def wake(self) -> None:
        """Make all waiters check again."""
        for scope in self._waiters.values():
            scope.cancel()

    async def spend(self, amount: int, is_urgent: Callable[[], bool]) -> None:
        """Wait for the earlier work to be paid, or until this is urgent, and then count it."""
        if self._waiters or not self.is_open():
            await self._wait(is_urgent)
        self.charge(amount)

    async def _wait(self, is_urgent: Callable[[], bool]) -> None:
        own = object()
        try:
            while not is_urgent():
                scope = self._waiters[own] = trio.CancelScope()
                if next(iter(self._waiters)) is own:
                    if (wait_s := self.owed_s() - BURST_S) < _EPSILON_S:
                        break
                    scope.deadline = trio.current_time() + wait_s
                with scope:
                    await trio.sleep_forever()
        finally:
            self.waited_at = trio.current_time()
            self._waiters.pop(own, None)
            if self._waiters:
                next(iter(self._waiters.values())).cancel()


class Pacer:
    """The rates of one process. It does nothing until it has adopted a limit."""

    def __init__(self) -> None:
        self.is_limited = False
        self.on_change: list[Callable[[float, float], None]] = []
        """Callbacks for each change of `rates`."""
        self._operations, self._bytes = TokenBucket(), TokenBucket()
        self._standing = Standing()
        self._prepaid = 0
        self._hurried = 0
        self._is_busy = False

    # --- changes, before they are acknowledged

    def admits_operation(self) -> bool:
        """Return whether a metadata change may be acknowledged now."""
        return not self.is_limited or self._operations.is_open()

    def admits_write(self) -> bool:
        """Return whether a write may be acknowledged now."""
        return not self.is_limited or (self._operations.is_open() and self._bytes.is_open())

    def count_operation(self) -> None:
        """Count a metadata change now instead of when it is sent."""
        if self.is_limited:
            self._operations.charge(1)
            self._prepaid = min(self._prepaid + 1, WRITE_BACK_OPERATIONS)

    def count_bytes(self, count: int) -> None:
        """Count an acknowledged write, or a reply that was received."""
        if self.is_limited:
            self._is_busy = True
            self._bytes.charge(count)

    async def wait_operation(self) -> None:
        """Wait until a metadata change may start."""
        self._is_busy = True
        await self._operations.spend(0, self._is_hurried)

    async def wait_write(self, *, is_mapped: bool = False, continues: bool = False) -> None:
        """Wait until a write may start.

        The kernel writes mapped pages back for a recall. A write that `continues` an append should
        not let another client in between.
        """
        self._is_busy = True
        if continues and max(self._operations.owed_s(), self._bytes.owed_s()) < LEEWAY_S:
            return
        is_urgent = self._is_hurried if is_mapped else bool
        await self._operations.spend(0, is_urgent)
        await self._bytes.spend(0, is_urgent)

    # --- calls

    def count_call(self, request: Any) -> None:
        """Count a call that must not wait."""
        self._is_busy = True
        operations = operations_of(request)
        prepaid = min(self._prepaid, operations) if type(request) is Mutate else 0
        self._prepaid -= prepaid
        self._operations.charge(operations - prepaid)

    async def before_call(self, method: str, request: Any) -> None:
        """Count a call, after waiting for its turn if it may."""
        if method in WRITE_BACK:
            self.count_call(request)
        elif method not in UNMETERED:
            self._is_busy = True
            await self._operations.spend(1, self._is_hurried)
            if (count := bytes_asked(request)) or self._bytes.owed_s() > LEEWAY_S:
                await self._bytes.spend(count, self._is_hurried)

    def note_busy(self) -> None:
        """Note that the engine is reading, so that its rates are kept current."""
        self._is_busy = True

    def note_throttled(self) -> None:
        """Note that a call has waited because a server turned it away."""
        self._is_busy = True
        self._operations.waited_at = trio.current_time()

    def extend(self, deadline: float, timeout_s: float) -> float:
        """Return an operation's deadline, such that the waits here do not use it up."""
        return max(
            deadline, self._operations.waited_at + timeout_s, self._bytes.waited_at + timeout_s
        )

    @contextmanager
    def hurry(self) -> Iterator[None]:
        """Let calls go ahead without waiting, for the answer to a recall. They still count."""
        if not self.is_limited:
            yield
            return
        self._hurried += 1
        if self._hurried == 1:
            self._changed()
        try:
            yield
        finally:
            self._hurried -= 1
            if not self._hurried:
                self._changed()

    # --- the rates

    @property
    def rates(self) -> tuple[float, float]:
        """The operations and bytes a second at which reads may start; 0 is unlimited."""
        return (0.0, 0.0) if self._hurried else (self._operations.rate, self._bytes.rate)

    def adopt(self, standing: Standing) -> None:
        """Set the rates from the volume's limits and debts."""
        limits, self._standing = standing.limits, standing
        self._operations.set(_share(limits.operations_per_s, standing.operations_debt_s))
        self._bytes.set(_share(limits.bytes_per_s, standing.bytes_debt_s))
        self.is_limited = bool(limits.operations_per_s or limits.bytes_per_s)
        self._changed()

    async def follow(
        self, fetch: Callable[[], Awaitable[Standing]], epoch: Callable[[], int]
    ) -> NoReturn:
        """Keep the rates current, until cancelled. `epoch` changes when limits may have."""
        seen = -1

        async def step() -> None:
            nonlocal seen
            standing, current = self._standing, epoch()
            in_debt = standing.operations_debt_s or standing.bytes_debt_s
            waits = self._operations.waiters or self._bytes.waiters
            if current == seen and not (self.is_limited and (self._is_busy or in_debt or waits)):
                return
            self._is_busy = False
            try:
                self.adopt(await fetch())
            except CfsError:
                self.adopt(Standing(limits=standing.limits))  # the debt is paid meanwhile
                raise
            seen = current

        await run_periodically(
            step, POLL_S, worker=Worker("volume-limits"), failure_event="volume_limits_unknown"
        )

    def _is_hurried(self) -> bool:
        return self._hurried > 0

    def _changed(self) -> None:
        self._operations.wake()
        self._bytes.wake()
        for callback in self.on_change:
            callback(*self.rates)


def _share(limit: int, debt_s: float) -> float:
    return limit * math.exp2(-min(debt_s, DEBT_S_MAX))
