"""Which chunks of a segment the extents of a shard refer to: what compaction asks.

Nothing is stored for it. The reverse references name the buckets of files in which extents refer to
a segment; the pages there say to which chunks, and which bytes of them. An answer goes on where the
one before it stopped, at any reference, and is bounded by what is looked at: some ten milliseconds
in the leader's loop, but for one bucket, which is always looked at as a whole.

What snapshots show of a file lies in pages of any age. Those that begin more than `KEPT_REACH`
before a bucket are passed over: they reach into it only across holes, and what is missed so makes
an old segment live longer, never a chunk get lost.
"""

from __future__ import annotations

import msgspec

from cfs.core.errors import Malformed
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import keys, local_snapshots, pages, read, versions
from cfs.core.meta.records import COUNT, PAGE, SegmentRef, State, Tile, since_of
from cfs.core.segment.container import ROW_BYTES

WORK_MAX = 4096
"""Of one answer: a reference counts 1, a page of extents `PAGE_WORK`."""
PAGE_WORK = 8
KEPT_REACH = 16 << 20
"""A page has 64 extents of at most 256 KiB."""
SEGMENTS_MAX = 512
SMALL_BYTES_MAX = 64 << 10
"""Segments up to this long are told of in any case: they are replicated, and better joined."""
_CHUNK = 1


class Live(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="live"):
    """Ask for live chunks, after the reference `after`; of these segments only, if any are named.

    With `changes`, nothing is looked at while the shard has had no change since it gave that
    number.
    """

    after: bytes = b""
    segments: tuple[bytes, ...] = ()
    changes: int = -1


