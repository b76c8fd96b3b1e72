"""Copying a file range by reference within one metadata shard.

Chunks in segments are shared: the target's extents point at the same ciphertext, and reverse
references count them. Inline chunks belong to one inode, so each is copied once, with a mark that
spans all its pieces. The target is written as by a commit, under its WRITE lease. The source is
read in its committed state.
"""

from __future__ import annotations

import errno

from msgspec.structs import replace

from cfs.core.api.meta import Attr, CopyRange, Extent, ExtentKind
from cfs.core.errors import Corrupt, FsError
from cfs.core.meta import (
    collection,
    extents,
    files,
    keys,
    leases,
    links,
    pages,
    protection,
    reencryption,
    trimming,
    volumes,
)
from cfs.core.meta.draft import Draft
from cfs.core.meta.records import INLINE

TILES_MAX = 4096
"""The most extents that one range copy writes; measured at 16 ms."""
INLINE_BYTES_MAX = 4 << 20


def copy(draft: Draft, session: int, op: CopyRange) -> tuple[Attr, ...]:
    """Copy a file range by reference; `CopyRange` lists the errors."""
    target = files.regular(draft, op.ino)
    links.local(draft, op.source)
    source = files.regular(draft, op.source)
    volumes.check_same(source, target, op.source)
    if leases.holder(draft, op.ino) != session:
        raise FsError(errno.ESTALE, f"session {session} does not hold WRITE on inode {op.ino}")
    if min(op.start, op.to) < 0 or op.length <= 0:
        raise FsError(errno.EINVAL, "no range to copy")
    protection.check_write(op.ino, target.protection, appends=op.to >= target.size)
    length = min(op.length, source.size - op.start)
    if length <= 0:
        return target.attr(op.ino), source.attr(op.source)
    if op.ino == op.source and abs(op.to - op.start) < length:
        raise FsError(errno.EINVAL, "the ranges overlap")
    size = max(target.size, op.to + length)
    if size > files.SIZE_MAX:
        raise FsError(errno.EFBIG, f"size {size} is beyond {files.SIZE_MAX}")
    source_tiles = _tiles(draft, op, length)
    reencryption.check_keys(draft, source_tiles)
    collection.check_usable(draft, source_tiles)
    target = trimming.trim_for_growth(draft, op.ino, target, size)
    tiles = _own_inline(draft, op, source_tiles)
    after = files.write_extents(draft, session, op.ino, target, tiles, size, op.mtime_ns)
    return after, draft.inode(op.source).attr(op.source)


def _tiles(draft: Draft, op: CopyRange, length: int) -> list[Extent]:
    """Return a range copy's source extents, clipped and shifted to the destination offset."""
    stop, shift = op.start + length, op.to - op.start
    moved: list[Extent] = []
    for tile in pages.read(draft, op.source, op.start, stop):
        if len(moved) >= TILES_MAX:
            raise FsError(errno.E2BIG, f"more than {TILES_MAX} extents at once")
        cut = extents.cut(tile, max(tile.offset, op.start), min(tile.offset + tile.length, stop))
        moved.append(replace(cut, offset=cut.offset + shift))
    return moved


def _own_inline(draft: Draft, op: CopyRange, tiles: list[Extent]) -> list[Extent]:
    """Duplicate the source file's inline data for the destination of a range copy.

    The extents are pointed at the new inline chunks.
    """
    spans: dict[int, tuple[int, int]] = {}
    for tile in tiles:
        if tile.kind is ExtentKind.INLINE:
            first = spans.get(tile.inline_id, (tile.offset, 0))[0]
            spans[tile.inline_id] = first, tile.offset + tile.length
    if not spans:
        return tiles
    copies: dict[int, int] = {}
    total = 0
    for inline_id, (first, end) in spans.items():
        value = draft.get(keys.inline(op.source, inline_id))
        if value is None:
            raise Corrupt(f"inline chunk {inline_id} of inode {op.source} is missing")
        total += len(value)
        if total > INLINE_BYTES_MAX:
            raise FsError(errno.E2BIG, f"more than {INLINE_BYTES_MAX} inline bytes at once")
        inline = INLINE.decode(value)
        copies[inline_id] = files.keep_inline(draft, op.ino, inline, first, end - first)
    return [
        replace(tile, inline_id=copies[tile.inline_id]) if tile.inline_id in copies else tile
        for tile in tiles
    ]
