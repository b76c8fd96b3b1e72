"""The cluster's time, by which every schedule, expiry and retention is judged.

The root leader takes the time from the majority of the nodes' clocks (`health.skew`), and passes it
on in its replies. Between replies it advances with the monotonic clock, so a step of this machine's
wall clock has no effect.

A majority can be wrong too, above all on a single machine. A sudden change of the majority's time
is therefore a *leap*, and the time from before it keeps running as the *steady* time. Schedules and
timestamps follow the leap at once. Deletions use `earliest`, the earlier of the two times. A leap
ends when the clocks return, when it has lasted as long as it is large, or when an administrator
accepts it.

Certificates are not judged by this time, because TLS has to work before it is known.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from cfs.core.api.root import ClusterTime
from cfs.net.ports import WallClock

SKEW_MS_MAX = 5_000
"""The largest difference from the cluster's time at which a machine's clock counts as right.

It exceeds the maximum heartbeat delay (2 s) with a margin for busy machines, and is less than the
skew that misleads `make`, snapshot schedules and people who compare logs.
"""
STEP_MS_MAX = 600_000
"""The largest sudden change of the cluster's time that is not a leap."""
DOWNTIME_MS_MAX = 86_400_000
"""The same across a restart, where a clock that is ahead looks like a long shutdown."""
_NS_PER_MS = 1_000_000


