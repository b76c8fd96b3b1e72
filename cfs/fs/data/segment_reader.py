"""Reads the tables and encrypted chunks of stored segments, which needs no key."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from typing import Any, Protocol

from cfs.core.api.cluster import Profile
from cfs.core.api.repack import Source, Unreadable
from cfs.core.api.store import ChunkRef
from cfs.core.data.pipeline import EncryptedChunk
from cfs.core.errors import BucketUnavailable, Corrupt, Malformed, NotFound
from cfs.core.ids import DEFAULT_VOLUME, volume_of_key, volume_of_segment
from cfs.core.levels import Newer
from cfs.core.segment import container
from cfs.core.segment.container import Row
from cfs.fs.data.fragments import Segment
from cfs.net.tasks import run_until_error

HEAD_BYTES = 16 << 10
"""Size of the first read of a data segment's chunk table; enough for 300 chunks."""
SOURCES_AT_ONCE = 8


class Reader(Protocol):
    """Reads segments; implemented by `cfs.fs.data.fragments.Fragments`."""

    async def read(self, segment: Segment, at: int, length: int) -> Any:
        """Return a byte range of a data segment."""
        ...


class SegmentReader:
    """Reads chunks and verifies them against their segment's checksums."""

    def __init__(self, reader: Reader, *, runs_at_once: int = 1) -> None:
        """`runs_at_once` limits the concurrent reads for the scattered chunks of a segment."""
        self._reader = reader
        self._runs_at_once = runs_at_once

    async def read_sources(
        self, sources: Sequence[Source]
    ) -> tuple[dict[bytes, list[EncryptedChunk]], list[Unreadable]]:
        """Return the chunks of the readable sources, in order, and the other sources.

        Raises Unavailable.
        """
        chunks: dict[bytes, list[EncryptedChunk]] = {source.segment: [] for source in sources}
        unreadable: list[Unreadable] = []

        async def read(source: Source) -> None:
            name = source.segment
            wanted = None if source.offsets is None else frozenset(source.offsets)
            try:
                segment = Segment(name, source.profile, source.segment_length)
                chunks[name] = await self.read(segment, wanted)
            except (Corrupt, NotFound, Newer, BucketUnavailable) as error:
                del chunks[name]
                down = isinstance(error, BucketUnavailable)
                unreadable.append(Unreadable(segment=name, error=str(error), bucket_down=down))

        await run_until_error(read, sources, at_once=SOURCES_AT_ONCE)
        return chunks, unreadable

    async def read(
        self, segment: Segment, wanted: Collection[int] | None = None
    ) -> list[EncryptedChunk]:
        """Read all chunks of a data segment, or those that start at the offsets `wanted`.

        Raises Corrupt or NotFound when too few fragments are left, Unavailable.
        """
        if wanted is None:
            whole = await self._read(segment, 0, segment.length)
            rows = _rows_of(segment, memoryview(whole)[: container.table_length(whole)])
            return [container.extract(whole, row) for row in rows]
        rows = [row for row in await self.table(segment) if row.at in wanted]
        return await self._read_rows(segment, rows)

    async def _read_rows(self, segment: Segment, rows: Sequence[Row]) -> list[EncryptedChunk]:
        chunks: dict[Row, EncryptedChunk] = {}

        async def read_run(run: list[Row]) -> None:
            start = run[0].at
            data = await self._read(segment, start, run[-1].at + run[-1].stored - start)
            for row in run:
                blob = memoryview(data)[row.at - start : row.at - start + row.stored]
                chunks[row] = container.chunk_from_row(row, blob)

        await run_until_error(read_run, _runs(rows), at_once=self._runs_at_once)
        return [chunks[row] for row in rows]

    async def read_intact(self, segment: Segment, wanted: Collection[int]) -> list[EncryptedChunk]:
        """Read the chunks at the offsets `wanted`, leaving out lost ones. Raises Unavailable."""
        try:
            rows = await self.table(segment)
        except (Corrupt, NotFound):
            return []
        return await self.read_intact_rows(segment, [row for row in rows if row.at in wanted])

    async def read_intact_rows(self, segment: Segment, rows: Sequence[Row]) -> list[EncryptedChunk]:
        """Like `read_intact`, for rows of a table that was read already."""
        with suppress(Corrupt, NotFound):
            return await self._read_rows(segment, rows)
        chunks: list[EncryptedChunk] = []
        for row in rows:
            with suppress(Corrupt, NotFound):
                chunks += await self._read_rows(segment, [row])
        return chunks

    async def intact_refs(self, refs: Sequence[ChunkRef]) -> list[ChunkRef]:
        """Return the references of the chunks that can be read."""
        intact = {chunk.chunk_id for chunk in await self.read_copies(refs)}
        return [ref for ref in refs if ref.chunk_id in intact]

    async def read_copies(self, refs: Iterable[ChunkRef]) -> list[EncryptedChunk]:
        """Read one intact copy of each chunk of a volume, if it has any. Raises Unavailable."""
        by_segment: dict[bytes, list[ChunkRef]] = {}
        for ref in refs:
            by_segment.setdefault(ref.segment, []).append(ref)
        chunks: dict[bytes, EncryptedChunk] = {}
        for name, copies in by_segment.items():
            segment = Segment(
                name, Profile(copies[0].data, copies[0].parity), copies[0].segment_length
            )
            wanted = {(r.chunk_id, r.key_version): r.at for r in copies if r.chunk_id not in chunks}
            try:
                read = await self.read_intact(segment, set(wanted.values())) if wanted else []
            except Newer:
                if volume_of_segment(name) == DEFAULT_VOLUME:  # else a tenant may have made it up
                    raise
                continue
            chunks |= {bytes(c.chunk_id): c for c in read if (c.chunk_id, c.key_version) in wanted}
        return list(chunks.values())

    async def table(self, segment: Segment) -> list[Row]:
        """Read a data segment's chunk table. Raises the same errors as `read`."""
        head = await self._read(segment, 0, min(HEAD_BYTES, segment.length))
        length = container.table_length(head)
        if length > len(head):
            head = await self._read(segment, 0, length)
        return _rows_of(segment, memoryview(head)[:length])

    async def _read(self, segment: Segment, at: int, length: int) -> Any:
        try:
            return await self._reader.read(segment, at, length)
        except Malformed as error:  # a fragment is shorter than the extents or the table claim
            raise Corrupt(f"segment {segment.segment_id.hex()}: {error}") from None


def _rows_of(segment: Segment, table: memoryview) -> list[Row]:
    """Decode a table, whose chunks must not leave their volume when copied. Raises Corrupt."""
    rows, volume = container.parse_table(table), volume_of_segment(segment.segment_id)
    if any(not row.stored or volume_of_key(row.key_version) != volume for row in rows):
        raise Corrupt(f"segment {segment.segment_id.hex()} lists an empty or foreign chunk")
    return rows


def _runs(rows: Iterable[Row]) -> list[list[Row]]:
    """Group the rows of a data segment's chunk table into runs of adjacent chunks."""
    runs: list[list[Row]] = []
    for row in rows:
        if not runs or runs[-1][-1].at + runs[-1][-1].stored != row.at:
            runs.append([])
        runs[-1].append(row)
    return runs
