"""Moves the readable chunks of lost segments into new ones.

A segment counts as lost if any range of it has too few fragments. Nothing can rebuild those, so its
other chunks would stay without redundancy, and their files would be listed as damaged. Their
extents are switched as for compaction. The finding then covers only the chunks that are lost.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

import trio

from cfs.core.api.cluster import NodeState, Profile
from cfs.core.api.scrub import Chunk
from cfs.core.api.store import ChunkRef
from cfs.core.code import erasure
from cfs.core.data.pipeline import EncryptedChunk
from cfs.core.errors import BucketUnavailable, CfsError, Corrupt, Malformed, NotFound, Unavailable
from cfs.core.ids import ChunkId, volume_of_key, volume_of_segment
from cfs.core.meta.chunk_search import MISSING
from cfs.core.meta.queries import Reference
from cfs.core.place import classes
from cfs.fs.data.fragments import Segment
from cfs.fs.data.segment_reader import Reader, SegmentReader
from cfs.fs.membership.view import ClusterView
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
                chunks = await self.readable(row)
                refs = await self.other_copies(segment, without(row.chunks, chunks))
                await self.replace(shard, segment, chunks, refs)

    async def other_copies(self, segment: bytes, lost: Sequence[Chunk]) -> list[ChunkRef]:
        """Return the intact copies of lost chunks that the dedupe index offers.

        An outage leaves such copies, and so does a metadata restore that undoes a rescue.
        """
        ids, volume = [chunk.chunk_id for chunk in lost], volume_of_segment(segment)
        hits = await self._data.uploader.find(ids, volume, complete=False) if ids else {}
        wanted = {(chunk.chunk_id, chunk.key_version, chunk.raw) for chunk in lost}
        refs = [
            ref
            for ref in hits.values()
            if ref.segment != segment and (ref.chunk_id, ref.key_version, ref.raw) in wanted
        ]
        return await self._relocator.intact_refs(refs)

    async def readable(self, row: Reference) -> list[EncryptedChunk]:
        """Read the chunks that a shard uses, leaving out lost ones. Raises Unavailable."""
        if row.segment.startswith(MISSING):
            return []
        segment = Segment(row.segment, Profile(row.data, row.parity), row.segment_length)
        reader = SegmentReader(remains := _Remains(self._data.reader, self._view))
        try:
            rows = await reader.table(segment)
        except (Corrupt, NotFound):
            return await _read_without_table(remains, segment, row)
        wanted = {chunk.at for chunk in row.chunks}
        return await reader.read_intact_rows(segment, [r for r in rows if r.at in wanted])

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
            name = classes.name_for_copies(self._view.map, segment)
            # A dedupe hit has not been read, so it may be worse than the copy that it replaces.
            new = await self._data.uploader.pack(chunks, accept=lambda _: False, storage_class=name)
            refs = [*refs, *new]
        if refs:
            await self._relocator.switch(Copied({segment: tuple(refs)}, []), lambda _: [shard])

    def _lost(self) -> list[bytes]:
        return sorted(s for s in self.locator.damaged() if s and not s.startswith(MISSING))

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


class _Remains:
    """Reads one segment, and counts the fragments on nodes that are out as lost.

    Those nodes stay in their groups until the loss is resolved, so other readers wait for them.
    """

    def __init__(self, reader: Reader, view: ClusterView) -> None:
        self._reader = reader
        self._view = view
        self._gone: set[int] = set()
        """The fragments that are not asked for again, because each attempt can take seconds."""

    async def read(self, segment: Segment, at: int, length: int) -> Any:
        """Return a byte range of the segment. Raises NotFound, Corrupt, Unavailable."""
        pieces = erasure.locate(at, length, segment.profile, segment.length)
        if self._gone.isdisjoint(indexes := {index for index, _, _ in pieces}):
            try:
                return await self._reader.read(segment, at, length)
            except NotFound:
                self._gone |= indexes if len(indexes) == 1 else set()
            except Unavailable as error:
                out = self._positions_given_up(segment)
                if isinstance(error, BucketUnavailable) or not out:
                    raise
                if len(indexes) == 1 and (indexes <= out or segment.profile.data == 1):
                    self._gone |= indexes
        raise NotFound(f"segment {segment.segment_id.hex()} has too few fragments left")

    def _positions_given_up(self, segment: Segment) -> set[int]:
        """Return the positions of the members that are out, unless another one is down."""
        cluster_map = self._view.map
        members = cluster_map.placement[classes.group_of_segment(cluster_map, segment.segment_id)]
        states = [node.state if node else NodeState.OUT for node in map(self._view.node, members)]
        out = {at for at, state in enumerate(states) if state == NodeState.OUT}
        return set() if NodeState.DOWN in states else out


def without(
    chunks: Iterable[Chunk], found: Iterable[EncryptedChunk | ChunkRef]
) -> tuple[Chunk, ...]:
    """Return the chunks of which no copy was found."""
    have = {(bytes(copy.chunk_id), copy.key_version, copy.raw) for copy in found}
    return tuple(c for c in chunks if (c.chunk_id, c.key_version, c.raw) not in have)


async def _read_without_table(
    reader: Reader, segment: Segment, row: Reference
) -> list[EncryptedChunk]:
    """Read chunks where their extents say, as clients do, and trust the blocks' checksums."""
    chunks: list[EncryptedChunk] = []
    for chunk in row.chunks:
        is_own = volume_of_key(chunk.key_version) == volume_of_segment(row.segment)
        if not (is_own and 0 <= chunk.at < chunk.at + chunk.stored <= segment.length):
            continue  # a tenant may have made it up
        with suppress(Corrupt, Malformed, NotFound):
            blob = bytes(await reader.read(segment, chunk.at, chunk.stored))
            chunks.append(
                EncryptedChunk(ChunkId(chunk.chunk_id), chunk.key_version, chunk.raw, blob)
            )
    return chunks
