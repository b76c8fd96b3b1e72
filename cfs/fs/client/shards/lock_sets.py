"""Counts a lane's chained operations by the locks under which they were made.

Such an operation can be lost with one of its locks, and takes all later changes with it. So no
change is acknowledged behind it, unless it is made under those locks too (`leases.queue`).
"""

from __future__ import annotations

from collections import Counter

import trio


class LockSets:
    """The sets of locked files on which one lane's pending operations rely."""

    def __init__(self) -> None:
        self._counts: Counter[frozenset[int]] = Counter()
        self.ended = trio.Event()
        """Is set, and replaced, when the last operation under some set has ended."""

    def add(self, files: frozenset[int]) -> None:
        """Count a new operation."""
        if files:
            self._counts[files] += 1

    def remove(self, files: frozenset[int]) -> None:
        """Undo one `add`."""
        if files:
            self._counts[files] -= 1
            if not self._counts[files]:
                del self._counts[files]
                self.ended.set()
                self.ended = trio.Event()

    def are_within(self, files: frozenset[int]) -> bool:
        """Return whether no operation relies on a lock on any other file."""
        return not self._counts or all(counted <= files for counted in self._counts)
