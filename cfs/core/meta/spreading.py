"""The rules for placing a new directory in another shard than its parent.

A shard that is large or busy spreads the new subdirectories of *hubs*: established directories near
the root that have many subdirectories, such as /home. The tree below a spread directory stays in
one shard. A budget limits the cost, because spreading takes a transaction.

The shard leader decides. A client with a delegation applies the same rules to choose the mkdirs
that it leaves to the leader. Any placement is correct, so the two need not agree.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from cfs.core.api.meta import Attr
from cfs.core.ids import ROOT_INO, Ino, shard_of

SPREAD_XATTR = b"user.cfs.spread"
OFF = frozenset({b"0", b"off"})
"""The values of `SPREAD_XATTR` that disable spreading; any other value forces it."""

LARGE_INODES = 100_000
BUSY_CHANGES_PER_S = 100
WINDOW_S = 30.0
"""The period over which a shard's changes are averaged, so that a short burst does not count."""
BUSY_FOR_S = 3600.0
"""How long a shard counts as busy after a busy period."""
HUB_SUBDIRECTORIES = 8
HUB_AGE_S = 60
"""The age below which a directory is assumed to be part of a tree that is being unpacked."""
BURST = 32
PER_S = 1.0


def is_hub(directory: Attr, attr_of: Callable[[int], Attr | None], now_ns: int) -> bool:
    """Return whether a loaded shard spreads a directory's new subdirectories automatically."""
    if directory.nlink - 2 < HUB_SUBDIRECTORIES or now_ns - directory.btime_ns < HUB_AGE_S * 10**9:
        return False
    if directory.parent == ROOT_INO or directory.volume:  # the depth in a volume is unknown here
        return True
    if shard_of(Ino(directory.parent)) != shard_of(Ino(directory.ino)):
        return False
    above = attr_of(directory.parent)
    return above is not None and above.parent == ROOT_INO


class Budget:
    """A token bucket for automatically spread directories; times are monotonic seconds."""

    def __init__(self) -> None:
        self._full_at = -math.inf

    def available(self, now: float) -> bool:
        """Return whether another directory may be spread."""
        return self._full_at - now <= (BURST - 1) / PER_S

    def spend(self, now: float) -> None:
        """Count one spread directory."""
        self._full_at = max(self._full_at, now) + 1 / PER_S


class Load:
    """Classifies a shard as loaded (large or busy) from samples of its counters."""

    def __init__(self) -> None:
        self.loaded = False
        self._sampled_at = self._busy_at = -math.inf
        self._changes = 0

    def is_due(self, now: float) -> bool:
        """Return whether the last sample is outdated."""
        return now >= self._sampled_at + WINDOW_S

    def sample(self, now: float, *, inodes: int, changes: int) -> None:
        """Update `loaded` from the shard's numbers of inodes and of all changes so far."""
        if (changes - self._changes) / (now - self._sampled_at) >= BUSY_CHANGES_PER_S:
            self._busy_at = now
        self._sampled_at, self._changes = now, changes
        self.loaded = inodes >= LARGE_INODES or now < self._busy_at + BUSY_FOR_S