class TrustedClock:
    """One process's copy of the cluster's time."""

    def __init__(self, wall: WallClock) -> None:
        self._wall = wall
        self._offset_ms: float | None = None
        """The cluster's time minus the monotonic clock, once a majority has confirmed it."""
        self._steady_offset_ms: float | None = None
        """The same for the steady time, which a metadata node also remembers from its last run."""
        self._wall_offset_ms = 0.0
        """The same for the wall clock, as of the last confirmation."""
        self._leaped_at_ms = 0.0
        self._monotonic_ms = 0.0
        self.earliest: WallClock = _Bound(self.earliest_ms)
        """The clock for deletions, and for the end of a retention period."""
        self.latest: WallClock = _Bound(self.latest_ms)
        """The clock for credentials, and for the start of a retention period."""
        self.for_files: WallClock = _FileClock(self)
        """The clock that dates files, from which lifecycle rules count."""

    def time_ns(self) -> int:
        """Return the best estimate of the time: the wall clock, unless that is known to be off."""
        wall_ns, monotonic_ms = self._wall.time_ns(), self._monotonic()
        offset_ms = wall_ns / _NS_PER_MS - monotonic_ms
        if self._offset_ms is not None:
            if abs(offset_ms - self._offset_ms) > SKEW_MS_MAX:
                return round(monotonic_ms + self._offset_ms) * _NS_PER_MS
        elif self._steady_offset_ms is not None and self._is_leap(offset_ms):
            return round(monotonic_ms + self._steady_offset_ms) * _NS_PER_MS
        return wall_ns

    def file_time_ns(self) -> int:
        """Return `latest_ms` in nanoseconds, so that no file looks older than it is.

        After the machine has slept, the wall clock counts too until the next update.
        """
        wall_ns = self._wall.time_ns()
        if self._offset_ms is None:
            return wall_ns
        offset_ms = wall_ns / _NS_PER_MS - self._monotonic()
        latest_ms = max(self._offset_ms, self._steady_offset_ms or self._offset_ms)
        has_advanced = offset_ms - self._wall_offset_ms > SKEW_MS_MAX
        if abs(offset_ms - latest_ms) <= SKEW_MS_MAX or (has_advanced and offset_ms > latest_ms):
            return wall_ns
        return wall_ns + round((latest_ms - offset_ms) * _NS_PER_MS)

    def now_ms(self) -> int:
        """Return `time_ns` in milliseconds."""
        return self.time_ns() // _NS_PER_MS

    def earliest_ms(self) -> int:
        """Return a time that has certainly been reached; 0 until the cluster's time is known."""
        return self.now_ms() - max(0, self.leap_ms) if self.is_confirmed else 0

    def latest_ms(self) -> int:
        """Return the later of the cluster's time and the steady time."""
        return self.now_ms() - min(0, self.leap_ms)

    def steady_ms(self) -> int:
        """Return the time without an unaccepted leap, or the wall clock if nothing is known."""
        if self._steady_offset_ms is None:
            return self.now_ms()
        return round(self._monotonic() + self._steady_offset_ms)

    @property
    def is_confirmed(self) -> bool:
        """Whether this process has learned the cluster's time since it started."""
        return self._offset_ms is not None

    @property
    def leap_ms(self) -> int:
        """The size of the unaccepted leap, which is negative if time went back; otherwise 0."""
        if self._offset_ms is None or self._steady_offset_ms is None:
            return 0
        return round(self._offset_ms - self._steady_offset_ms)

    def hold_ms(self) -> int:
        """Return how much longer the leap has to last until it is accepted."""
        return max(0, round(self._leaped_at_ms + abs(self.leap_ms) - self._monotonic()))

    def has_stepped(self) -> bool:
        """Return whether the wall clock was set, or the machine slept, since the last update."""
        offset_ms = self._wall.time_ns() / _NS_PER_MS - self._monotonic()
        return self.is_confirmed and abs(offset_ms - self._wall_offset_ms) > SKEW_MS_MAX

    def describe(self) -> ClusterTime:
        """Return the cluster's time for a reply to another process."""
        return ClusterTime(now_ms=self.now_ms() if self.is_confirmed else 0, leap_ms=self.leap_ms)

    def resume(self, stored_ms: int) -> None:
        """Continue from the steady time that this node stored before it stopped."""
        if not self.is_confirmed:
            self._steady_offset_ms = stored_ms - self._monotonic()

    def observe(self, now_ms: float) -> None:
        """Take the time that a majority of the clocks shows, and decide whether it has leaped."""
        offset_ms = now_ms - self._monotonic()
        steady_ms = self._steady_offset_ms
        if steady_ms is None or not self._is_leap(offset_ms):
            steady_ms = offset_ms
        self._set(offset_ms, steady_ms)
        if not self.hold_ms():
            self.accept()

    def adopt(self, time: ClusterTime, delay_s: float) -> None:
        """Take the time from a reply that arrived `delay_s` after its request was sent."""
        if not time.now_ms:
            return
        offset_ms = time.now_ms - self._monotonic()
        if self._offset_ms is not None:  # a difference that the delay explains is no correction
            offset_ms = min(max(self._offset_ms, offset_ms), offset_ms + 1000 * delay_s + 1)
        self._set(offset_ms, offset_ms - time.leap_ms)

    def accept(self) -> None:
        """End a leap by declaring the cluster's time right."""
        if self.is_confirmed:
            self._steady_offset_ms = self._offset_ms

    def _set(self, offset_ms: float, steady_offset_ms: float) -> None:
        monotonic_ms = self._monotonic()
        if abs(offset_ms - steady_offset_ms - self.leap_ms) > STEP_MS_MAX or not self.leap_ms:
            self._leaped_at_ms = monotonic_ms
        self._offset_ms, self._steady_offset_ms = offset_ms, steady_offset_ms
        self._wall_offset_ms = self._wall.time_ns() / _NS_PER_MS - monotonic_ms

    def _is_leap(self, offset_ms: float) -> bool:
        assert self._steady_offset_ms is not None
        forward_ms = STEP_MS_MAX if self.is_confirmed else DOWNTIME_MS_MAX
        return not -STEP_MS_MAX <= offset_ms - self._steady_offset_ms <= forward_ms

    def _monotonic(self) -> float:
        """Return the event loop's clock in ms. A worker thread gets the loop's last reading."""
        if trio.lowlevel.in_trio_run():
            self._monotonic_ms = 1000 * trio.current_time()
        return self._monotonic_ms


class _FileClock:
    """A wall clock that reads the time for new file dates."""

    def __init__(self, clock: TrustedClock) -> None:
        self._clock = clock

    def time_ns(self) -> int:
        return self._clock.file_time_ns()


class _Bound:
    """A wall clock that reads one bound of the cluster's time."""

    def __init__(self, read_ms: Callable[[], int]) -> None:
        self._read_ms = read_ms

    def time_ns(self) -> int:
        return self._read_ms() * _NS_PER_MS
