"""Lists the segments that a metadata shard references, as pages of bitmaps, in order of their ids.

Only the keys of the back references are read. They include the references of snapshots.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from cfs.core.api.garbage import Bitmaps, pack_bitmap
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import keys

KEYS_MAX = 4096
"""The number of keys after which a page ends with its current block, to keep the shard serving."""
BLOCKS_MAX = 512
REPEATS_MAX = 16
"""The most keys read for one segment. Any number of files may share it."""


class ListReferenced(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="referenced"):
    """Ask for the referenced segments from the block `start` on (feature level 5)."""

    start: bytes


class ReferencedPage(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Complete blocks of referenced segments; `resume` is the next `start`, or empty at the end."""

    segments: Bitmaps
    keys_read: int
    resume: bytes


def page(kv: Reader, request: ListReferenced) -> ReferencedPage:
    """Return the next page of referenced segments."""
    blocks: dict[bytes, int] = {}
    keys_read, resume = 0, b""
    for segment in _segments(kv, request.start):
        block = segment[:-1]
        if block not in blocks and (keys_read >= KEYS_MAX or len(blocks) >= BLOCKS_MAX):
            resume = block
            break
        blocks[block] = blocks.get(block, 0) | 1 << segment[-1]
        keys_read += 1
    bitmaps = {block: pack_bitmap(bits) for block, bits in blocks.items()}
    return ReferencedPage(segments=bitmaps, keys_read=keys_read, resume=resume)


def _segments(kv: Reader, start: bytes) -> Iterator[bytes]:
    """Yield the segment of each back reference, but no segment more than `REPEATS_MAX` times."""
    rows = kv.scan(b"r" + start, prefix_end(b"r"))
    previous, repeats = b"", 0
    while row := next(rows, None):
        segment = row[0][1:17]
        yield segment
        previous, repeats = segment, repeats + 1 if segment == previous else 1
        if repeats == REPEATS_MAX:
            rows = kv.scan(keys.references_range(segment)[1], prefix_end(b"r"))
