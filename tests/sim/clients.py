"""Gives simulated clients the delays and evictions that a real mount has only under load.

A kernel that answers at once hides the races of recalls and releases, and a short run never reaches
the default limits.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from functools import partial
from typing import Any

import trio

from tests.sim.engine import CURRENT
from tests.sim.versions import ALL

TINY = {
    "inodes": (4, 8, 32),
    "entries": (8, 64),
    "writable": (1, 2, 8),
    "delegated": (1, 4),
    "inos": (1, 4),
    "batch_ops": (1, 4),
    "queue_ops": (2, 8),
    "in_flight": (1, 2),
    "flush_every_s": (0.01, 0.05),
}


def draw_limits(rng: random.Random) -> dict[str, float]:
    """Return tiny values for none, some or most of the client's limits."""
    share = rng.choice((0.0, 0.4, 0.8))
    return {name: rng.choice(values) for name, values in TINY.items() if rng.random() < share}


def apply_limits() -> None:
    """Make every client start with the `client_limits` of its machine."""

    def limits(kind: Any, **given: Any) -> Any:
        return kind(**given | CURRENT.get().client_limits)

    for version in ALL:
        kind = version.module("cfs.fs.client.limits").Limits
        version.module("cfs.fs.node.client_node").Limits = partial(limits, kind)


class SlowKernel:
    """A kernel whose invalidations mostly take little time, and sometimes up to `longest_s`."""

    def __init__(self, rng: random.Random, longest_s: float) -> None:
        self._rng = rng
        self._longest_s = longest_s

    async def invalidate(self, _ino: int) -> None:
        await trio.sleep(self._longest_s * self._rng.random() ** 8)

    async def drop_attributes(self, _inos: Sequence[int]) -> None:
        await trio.sleep(0.0005 * self._rng.random())  # it waits for no other request

    async def let_go(self, _inos: Sequence[int]) -> None:
        await trio.sleep(self._longest_s * self._rng.random() ** 2)
