"""Latency histograms of bounded size, by operation kind and time slice.

There are eight buckets per doubling, so percentiles are accurate to 9 %.
"""

from __future__ import annotations

import math
import threading
from collections import Counter, defaultdict

STEPS = 8


class Latencies:
    """Thread-safe latency histograms."""

    def __init__(self, slice_s: float) -> None:
        self.slice_s = slice_s
        self._lock = threading.Lock()
        self._counts: dict[str, dict[int, Counter[int]]] = defaultdict(lambda: defaultdict(Counter))

    def add(self, kind: str, at: float, seconds: float) -> None:
        """Record the latency of an operation that began `at` seconds into the run."""
        step = math.ceil(math.log2(max(seconds, 1e-6)) * STEPS)
        with self._lock:
            self._counts[kind][int(at / self.slice_s)][step] += 1

    def kinds(self) -> list[str]:
        return sorted(self._counts)

    def count(self, kind: str) -> int:
        return sum(counts.total() for counts in self._counts[kind].values())

    def over_time(self, kind: str, share: float) -> list[tuple[float, float]]:
        """Return a latency quantile over time, as (middle of time slice, latency) pairs."""
        return [
            ((at + 0.5) * self.slice_s, _quantile(counts, share))
            for at, counts in sorted(self._counts[kind].items())
        ]

    def between(self, kind: str, start: float, end: float, share: float) -> float | None:
        """Return a latency quantile over the time slices from `start` to `end`; None if empty."""
        chosen: Counter[int] = Counter()
        for at, counts in self._counts[kind].items():
            if start <= at * self.slice_s < end:
                chosen += counts
        return _quantile(chosen, share) if chosen else None


def _quantile(counts: Counter[int], share: float) -> float:
    wanted = share * counts.total()
    for step in sorted(counts):
        wanted -= counts[step]
        if wanted <= 0:
            return 2 ** (step / STEPS)
    raise AssertionError("no operations")
