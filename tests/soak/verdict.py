"""Detects resource leaks and slowdowns at the end of a soak test.

For a process, only its longest lifetime counts, from the time when its caches are full. That time
is divided into fifths, and the minimum usage in each is taken. Usage must neither grow much from
the first to the last, nor rise from each to the next. For an operation, the median latency in the
first third of the run is compared with that in the last third. The live data is bounded, so a
directory is judged like a process, once every retention period has passed.
"""

from __future__ import annotations

import dataclasses
import math
from collections import Counter
from itertools import pairwise

from cfs.fs.meta.log import wal
from tests.soak.latency import Latencies
from tests.soak.results import Sample, Soak

GROWTH_MAX = {"memory": 32 << 20, "descriptors": 32, "threads": 16, "disk": 32 << 20}
"""How much a process's memory, descriptors and threads may grow before it counts as a leak."""
STEP_MAX = {"memory": 1 << 20, "descriptors": 0, "threads": 0}
"""Usage that rises by more than this in every fifth of a lifetime has not levelled off."""
FULL_S = 180.0
"""The time after which a process's caches, which the soak test shrinks, are full."""
STORAGE_LIFE_S_MIN = 3600.0
"""The shortest life in which a steady rise of a storage node's memory counts as a leak.

That memory rises for the first 10 to 25 minutes. Two storage nodes live for the whole run.
"""
RETAINED_S = 1200.0
"""The time after which snapshots, the trash and backups release as much as they gain."""
ROLES = ("meta", "storage", "mount", "gateway")
"""A run fails unless it has judged a process of each of these."""
DISK_CACHE_BYTES = 64 << 20
LIMITS = {"wal": (wal.SEGMENTS_MAX + 1) * wal.SEGMENT_BYTES, "cache": DISK_CACHE_BYTES}
"""The directories that fill up to a limit, however little is stored."""
SAMPLES_MIN = 15
SLOWER = 2.0
SLOWER_S_MIN = 0.005


@dataclasses.dataclass(frozen=True)
class Growth:
    """One process's usage of one resource, or one directory's size, over its judged time."""

    process: str
    metric: str
    minima: tuple[int, ...]
    """The lowest value in each fifth of that time."""
    life_s: float

    @property
    def early(self) -> int:
        return self.minima[0]

    @property
    def late(self) -> int:
        return self.minima[-1]

    @property
    def too_much(self) -> bool:
        if limit := LIMITS.get(self.process.partition("/")[2]):
            return self.late > limit
        step = STEP_MAX.get(self.metric, math.inf)
        is_young = self.process.endswith(" storage") and self.life_s < STORAGE_LIFE_S_MIN
        if is_young and self.metric == "memory":
            step = math.inf
        is_rising = all(after - before > step for before, after in pairwise(self.minima))
        return is_rising or self.late - self.early > GROWTH_MAX[self.metric]


def growths(samples: dict[str, list[Sample]]) -> list[Growth]:
    """Return the resource growth of every process that ran long enough."""
    results = []
    for process, seen in sorted(samples.items()):
        ((pid, _),) = Counter(s.pid for s in seen).most_common(1)
        longest = [s for s in seen if s.pid == pid]
        life = [s for s in longest if s.at >= longest[0].at + FULL_S]
        if len(life) >= SAMPLES_MIN:
            for metric in STEP_MAX:
                minima = _minima([getattr(s, metric) for s in life])
                results.append(Growth(process, metric, minima, longest[-1].at - longest[0].at))
    return results


def unjudged(samples: dict[str, list[Sample]]) -> list[str]:
    """Return the processes that never lived long enough for `growths`."""
    return sorted(samples.keys() - {growth.process for growth in growths(samples)})


def disk_growths(disks: dict[str, list[tuple[float, int]]]) -> list[Growth]:
    """Return the growth of every directory and log, if the run was long enough."""
    results = []
    for name, seen in sorted(disks.items()):
        sizes = [size for at, size in seen if at >= RETAINED_S]
        if len(sizes) >= SAMPLES_MIN:
            results.append(Growth(name, "disk", _minima(sizes), seen[-1][0]))
    return results


def _minima(values: list[int]) -> tuple[int, ...]:
    bounds = [len(values) * fifth // 5 for fifth in range(6)]
    return tuple(min(values[start:end]) for start, end in pairwise(bounds))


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
    """Describe all that grew or could not be judged, and all that never acted."""
    judged = growths(soak.samples)
    grown = [
        f"{g.process}: {g.metric} grew in {g.life_s / 60:.0f} minutes, through {g.minima}"
        for g in judged + disk_growths(soak.disks)
        if g.too_much
    ]
    roles = {growth.process.split()[1] for growth in judged}
    return [
        *grown,
        *(
            f"{role}: no process lived long enough to be judged"
            for role in ROLES
            if role not in roles
        ),
        *(f"{what}: never acted" for what, n in sorted(soak.acted.items()) if not n),
    ]
