"""Tells from memory whether a disk may hold a segment, so that a request seeks on one disk only.

The segment ids are divided into ranges. The *block* of a range has a 16-bit fingerprint for each
of its fragments. A segment that the disk holds is never denied, and about one in 200 of the others
is admitted. Unlike a Bloom filter, blocks follow deletions, and a writer's consecutive segments
change only one of them, so they are cheap to store. A million fragments take 2.6 MB.

A block is a string with one character for each fingerprint, which Python searches quickly. It is
stored as UTF-16, big endian. A fingerprint is the CRC-32C of the id modulo 0xD800.

This module does no I/O and has no lock. Every change returns the blocks to store or to delete.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence

from crc32c import crc32c

BLOCK_FRAGMENTS_MAX = 512
"""A block is split beyond this size, and neighbours are merged when both fit a quarter of it."""
END = b"\xff" * 17
"""Above every segment id."""
_FINGERPRINTS = 0xD800
_CODEC = "utf-16-be"

Changes = dict[bytes, bytes | None]
"""The new value of each block by the start of its range; None if the block is gone."""


class Presence:
    """The fingerprints of a disk's fragments. Segments from `known_to` on are all admitted."""

    def __init__(self, blocks: Iterable[tuple[bytes, bytes]] = (), known_to: bytes = b"") -> None:
        self.known_to = known_to
        self._starts: list[bytes] = []
        self._blocks: list[str] = []
        for start, block in blocks:
            self._starts.append(start)
            self._blocks.append(block.decode(_CODEC))

    def __len__(self) -> int:
        return sum(map(len, self._blocks))

    def may_hold(self, segment: bytes) -> bool:
        """Return False if the disk certainly has no fragment of a segment."""
        return segment >= self.known_to or _mark(segment) in self._blocks[self._at(segment)]

    def extend(self, segments: Sequence[bytes], known_to: bytes) -> Changes:
        """Cover the ids up to `known_to`. `segments` has that of each fragment there, in order."""
        start, self.known_to = self.known_to, known_to
        return self._replace(len(self._starts), start, segments)

    def add(self, segment: bytes) -> Changes:
        """Record a new fragment."""
        if segment >= self.known_to:
            return {}
        at = self._at(segment)
        self._blocks[at] += _mark(segment)
        return self._stored(at)

    def remove(self, segment: bytes) -> Changes:
        """Record that a fragment is gone."""
        if segment >= self.known_to:
            return {}
        at, blocks = self._at(segment), self._blocks
        blocks[at] = blocks[at].replace(_mark(segment), "", 1)
        for second in (at, at + 1):
            if 0 < second < len(blocks) and _should_merge(blocks[second - 1], blocks[second]):
                blocks[second - 1] += blocks.pop(second)
                return {self._starts.pop(second): None, **self._stored(second - 1)}
        return self._stored(at)

    def crowded(self, segment: bytes) -> tuple[bytes, bytes] | None:
        """Return the range around a segment if its block has to be `split`."""
        if segment >= self.known_to:
            return None
        at = self._at(segment)
        if len(self._blocks[at]) <= BLOCK_FRAGMENTS_MAX:
            return None
        return self._starts[at], (*self._starts[at + 1 : at + 2], self.known_to)[0]

    def split(self, start: bytes, segments: Sequence[bytes]) -> Changes:
        """Divide a crowded range. `segments` has the id of each of its fragments, in order."""
        return self._replace(self._at(start), start, segments)

    def _replace(self, at: int, start: bytes, segments: Sequence[bytes]) -> Changes:
        starts, blocks, previous = [start], [""], b""
        for segment in segments:
            if len(blocks[-1]) > BLOCK_FRAGMENTS_MAX // 2 and segment != previous:
                starts.append(segment)
                blocks.append("")
            blocks[-1] += _mark(segment)
            previous = segment
        self._starts[at : at + 1], self._blocks[at : at + 1] = starts, blocks
        return {start: block.encode(_CODEC) for start, block in zip(starts, blocks, strict=True)}

    def _at(self, segment: bytes) -> int:
        return bisect_right(self._starts, segment) - 1

    def _stored(self, at: int) -> Changes:
        return {self._starts[at]: self._blocks[at].encode(_CODEC)}


def _mark(segment: bytes) -> str:
    return chr(crc32c(segment) % _FINGERPRINTS)


def _should_merge(first: str, second: str) -> bool:
    return not (first and second) or len(first) + len(second) <= BLOCK_FRAGMENTS_MAX // 4
