"""Reports to the root leader the segments whose fragments a read has missed.

The read itself waits for the report, so that a process which exits on the error has sent it. The
leader examines the segment, and repairs it or stores a finding.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from cfs.core import levels
from cfs.core.api.cluster import ClusterMap
from cfs.core.api.scrub import ReportMissing
from cfs.core.errors import CfsError

TIMEOUT_S = 0.5
PAUSE_S = 5.0
"""The time after a report during which only other unreadable segments are reported."""
RECENT_MAX = 64
"""The most unreadable segments that are reported during one pause."""


class MissingReporter:
    """Sends reports at a limited rate. `send` calls `root.missing`."""

    def __init__(
        self,
        cluster_map: Callable[[], ClusterMap],
        send: Callable[[ReportMissing], Awaitable[object]],
    ) -> None:
        self._cluster_map = cluster_map
        self._send = send
        self._paused_until = -math.inf
        self._recent: set[bytes] = set()

    async def report(self, segment: bytes, *, unreadable: bool) -> None:
        """Report a segment that lacks a fragment, or cannot be read at all. Raises no error."""
        if self._cluster_map().level < levels.INVENTORIES:
            return
        if (now := trio.current_time()) >= self._paused_until:
            self._paused_until = now + PAUSE_S
            self._recent.clear()
        elif not unreadable or segment in self._recent or len(self._recent) >= RECENT_MAX:
            return
        if unreadable:
            self._recent.add(segment)
        with trio.move_on_after(TIMEOUT_S), suppress(CfsError):
            await self._send(ReportMissing(segment=segment, unreadable=unreadable))
