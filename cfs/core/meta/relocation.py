"""Relocation: pointing extents at copies of their chunks in other segments.

Used when a segment is rewritten under another erasure profile or without its dead chunks. Only the
data's location changes; size, times and versions stay, in snapshots too. Extents that no longer
refer to the old segment are skipped. One command processes `REFERENCES_MAX` reverse references and
returns a cursor for the next.
"""

from __future__ import annotations

import errno
import functools
from collections.abc import Callable
from itertools import islice

from cfs.core.api.meta import Extent
from cfs.core.api.store import ChunkRef
from cfs.core.errors import FsError
from cfs.core.ids import CHUNK_ID_BYTES, SEGMENT_ID_BYTES
from cfs.core.meta import collection, keys, pages
from cfs.core.meta.commands import Relocate
from cfs.core.meta.draft import Draft
from cfs.core.meta.extents import with_chunk
from cfs.core.meta.records import since_of
from cfs.core.meta.results import Relocated

REFERENCES_MAX = 64
"""The maximum number of 64 MiB file ranges that one chunk relocation command updates.

Each may have a thousand extents to rewrite.
"""


def relocate(draft: Draft, command: Relocate) -> Relocated:
    """Point extents at the new locations of their chunks (`Relocate`).

    Raises Condemned (a new segment), EINVAL (an impossible reference).
    """
    refs = {ref.chunk_id: ref for ref in command.refs}
    for ref in command.refs:
        _check(ref, command.segment)
    collection.check_segments(draft, {ref.segment: None for ref in command.refs})
    start, end = keys.references_range(command.segment)
    if command.after:
        start = command.after + b"\0"
    batch = [key for key, _ in islice(draft.scan(start, end), REFERENCES_MAX)]
    replaced = 0
    for key in batch:
        ino = keys.number_at(key, 17)
        bucket = int.from_bytes(key[25:], "big")
        replaced += _relocate_in(draft, command.segment, refs, ino, bucket)
    after = batch[-1] if len(batch) == REFERENCES_MAX else b""
    return Relocated(replaced=replaced, after=after)


def _relocate_in(
    draft: Draft, segment: bytes, refs: dict[bytes, ChunkRef], ino: int, bucket: int
) -> int:
    """Point the extents in one 64 MiB file range at relocated chunks; return their number.

    They are either live extents or those of snapshots.
    """
    change = functools.partial(_changed, segment, refs)
    if bucket & keys.KEPT:
        return _relocate_kept(draft, ino, bucket & ~keys.KEPT, change)
    first, stop = bucket << keys.BUCKET_SHIFT, (bucket + 1) << keys.BUCKET_SHIFT
    starts = pages.load(draft, ino, first, stop).starts
    return sum(pages.repack(draft, ino, start, change) for start in starts)


def _relocate_kept(draft: Draft, ino: int, bucket: int, change: Callable[[Extent], Extent]) -> int:
    stop = (bucket + 1) << keys.BUCKET_SHIFT
    count = 0
    for key, value in list(pages.kept(draft, ino, 0, stop)):
        before: list[Extent] = []
        pages.decode_into(before, keys.number_at(keys.of_version(key)[0], 9), value)
        after = [change(t) if t.offset >> keys.BUCKET_SHIFT == bucket else t for t in before]
        for old, new in zip(before, after, strict=True):
            if new is not old:
                count += 1
                draft.refer(old.segment, ino, keys.KEPT | bucket, -1)
                draft.refer(new.segment, ino, keys.KEPT | bucket, 1)
        if after != before:
            draft.put(key, pages.encode(after, since_of(value)))
    return count


def _changed(segment: bytes, refs: dict[bytes, ChunkRef], tile: Extent) -> Extent:
    ref = refs.get(tile.chunk_id) if tile.segment == segment else None
    if ref is None or ref.raw != tile.raw or ref.key_version != tile.key_version:
        return tile
    return with_chunk(tile, ref)


def _check(ref: ChunkRef, segment: bytes) -> None:
    if (
        len(ref.segment) != SEGMENT_ID_BYTES
        or len(ref.chunk_id) != CHUNK_ID_BYTES
        or ref.segment == segment
        or ref.at < 0
        or ref.stored <= 0
        or ref.at + ref.stored > ref.segment_length
    ):
        raise FsError(errno.EINVAL, "a relocated chunk lies outside its segment")
