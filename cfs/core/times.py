"""Units of time, and the rule for stored times in the future, which a wrong clock leaves behind.

Such a time says nothing about when its event happened. A schedule treats it as missing, an expiry
keeps what it dates, and the cluster status reports it.
"""

from __future__ import annotations

MINUTE_S = 60
HOUR_S = 3600
DAY_S = 86_400
FUTURE_MS = 60_000
"""How far a stored time may be ahead of the present, because clocks never agree exactly."""


def is_future(stored_ms: int, now_ms: int) -> bool:
    """Return whether a stored time can only have come from a wrong clock."""
    return stored_ms > now_ms + FUTURE_MS


def past_ms(stored_ms: int, now_ms: int) -> int:
    """Return the stored time of an event for a schedule, or 0 (never) if it is in the future."""
    return 0 if is_future(stored_ms, now_ms) else stored_ms
