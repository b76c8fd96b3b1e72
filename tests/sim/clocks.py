"""A machine's simulated wall clock and monotonic clock, both of which drift.

The monotonic clock starts at a random value on each boot, so storing its readings or sending them
to another machine gives wrong results.
"""

from __future__ import annotations

import math
import random
from typing import Any

EPOCH_NS = 1_700_000_000 * 10**9
DRIFT_MAX = 0.02
"""The largest simulated clock drift, chosen to stay within the safety margin of leases.

It is 40 times that of a bad quartz. The margin is `MARGIN_MS`.
"""
UPTIME_S = 1000.0


class SimWall:
    """Wall time of one machine: skewed, drifting, jumping."""

    def __init__(self, clock: Any) -> None:
        self._clock = clock
        self.offset_ns = 0
        self.rate = 1.0

    def time_ns(self) -> int:
        return EPOCH_NS + self.offset_ns + int(self._clock.now * self.rate * 1e9)


class Monotonic:
    """Monotonic time of one machine; simulator time until it boots with a drift."""

    def __init__(self) -> None:
        self._at = 0.0
        self._boot_reading = 0.0
        self.rate = 1.0

    def boot(self, now: float, rng: random.Random, drift: float) -> None:
        """Reset a simulated monotonic clock to a random value and drift rate, as at a reboot."""
        self._at = now
        self._boot_reading = UPTIME_S * rng.random()
        self.rate = 1.0 + drift * (2 * rng.random() - 1)

    def read(self, now: float) -> float:
        """Return what a machine's drifting clock shows at a given true simulation time."""
        return self._boot_reading + (now - self._at) * self.rate

    def true_time(self, reading: float) -> float:
        """Return the earliest simulator time at which the clock reaches a reading."""
        now = self._at + (reading - self._boot_reading) / self.rate
        while self.read(now) < reading:
            now = math.nextafter(now, math.inf)
        return now
