"""Fetches the chunks that a cluster has lost back from the other site or from full backups.

The root leader finds the lost chunks and switches their extents (`cfs.fs.root.sites.refetch`). It
also reads the other site. Backups are read here, because only this process may be able to reach
them: newest first, by the files that use a chunk and by the segment that it was copied from.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import msgspec

from cfs.core.api import chunks as api
from cfs.core.api import root
from cfs.core.api.meta import Extent, ExtentKind
from cfs.core.api.methods import (
    ROOT_FIND_LOST,
    ROOT_REPLACE_LOST,
    ROOT_SESSION,
    ROOT_SNAPSHOTS,
    ROOT_STATUS,
    Method,
    ReplyT,
    RequestT,
)
from cfs.core.api.scrub import Chunk
from cfs.core.api.snapshots import GetSnapshots
from cfs.core.api.store import ChunkRef
from cfs.core.data.pipeline import EncryptedChunk
from cfs.core.errors import Refused
from cfs.core.ids import ChunkId
from cfs.core.kv import prefix_end
from cfs.core.meta import keys
from cfs.core.place import classes
from cfs.fs.backup import manifest, packs
from cfs.fs.backup.contents import Contents
from cfs.fs.backup.store import Damaged, Store
from cfs.fs.backup.tree import Record
from cfs.fs.data.uploader import Uploader
from cfs.fs.node.process import Process
from cfs.net.idle_timeout import while_responsive
from cfs.net.retry import pages

LEADER_TIMEOUT_S = 120.0
"""How long the root leader may take for one page of segments, whose data may be in a bucket."""
NAMED_SEGMENTS_MAX = 32
"""The most segments whose files are named, because each may need a search of all directories."""
_decode_index = msgspec.msgpack.Decoder(list[tuple[bytes, int, int]]).decode


@dataclass(slots=True)
class Repaired:
    """The totals of a repair."""

    segments_checked: int = 0
    chunks_lost: int = 0
    chunks_repaired: int = 0
    damaged_files: list[str] = field(default_factory=list)
    """Some of the files that still have lost chunks."""


class BackupChunks:
    """Searches the backups at one destination for chunks."""

    def __init__(self, store: Store, keyring: Mapping[str, bytes], numbers: Sequence[int]) -> None:
        self._store = store
        self._keyring = keyring
        self._numbers = sorted(numbers, reverse=True)
        self._manifests: dict[int, manifest.Manifest] = {}
        self._newest: Contents | None = None

    async def fetch(self, lost: api.LostSegment) -> list[EncryptedChunk]:
        """Return authenticated copies of those lost chunks that any backup has intact."""
        wanted = {chunk.chunk_id: chunk for chunk in lost.chunks}
        found: list[EncryptedChunk] = []
        for number in self._numbers:
            with suppress(Damaged):  # an older backup may be intact
                for chunk in await _read(await self._open(number), lost, wanted):
                    found.append(chunk)
                    del wanted[chunk.chunk_id]
            if not wanted:
                break
        return found

    async def _open(self, number: int) -> Contents:
        """Open a backup. Only the newest keeps its cache, because most chunks are found there."""
        if number not in self._manifests:
            self._manifests[number] = await manifest.read(self._store, number, self._keyring)
        contents = Contents(self._store, self._manifests[number], salvage=True)
        if number != self._numbers[0]:
            return contents
        self._newest = self._newest or contents
        return self._newest


class ChunkRepair:
    """One run of `cfs admin repair`."""

    def __init__(
        self, process: Process, *, from_site: bool, backups: BackupChunks | None, deep: bool
    ) -> None:
        """Without a source, the run only reports what is lost."""
        self._process = process
        self._from_site = from_site
        self._backups = backups
        self._deep = deep
        self._uploader: Uploader | None = None
        self._named = 0
        self._result = Repaired()

    async def run(self, advance: Callable[[int], None]) -> Repaired:
        """Check all segments and repair the damaged ones; `advance` counts the checked ones."""
        status = await self._call(ROOT_STATUS, root.GetStatus())
        leader = next(node for node in status.nodes if node.node_id == status.leader)
        if leader.heartbeat is not None and leader.heartbeat.newest < api.SERVED_FROM:
            raise Refused(f"{leader.name} runs an older release: upgrade the metadata nodes")
        self._process.view.offer(status.map)
        for shard in range(status.map.shard_count):
            async for page in self._pages(shard):
                for lost in page.lost:
                    await self._repair(lost)
                self._result.segments_checked += page.checked
                advance(page.checked)
        return self._result

    def _pages(self, shard: int) -> AsyncIterator[api.LostPage]:
        async def fetch(after: bytes) -> api.LostPage:
            request = api.FindLost(shard=shard, after=after, deep=self._deep)
            return await self._call(ROOT_FIND_LOST, request)

        return pages(fetch, b"")

    async def _repair(self, lost: api.LostSegment) -> None:
        request = api.ReplaceLost(
            shard=lost.shard,
            segment=lost.segment,
            refs=await self._from_backups(lost),
            from_site=self._from_site,
            name_files=self._named < NAMED_SEGMENTS_MAX,
        )
        replaced, result = await self._call(ROOT_REPLACE_LOST, request), self._result
        self._named += bool(replaced.left)
        result.chunks_lost += replaced.chunks + replaced.left
        result.chunks_repaired += replaced.chunks
        result.damaged_files = sorted({*result.damaged_files, *replaced.paths})

    async def _from_backups(self, lost: api.LostSegment) -> tuple[ChunkRef, ...]:
        chunks = await self._backups.fetch(lost) if self._backups is not None else []
        if not chunks:
            return ()
        if self._uploader is None:
            process = self._process
            session = await self._call(ROOT_SESSION, root.NewSession(client="repair"))
            self._uploader = Uploader(
                pool=process.pool,
                cluster_map=lambda: process.view.map,
                threads=process.threads,
                cipher=None,
                session=lambda: session.session,
                refresh=process.view.refresh,
            )
        name = classes.name_for_copies(self._process.view.map, lost.segment)
        return tuple(await self._uploader.pack(chunks, accept=lambda _: False, storage_class=name))

    async def _call(self, method: Method[RequestT, ReplyT], request: RequestT) -> ReplyT:
        leader = self._process.leader
        return await while_responsive(
            lambda timeout_s: leader.call(
                method, request, timeout_s=timeout_s, attempt_s=timeout_s
            ),
            lambda: leader.call(ROOT_SNAPSHOTS, GetSnapshots(), timeout_s=LEADER_TIMEOUT_S),
        )


async def _read(
    contents: Contents, lost: api.LostSegment, wanted: Mapping[bytes, Chunk]
) -> list[EncryptedChunk]:
    """Read the intact ones of some chunks from one backup."""

    def decode(extent: Extent, blob: memoryview) -> EncryptedChunk:
        data, chunk = bytes(packs.authentic(contents.cipher, extent, blob)), wanted[extent.chunk_id]
        return EncryptedChunk(ChunkId(chunk.chunk_id), chunk.key_version, chunk.raw, data)

    extents = [extent async for extent in _copied_from(contents, lost.segment, wanted)]
    chunks = await contents.chunks(extents, decode)
    for span in lost.ranges:
        if left := wanted.keys() - chunks.keys():
            extents = [e async for e in _in_file(contents, span) if e.chunk_id in left]
            chunks |= await contents.chunks(extents, decode)
    return list(chunks.values())


async def _copied_from(
    contents: Contents, segment: bytes, wanted: Mapping[bytes, Chunk]
) -> AsyncIterator[Extent]:
    """Yield the backup's locations of the wanted chunks that it copied from a cluster segment."""
    prefix = packs.SEGMENT + segment
    async for page in contents.tree.pages(prefix, prefix_end(prefix)):
        for key, value in page:
            for chunk_id, stored, at in _decode_index(value):
                if chunk := wanted.get(chunk_id):
                    yield Extent(
                        offset=0,
                        length=chunk.raw,
                        kind=ExtentKind.CHUNK,
                        chunk_id=chunk_id,
                        raw=chunk.raw,
                        key_version=chunk.key_version,
                        segment=key[len(prefix) :],
                        at=at,
                        stored=stored,
                    )


async def _in_file(contents: Contents, span: api.FileRange) -> AsyncIterator[Extent]:
    """Yield the backup's extents in the pages of a file that overlap a range."""
    start, stop = (packs.tree_key(keys.page(span.ino, at)) for at in (0, span.stop))
    first = packs.tree_key(keys.page(span.ino, span.start))
    earlier: Record = first, b""
    async for page in contents.tree.pages(start, stop):
        for record in page:
            if record[0] >= first:
                for extent in packs.extents_of(*record):
                    yield extent
            else:
                earlier = record
    for extent in packs.extents_of(*earlier):
        yield extent
