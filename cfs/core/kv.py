"""The ordered key-value interface used by every state machine and index.

Keys and values are bytes, ordered bytewise. `apply` sees a `Reader` or a `Writer`. `Store` is the
durable layer below, atomic per `write`. The in-memory implementation is here because it is pure;
the LMDB one is in `cfs.fs.kv`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Protocol

from sortedcontainers import SortedDict


class Reader(Protocol):
    """A consistent, ordered, read-only view of key-value pairs."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None."""
        ...

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield pairs with `start <= key < end` in order (or from the end)."""
        ...


class Writer(Reader, Protocol):
    """A writable key-value view whose reads see its own writes."""

    def put(self, key: bytes, value: bytes) -> None:
        """Store a value under `key`."""
        ...

    def delete(self, key: bytes) -> None:
        """Remove `key`; absent is not an error."""
        ...


class Store(Reader, Protocol):
    """A durable store. Raises `Corrupt` when a stored value fails its checksum."""

    def write(self, changes: Iterable[tuple[bytes, bytes | None]], *, sync: bool) -> None:
        """Apply puts and deletes (value None) as one atomic change; durable on return if `sync`."""
        ...

    def bytes_used(self) -> int:
        """Return the number of bytes that the store occupies on its device."""
        ...

    def close(self) -> None:
        """Close the key-value store and release its resources."""
        ...


class ReadView(Reader, Protocol):
    """A point-in-time view of a store; use it from one thread at a time."""

    def close(self) -> None:
        """Release this point-in-time view of the key-value store."""
        ...


class ViewableStore(Store, Protocol):
    """A store that offers point-in-time views while it is being written."""

    def view(self) -> ReadView:
        """Open a point-in-time view. If reading it raises Unavailable, open another."""
        ...

    def is_low(self) -> bool:
        """Return whether the disk's free space is nearly down to the store's reserve."""
        ...


def prefix_end(prefix: bytes) -> bytes:
    """Return the smallest key greater than every key with `prefix` (not all 0xff)."""
    stripped = prefix.rstrip(b"\xff")
    assert stripped, "a prefix of 0xff bytes has no end"
    return stripped[:-1] + bytes([stripped[-1] + 1])


class MemoryStore:
    """An in-memory implementation of `Writer` and `Store`."""

    def __init__(self) -> None:
        self._pairs: SortedDict[bytes, bytes] = SortedDict()

    def get(self, key: bytes) -> bytes | None:
        """Return the value stored under `key`, or None."""
        value: bytes | None = self._pairs.get(key)
        return value

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key-value pairs of a key range in order; changes made meanwhile do not show."""
        keys = list(self._pairs.irange(start, end, inclusive=(True, False), reverse=reverse))
        for key in keys:
            if (value := self._pairs.get(key)) is not None:
                yield key, value

    def put(self, key: bytes, value: bytes) -> None:
        """Store a value under `key`."""
        self._pairs[key] = value

    def delete(self, key: bytes) -> None:
        """Remove `key`; a missing key is not an error."""
        self._pairs.pop(key, None)

    def write(self, changes: Iterable[tuple[bytes, bytes | None]], *, sync: bool) -> None:
        """Apply puts and deletes (value None) as one atomic change."""
        del sync
        for key, value in changes:
            if value is None:
                self.delete(key)
            else:
                self.put(key, value)

    def bytes_used(self) -> int:
        """Return the number of bytes that the in-memory store holds."""
        return sum(len(k) + len(v) for k, v in self._pairs.items())

    def close(self) -> None:
        """Close the in-memory key-value store."""
