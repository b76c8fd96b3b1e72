"""Latency histograms with fixed buckets.

The bounds run from 0.1 ms to 10 s in steps of 1, 2 and 5. Users' queries name them, so none may be
removed. Counting takes less than half a microsecond and may be done in any one thread.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

BOUNDS_S = (
    0.0001,
    0.0002,
    0.0005,
    0.001,
    0.002,
    0.005,
    0.01,
    0.02,
    0.05,
    0.1,
    0.2,
    0.5,
    1.0,
    2.0,
    5.0,
    10.0,
)


class Histogram:
    """A latency histogram: a count per bucket and the sum of all durations.

    The last bucket has no upper bound.
    """

    __slots__ = ("counts", "sum_s")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        self.sum_s = 0.0

    def add(self, counts: Sequence[int], sum_s: float) -> None:
        """Add durations that were counted elsewhere in the same buckets."""
        for bucket, count in enumerate(counts):
            self.counts[bucket] += count
        self.sum_s += sum_s

    def observe(self, seconds: float) -> None:
        """Add one duration, in seconds, to the latency histogram."""
        self.counts[bisect_left(BOUNDS_S, seconds)] += 1
        self.sum_s += seconds
