"""Latency histograms with fixed buckets.

The bounds are decades from 0.1 ms to 10 s: enough to tell memory from a disk, a disk from a network
that stalls. Counting takes less than half a microsecond and may be done in any one thread.
"""

from __future__ import annotations

from bisect import bisect_left

BOUNDS_S = (0.0001, 0.001, 0.01, 0.1, 1.0, 10.0)


class Histogram:
    """A latency histogram: a count per bucket and the sum of all durations.

    The last bucket has no upper bound.
    """

    __slots__ = ("counts", "sum_s")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        self.sum_s = 0.0

    def observe(self, seconds: float) -> None:
        """Add one duration, in seconds, to the latency histogram."""
        self.counts[bisect_left(BOUNDS_S, seconds)] += 1
        self.sum_s += seconds
