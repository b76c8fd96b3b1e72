"""Finds the chunks of each segment that a metadata shard still references, for compaction.

No extra state is stored. Reverse references name the file buckets whose extents refer to a segment,
and the pages there identify the chunks and byte ranges. A reply resumes at the reference where the
previous one stopped. Its work is limited to about ten milliseconds in the leader's event loop,
except that a bucket is always scanned completely.

A file's snapshot pages can be of any age. Those that start more than `KEPT_REACH` before a bucket
are skipped. They can reach into it only across holes, and missing them only keeps an old segment
alive longer; it never loses a chunk.
"""

from __future__ import annotations

import msgspec

from cfs.core.errors import Malformed
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import keys, local_snapshots, pages, read, versions
from cfs.core.meta.records import COUNT, PAGE, SegmentRef, State, Tile, since_of
from cfs.core.segment.container import ROW_BYTES

WORK_MAX = 4096
"""The work limit for one reply to compaction's query for the chunks that files still use.

A reference costs 1 and an extent page `PAGE_WORK`.
"""
PAGE_WORK = 8
KEPT_REACH = 16 << 20
"""The most file data that one extent map page can map: 64 extents of 256 KiB."""
SEGMENTS_MAX = 512
SMALL_BYTES_MAX = 64 << 10
"""The size up to which a data segment is always a candidate for compaction.

They are replicated and worth merging.
"""
_CHUNK = 1


class Live(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="live"):
    """Ask a metadata shard for the next batch of data chunks that its files still reference.

    The batch starts after the cursor `after`, and is optionally limited to `segments`.

    The scan is skipped if the shard's change counter still equals `changes`.
    """

    after: bytes = b""
    segments: tuple[bytes, ...] = ()
    changes: int = -1


