"""Skips the session numbers that a lost history may have issued.

Segment ids contain session numbers. If a whole machine has gone back in time, no other node can
tell (`cfs.fs.root.cluster.rollback`), so a node that cannot rule this out skips ahead. The distance
is random, so that two such starts from one snapshot part, and less than that of a restore.
"""

from __future__ import annotations

import trio

from cfs.core.root import commands
from cfs.core.root.rollback import COUNTER_SKIP
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.ports import Entropy
from cfs.net.tasks import run_all

_STEPS_MIN = COUNTER_SKIP // commands.SESSION_COUNT_MAX // 4


class SessionSkip:
    """The skip of one start of a node. It does nothing unless it `is_needed`."""

    def __init__(self, replica: RootReplica, entropy: Entropy, *, is_needed: bool) -> None:
        self._replica = replica
        self._lock = trio.Lock()
        self._steps = 0
        if is_needed:
            self._steps = _STEPS_MIN + int.from_bytes(entropy.random_bytes(2)) % (2 * _STEPS_MIN)

    async def complete(self) -> None:
        """Return once the numbers have been skipped. Raises as `RootReplica.propose` does."""
        if self._steps:
            async with self._lock:
                await run_all(self._step, range(self._steps), at_once=_STEPS_MIN)

    async def _step(self, _number: int) -> None:
        skip = commands.IssueSessions(count=commands.SESSION_COUNT_MAX, internal=True)
        await self._replica.propose(skip)
        self._steps -= 1
