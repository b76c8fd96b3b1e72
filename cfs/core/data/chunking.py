"""Content-defined chunking of file data.

The rule is frozen: two clients, years apart, must cut the same bytes at the same places or
deduplication between them ends. It is FastCDC (Xia et al. 2020, the two-bytes-a-step form) with

    smallest 64 KiB, nominal 128 KiB, largest 256 KiB, normalised chunking level 2,
    the gear table of the paper's reference code, each word xor a seed, rolled from the smallest
    size on

as the `pyfastcdc` package computes it. Golden cut points in the tests hold it there. The seed is a
secret of the cluster, so that lengths of chunks, which storage nodes see, do not tell which public
file they are of. It outlives every volume key. Clusters of earlier releases have seed 0.
The mean chunk size of varied data is about 150 KiB: the nominal size counts from the smallest.
Why these sizes: docs/design/data.md.

A cut depends only on bytes before it, so every cut but the last of a buffer is final whatever
follows; the last is final if its chunk has the maximum size. Cutting costs 0.37 ms/MiB (one core)
and releases the GIL.
"""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import blake2b
from typing import Literal

from pyfastcdc import FastCDC

CHUNK_BYTES_MIN = 64 << 10
CHUNK_BYTES_NOMINAL = 128 << 10
CHUNK_BYTES_MAX = 256 << 10
_NORMALISATION: Literal[2] = 2


SEED_BYTES = 7
"""The size in bytes of the seed for content-defined chunking.

Both `pyfastcdc` and a signed 64-bit integer can hold it.
"""


class Chunker:
    """Splits data into chunks using one cluster's seed. Immutable and thread-safe."""

    def __init__(self, seed: int = 0) -> None:
        self.seed = seed
        self._chunker = FastCDC(
            CHUNK_BYTES_NOMINAL,
            min_size=CHUNK_BYTES_MIN,
            max_size=CHUNK_BYTES_MAX,
            normalized_chunking=_NORMALISATION,
            seed=seed,
        )

    def cut(self, data: bytes | bytearray | memoryview) -> Iterator[int]:
        """Return the lengths of the chunks of `data`, in order; they sum to its length."""
        return (chunk.length for chunk in self._chunker.cut_buf(data))


def volume_seed(seed: int, volume: int) -> int:
    """Return a volume's chunking seed, from which its tenants cannot compute the cluster's."""
    key = seed.to_bytes(SEED_BYTES, "big")
    digest = blake2b(volume.to_bytes(2, "big"), key=key, digest_size=SEED_BYTES).digest()
    return int.from_bytes(digest, "big")


def cut(data: bytes | bytearray | memoryview) -> Iterator[int]:
    """Return the lengths of the content-defined chunks of `data`, using chunking seed 0."""
    return Chunker().cut(data)


def complete(data: bytes | bytearray | memoryview) -> int:
    """Return the last content-defined chunk boundary that appending more data cannot move."""
    total = 0
    last = 0
    for last in cut(data):
        total += last
    return total if last == CHUNK_BYTES_MAX else total - last
