"""Administrative commands for the cluster's time."""

from __future__ import annotations

import msgspec

from cfs.core.api.admin.request import Request, Rules


class ClockState(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster's time. A leap ends automatically after `hold_ms`."""

    now_ms: int
    leap_ms: int
    hold_ms: int
    summary: str


class ClockStatus(Request[ClockState], frozen=True, kw_only=True):
    """Show the cluster's time."""

    RULES = Rules("clock_status", role="viewer", audited=False)


class ClockAccept(Request[ClockState], frozen=True, kw_only=True):
    """Declare the cluster's time right after a leap, so that expiry follows it."""

    RULES = Rules("clock_accept")
