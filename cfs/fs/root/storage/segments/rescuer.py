"""The worker that moves the readable chunks of lost segments into new ones.

A segment counts as lost if any range of it has too few fragments. Nothing can rebuild those, so its
other chunks would stay without redundancy, and their files would be listed as damaged. Their
extents are switched as for compaction. The finding then covers only the chunks that are lost.
"""

from __future__ import annotations

import math

import trio

from cfs.core.api.cluster import Profile
from cfs.core.code import erasure
from cfs.core.data.pipeline import EncryptedChunk
from cfs.core.errors import CfsError, Corrupt, Malformed, NotFound
from cfs.core.ids import ChunkId, segment_before, volume_of_key, volume_of_segment
from cfs.core.meta.chunk_search import MISSING
from cfs.core.meta.queries import Reference
from cfs.core.place import classes
from cfs.fs.data.fragments import Segment
from cfs.fs.root.cluster.health.shortfalls import read_shortfalls
from cfs.fs.root.runtime.runtime import Runtime
from cfs.fs.root.storage.segments.dispatcher import Copied
from cfs.fs.root.storage.segments.locator import Locator
from cfs.fs.root.storage.segments.relocator import DataPath, Relocator
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

POLL_S = 5.0
RETRY_S = 60.0


class Rescuer:
    """Rescues each lost segment once in a term of the root leader."""

    def __init__(self, runtime: Runtime, *, locator: Locator, data: DataPath) -> None:
        self.worker = Worker("rescue")
        self._replica = runtime.replica
        self._view = runtime.view
        self._locator = locator
        self._data = data
        self._relocator = Relocator(shards=runtime.shards, data=data)
        self._due_at: dict[bytes, float] = {}

    async def run(self) -> None:
        """Follow the findings until cancelled."""
        self._due_at = {}
        await run_periodically(
            self._poll,
            POLL_S,
            rests=lambda: not self._lost(),
            worker=self.worker,
            failure_event="root_worker_failed",
        )

    def _lost(self) -> list[bytes]:
        known = read_shortfalls(self._replica.state)
        return sorted(s for s in {*known.lost, *known.accepted} if s and not s.startswith(MISSING))

    async def _poll(self) -> None:
        self._due_at = {segment: self._due_at.get(segment, 0.0) for segment in self._lost()}
        failure: CfsError | None = None
        for segment in [s for s, at in self._due_at.items() if at <= trio.current_time()]:
            try:
                for shard in range(self._view.map.shard_count):
                    await self._rescue(shard, segment)
                self._due_at[segment] = math.inf
            except CfsError as error:
                self._due_at[segment], failure = trio.current_time() + RETRY_S, error
        if failure is not None:
            raise failure

    async def _rescue(self, shard: int, segment: bytes) -> None:
        rows = await self._locator.page(shard, segment_before(segment), 1)
        if not rows or rows[0].segment != segment or not (chunks := await self._read(rows[0])):
            return
        await self._data.ready()
        storage_class = classes.of_segment(self._view.map, segment).name
        refs = await self._data.uploader.pack(
            chunks, avoid=self._due_at.keys(), storage_class=storage_class
        )
        await self._relocator.switch(Copied({segment: tuple(refs)}, []), lambda _: [shard])

    async def _read(self, row: Reference) -> list[EncryptedChunk]:
        segment = Segment(row.segment, Profile(row.data, row.parity), row.segment_length)
        try:
            await self._relocator.table(segment)
        except (Corrupt, NotFound):
            return await self._read_without_table(segment, row)
        return await self._relocator.read_intact(segment, {chunk.at for chunk in row.chunks})

    async def _read_without_table(self, segment: Segment, row: Reference) -> list[EncryptedChunk]:
        """Read chunks where their extents say, as clients do, and trust the blocks' checksums."""
        chunks: list[EncryptedChunk] = []
        gone: set[int] = set()
        for chunk in row.chunks:
            is_own = volume_of_key(chunk.key_version) == volume_of_segment(row.segment)
            if not (is_own and 0 <= chunk.at < chunk.at + chunk.stored <= segment.length):
                continue  # a tenant may have made it up
            pieces = erasure.locate(chunk.at, chunk.stored, segment.profile, segment.length)
            if not gone.isdisjoint(indexes := {index for index, _, _ in pieces}):
                continue
            try:
                blob = bytes(await self._data.reader.read(segment, chunk.at, chunk.stored))
            except (Corrupt, Malformed):
                continue
            except NotFound:
                gone |= indexes if len(indexes) == 1 else set()
                continue
            chunks.append(
                EncryptedChunk(ChunkId(chunk.chunk_id), chunk.key_version, chunk.raw, blob)
            )
        return chunks
