"""Detects resource leaks and slowdowns at the end of a soak test.

For a process, only its longest lifetime counts, from the time when its caches are full: the minimum
usage in the first fifth is compared with that in the last fifth. For an operation, the median
latency in the first third of the run is compared with that in the last third. The live data is
bounded, so a directory is judged like a process, once every retention period has passed.
"""

from __future__ import annotations

import dataclasses
from collections import Counter

from cfs.fs.meta.log import wal
from tests.soak.latency import Latencies
from tests.soak.results import Sample, Soak

GROWTH_MAX = {"memory": 32 << 20, "descriptors": 32, "threads": 16, "disk": 32 << 20}
"""How much a process's memory, descriptors and threads may grow before it counts as a leak."""
WARM_S = 1200.0
"""The time after which caches and the allocator's reserve are full, and retention has set in."""
DISK_CACHE_BYTES = 64 << 20
LIMITS = {"wal": (wal.SEGMENTS_MAX + 1) * wal.SEGMENT_BYTES, "cache": DISK_CACHE_BYTES}
"""The directories that fill up to a limit, however little is stored."""
SAMPLES_MIN = 15
SLOWER = 2.0
SLOWER_S_MIN = 0.005


@dataclasses.dataclass(frozen=True)
class Growth:
    """The growth of a process's use of one resource during a soak test, for leak detection.

    One process's usage of one resource, early and late in its longest lifetime.
    """

    process: str
    metric: str
    early: int
    late: int
    life_s: float

    @property
    def too_much(self) -> bool:
        if limit := LIMITS.get(self.process.partition("/")[2]):
            return self.late > limit
        return self.late - self.early > GROWTH_MAX[self.metric]


def growths(samples: dict[str, list[Sample]]) -> list[Growth]:
    """Return the resource growth of every process that ran long enough."""
    results = []
    for process, seen in sorted(samples.items()):
        ((pid, _),) = Counter(s.pid for s in seen).most_common(1)
        longest = [s for s in seen if s.pid == pid]
        life = [s for s in longest if s.at >= longest[0].at + WARM_S]
        if len(life) < SAMPLES_MIN:
            continue
        fifth = len(life) // 5
        for metric in ("memory", "descriptors", "threads"):
            early = min(getattr(s, metric) for s in life[:fifth])
            late = min(getattr(s, metric) for s in life[-fifth:])
            results.append(Growth(process, metric, early, late, longest[-1].at - longest[0].at))
    return results


def disk_growths(disks: dict[str, list[tuple[float, int]]]) -> list[Growth]:
    """Return the growth of every directory and log, if the run was long enough."""
    results = []
    for name, seen in sorted(disks.items()):
        sizes = [size for at, size in seen if at >= WARM_S]
        if len(sizes) >= SAMPLES_MIN:
            fifth = len(sizes) // 5
            early, late = min(sizes[:fifth]), min(sizes[-fifth:])
            results.append(Growth(name, "disk", early, late, seen[-1][0]))
    return results


@dataclasses.dataclass(frozen=True)
class LatencyTrend:
    """Median latency of one kind of operation, early and late in the run, in seconds."""

    kind: str
    early: float
    late: float

    @property
    def too_slow(self) -> bool:
        return self.late > SLOWER_S_MIN and self.late > SLOWER * self.early


def latency_trends(latencies: Latencies, seconds: float) -> list[LatencyTrend]:
    """Return the latency trend of every operation kind that ran both early and late."""
    results = []
    for kind in latencies.kinds():
        early = latencies.between(kind, 0, seconds / 3, 0.5)
        late = latencies.between(kind, seconds * 2 / 3, seconds + 1, 0.5)
        if early is not None and late is not None:
            results.append(LatencyTrend(kind, early, late))
    return results


def failures(soak: Soak) -> list[str]:
    """Describe all that grew, and the programs and features that never acted."""
    grown = [
        f"{g.process}: {g.metric} grew from {g.early} to {g.late} in {g.life_s / 60:.0f} minutes"
        for g in growths(soak.samples) + disk_growths(soak.disks)
        if g.too_much
    ]
    return grown + [f"{what}: never acted" for what, n in sorted(soak.acted.items()) if not n]
