"""Formats times and clock skew, so that expiry errors can show both machines' clocks.

Times are milliseconds since the epoch. 0 means unknown: older releases do not send their time.
"""

from __future__ import annotations

import datetime as dt

SKEW_MS_MAX = 60_000
"""The clock skew between two machines above which one of the clocks is considered wrong.

It is ten times the connection setup time.
"""
_PARTS = (("d", 86_400), ("h", 3600), ("min", 60), ("s", 1))


def format_time(time_ms: int) -> str:
    """Format a wall time as a UTC date and time, to the second."""
    try:
        return f"{dt.datetime.fromtimestamp(time_ms // 1000, dt.UTC):%Y-%m-%d %H:%M:%S} UTC"
    except (ValueError, OverflowError, OSError):
        return f"{time_ms // 1000} s after 1970"


def format_duration(seconds: float) -> str:
    """Format a duration with its two largest units: `1 h 2 min`."""
    left = round(abs(seconds))
    parts: list[str] = []
    for unit, size in _PARTS:
        if left >= size and len(parts) < 2:
            parts.append(f"{left // size} {unit}")
            left %= size
    return " ".join(parts) or "0 s"


def describe_clocks(ours_ms: int, theirs_ms: int, peer_name: str) -> str:
    """Describe this machine's and a peer's clock readings, with advice if they are skewed."""
    clocks = [("this machine's clock", ours_ms), (f"{peer_name}'s", theirs_ms)]
    text = ", ".join(f"{name} says {format_time(time_ms)}" for name, time_ms in clocks if time_ms)
    if not ours_ms or not theirs_ms or abs(ours_ms - theirs_ms) < SKEW_MS_MAX:
        return text
    skew = format_duration((ours_ms - theirs_ms) / 1000)
    return f"{text}, {skew} apart: correct the wrong clock (timedatectl), then try again"
