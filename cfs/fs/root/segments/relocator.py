"""Copies chunks into new data segments, and updates all file extents that refer to them.

Segments are immutable. Re-encoding one (`rewriter`) or dropping its dead chunks (`compactor`) takes
three steps, provided here: read the encrypted chunks, store them in new segments, and switch the
references through the shards' logs. The old segment is then garbage.

Only ciphertext moves, so no key is needed. A crash between any two steps loses nothing. Chunks that
are stored but not yet referenced are found through the dedupe index or become garbage, and a retry
completes a switch that reached only some shards.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from cfs.core.api.store import ChunkRef
from cfs.core.data.pipeline import EncryptedChunk
from cfs.core.errors import Condemned, Unavailable
from cfs.core.ids import ShardId, group_of
from cfs.core.meta import commands as shard_commands
from cfs.core.meta import results
from cfs.core.segment import container
from cfs.core.segment.container import Row
from cfs.fs.data.fragments import Segment
from cfs.fs.root.segments.sweep import Shards
from cfs.net.tasks import run_all

COMMAND_S = 15.0
HEAD_BYTES = 16 << 10
"""Size of the first read of a data segment's chunk table; enough for 300 chunks."""


class Reader(Protocol):
    """Reads segments; implemented by `cfs.fs.data.fragments.Fragments`."""

    async def read(self, segment: Segment, at: int, length: int) -> Any:
        """Return a byte range of a data segment."""
        ...


class Packs(Protocol):
    """Stores chunks in segments; implemented by `cfs.fs.data.uploader.Uploader`."""

    async def pack(
        self,
        sealed: Sequence[EncryptedChunk],
        *,
        avoid: Collection[bytes] = (),
        accept: Callable[[ChunkRef], bool] = ...,
    ) -> list[ChunkRef]:
        """Store encrypted chunks durably and return their locations."""
        ...

    async def find(self, chunk_ids: Sequence[bytes]) -> dict[bytes, ChunkRef]:
        """Look up chunks in the dedupe index. The result is only a hint."""
        ...

    def forget(self, segments: Iterable[bytes]) -> None:
        """Exclude these data segments from all later deduplication lookups."""
        ...


class DataPath(NamedTuple):
    """The components with which this process reads and writes data on the storage nodes.

    `ready` waits until it may write.
    """

    reader: Reader
    uploader: Packs
    ready: Callable[[], Awaitable[None]]


class Relocator:
    """Moves encrypted chunks to new segments and updates the references to them."""

    def __init__(self, *, shards: Shards, data: DataPath) -> None:
        self._shards = shards
        self._reader, self._uploader, self.ready = data

    async def read(
        self, segment: Segment, wanted: Collection[int] | None = None
    ) -> list[EncryptedChunk]:
        """Read all chunks of a data segment, or those that start at the offsets `wanted`.

        Raises Corrupt or NotFound when too few fragments are left, Unavailable.
        """
        if wanted is None:
            whole = await self._reader.read(segment, 0, segment.length)
            rows = container.parse_table(memoryview(whole)[: container.table_length(whole)])
            return [container.extract(whole, row) for row in rows]
        chunks: list[EncryptedChunk] = []
        for run in _runs([row for row in await self.table(segment) if row.at in wanted]):
            start = run[0].at
            data = await self._reader.read(segment, start, run[-1].at + run[-1].stored - start)
            blobs = memoryview(data)
            chunks += [
                container.chunk_from_row(row, blobs[row.at - start : row.at - start + row.stored])
                for row in run
            ]
        return chunks

    async def table(self, segment: Segment) -> list[Row]:
        """Read a data segment's chunk table. Raises the same errors as `read`."""
        head = await self._reader.read(segment, 0, min(HEAD_BYTES, segment.length))
        length = container.table_length(head)
        if length > len(head):
            head = await self._reader.read(segment, 0, length)
        return container.parse_table(memoryview(head)[:length])

    async def store(
        self, chunks: Mapping[bytes, Sequence[EncryptedChunk]], accept: Callable[[ChunkRef], bool]
    ) -> list[ChunkRef]:
        """Store the chunks of some segments durably elsewhere; return their new locations.

        An existing copy outside these segments is reused if `accept` approves it.
        """
        sealed = [chunk for of_segment in chunks.values() for chunk in of_segment]
        return await self._uploader.pack(sealed, avoid=frozenset(chunks), accept=accept)

    async def switch(
        self, chunks: Mapping[bytes, Sequence[EncryptedChunk]], refs: Iterable[ChunkRef],
        shards: Callable[[bytes], Iterable[int]],
    ) -> None:  # fmt: skip
        """Update the file extents in the metadata shards to the new locations of copied chunks.

        Raises a shard's error, or Unavailable if a new segment was collected meanwhile.
        """
        by_id = {bytes(ref.chunk_id): ref for ref in refs}
        for segment, of_segment in chunks.items():
            new = tuple(dict.fromkeys(by_id[chunk.chunk_id] for chunk in of_segment))
            try:
                await self.refer(segment, new, shards(segment))
            except Condemned as error:
                self._uploader.forget(error.detail.get("segments", ()))
                raise Unavailable("a new segment was collected meanwhile: retrying") from error

    async def refer(
        self, segment: bytes, refs: tuple[ChunkRef, ...], shards: Iterable[int]
    ) -> None:
        """Update the file extents that refer to one data segment to its chunks' new locations.

        Raises a shard's error.

        Condemned names the segments that a shard may not refer to.
        """

        async def switch(shard: int) -> None:
            group, after = group_of(ShardId(shard)), b""
            while True:
                command = shard_commands.Relocate(segment=segment, refs=refs, after=after)
                result = await self._shards.command(group, command, timeout_s=COMMAND_S)
                assert isinstance(result, results.Relocated)
                after = result.after
                if not after:
                    return

        await run_all(switch, shards)


def _runs(rows: Iterable[Row]) -> list[list[Row]]:
    """Group the rows of a data segment's chunk table into runs of adjacent chunks."""
    runs: list[list[Row]] = []
    for row in rows:
        if not runs or runs[-1][-1].at + runs[-1][-1].stored != row.at:
            runs.append([])
        runs[-1].append(row)
    return runs
