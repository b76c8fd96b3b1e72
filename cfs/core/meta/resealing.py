"""Resealing: chunks of an older volume key are found, and give way to the same bytes sealed anew.

Whoever has the keys asks for pages with such chunks (`Old`), live ones and those that only
snapshots show, seals their bytes with the key in force, and has the pages refer to that (`Reseal`):
nothing a reader could notice changes. What was kept inline moves to segments on the way.

From `RetireKeys` on no new extent of an older key is taken. So if nothing is found after that, in
any shard, nothing needs those keys, nor ever will.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator

import msgspec
from msgspec.structs import replace

from cfs.core.api.meta import Extent, ExtentKind
from cfs.core.api.store import ChunkRef
from cfs.core.errors import Condemned, FsError
from cfs.core.ids import CHUNK_ID_BYTES, SEGMENT_ID_BYTES
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import collection, keys, local_snapshots, pages
from cfs.core.meta.commands import Reseal, RetireKeys
from cfs.core.meta.draft import Draft
from cfs.core.meta.records import INLINE, since_of
from cfs.core.meta.results import Done, Resealed

LOOKED_AT_MAX = 512
"""Pages of one answer: some 50 us each in the leader's loop."""
FOUND_BYTES_MAX = 4 << 20
"""Plain bytes of the chunks of one answer, but for one page that is always given."""
PAGES_MAX = 64
"""Of one command: each may have 64 extents."""


class Old(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="old"):
    """Ask for pages, after the one with key `after`, with chunks of a key version below `below`."""

    below: int
    after: bytes = b""


class OldPage(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A page, and its extents of older keys; those that are inline with their sealed bytes."""

    key: bytes
    extents: tuple[Extent, ...]


class OldReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The answer; go on after `after` unless that is empty."""

    pages: tuple[OldPage, ...]
    after: bytes = b""


def old_pages(kv: Reader, asked: Old) -> OldReply:
    """Answer `Old`."""
    found: list[OldPage] = []
    size = 0
    for number, (key, value) in enumerate(_pages(kv, asked.after)):
        tiles: list[Extent] = []
        ino, offset = keys.page_position(key)
        if value:  # else the page did not exist in a local snapshot
            pages.decode_into(tiles, offset, value)
        old = [t for t in tiles if t.kind is not ExtentKind.HOLE and t.key_version < asked.below]
        if old:
            found.append(OldPage(key=key, extents=tuple(_with_bytes(kv, ino, t) for t in old)))
            size += sum(tile.raw for tile in old)
        if size >= FOUND_BYTES_MAX or number + 1 >= LOOKED_AT_MAX or len(found) >= PAGES_MAX:
            return OldReply(pages=tuple(found), after=key)
    return OldReply(pages=tuple(found))


def reseal(draft: Draft, command: Reseal) -> Resealed:
    """Apply `Reseal`. Raises Condemned (a new segment), EINVAL (an impossible reference)."""
    refs = dict(command.chunks)
    for ref in refs.values():
        _check(ref)
    collection.check_segments(draft, {ref.segment: None for ref in refs.values()})

    def change(tile: Extent) -> Extent:
        ref = refs.get(tile.chunk_id) if tile.kind is not ExtentKind.HOLE else None
        if ref is None or ref.key_version <= tile.key_version or ref.raw != tile.raw:
            return tile
        return Extent(
            offset=tile.offset, length=tile.length, kind=ExtentKind.CHUNK, chunk_id=ref.chunk_id,
            raw=ref.raw, skip=tile.skip, key_version=ref.key_version, segment=ref.segment,
            data=ref.data, parity=ref.parity, segment_length=ref.segment_length, at=ref.at,
            stored=ref.stored,
        )  # fmt: skip

    replaced = 0
    for key in command.pages:
        if not draft.get(key):
            continue  # it was written over, or its snapshot is gone
        if key[:1] == b"e":
            replaced += pages.repack(draft, *keys.page_position(key), change)
        elif key.startswith(keys.KEPT_PAGES):
            replaced += _reseal_kept(draft, key, change)
    return Resealed(replaced=replaced)


def retire_keys(draft: Draft, command: RetireKeys) -> Done:
    """Apply `RetireKeys`."""
    draft.state.key_floor = max(draft.state.key_floor, command.below)
    return Done()


def check_keys(draft: Draft, new: tuple[Extent, ...] | list[Extent]) -> None:
    """Raise Condemned for extents of a retired key: they are to be sealed and sent again."""
    floor = draft.state.key_floor
    if not floor:
        return
    old = [e for e in new if e.kind is not ExtentKind.HOLE and e.key_version < floor]
    if old:
        raise Condemned(
            f"{len(old)} extents are sealed with a retired key: seal and upload their chunks again",
            segments=[e.segment for e in old if e.segment],
        )


def _reseal_kept(draft: Draft, key: bytes, change: Callable[[Extent], Extent]) -> int:
    """Replace tiles of a page that only snapshots show."""
    value = draft.get(key)
    assert value is not None
    ino, offset = keys.page_position(key)
    before: list[Extent] = []
    pages.decode_into(before, offset, value)
    after = [change(tile) for tile in before]
    count = 0
    for old, new in zip(before, after, strict=True):
        if new is old:
            continue
        count += 1
        bucket = keys.KEPT | old.offset >> keys.BUCKET_SHIFT
        if old.kind is not ExtentKind.INLINE:
            draft.refer(old.segment, ino, bucket, -1)
        elif key[:1] == b"h":  # local snapshots have copies of inline data: see `PurgeRetired`
            draft.keep_inline(old.inline_id, ino, -1)
        draft.refer(new.segment, ino, bucket, 1)
    if count:
        draft.put(key, pages.encode(after, since_of(value)))
    return count


def _pages(kv: Reader, after: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield pages after a key: live ones, then those that snapshots keep.

    In this order a page that is overwritten during the scan is still found.
    """
    for prefix in (b"e", *keys.KEPT_PAGES):
        start, end = prefix, prefix_end(prefix)
        if after < end:
            yield from kv.scan(max(start, after + b"\0") if after else start, end)


def _with_bytes(kv: Reader, ino: int, tile: Extent) -> Extent:
    if tile.kind is not ExtentKind.INLINE:
        return tile
    value = kv.get(keys.inline(ino, tile.inline_id))
    value = value or local_snapshots.saved_inline(kv, ino, tile.inline_id)
    return tile if value is None else replace(tile, inline=INLINE.decode(value).sealed)


def _check(ref: ChunkRef) -> None:
    if (
        len(ref.segment) != SEGMENT_ID_BYTES
        or len(ref.chunk_id) != CHUNK_ID_BYTES
        or ref.at < 0
        or ref.stored <= 0
        or ref.at + ref.stored > ref.segment_length
    ):
        raise FsError(errno.EINVAL, "a chunk that was sealed anew lies outside its segment")
