"""Buffers one command's changes to a Raft group's state and applies them atomically."""

from __future__ import annotations

import itertools
from bisect import bisect_left, insort
from collections.abc import Iterator
from typing import Protocol

from sortedcontainers import SortedList

from cfs.core.kv import Reader
from cfs.fs.meta.state.overlay import Changes, Layer, merged

_INSERT_MAX = 32
"""The number of new keys above which a transaction re-sorts its key list instead of inserting."""


class Base(Reader, Protocol):
    """The interface of the applied key-value state that a transaction reads and commits to.

    See `GroupState`.
    """

    def fold(self, changes: Changes) -> None: ...


class Transaction:
    """A key-value transaction for one Raft command: buffers writes and lets reads see them.

    The changes are applied on commit.
    """

    __slots__ = ("_base", "_changes", "_sorted")

    def __init__(self, base: Base) -> None:
        self._base = base
        self._changes: Changes = {}
        self._sorted: list[bytes] = []
        """The keys that this transaction changed, sorted as of its last range scan."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, including this transaction's changes, or None."""
        if key in self._changes:
            return self._changes[key]
        return self._base.get(key)

    def put(self, key: bytes, value: bytes) -> None:
        """Buffer a write of a value under `key`."""
        self._changes[key] = value

    def delete(self, key: bytes) -> None:
        """Buffer the removal of `key`; a missing key is not an error."""
        self._changes[key] = None

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key-value pairs of a key range in order, with this transaction's changes.

        The keys are as of the first step of the iteration, the values as of each step.
        """
        changes = self._changes
        inside = self._inside(start, end)
        own = [key for key in inside if changes[key] is not None]
        gone = {key for key in inside if changes[key] is None}  # for this scan, whatever comes
        if not own:
            for key, value in self._base.scan(start, end, reverse=reverse):
                if key not in changes:
                    yield key, value
                elif key not in gone and (changed := changes[key]) is not None:
                    yield key, changed
            return
        own.sort(reverse=reverse)
        layer = Layer()
        layer.values = dict.fromkeys(own, b"")
        layer.keys = SortedList(own)
        below = self._base.scan(start, end, reverse=reverse)
        for key, value in merged([layer], below, start, end, reverse=reverse):
            if key not in changes:
                yield key, value
            elif key not in gone and (changed := changes[key]) is not None:
                yield key, changed

    def _inside(self, start: bytes, end: bytes) -> list[bytes]:
        """Return the keys in `[start, end)` that this transaction changed, in sorted order.

        They are found by binary search.
        """
        ordered = self._sorted
        new = len(self._changes) - len(ordered)
        if new > _INSERT_MAX:
            ordered[:] = sorted(self._changes)
        elif new:
            for key in itertools.islice(self._changes, len(self._changes) - new, None):
                insort(ordered, key)
        return ordered[bisect_left(ordered, start) : bisect_left(ordered, end)]

    @property
    def changes(self) -> Changes:
        """The transaction's uncommitted key-value changes; None marks a deleted key."""
        return self._changes

    def commit(self) -> None:
        """Apply the transaction's buffered key-value changes to the Raft replica's state."""
        if self._changes:
            self._base.fold(self._changes)
