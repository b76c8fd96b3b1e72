"""Tracks which keys changed between recovery points, for incremental site replication.

A mark is a log entry, so every replica places it identically and tracks the same keys, and the next
leader can continue. Values as of the mark are read from an LMDB view later. Until that view is
open, overwritten values are kept here (`before`).

Nothing is tracked before the first mark. After too many changes, or a restart, earlier marks are
forgotten and a full copy is sent.
"""

from __future__ import annotations

from cfs.core.meta.mirror import SHARED
from cfs.fs.meta.state.key_set import CompactKeySet
from cfs.fs.meta.state.overlay import Changes

KEYS_MAX = 1 << 24
"""The maximum number of changed keys tracked for incremental site replication.

That is some 100 MiB, or three million new files.
"""
MARKS_MAX = 64


class Tracker:
    """Tracks one Raft group's changed keys between replication recovery points."""

    def __init__(self) -> None:
        self._changed: dict[int, CompactKeySet] = {}
        """For each recovery point, the keys that changed between it and the next one."""
        self._open: CompactKeySet | None = None
        self.before: Changes | None = None
        """Each changed metadata record's value at the latest site replication recovery point.

        It is None if the values are not needed.
        """
        self.latest = 0

    def mark(self, number: int) -> None:
        """Start tracking changed keys from a new, numbered replication recovery point.

        A number that is retried, because some shard failed, moves to here.
        """
        if number in self._changed:
            since = self._changed.pop(number)
            if self._changed:
                self._changed[next(reversed(self._changed))].add_all(since)
        if len(self._changed) >= MARKS_MAX:  # the other site has one of the older ones
            *_, second, newest = self._changed
            self._changed[second].add_all(self._changed.pop(newest))
        if sum(map(len, self._changed.values())) > KEYS_MAX:  # the secondary is not fetching
            self._changed.clear()
        self._open = self._changed[number] = CompactKeySet()
        self.before = {}
        self.latest = number

    def changed(self, key: bytes, old: bytes | None) -> None:
        """Record a changed metadata key and its old value, for incremental site replication."""
        if self._open is None or key[0] not in SHARED:
            return
        self._open.add(key)
        if self.before is not None and key not in self.before:
            self.before[key] = old
        if len(self._open) > KEYS_MAX:
            self.forget()

    def forget(self) -> None:
        """Discard all recovery points and stop tracking changed keys until the next one."""
        self._changed.clear()
        self._open = self.before = None
        self.latest = 0

    def between(self, first: int, last: int) -> CompactKeySet | None:
        """Return the keys that changed between two recovery points, or None if they are unknown.

        Older marks are dropped: the caller has everything before `first`, or gets a full copy.
        """
        marks = list(self._changed)
        tracked = first in marks and last in marks and marks.index(first) <= marks.index(last)
        oldest = first if tracked else last
        for number in marks[: marks.index(oldest) if oldest in marks else 0]:
            del self._changed[number]
        if not tracked:
            return None
        for number in marks[marks.index(first) + 1 : marks.index(last)]:
            self._changed[first].add_all(self._changed.pop(number))  # a mark that was never fetched
        return self._changed[first].copy() if first != last else CompactKeySet()
