"""Limits the load that repair and data movement put on each storage node, across all jobs."""

from __future__ import annotations

from collections.abc import Callable

import trio

from cfs.fs.root.runtime.jobs.pace import Pace

READERS_MAX = 4
"""The number of nodes that may copy from one node at the same time."""


class Throttle:
    """The rate limit of each receiving node, and the limit on readers of each sending node."""

    def __init__(
        self, rate: Callable[[], int] = lambda: 0, busy: Callable[[int], bool] = lambda _node: False
    ) -> None:
        """`rate` returns the setting `node_rate`; `busy` whether clients wait for a node."""
        self.rate = rate
        self._busy = busy
        self._paces: dict[int, Pace] = {}
        self._readers: dict[int, trio.CapacityLimiter] = {}

    async def receive(self, node: int, count: int) -> None:
        """Wait until a node may fetch or verify `count` more bytes."""
        if node not in self._paces:
            self._paces[node] = Pace(self.rate, lambda: self._busy(node))
        await self._paces[node].spend(count)

    def readers(self, node: int) -> trio.CapacityLimiter:
        """Return the limiter to hold while another node copies from this one."""
        if node not in self._readers:
            self._readers[node] = trio.CapacityLimiter(READERS_MAX)
        return self._readers[node]
