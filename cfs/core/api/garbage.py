"""The search for orphaned fragments (root leader -> storage node), from feature level 5.

A writer numbers its segments consecutively, so sets of segments travel as bitmaps. A *block* is the
256 segment ids that differ only in their last byte, and is named by their other 15 bytes.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from cfs.core.ids import SEGMENT_ID_BYTES

SCANNED_MAX = 4096
"""The most fragments that a storage node compares for one request."""

Bitmaps = dict[bytes, bytes]
"""A set of segments: a little-endian bitmap for each block that has any."""

_Segment = Annotated[bytes, msgspec.Meta(min_length=SEGMENT_ID_BYTES, max_length=SEGMENT_ID_BYTES)]


class FindOrphans(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask a storage node for its segments in `[start, end)` that are not among `referenced`.

    The bounds are segment ids or prefixes of them. An empty `end` is no bound.
    """

    start: bytes
    end: bytes
    referenced: Bitmaps
    age_min_s: int


class Orphans(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """One page of candidates for garbage collection; `resume` is the next `start`, or empty."""

    segments: Annotated[tuple[_Segment, ...], msgspec.Meta(max_length=SCANNED_MAX)]
    scanned: Annotated[int, msgspec.Meta(ge=0, le=SCANNED_MAX)]
    resume: bytes


def pack_bitmap(bits: int) -> bytes:
    """Encode a block's bitmap without trailing zero bytes."""
    return bits.to_bytes((bits.bit_length() + 7) // 8, "little")


def unpack_bitmap(bitmap: bytes) -> int:
    """Decode a block's bitmap."""
    return int.from_bytes(bitmap, "little")


def contains(bitmaps: Bitmaps, segment: bytes) -> bool:
    """Return whether a set of segments includes this one."""
    return bool(unpack_bitmap(bitmaps.get(segment[:-1], b"")) >> segment[-1] & 1)
