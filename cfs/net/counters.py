"""Named event counters of a process.

Names are `noun_reason`, chosen by code, never by a peer, so their number is bounded.
"""

from __future__ import annotations


class Counters:
    """A set of named event counters that only increase."""

    def __init__(self) -> None:
        self._counts: dict[str, int] = {}

    def add(self, name: str, count: int = 1) -> None:
        """Increase a counter by `count`."""
        self._counts[name] = self._counts.get(name, 0) + count

    def get(self, name: str) -> int:
        """Return a named event counter's value, or 0 if it was never increased."""
        return self._counts.get(name, 0)

    def snapshot(self) -> dict[str, int]:
        """Return a copy of all counters."""
        return dict(self._counts)
