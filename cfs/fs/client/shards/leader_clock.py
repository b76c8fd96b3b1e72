"""Expresses a local deadline in the monotonic clock of a shard's leader; see `meta.Mutate.expires`.

The leader reads its clock before the client receives that reading, so a translated deadline is
never later than the local one, however long either side was suspended.

The local clock can stand still, as in a paused virtual machine. A deadline from before the pause is
then too late, and a reading from after it would carry that error to the leader. So a reading may
translate only the deadline of a lease whose renewal was requested after `received_at`.
"""

from __future__ import annotations

import math

import trio

from cfs.core.errors import Refused

READING_S = 300.0
"""How long a reading is used. Clocks that NTP slews apart by 1,000 ppm then differ by 0.3 s."""
_UNKNOWN = 0, 0


class LeaderClock:
    """The last reading of one shard leader's clock."""

    __slots__ = ("_ms", "_term", "received_at")

    def __init__(self) -> None:
        self._term = self._ms = 0
        self.received_at = -math.inf

    def translate(self, deadline: float) -> tuple[int, int]:
        """Return `expires` for a trio time. Without a recent reading, the leader refuses it."""
        if trio.current_time() >= self.received_at + READING_S:
            return _UNKNOWN
        return self._term, self._ms + int((deadline - self.received_at) * 1000)

    def learn(self, refusal: Refused) -> bool:
        """Take the reading from the refusal of an expired request; return False for any other."""
        match refusal.detail.get("clock"):
            case [int(term), int(ms)]:
                self._term, self._ms, self.received_at = term, ms, trio.current_time()
                return True
        return False
