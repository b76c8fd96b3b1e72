"""Detects clock skew from the time that each node reports in its heartbeats.

The reference is the median of all clocks, because the leader's own clock may be the wrong one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from statistics import median_low

from cfs.core.api.root import NodeStatus
from cfs.fs.root.cluster.health import kinds
from cfs.fs.root.cluster.health.detector import Beat
from cfs.fs.root.cluster.health.kinds import Problem
from cfs.net.clocks import format_duration
from cfs.net.ports import WallClock

SKEW_MS_MAX = 5_000
"""The largest clock skew that is not reported.

It exceeds the maximum heartbeat delay (2 s) with a margin for busy machines, and is less than the
skew that misleads `make`, snapshot schedules and people who compare logs.
"""
SILENT_MS = 10_000
"""Maximum age of a heartbeat that is used to measure a node's clock skew.

After that, the clock may have been corrected.
"""
CLOCKS_PER_HEARTBEAT = 3
"""The average number of clocks that one heartbeat of a large cluster causes to be compared."""
SMALL_CLUSTER = 16
"""The most clocks that are compared again for every heartbeat."""


class MedianClock:
    """The median of the nodes' clocks, at a constant cost per heartbeat.

    A small cluster recomputes it for every heartbeat, and a large one a few times a second.
    """

    def __init__(self) -> None:
        self._offset_ms = 0.0
        self._uses = 0

    def ahead_ms(self, beats: Mapping[int, Beat], now: float, node_id: int) -> int:
        """Return how far a node's clock is ahead of the median, by the last heartbeats."""
        own = _offset_ms(beats[node_id], now) if node_id in beats else None
        if own is None:
            return 0
        if len(beats) <= SMALL_CLUSTER or not 0 < self._uses * CLOCKS_PER_HEARTBEAT < len(beats):
            offsets = (_offset_ms(beat, now) for beat in beats.values())
            self._offset_ms = median_low(offset for offset in offsets if offset is not None)
            self._uses = 0
        self._uses += 1
        return round(own - self._offset_ms)


def _offset_ms(beat: Beat, now: float) -> float | None:
    """Return a node's wall clock minus this node's monotonic clock; None if it is unknown."""
    if not beat.heartbeat.now_ms or 1000 * (now - beat.at) >= SILENT_MS:
        return None
    return beat.heartbeat.now_ms - 1000 * beat.at


class MedianCappedClock:
    """A wall clock that never runs ahead of the median of all nodes, so nothing expires early."""

    def __init__(self, clock: WallClock, ahead_ms: Callable[[], int]) -> None:
        self._clock = clock
        self._ahead_ms = ahead_ms

    def time_ns(self) -> int:
        """Return the corrected wall-clock time in nanoseconds."""
        return self._clock.time_ns() - max(0, self._ahead_ms()) * 1_000_000


def skews(nodes: Iterable[NodeStatus]) -> tuple[Problem, ...]:
    """Report nodes whose clocks differ from the median, worst first."""
    clocks = {
        n.name: n.heartbeat.now_ms + n.seen_ms_ago
        for n in nodes
        if n.heartbeat is not None
        and n.heartbeat.now_ms
        and n.seen_ms_ago is not None
        and n.seen_ms_ago < SILENT_MS
    }
    if not clocks:
        return ()
    median = median_low(clocks.values())
    wrong = {name: at - median for name, at in clocks.items() if abs(at - median) > SKEW_MS_MAX}
    return tuple(
        Problem(
            kinds.CLOCK_WRONG,
            (
                f"the clock of {name} is {format_duration(ms / 1000)} "
                f"{'ahead of' if ms > 0 else 'behind'} those of most nodes: enable time "
                "synchronisation (timedatectl set-ntp true)"
            ),
        )
        for name, ms in sorted(wrong.items(), key=lambda item: -abs(item[1]))
    )
