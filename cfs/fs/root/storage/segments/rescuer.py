"""Moves the readable chunks of lost segments into new ones.

A segment counts as lost if any range of it has too few fragments. Nothing can rebuild those, so its
other chunks would stay without redundancy, and their files would be listed as damaged. Their
extents are switched as for compaction. The finding then covers only the chunks that are lost.
"""

from __future__ import annotations

from collections.abc import Sequence

import trio

from cfs.core.api.cluster import Profile
from cfs.core.api.store import ChunkRef
from cfs.core.code import erasure
from cfs.core.data.pipeline import EncryptedChunk
from cfs.core.errors import CfsError, Corrupt, Malformed, NotFound
from cfs.core.ids import ChunkId, volume_of_key, volume_of_segment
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
RECHECK_S = 3600.0
"""The time until a segment is read again, because a returning disk may supply more of it."""


class Rescuer:
    """Rescues the segments that the findings list as lost, and others on request."""

    def __init__(self, runtime: Runtime, data: DataPath) -> None:
        self.worker = Worker("rescue")
        self.locator = Locator(
            replica=runtime.replica, view=runtime.view, shards=runtime.shards, calls=runtime.calls
        )
        self._replica = runtime.replica
        self._view = runtime.view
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

    async def rescue(self, segment: bytes) -> None:
        """Move the chunks of a segment that are readable and in use. Raises CfsError."""
        for shard in range(self._view.map.shard_count):
            if row := await self.locator.reference(shard, segment):
                await self.replace(shard, segment, await self.readable(row))

    async def readable(self, row: Reference) -> list[EncryptedChunk]:
        """Read the chunks that a shard uses, leaving out lost ones. Raises Unavailable."""
        if row.segment.startswith(MISSING):
            return []
        segment = Segment(row.segment, Profile(row.data, row.parity), row.segment_length)
        try:
            rows = await self._relocator.table(segment)
        except (Corrupt, NotFound):
            return await self._read_without_table(segment, row)
        wanted = {chunk.at for chunk in row.chunks}
        return await self._relocator.read_intact_rows(segment, [r for r in rows if r.at in wanted])

    async def replace(
        self,
        shard: int,
        segment: bytes,
        chunks: Sequence[EncryptedChunk],
        refs: Sequence[ChunkRef] = (),
    ) -> None:
        """Store chunks in a segment's class, and point its extents at them and at `refs`."""
        if chunks:
            await self._data.ready()
            avoid = {segment, *self._lost(), *self.locator.damaged()}
            held = classes.of_segment(self._view.map, segment)
            name = "" if segment.startswith(MISSING) else held.name
            refs = [*refs, *await self._data.uploader.pack(chunks, avoid=avoid, storage_class=name)]
        if refs:
            await self._relocator.switch(Copied({segment: tuple(refs)}, []), lambda _: [shard])

    def _lost(self) -> list[bytes]:
        known = read_shortfalls(self._replica.state)
        return sorted(s for s in {*known.lost, *known.accepted} if s and not s.startswith(MISSING))

    async def _poll(self) -> None:
        self._due_at = {segment: self._due_at.get(segment, 0.0) for segment in self._lost()}
        failure: CfsError | None = None
        for segment in [s for s, at in self._due_at.items() if at <= trio.current_time()]:
            try:
                await self.rescue(segment)
                self._due_at[segment] = trio.current_time() + RECHECK_S
            except CfsError as error:
                self._due_at[segment], failure = trio.current_time() + RETRY_S, error
        if failure is not None:
            raise failure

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