class Part(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """What extents refer to of a segment, as far as one answer saw."""

    segment: bytes
    data: int
    parity: int
    segment_length: int
    chunks: tuple[int, ...]
    """By turns: where a chunk begins, how long it is, and for how much of that there is a need."""


class Thin(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A file that shows only a part of some chunks, and nothing else shows more of them."""

    ino: int
    wasted: int
    """Plain bytes of them that it does not show."""


class LiveReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A page of the answer; go on after `after` unless that is empty."""

    parts: tuple[Part, ...] = ()
    full: bytes = b""
    """Ids, in order and joined, of segments that are well used by this shard alone."""
    thin: tuple[Thin, ...] = ()
    after: bytes = b""
    changes: int = 0


def is_sparse(needed: int, segment_length: int) -> bool:
    """Tell whether there is a need for two thirds of a segment at most.

    Where such segments are compacted, what is stored stays below one and a half times what is
    needed, and some two bytes are written for one that is freed.
    """
    return 3 * needed <= 2 * segment_length


def is_thin(shown: int, raw: int) -> bool:
    """Tell whether the part of a chunk that files show is worth being written again."""
    return 4 * shown <= 3 * raw


class _Chunk:
    """What is seen of one chunk."""

    __slots__ = ("inos", "kept", "pieces", "raw", "stored")

    def __init__(self, tile: Tile) -> None:
        self.stored = tile.stored
        self.raw = tile.raw
        self.pieces: dict[int, int] = {}
        """Length shown, by where in the chunk."""
        self.inos: dict[int, None] = {}
        self.kept = False
        """Snapshots show it: only as a whole can it be read from elsewhere."""

    @property
    def shown(self) -> int:
        return self.raw if self.kept else min(self.raw, sum(self.pieces.values()))

    @property
    def needed(self) -> int:
        return self.stored * self.shown // max(1, self.raw)


class _Seen:
    """What is seen of one segment. `whole`: every reference of it was looked at."""

    __slots__ = ("chunks", "form", "whole")

    def __init__(self, *, whole: bool) -> None:
        self.form = SegmentRef(b"", 0, 0, 0)
        self.chunks: dict[int, _Chunk] = {}
        self.whole = whole


_Shown = tuple[SegmentRef, Tile, bool]
"""An extent, and whether snapshots show it."""


class _Look:
    """One answer being made."""

    def __init__(self, kv: Reader, state: State) -> None:
        self._kv = kv
        self._state = state
        self._local = local_snapshots.read(kv)
        self.work = 0
        self.seen: dict[bytes, _Seen] = {}
        self._buckets: dict[tuple[int, int], dict[bytes, list[_Shown]]] = {}

    def take(self, key: bytes, count: int, *, first: bool) -> None:
        """Look at what one reverse reference stands for."""
        self.work += 1
        segment, ino = key[1:17], keys.number_at(key, 17)
        bucket = int.from_bytes(key[25:], "big")
        seen = self.seen.get(segment)
        if seen is None:
            seen = self.seen[segment] = _Seen(whole=not first)
        for form, tile, kept in self._tiles(segment, ino, bucket, count):
            seen.form = form
            chunk = seen.chunks.get(tile.at)
            if chunk is None:
                chunk = seen.chunks[tile.at] = _Chunk(tile)
            chunk.pieces[tile.skip] = max(tile.length, chunk.pieces.get(tile.skip, 0))
            chunk.inos[ino] = None
            chunk.kept |= kept

    def _tiles(self, segment: bytes, ino: int, bucket: int, count: int) -> list[_Shown]:
        """Give the extents in a bucket that refer to a segment; `count`: how many there are."""
        known = self._buckets.get((ino, bucket))
        if known is None:
            if not bucket & keys.KEPT:  # most files have one page
                start = bucket << keys.BUCKET_SHIFT
                value = self._kv.get(keys.page(ino, start))
                if value is not None:
                    found = self._page(value, ino, start, bucket).get(segment, [])
                    if len(found) == count:
                        return found
            known = self._buckets[ino, bucket] = self._bucket(ino, bucket)
        return known.get(segment, [])

    def _bucket(self, ino: int, bucket: int) -> dict[bytes, list[_Shown]]:
        kv, plain = self._kv, bucket & ~keys.KEPT
        start, stop = plain << keys.BUCKET_SHIFT, (plain + 1) << keys.BUCKET_SHIFT
        found: dict[bytes, list[_Shown]] = {}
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
                found.setdefault(segment, []).extend(tiles)
        return found

    def _page(self, value: bytes, ino: int, offset: int, bucket: int) -> dict[bytes, list[_Shown]]:
        """Sort the extents of a page that lie in a bucket by their segments."""
        self.work += PAGE_WORK
        page, plain = PAGE.decode(value), bucket & ~keys.KEPT
        kept = bucket != plain or versions.needed(
            self._state.snapshots, since_of(value), self._state.epoch
        )
        kept = kept or local_snapshots.shows_live(self._kv, keys.page(ino, offset), self._local)
        found: dict[bytes, list[_Shown]] = {}
        for tile in page.tiles:
            if tile.kind == _CHUNK and offset >> keys.BUCKET_SHIFT == plain:
                form = page.segments[tile.ref]
                found.setdefault(form.segment, []).append((form, tile, kept))
            offset += tile.length
        return found


def live_page(kv: Reader, asked: Live, *, work_max: int = WORK_MAX) -> LiveReply:
    """Answer `Live`. Raises Malformed when too many segments are named."""
    if len(asked.segments) > SEGMENTS_MAX:
        raise Malformed(f"at most {SEGMENTS_MAX} segments can be asked after at once")
    state = read.totals(kv)
    changes = state.changes
    if changes == asked.changes:
        return LiveReply(changes=changes)
    look = _Look(kv, state)
    last = asked.after
    for start, end in _ranges(asked):
        for key, value in kv.scan(start, end):
            if look.work >= work_max:
                return _reply(look, last, changes)
            # of the segment where the answer before this one stopped some was seen there
            look.take(key, COUNT.decode(value).extents, first=key[1:17] == asked.after[1:17])
            last = key
    return _reply(look, b"", changes)


def _ranges(asked: Live) -> list[tuple[bytes, bytes]]:
    after = asked.after + b"\0" if asked.after else b"r"
    if not asked.segments:
        return [(after, prefix_end(b"r"))]
    ranges = [keys.references_range(s) for s in sorted(set(asked.segments))]
    return [(max(start, after), end) for start, end in ranges if after < end]


def _reply(look: _Look, after: bytes, changes: int) -> LiveReply:
    parts: list[Part] = []
    full: list[bytes] = []
    wasted: dict[int, int] = {}
    for segment, seen in look.seen.items():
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
