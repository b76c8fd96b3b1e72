"""The keys of the inodes and directory entries that changed since the file index last asked.

The log is in memory, and exists only on a replica that the index has read from. It holds no values
and no LMDB view, so it delays neither garbage collection nor the reuse of pages. It closes itself
when it overflows, and the index then scans the shard again.
"""

from __future__ import annotations

from collections.abc import Iterable

KEY_BYTES = {ord("d"): 17, ord("i"): 9}
"""The logged kinds of record, in key order, with the length of their keys."""
SLOT_BYTES = max(KEY_BYTES.values())
CHANGES_MAX = 500_000
"""The capacity of a log: 8 MiB, which is half a minute of 5,000 creates per second."""


class ChangeLog:
    """A bounded queue of changed keys with one reader, which acknowledges by position."""

    def __init__(self, log_id: bytes) -> None:
        self.log_id = log_id
        self._slots: bytearray | None = bytearray()
        self._first = 0

    def append(self, keys: Iterable[bytes]) -> None:
        """Log the inode and directory entry keys among those that a command wrote."""
        slots = self._slots
        if slots is None:
            return
        for key in keys:
            if key[0] in KEY_BYTES:
                slots += key.ljust(SLOT_BYTES)
        if len(slots) > CHANGES_MAX * SLOT_BYTES:
            self._slots = None

    def read(self, position: int, limit: int) -> list[bytes] | None:
        """Discard the keys before `position` and return the next ones; None if any are missing."""
        slots, start = self._slots, (position - self._first) * SLOT_BYTES
        if slots is None or not 0 <= start <= len(slots):
            return None
        del slots[:start]
        self._first = position
        page = bytes(slots[: limit * SLOT_BYTES])
        return [page[at : at + KEY_BYTES[page[at]]] for at in range(0, len(page), SLOT_BYTES)]
