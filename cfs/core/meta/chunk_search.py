"""Shard queries that find chunks by the files that use them.

The dedupe index omits tiered segments and may miss any entry. Extents are complete, and a file has
the same inode number and offsets at both sites and in backups.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice

import msgspec

from cfs.core.api.chunks import FileRange, InlineChunk, Users
from cfs.core.api.meta import Extent, ExtentKind
from cfs.core.api.store import ChunkRef
from cfs.core.kv import Reader
from cfs.core.meta import keys, pages
from cfs.core.meta.records import INLINE

MISSING = b"\xfe" * 8
"""The prefix of the segment ids of extents whose data the primary site could not supply.

No such segment exists, so a shard's references with this prefix list what a secondary lacks.
"""
RANGES_MAX = 32
"""The most file ranges in one query."""
PAGES_MAX = 1024
"""The most extent map pages that one query decodes, which takes about 50 ms."""
USERS_MAX = 4096
USERS_PER_SEGMENT = 64
INLINE_BYTES_MAX = 1 << 20
_BUCKET_BYTES = 1 << keys.BUCKET_SHIFT


class UsersOf(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="users"):
    """Ask for the file ranges that refer to some segments; at most `USERS_PER_SEGMENT` of each."""

    segments: tuple[bytes, ...]


class ChunksIn(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="chunks_in"):
    """Ask for the chunks in and near some file ranges, with the contents of the `inline` ones."""

    ranges: tuple[FileRange, ...]
    inline: tuple[bytes, ...] = ()


class ChunksFound(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The chunks in some file ranges, and the ranges in which the live file has data."""

    refs: tuple[ChunkRef, ...]
    inline: tuple[InlineChunk, ...]
    filled: tuple[FileRange, ...]


def users_of(kv: Reader, query: UsersOf) -> Users:
    """Answer `UsersOf` from the keys of the back references."""
    ranges: dict[FileRange, None] = {}
    for segment in query.segments[:USERS_MAX]:
        for key, _ in islice(kv.scan(*keys.references_range(segment)), USERS_PER_SEGMENT):
            start = (int.from_bytes(key[25:], "big") & ~keys.KEPT) << keys.BUCKET_SHIFT
            ranges[FileRange(keys.number_at(key, 17), start, start + _BUCKET_BYTES)] = None
        if len(ranges) >= USERS_MAX:
            break
    return Users(ranges=tuple(ranges))


def chunks_in(kv: Reader, query: ChunksIn) -> ChunksFound:
    """Answer `ChunksIn`. The answer is incomplete for ranges with very many extents."""
    ranges, wanted = query.ranges[:RANGES_MAX], set(query.inline)
    refs: dict[tuple[bytes, bytes], ChunkRef] = {}
    inline: list[InlineChunk] = []
    inline_bytes = 0
    for span in ranges:
        for extent in _extents_near(kv, span, PAGES_MAX // len(ranges)):
            if extent.kind is ExtentKind.CHUNK:
                refs[extent.chunk_id, extent.segment] = ref_of(extent)
            elif extent.chunk_id in wanted and inline_bytes < INLINE_BYTES_MAX:
                value = kv.get(keys.inline(span.ino, extent.inline_id))
                if value is None:
                    continue
                blob = INLINE.decode(value).ciphertext
                inline.append(InlineChunk(extent.chunk_id, extent.key_version, extent.raw, blob))
                wanted.remove(extent.chunk_id)
                inline_bytes += len(blob)
    filled = tuple(span for span in ranges if _has_data(kv, span))
    return ChunksFound(refs=tuple(refs.values()), inline=tuple(inline), filled=filled)


def ref_of(extent: Extent) -> ChunkRef:
    """Return the location of an extent's chunk."""
    return ChunkRef(
        chunk_id=extent.chunk_id,
        segment=extent.segment,
        data=extent.data,
        parity=extent.parity,
        segment_length=extent.segment_length,
        at=extent.at,
        stored=extent.stored,
        raw=extent.raw,
        key_version=extent.key_version,
        frames=extent.frames,
    )


def _extents_near(kv: Reader, span: FileRange, pages_max: int) -> Iterator[Extent]:
    """Yield the extents of the live and snapshot pages that start in a range or just before it."""
    start, stop = (min(max(0, at), keys.OFFSET_MAX) for at in (span.start, span.stop))
    found = []
    for kind in (b"e", *keys.KEPT_PAGES):
        file = kind + keys.u64(span.ino)
        before = islice(kv.scan(file, file + keys.u64(start), reverse=True), 1 + (kind != b"e") * 3)
        found.append(chain(before, kv.scan(file + keys.u64(start), file + keys.u64(stop))))
    for key, value in islice(chain.from_iterable(found), pages_max):
        if value:
            extents: list[Extent] = []
            pages.decode_into(extents, keys.page_position(key)[1], value)
            yield from extents


def _has_data(kv: Reader, span: FileRange) -> bool:
    return any(
        extent.kind is not ExtentKind.HOLE and not extent.segment.startswith(MISSING)
        for extent in pages.read(kv, span.ino, span.start, span.stop)
    )
