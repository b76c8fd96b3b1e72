"""Copies chunks from the primary site, and points the replicated extents at the local copies.

Ciphertext is copied unchanged, because both sites have the same volume keys. Chunks that the local
dedupe index already has are not transferred. New segments use this site's erasure profile and
placement.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any

from msgspec.structs import replace

from cfs.core.api.cluster import Profile
from cfs.core.api.meta import Extent, ExtentKind
from cfs.core.api.store import ChunkRef
from cfs.core.data.pipeline import EncryptedChunk
from cfs.core.errors import Corrupt, NotFound
from cfs.core.meta import keys, pages
from cfs.core.meta.records import since_of
from cfs.fs.data.fragments import Segment
from cfs.fs.data.segment_reader import Reader
from cfs.fs.root.storage.segments.relocator import Packs, Relocator

BATCH_BYTES = 16 << 20
"""Maximum bytes of ciphertext in flight."""
REFS_MAX = 1 << 18
"""Maximum cached chunk locations; the local dedupe index has the others."""
STAGE_BYTES = 256 << 10
"""The maximum bytes of metadata from the primary site in one entry of a shard's Raft log."""

Records = list[tuple[bytes, bytes]]


class Metered:
    """Reads stored data from the remote site under the replication rate limit.

    `spend` counts the bytes, and waits for the rate limit.
    """

    def __init__(self, reader: Reader, spend: Callable[[int], Awaitable[None]]) -> None:
        self._reader = reader
        self._spend = spend

    async def read(self, segment: Segment, at: int, length: int) -> Any:
        """Read a byte range of a data segment under the rate limit."""
        await self._spend(length)
        return await self._reader.read(segment, at, length)


class Chunks:
    """Copies file data chunks from the primary site during one replication pass.

    `records` and `carried` (bytes) count them.

    The primary keeps collecting garbage, so chunks of a recovery point can disappear before they
    are copied. In that case their page has changed, and it arrives with the next recovery point.
    """

    def __init__(self, remote: Relocator, uploader: Packs) -> None:
        self._remote = remote
        self._uploader = uploader
        self._refs: dict[bytes, ChunkRef] = {}
        self._gone: set[bytes] = set()
        self.unreadable: set[bytes] = set()
        """Keys of the extent lists that were replicated although the primary has lost their data.

        Those chunks stay unreadable here.
        """
        self.lacking: set[bytes] = set()
        """Keys of the extent lists that replication skipped because their data no longer exists."""
        self.carried = self.records = 0

    async def settle(self, records: Records) -> Records:
        """Copy the chunks of replicated extents to this site, and point the extents at the copies.

        The chunks are durable on return. Returns the updated records.

        Pages whose chunks no longer exist are omitted; see `lacking`.
        """
        if len(self._refs) > REFS_MAX:
            self._refs.clear()
        extents: dict[bytes, list[Extent]] = {}
        for key, value in records:
            if value and (offset := _page_at(key)) is not None:
                extents[key] = []
                pages.decode_into(extents[key], offset, value)
        await self._copy(t for of_page in extents.values() for t in of_page)
        self.records += len(records)
        gone = self._gone
        lacking = {
            key
            for key, page in extents.items()
            if key not in self.unreadable and any(t.chunk_id in gone for t in page)
        }
        self.lacking |= lacking
        return [
            (key, pages.encode([self._moved(t) for t in extents[key]], since_of(value)))
            if key in extents
            else (key, value)
            for key, value in records
            if key not in lacking
        ]

    def forget(self, segments: Iterable[bytes]) -> None:
        """Drop references to local segments being collected, so their chunks are stored again."""
        gone = set(segments)
        self._uploader.forget(gone)
        self._refs = {c: ref for c, ref in self._refs.items() if ref.segment not in gone}

    def _moved(self, extent: Extent) -> Extent:
        if extent.kind is not ExtentKind.CHUNK:
            return extent
        ref = self._refs.get(extent.chunk_id)
        if ref is None:  # refer to a segment id that never exists
            lost = hashlib.blake2b(extent.chunk_id, digest_size=len(extent.segment)).digest()
            return replace(extent, segment=lost)
        return replace(
            extent,
            segment=ref.segment,
            data=ref.data,
            parity=ref.parity,
            segment_length=ref.segment_length,
            at=ref.at,
            stored=ref.stored,
            frames=ref.frames,
        )

    async def _copy(self, extents: Iterable[Extent]) -> None:
        wanted = {
            t.chunk_id: t
            for t in extents
            if t.kind is ExtentKind.CHUNK
            and t.chunk_id not in self._refs
            and t.chunk_id not in self._gone
        }
        indexed = await self._uploader.find(list(wanted))
        self._refs |= {c: ref for c, ref in indexed.items() if ref.raw == wanted[c].raw}
        by_segment: dict[bytes, list[Extent]] = {}
        for chunk_id, extent in wanted.items():
            if chunk_id not in self._refs:
                by_segment.setdefault(extent.segment, []).append(extent)
        batch: list[EncryptedChunk] = []
        size = 0
        for of_segment in by_segment.values():
            try:
                batch += await self._fetch(of_segment)
            except (Corrupt, NotFound):
                self._gone.update(extent.chunk_id for extent in of_segment)
                continue
            size += sum(extent.stored for extent in of_segment)
            if size >= BATCH_BYTES:
                await self._store(batch)
                batch, size = [], 0
        if batch:
            await self._store(batch)

    async def _fetch(self, extents: Sequence[Extent]) -> list[EncryptedChunk]:
        """Read chunks of one data segment at the other site."""
        first = extents[0]
        segment = Segment(first.segment, Profile(first.data, first.parity), first.segment_length)
        chunks = await self._remote.read(segment, {extent.at for extent in extents})
        if {bytes(chunk.chunk_id) for chunk in chunks} != {extent.chunk_id for extent in extents}:
            raise Corrupt(
                f"segment {first.segment.hex()} of the other site does not hold the expected chunks"
            )
        return chunks

    async def _store(self, batch: Sequence[EncryptedChunk]) -> None:
        refs = await self._uploader.pack(batch)
        self._refs |= {bytes(ref.chunk_id): ref for ref in refs}
        self.carried += sum(len(chunk.blob) for chunk in batch)


def batches(records: Records) -> list[Records]:
    """Split replicated metadata into batches that each fit one Raft log entry.

    An unchanged shard gets one empty batch.
    """
    result: list[Records] = [[]]
    size = 0
    for key, value in records:
        if size >= STAGE_BYTES:
            result.append([])
            size = 0
        result[-1].append((key, value))
        size += len(key) + len(value)
    return result


def _page_at(key: bytes) -> int | None:
    """Return the file offset in the key of an extent map page; None for other keys.

    The page may be live or belong to a snapshot.
    """
    if key[:1] == b"e":
        return keys.number_at(key, 9)
    return keys.number_at(key, 10) if key[:2] == b"he" else None
