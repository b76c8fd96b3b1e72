"""A compact set of keys: recent ones in a Python set, older ones in compressed runs.

A run has its keys in order, each behind its length (u16, big endian), compressed: some 6 bytes a
key in place of 110.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator

import zstandard

RUN_KEYS = 8192
"""The number of keys that a compact key set compresses together as one sorted run.

Compressing one run blocks the event loop for 4 ms.
"""


class CompactKeySet:
    """A compact set of keys that iterates in sorted order."""

    __slots__ = ("_latest", "_packed", "_runs")

    def __init__(self) -> None:
        self._latest: set[bytes] = set()
        self._runs: list[bytes] = []
        self._packed = 0

    def __len__(self) -> int:
        """Return the size of the compressed key set, which may count a key more than once.

        A key in several compressed runs counts once for each.
        """
        return self._packed + len(self._latest)

    def add(self, key: bytes) -> None:
        """Add a metadata key to the compressed key set."""
        self._latest.add(key)
        if len(self._latest) >= RUN_KEYS:
            joined = b"".join(len(k).to_bytes(2, "big") + k for k in sorted(self._latest))
            self._runs.append(zstandard.ZstdCompressor(level=1).compress(joined))
            self._packed += len(self._latest)
            self._latest.clear()

    def add_all(self, others: CompactKeySet) -> None:
        """Add all metadata keys of another compressed key set to this one."""
        self._runs += others._runs
        self._packed += others._packed
        for key in others._latest:
            self.add(key)

    def copy(self) -> CompactKeySet:
        """Return a copy of the compressed key set, for use in another thread."""
        same = CompactKeySet()
        same._latest, same._runs = set(self._latest), list(self._runs)
        same._packed = self._packed
        return same

    def __iter__(self) -> Iterator[bytes]:
        """Yield the distinct keys of the compressed key set in sorted order."""
        last = None
        for key in heapq.merge(sorted(self._latest), *map(_keys_of, self._runs)):
            if key != last:
                yield key
            last = key


def _keys_of(run: bytes) -> Iterator[bytes]:
    joined = zstandard.ZstdDecompressor().decompress(run)
    at = 0
    while at < len(joined):
        start = at + 2
        at = start + int.from_bytes(joined[at:start], "big")
        yield joined[start:at]
