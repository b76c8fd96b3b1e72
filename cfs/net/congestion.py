"""Recognises a slow link, on which the timeouts of a local network would only cause repetitions.

While large frames fill such a link, small calls on its other connections lose packets and wait in
its queues. So the connections of a pool share one `Congestion`. Other programs can fill the link
too, which shows only in the round trips that TCP measures. No I/O.
"""

from __future__ import annotations

import math

NOTE_S = 0.5
"""How often the receiver of a frame that takes long tells its sender that bytes are arriving."""
GAP_S = 1.5
EVIDENCE_S = 2.0
"""A link is slow once such notes have followed each other for this long, within `GAP_S`."""
SLOW_ROUND_TRIP_S = 0.5
"""A link with this round trip is slow too: one retransmission would outlast the usual timeouts."""
MEMORY_S = 30.0
"""How long a link counts as slow after the last evidence."""
TIMEOUT_S_MIN = 10.0
"""The shortest timeout on a slow link, which covers several retransmissions of one packet."""


class Congestion:
    """Whether a link has recently been slow. All times are seconds on one monotonic clock."""

    def __init__(self) -> None:
        self._since = self._noted_at = self._slow_until = -math.inf

    def note(self, now: float) -> None:
        """Record that a transfer has advanced, but has not ended within `NOTE_S`."""
        if now - self._noted_at > GAP_S:
            self._since = now
        self._noted_at = now
        if now - self._since >= EVIDENCE_S or self.is_slow(now):
            self.declare(now)

    def note_round_trip(self, now: float, seconds: float) -> None:
        """Record the present round trip of a connection."""
        if seconds >= SLOW_ROUND_TRIP_S:
            self.declare(now)

    def declare(self, now: float) -> None:
        """Record that the link is slow."""
        self._slow_until = now + MEMORY_S

    def is_slow(self, now: float) -> bool:
        """Return whether the link counts as slow."""
        return now < self._slow_until
