"""Compressed runs of keys, which take some 6 bytes a key instead of 110 in a Python set.

0   u32   number of keys, big endian
4   a zstd frame with the keys in order, each behind its length (u16, big endian)
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Collection, Iterable, Iterator

import zstandard


def pack(keys: Collection[bytes]) -> bytes:
    """Compress distinct keys into a run."""
    joined = b"".join(len(key).to_bytes(2, "big") + key for key in sorted(keys))
    return len(keys).to_bytes(4, "big") + zstandard.ZstdCompressor(level=1).compress(joined)


def count(run: bytes) -> int:
    """Return the number of keys in a run."""
    return int.from_bytes(run[:4], "big")


def unpack(run: bytes) -> Iterator[bytes]:
    """Yield the keys of a run in order."""
    joined = zstandard.ZstdDecompressor().decompress(run[4:])
    at = 0
    while at < len(joined):
        start = at + 2
        at = start + int.from_bytes(joined[at:start], "big")
        yield joined[start:at]


def union(runs: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the distinct keys of several runs in order."""
    for key, _ in itertools.groupby(heapq.merge(*map(unpack, runs))):
        yield key
