"""Derives the cluster's time from the clocks in the heartbeats, and reports wrong clocks.

The reference is the median of all clocks, because the leader's own clock may be the wrong one.
A delayed heartbeat looks like a clock that is behind, so only timely ones lead to a report.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from statistics import median_high, median_low
from typing import NamedTuple

from cfs.core.api.cluster import NodeState
from cfs.core.api.root import Heartbeat, NodeStatus
from cfs.core.times import is_future
from cfs.fs.membership.trusted_clock import SKEW_MS_MAX
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.cluster.health import kinds
from cfs.fs.root.runtime.problems import Problem
from cfs.net.clocks import format_duration, format_time

SILENT_MS = 10_000
"""Maximum age of a heartbeat that is used to measure a node's clock skew.

After that, the clock may have been corrected.
"""
DELAY_MS_MAX = SKEW_MS_MAX // 2
"""The longest that a heartbeat may have been in flight, if its clock is to be judged."""
CLOCKS_PER_HEARTBEAT = 3
"""The average number of clocks that one heartbeat of a large cluster causes to be compared."""
SMALL_CLUSTER = 16
"""The most clocks that are compared again for every heartbeat."""


class _Arrival(NamedTuple):
    at: float
    sent_ms: int
    timely: tuple[float, int] | None
    """The arrival and the clock of the node's last timely heartbeat."""


class TimelyClocks:
    """Reads the nodes' clocks from those heartbeats that cannot have been delayed.

    A node builds a heartbeat after the reply to the previous one, or says that it got none. So the
    time between two arrivals bounds the delay of the second, unless it is the same one again.
    """

    def __init__(self) -> None:
        self._last: dict[int, _Arrival] = {}

    def read(self, now: float, beat: Heartbeat) -> int:
        """Return the sender's clock at the arrival of its heartbeat, or 0 if that is unknown."""
        timely = None
        if (last := self._last.get(beat.node_id)) is not None:
            is_next = beat.now_ms not in (0, last.sent_ms) and not beat.follows_failure
            is_timely = is_next and 1000 * (now - last.at) <= DELAY_MS_MAX
            timely = (now, beat.now_ms) if is_timely else last.timely
        self._last[beat.node_id] = _Arrival(now, beat.now_ms, timely)
        if timely is None or (age_ms := round(1000 * (now - timely[0]))) >= SILENT_MS:
            return 0
        return timely[1] + age_ms


class MajorityClock:
    """Sets the root leader's trusted clock to the median, at a constant cost per heartbeat.

    A small cluster recomputes it for every heartbeat, and a large one a few times a second. A new
    leader waits for the clocks of a majority of the nodes, but at most `SILENT_MS`.
    """

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._clocks: dict[int, tuple[float, int]] = {}
        """Each node's last reading, with its arrival on the monotonic clock."""
        self._began_at = self._noted_at = -math.inf
        self._uses = 0

    def note(self, now: float, node_id: int, clock_ms: int) -> None:
        """Count the clock in a node's heartbeat; 0 means that it has none."""
        if not clock_ms:
            return
        if 1000 * (now - self._noted_at) >= SILENT_MS / 4:  # a new term, or the end of a stall
            self._began_at, self._uses = now, 0
            self._clocks.clear()
        self._noted_at = now
        self._clocks[node_id] = now, clock_ms
        count = len(self._clocks)
        if count <= SMALL_CLUSTER or not 0 < self._uses * CLOCKS_PER_HEARTBEAT < count:
            self._uses = 0
            self._vote(now)
        self._uses += 1

    def _vote(self, now: float) -> None:
        self._clocks = {n: c for n, c in self._clocks.items() if 1000 * (now - c[0]) < SILENT_MS}
        readings = [clock_ms + 1000 * (now - at) for at, clock_ms in self._clocks.values()]
        awaited = 0
        if 1000 * (now - self._began_at) < SILENT_MS:
            awaited = sum(
                not node.parent and node.node_id not in self._clocks
                for node in self._view.map.nodes
                if node.state not in (NodeState.OUT, NodeState.JOINING)
            )
        if awaited >= len(readings):
            return
        # The median lies in this range, whatever the awaited clocks show. Of two clocks that
        # disagree, the one that continues the steady time is right.
        low = median_low([-math.inf] * awaited + readings)
        high = median_high(readings + [math.inf] * awaited)
        steady_ms = self._view.time.steady_ms()
        self._view.time.observe(min(low, high, key=lambda ms: abs(ms - steady_ms)))


def future_time(what: str, stored_ms: int, now_ms: int) -> tuple[Problem, ...]:
    """Report a stored time if it lies in the future. `what` is the subject of the sentence."""
    if not is_future(stored_ms, now_ms):
        return ()
    message = (
        f"{what} is dated {format_time(stored_ms)}, {format_duration((stored_ms - now_ms) / 1000)} "
        "in the future: a clock was wrong then, or is wrong now; schedules continue"
    )
    return (Problem(kinds.TIME_IN_FUTURE, message),)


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
