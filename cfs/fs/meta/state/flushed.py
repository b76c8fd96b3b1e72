"""The flushed records of one Raft group, for a thread that loads the pages of a long read."""

from __future__ import annotations

from collections.abc import Iterator

from cfs.core.kv import ViewableStore


class Flushed:
    """A point-in-time view of the keys below `prefix`. It lacks the changes still in memory."""

    def __init__(self, store: ViewableStore, prefix: bytes) -> None:
        self._view = store.view()
        self._prefix = prefix

    def get(self, key: bytes) -> bytes | None:
        """Return the value stored under `key`, or None."""
        return self._view.get(self._prefix + key)

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key-value pairs with `start <= key < end`, in forward or reverse order."""
        prefix = self._prefix
        for key, value in self._view.scan(prefix + start, prefix + end, reverse=reverse):
            yield key[len(prefix) :], value

    def close(self) -> None:
        """Release the view."""
        self._view.close()