class Part(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The referenced chunks of one data segment, as far as one reply covers them."""

    segment: bytes
    data: int
    parity: int
    segment_length: int
    chunks: tuple[int, ...]
    """A flat list of each referenced chunk's segment offset, stored length and bytes in use."""


class Thin(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A file that wastes space by keeping data chunks alive of which only a part is used."""

    ino: int
    wasted: int
    """The unused plaintext bytes in the file's partly used chunks."""


class LiveReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A page of live-chunk results; `after` is the next cursor, empty at the end."""

    parts: tuple[Part, ...] = ()
    full: bytes = b""
    """The ids of segments that need no compaction because this shard uses most of their data.

    The ids are sorted and concatenated.
    """
    thin: tuple[Thin, ...] = ()
    after: bytes = b""
    changes: int = 0


def is_sparse(needed: int, segment_length: int) -> bool:
    """Return whether at most two thirds of a data segment is still needed.

    Where such segments are compacted, what is stored stays below one and a half times what is
    needed, and some two bytes are written for one that is freed.
    """
    return 3 * needed <= 2 * segment_length


def is_thin(shown: int, raw: int) -> bool:
    """Return whether at most three quarters of a chunk is used, so that rewriting it pays off."""
    return 4 * shown <= 3 * raw


class _Chunk:
    """The file references to one data chunk that a compaction scan has found so far."""

    __slots__ = ("inos", "kept", "pieces", "raw", "stored")

    def __init__(self, tile: Tile) -> None:
        self.stored = tile.stored
        self.raw = tile.raw
        self.pieces: dict[int, int] = {}
        """The byte ranges of the data chunk that files reference, as a map of offset to length."""
        self.inos: dict[int, None] = {}
        self.kept = False
        """Whether a snapshot uses the chunk, so that it can only be moved as a whole."""

    @property
    def shown(self) -> int:
        return self.raw if self.kept else min(self.raw, sum(self.pieces.values()))

    @property
    def needed(self) -> int:
        return self.stored * self.shown // max(1, self.raw)


class _SegmentUse:
    """The file references to one data segment that a compaction scan has found so far.

    `whole` means that all were scanned.
    """

    __slots__ = ("chunks", "form", "whole")

    def __init__(self, *, whole: bool) -> None:
        self.form = SegmentRef(b"", 0, 0, 0)
        self.chunks: dict[int, _Chunk] = {}
        self.whole = whole


_UsedExtent = tuple[SegmentRef, Tile, bool]
"""An extent with its segment, and whether a snapshot uses it."""


class _Scan:
    """The state of one scan for the chunks that a metadata shard still references."""

    def __init__(self, kv: Reader, state: State) -> None:
        self._kv = kv
        self._state = state
        self._local = local_snapshots.read(kv)
        self.work = 0
        self.seen: dict[bytes, _SegmentUse] = {}
        self._buckets: dict[tuple[int, int], dict[bytes, list[_UsedExtent]]] = {}

    def take(self, key: bytes, count: int, *, first: bool) -> None:
        """Record the file extents that one back reference from a data segment points to."""
        self.work += 1
        segment, ino = key[1:17], keys.number_at(key, 17)
        bucket = int.from_bytes(key[25:], "big")
        seen = self.seen.get(segment)
        if seen is None:
            seen = self.seen[segment] = _SegmentUse(whole=not first)
        for form, tile, kept in self._tiles(segment, ino, bucket, count):
            seen.form = form
            chunk = seen.chunks.get(tile.at)
            if chunk is None:
                chunk = seen.chunks[tile.at] = _Chunk(tile)
            chunk.pieces[tile.skip] = max(tile.length, chunk.pieces.get(tile.skip, 0))
            chunk.inos[ino] = None
            chunk.kept |= kept

    def _tiles(self, segment: bytes, ino: int, bucket: int, count: int) -> list[_UsedExtent]:
        """Return the extents in one 64 MiB file range that refer to a data segment.

        `count` is their number.
        """
        cached = self._buckets.get((ino, bucket))
        if cached is None:
            if not bucket & keys.KEPT:  # most files have one page
                start = bucket << keys.BUCKET_SHIFT
                value = self._kv.get(keys.page(ino, start))
                if value is not None:
                    tiles = self._page(value, ino, start, bucket).get(segment, [])
                    if len(tiles) == count:
                        return tiles
            cached = self._buckets[ino, bucket] = self._bucket(ino, bucket)
        return cached.get(segment, [])

    def _bucket(self, ino: int, bucket: int) -> dict[bytes, list[_UsedExtent]]:
        kv, plain = self._kv, bucket & ~keys.KEPT
        start, stop = plain << keys.BUCKET_SHIFT, (plain + 1) << keys.BUCKET_SHIFT
        by_segment: dict[bytes, list[_UsedExtent]] = {}
        if bucket & keys.KEPT:
            values = (
                (keys.number_at(keys.of_version(key)[0], 9), value)
                for key, value in pages.kept(kv, ino, max(0, start - KEPT_REACH), stop)
            )
        else:
            before = kv.scan(keys.page(ino, 0), keys.page(ino, start) + b"\0", reverse=True)
            key, _ = next(iter(before), (keys.page(ino, start), b""))
            values = (
                (keys.number_at(key, 9), value) for key, value in kv.scan(key, keys.page(ino, stop))
            )
        for offset, value in values:
            for segment, tiles in self._page(value, ino, offset, bucket).items():
                by_segment.setdefault(segment, []).extend(tiles)
        return by_segment

    def _page(
        self, value: bytes, ino: int, offset: int, bucket: int
    ) -> dict[bytes, list[_UsedExtent]]:
        """Group by segment the extents of one extent map page that lie in one 64 MiB file range."""
        self.work += PAGE_WORK
        page, plain = PAGE.decode(value), bucket & ~keys.KEPT
        kept = bucket != plain or versions.needed(
            self._state.snapshots, since_of(value), self._state.epoch
        )
        kept = kept or local_snapshots.shows_live(self._kv, keys.page(ino, offset), self._local)
        by_segment: dict[bytes, list[_UsedExtent]] = {}
        for tile in page.tiles:
            if tile.kind == _CHUNK and offset >> keys.BUCKET_SHIFT == plain:
                form = page.segments[tile.ref]
                by_segment.setdefault(form.segment, []).append((form, tile, kept))
            offset += tile.length
        return by_segment


def live_page(kv: Reader, query: Live, *, work_max: int = WORK_MAX) -> LiveReply:
    """Return one page of live chunks. Raises Malformed if too many segments are named."""
    state = read.totals(kv)
    if state.changes == query.changes:
        return LiveReply(changes=state.changes)
    return _reply(*_scan(kv, state, query, work_max), state.changes)


def users_page(
    kv: Reader, query: Live
) -> tuple[list[tuple[SegmentRef, list[tuple[int, int, list[int]]]]], bytes]:
    """Return one page of segments with each chunk's offset, length and inodes, and a cursor."""
    scan, after = _scan(kv, read.totals(kv), query, WORK_MAX)
    return [
        (seen.form, [(at, chunk.stored, list(chunk.inos)) for at, chunk in seen.chunks.items()])
        for seen in scan.seen.values()
        if seen.chunks
    ], after


def _scan(kv: Reader, state: State, query: Live, work_max: int) -> tuple[_Scan, bytes]:
    if len(query.segments) > SEGMENTS_MAX:
        raise Malformed(f"a query may name at most {SEGMENTS_MAX} segments")
    scan = _Scan(kv, state)
    last = query.after
    for start, end in _ranges(query):
        for key, value in kv.scan(start, end):
            if scan.work >= work_max:
                return scan, last
            # the previous reply covered part of the segment at which it stopped
            scan.take(key, COUNT.decode(value).extents, first=key[1:17] == query.after[1:17])
            last = key
    return scan, b""


def _ranges(query: Live) -> list[tuple[bytes, bytes]]:
    after = query.after + b"\0" if query.after else b"r"
    if not query.segments:
        return [(after, prefix_end(b"r"))]
    ranges = [keys.references_range(s) for s in sorted(set(query.segments))]
    return [(max(start, after), end) for start, end in ranges if after < end]


def _reply(scan: _Scan, after: bytes, changes: int) -> LiveReply:
    parts: list[Part] = []
    full: list[bytes] = []
    wasted: dict[int, int] = {}
    for segment, seen in scan.seen.items():
        form, chunks = seen.form, seen.chunks
        if not chunks:
            continue
        needed = sum(chunk.needed + ROW_BYTES for chunk in chunks.values())
        sparse = is_sparse(needed, form.segment_length)
        whole = seen.whole and segment != after[1:17]
        if whole and not sparse and form.segment_length > SMALL_BYTES_MAX:
            full.append(segment)
            continue
        if whole and sparse:
            _add_thin(wasted, chunks)
        numbers = [n for at, c in sorted(chunks.items()) for n in (at, c.stored, c.needed)]
        parts.append(
            Part(
                segment=segment,
                data=form.data,
                parity=form.parity,
                segment_length=form.segment_length,
                chunks=tuple(numbers),
            )
        )
    return LiveReply(
        parts=tuple(parts),
        full=b"".join(full),
        thin=tuple(Thin(ino=ino, wasted=count) for ino, count in wasted.items()),
        after=after,
        changes=changes,
    )


def _add_thin(wasted: dict[int, int], chunks: dict[int, _Chunk]) -> None:
    for chunk in chunks.values():
        if is_thin(chunk.shown, chunk.raw):
            for ino in chunk.inos:
                wasted[ino] = wasted.get(ino, 0) + chunk.raw - chunk.shown
