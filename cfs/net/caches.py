"""Shrinks the caches of a process for the soak test, which tells a leak from a cache that way.

With `CFS_CACHE_DIVISOR=32` in the environment, every cache that takes its limit from `cache_limit`
is full after a thirty-second of the usual work. Memory that grows after that is a leak. Any cache
that can take more than a megabyte, and has no key in `cfs.toml`, belongs here.
"""

from __future__ import annotations

import os

VARIABLE = "CFS_CACHE_DIVISOR"
_DIVISOR = int(os.environ.get(VARIABLE, "1"))


def cache_limit(usual: int) -> int:
    """Return the limit of a cache, in the unit of `usual`."""
    return usual // _DIVISOR
