"""Makes reads of the metadata wait for a disk, wherever `cfs.fs.kv.prefetch` may interrupt them."""

from __future__ import annotations

import math
import random
from collections.abc import Hashable
from functools import partial
from typing import Any

import trio

from tests.sim.versions import set_in_all_versions

MODULE = "cfs.fs.kv.prefetch"
SEEK_S = 0.01

_misses: list[tuple[random.Random, float]] = []


def perhaps_begin(rng: random.Random, *, surely: bool) -> None:
    """Choose the share of the reads that miss the page cache, for the rest of the process."""
    if share := rng.choice((0.02, 0.1) if surely else (0, 0.02, 0.1)):
        _misses.append((rng, share))
        set_in_all_versions(MODULE, _cold_until=math.inf)


def perhaps_miss(life: Any, read: Hashable) -> None:
    for rng, share in _misses:
        prefetch = life.version.module(MODULE)
        if prefetch.first_time(read) and rng.random() < share:
            raise prefetch.NotCached(partial(trio.sleep, rng.random() * SEEK_S))
