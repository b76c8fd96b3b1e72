"""Brings the chunks of another site's pages here, and has the pages say where they lie here.

Sealed bytes travel as they are; both sites have the same volume keys. What the dedupe index here
knows does not travel. New segments have this site's own form and placement.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any

from msgspec.structs import replace

from cfs.core.api.cluster import Profile
from cfs.core.api.meta import Extent, ExtentKind
from cfs.core.api.store import ChunkRef
from cfs.core.data.pipeline import Sealed
from cfs.core.errors import Corrupt, NotFound
from cfs.core.meta import keys, pages
from cfs.core.meta.records import since_of
from cfs.fs.data.fragments import Segment
from cfs.fs.root.segments.relocator import Packs, Reader, Relocator

BATCH_BYTES = 16 << 20
"""Sealed bytes on their way at once."""
REFS_MAX = 1 << 18
"""Places remembered; the dedupe index here knows the others."""
STAGE_BYTES = 256 << 10
"""Of records in one entry of a shard's log."""

Records = list[tuple[bytes, bytes]]


class Metered:
    """Reads segments of the other site; `spend` counts the bytes, and waits for the rate limit."""

    def __init__(self, reader: Reader, spend: Callable[[int], Awaitable[None]]) -> None:
        self._reader = reader
        self._spend = spend

    async def read(self, segment: Segment, at: int, length: int) -> Any:
        """See `Reader.read`."""
        await self._spend(length)
        return await self._reader.read(segment, at, length)


class Chunks:
    """What one pass brings; `records`, and `carried`, the bytes of data, count what travelled.

    The other site goes on collecting its garbage: chunks of a moment can be gone before they come.
    Then the page that had them has changed, and comes with the next moment.
    """

    def __init__(self, there: Relocator, uploader: Packs) -> None:
        self._there = there
        self._uploader = uploader
        self._refs: dict[bytes, ChunkRef] = {}
        self._gone: set[bytes] = set()
        self.unreadable: set[bytes] = set()
        """Keys of pages that come all the same: what is gone of them cannot be read here either."""
        self.lacking: set[bytes] = set()
        """Keys of pages that were left out, since chunks of them are gone."""
        self.carried = self.records = 0

    async def settle(self, records: Records) -> Records:
        """Have pages among these records read from here; what they refer to is durable then.

        Pages are left out that refer to what is gone: see `lacking`.
        """
        if len(self._refs) > REFS_MAX:
            self._refs.clear()
        tiles: dict[bytes, list[Extent]] = {}
        for key, value in records:
            if value and (place := _page_at(key)) is not None:
                tiles[key] = []
                pages.decode_into(tiles[key], place, value)
        await self._bring(t for of_page in tiles.values() for t in of_page)
        self.records += len(records)
        gone = self._gone
        lacking = {
            key
            for key, page in tiles.items()
            if key not in self.unreadable and any(t.chunk_id in gone for t in page)
        }
        self.lacking |= lacking
        return [
            (key, pages.encode([self._moved(t) for t in tiles[key]], since_of(value)))
            if key in tiles
            else (key, value)
            for key, value in records
            if key not in lacking
        ]

    def forget(self, segments: Iterable[bytes]) -> None:
        """Store what lies in these segments anew: they are being collected here."""
        gone = set(segments)
        self._uploader.forget(gone)
        self._refs = {c: ref for c, ref in self._refs.items() if ref.segment not in gone}

    def _moved(self, tile: Extent) -> Extent:
        if tile.kind is not ExtentKind.CHUNK:
            return tile
        ref = self._refs.get(tile.chunk_id)
        if ref is None:  # nothing was ever stored under this name
            lost = hashlib.blake2b(tile.chunk_id, digest_size=len(tile.segment)).digest()
            return replace(tile, segment=lost)
        return replace(
            tile, segment=ref.segment, data=ref.data, parity=ref.parity,
            segment_length=ref.segment_length, at=ref.at, stored=ref.stored,
        )  # fmt: skip

    async def _bring(self, tiles: Iterable[Extent]) -> None:
        wanted = {
            t.chunk_id: t
            for t in tiles
            if t.kind is ExtentKind.CHUNK
            and t.chunk_id not in self._refs
            and t.chunk_id not in self._gone
        }
        known = await self._uploader.find(list(wanted))
        self._refs |= {c: ref for c, ref in known.items() if ref.raw == wanted[c].raw}
        by_segment: dict[bytes, list[Extent]] = {}
        for chunk_id, tile in wanted.items():
            if chunk_id not in self._refs:
                by_segment.setdefault(tile.segment, []).append(tile)
        batch: list[Sealed] = []
        size = 0
        for of_segment in by_segment.values():
            try:
                batch += await self._fetch(of_segment)
            except (Corrupt, NotFound):
                self._gone.update(tile.chunk_id for tile in of_segment)
                continue
            size += sum(tile.stored for tile in of_segment)
            if size >= BATCH_BYTES:
                await self._store(batch)
                batch, size = [], 0
        if batch:
            await self._store(batch)

    async def _fetch(self, tiles: Sequence[Extent]) -> list[Sealed]:
        """Read chunks of one segment at the other site."""
        one = tiles[0]
        segment = Segment(one.segment, Profile(one.data, one.parity), one.segment_length)
        found = await self._there.read(segment, {tile.at for tile in tiles})
        if {bytes(chunk.chunk_id) for chunk in found} != {tile.chunk_id for tile in tiles}:
            raise Corrupt(f"segment {one.segment.hex()} of the other site has other chunks")
        return found

    async def _store(self, batch: Sequence[Sealed]) -> None:
        refs = await self._uploader.pack(batch)
        self._refs |= {bytes(ref.chunk_id): ref for ref in refs}
        self.carried += sum(len(chunk.blob) for chunk in batch)


def batches(records: Records) -> list[Records]:
    """Cut records into what one entry takes; at least one, for a shard without any change."""
    made: list[Records] = [[]]
    size = 0
    for key, value in records:
        if size >= STAGE_BYTES:
            made.append([])
            size = 0
        made[-1].append((key, value))
        size += len(key) + len(value)
    return made


def _page_at(key: bytes) -> int | None:
    """Give the file offset of a page, of one that snapshots show, too; None: it is none."""
    if key[:1] == b"e":
        return keys.number_at(key, 9)
    return keys.number_at(key, 10) if key[:2] == b"he" else None
