"""Keepalive policy: when a silent peer is pinged and when it is disconnected. No I/O.

A peer with pending calls is pinged after 0.7 s of silence and disconnected 1.3 s later, 2 s in
total. An idle peer is pinged after 10 s and disconnected 10 s later. If a check runs much later
than scheduled, this process was suspended and has learnt nothing about the peer, so the ping
timeout starts again.
"""

from __future__ import annotations

import enum

BUSY_SILENCE_S = 0.7
BUSY_PONG_S = 1.3
IDLE_SILENCE_S = 10.0
IDLE_PONG_S = 10.0
LATE_S = 0.5
"""A keepalive check that is this late indicates that the process was suspended."""


class Verdict(enum.Enum):
    """The keepalive action to take for a peer."""

    WAIT = enum.auto()
    PING = enum.auto()
    GIVE_UP = enum.auto()


class Silence:
    """The keepalive state of one peer.

    `heard` is when bytes last arrived or the send backlog last shrank. `busy_since` is when calls
    became pending, or None. All times are seconds on one monotonic clock.
    """

    def __init__(self) -> None:
        self._pinged_at: float | None = None

    def judge(
        self, now: float, scheduled: float, heard: float, busy_since: float | None
    ) -> Verdict:
        """Decide whether to wait for, ping or disconnect a silent peer.

        `scheduled` is the time for which this check was scheduled.
        """
        if self._pinged_at is not None:
            if heard >= self._pinged_at:
                self._pinged_at = None
            elif now - scheduled > LATE_S:
                self._pinged_at = now
                return Verdict.PING
        if now < self.next_poll(heard, busy_since):
            return Verdict.WAIT
        if self._pinged_at is not None:
            return Verdict.GIVE_UP
        self._pinged_at = now
        return Verdict.PING

    def next_poll(self, heard: float, busy_since: float | None) -> float:
        """Return the time of the next keepalive check."""
        if self._pinged_at is not None:
            return self._pinged_at + (BUSY_PONG_S if busy_since is not None else IDLE_PONG_S)
        if busy_since is not None:
            return max(heard, busy_since) + BUSY_SILENCE_S
        return heard + IDLE_SILENCE_S
