"""A rate limiter that can be adjusted at run time and yields to client traffic."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from cfs.core.root.rates import Rate

BURST_S = 0.5
"""The burst size, in seconds of unused rate that can accumulate."""
SLICE_S = 0.25
"""The longest delay before a change to a background job's rate limit takes effect."""
YIELDING = 0.1
"""Fraction of its rate limit that a background job gets while clients wait for disks.

It is above 0 so that the job finishes.
"""

NodePace = Callable[[int, int], Awaitable[None]]
"""Waits until a node may process a number of bytes."""


class Pace:
    """A token bucket that limits the throughput of background work.

    `rate()` returns bytes per second, or 0 for no limit.
    """

    def __init__(self, rate: Callable[[], int], busy: Callable[[], bool]) -> None:
        self.rate = rate
        self._busy = busy
        self._turn = trio.StrictFIFOLock()
        self._left = 0.0
        self._at = trio.current_time()

    async def spend(self, count: int) -> None:
        """Wait until the rate limit allows transferring `count` bytes.

        An overdraft delays the next call. Concurrent callers are served in order.
        """
        async with self._turn:
            await self._spend(count)

    async def _spend(self, count: int) -> None:
        while True:
            rate = self.allowed()
            now = trio.current_time()
            if rate <= 0:
                self._left, self._at = 0.0, now
                return
            self._left = min(self._left + (now - self._at) * rate, rate * BURST_S)
            self._at = now
            if self._left > -1.0:  # ignore a debt of less than one byte
                self._left -= count
                return
            await trio.sleep(min(SLICE_S, -self._left / rate))

    def allowed(self) -> float:
        """Return the current rate limit in bytes per second, reduced while clients are waiting."""
        return self.rate() * (YIELDING if self._busy() else 1.0)


class ClusterPace(Pace):
    """Limits work that many storage nodes share, both in total and for each node.

    With a limit for each node, only the busy nodes slow down: a large cluster always has one.
    """

    def __init__(
        self, rate: Callable[[], Rate], busy: Callable[[], bool], busy_at: Callable[[int], bool]
    ) -> None:
        super().__init__(lambda: rate().total, lambda: not rate().per_node and busy())
        self.local = Pace(lambda: rate().per_node or rate().total, busy)
        """The limit for work that the root leader does itself."""
        self._node_rate: Callable[[], int] = lambda: rate().per_node
        self._busy_at = busy_at
        self._nodes: dict[int, Pace] = {}

    async def spend_at(self, node: int, count: int) -> None:
        """Wait until one node's limit allows `count` bytes. They do not count towards the total."""
        if node not in self._nodes:
            self._nodes[node] = Pace(self._node_rate, lambda: self._busy_at(node))
        await self._nodes[node].spend(count)
