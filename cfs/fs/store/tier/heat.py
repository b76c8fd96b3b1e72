"""Tracks clients' reads: when local segments were last read, and which tiered ones are hot.

Both are hints. Losing them makes a segment move too early or too late, and nothing else.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from itertools import islice

from cfs.core.segment.stub import Stub
from cfs.net.caches import cache_limit

TRACKED_MAX = cache_limit(32_768)
"""The most segments in each table, which then takes a few MiB."""
PAUSE_S = 60.0
WINDOW_S = 86_400.0


class SegmentQueue:
    """A bounded queue of distinct segment ids. When it is full, new ones are dropped."""

    def __init__(self) -> None:
        self._segments: dict[bytes, None] = {}

    def __contains__(self, segment: object) -> bool:
        return segment in self._segments

    def add(self, segment: bytes) -> None:
        """Queue a segment, unless it is queued already."""
        if len(self._segments) < TRACKED_MAX:
            self._segments[segment] = None

    def take(self, limit: int = TRACKED_MAX) -> tuple[bytes, ...]:
        """Remove and return the oldest segments."""
        taken = tuple(islice(self._segments, limit))
        for segment in taken:
            del self._segments[segment]
        return taken


@dataclass(slots=True)
class _Reads:
    first_at: float
    last_at: float
    count: int = 1
    length: int = 0


class ReadCounts:
    """Counts the reads of tiered data within a day.

    One pass over a file takes many requests, and must not look hot. Requests therefore count as one
    read until they pause for a minute, or add up to more than the fragment.
    """

    def __init__(self) -> None:
        self._reads: OrderedDict[tuple[bytes, int], _Reads] = OrderedDict()

    def add(self, segment: bytes, stub: Stub, at: int, length: int, now: float) -> int:
        """Record a request for a range of a segment; return how often that part has been read."""
        key = segment, at // stub.fragment_length
        reads = self._reads.pop(key, None)
        if reads is None or now - reads.first_at > WINDOW_S:
            reads = _Reads(now, now)
        elif now - reads.last_at > PAUSE_S or reads.length + length > stub.fragment_length:
            reads.count, reads.length = reads.count + 1, 0
        reads.last_at, reads.length = now, reads.length + length
        self._reads[key] = reads
        if len(self._reads) > TRACKED_MAX:
            self._reads.popitem(last=False)
        return reads.count
