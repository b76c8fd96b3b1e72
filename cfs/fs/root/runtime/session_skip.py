"""Skips the session numbers that a lost history may have issued.

Segment ids contain session numbers. If a whole machine has gone back in time, no other node can
tell (`cfs.fs.root.cluster.rollback`), so a node that cannot rule this out skips ahead. The distance
is random, so that two such starts from one snapshot part, and less than that of a restore.
A node also skips ahead when its mirror has no copy, since a restore would not know those sessions.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from cfs.core.root import commands
from cfs.core.root.rollback import COUNTER_SKIP
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.ports import Entropy
from cfs.net.tasks import run_all

_STEPS_MIN = COUNTER_SKIP // commands.SESSION_COUNT_MAX // 4


class SessionSkip:
    """The skips of a node: one at its start if that `is_needed`, and one in each `outage`."""

    def __init__(
        self,
        replica: RootReplica,
        entropy: Entropy,
        *,
        is_needed: bool,
        outage: Callable[[], int] = lambda: 0,
    ) -> None:
        self._replica = replica
        self._entropy = entropy
        self._outage = outage
        self._lock = trio.Lock()
        self._steps = self._draw() if is_needed else 0
        self._last_outage = 0

    async def complete(self) -> None:
        """Return once the numbers have been skipped. Raises as `RootReplica.propose` does."""
        if (outage := self._outage()) > self._last_outage:
            self._last_outage, self._steps = outage, self._steps or self._draw()
        if self._steps:
            async with self._lock:
                await run_all(self._step, range(self._steps), at_once=_STEPS_MIN)

    def _draw(self) -> int:
        return _STEPS_MIN + int.from_bytes(self._entropy.random_bytes(2)) % (2 * _STEPS_MIN)

    async def _step(self, _number: int) -> None:
        skip = commands.IssueSessions(count=commands.SESSION_COUNT_MAX, internal=True)
        await self._replica.propose(skip)
        self._steps -= 1
