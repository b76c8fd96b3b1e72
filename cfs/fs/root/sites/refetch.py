"""Replaces chunks that this site cannot read with intact copies.

It serves `cfs admin repair`, and a secondary's retries for data that the primary could not supply.
The copies go into new segments, and the extents are switched as for compaction, so files, their
times and their snapshots do not change. Every step can be repeated.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from cfs.core.api import chunks as api
from cfs.core.api.cluster import Profile
from cfs.core.api.methods import SITE_COPIES, SITE_STATE
from cfs.core.api.scrub import Chunk, Finding
from cfs.core.api.site import GetSite
from cfs.core.data.pipeline import EncryptedChunk
from cfs.core.errors import CfsError, Corrupt, NotFound, Refused
from cfs.core.ids import ChunkId
from cfs.core.meta.queries import Reference
from cfs.core.root import commands
from cfs.fs.data.fragments import Segment
from cfs.fs.data.segment_reader import Reader, SegmentReader
from cfs.fs.root.runtime.runtime import Runtime
from cfs.fs.root.sites.link import Connect, Link
from cfs.fs.root.storage.segments.rescuer import Rescuer, without
from cfs.net.handlers import Context, Handler
from cfs.net.idle_timeout import while_responsive
from cfs.net.tasks import run_until_error

SEGMENTS_AT_ONCE = 8
PAGE_SEGMENTS = 32
PATHS_MAX = 8


class Refetcher:
    """Finds lost chunks and replaces them, on the root leader."""

    def __init__(
        self, runtime: Runtime, *, rescuer: Rescuer, reader: Reader, connect: Connect
    ) -> None:
        self._replica = runtime.replica
        self._rescuer = rescuer
        self._locator = rescuer.locator
        self._reader = reader
        self._local = SegmentReader(reader)
        self._connect = connect
        self._paths_of = runtime.paths.names
        self.handlers: Mapping[str, Handler] = {
            "root.find_lost": self._find_lost,
            "root.replace_lost": self._replace_lost,
            "site.users": self._users,
            "site.copies": self._copies,
        }

    async def refetch(self, link: Link, remote: SegmentReader, shard: int, row: Reference) -> int:
        """Fetch the chunks of a segment that was never received; return how many remain missing."""
        chunks = await self._fetch(link, remote, shard, row.segment, row.chunks, everywhere=False)
        await self._rescuer.replace(shard, row.segment, chunks)
        return len(without(row.chunks, chunks))

    async def _users(self, _context: Context, request: api.FindUsers, _payload: Any) -> api.Users:
        self._replica.require()
        return api.Users(ranges=await self._locator.users(request.segments))

    async def _copies(
        self, _context: Context, request: api.FindCopies, _payload: Any
    ) -> api.Copies:
        self._replica.require()
        return await self._locator.copies(request)

    async def _find_lost(
        self, _context: Context, request: api.FindLost, _payload: Any
    ) -> api.LostPage:
        shard = self._require_shard(request.shard)
        rows = await self._locator.page(shard, request.after, PAGE_SEGMENTS)
        sound = set() if request.deep else await self._locator.sound(row.segment for row in rows)
        lost: dict[bytes, api.LostSegment] = {}

        async def check(row: Reference) -> None:
            if row.segment in sound and await self._responds(row):
                return
            if chunks := without(row.chunks, await self._rescuer.readable(row)):
                ranges = await self._locator.users([row.segment], [shard])
                lost[row.segment] = api.LostSegment(
                    shard=shard, segment=row.segment, chunks=chunks, ranges=ranges
                )

        await run_until_error(check, rows, at_once=SEGMENTS_AT_ONCE)
        after = rows[-1].segment if len(rows) == PAGE_SEGMENTS else b""
        return api.LostPage(
            lost=tuple(lost[s] for s in sorted(lost)), checked=len(rows), after=after
        )

    async def _replace_lost(
        self, _context: Context, request: api.ReplaceLost, _payload: Any
    ) -> api.Replaced:
        shard, segment = self._require_shard(request.shard), request.segment
        row = await self._locator.reference(shard, segment)
        if row is None:  # its files have changed meanwhile
            return api.Replaced(chunks=0, left=0)
        intact = await self._rescuer.readable(row)
        lost = without(row.chunks, intact)
        wanted = {chunk.chunk_id for chunk in lost}
        offered = [ref for ref in request.refs if ref.chunk_id in wanted]
        refs = await self._local.intact_refs(offered)
        refs += await self._rescuer.other_copies(segment, without(lost, refs))
        left = without(lost, refs)
        if request.from_site and left:
            fetched = await self._from_site(shard, segment, left)
            intact, left = intact + fetched, without(left, fetched)
        if len(left) < len(lost):
            await self._rescuer.replace(shard, segment, intact, refs)
        users = await self._locator.users([segment])
        if not users and segment in self._locator.damaged():
            await self._close_finding(segment)
        inos = (
            sorted({span.ino for span in users})[:PATHS_MAX] if left and request.name_files else []
        )
        paths = tuple((await self._paths_of(inos)).values())
        return api.Replaced(chunks=len(lost) - len(left), left=len(left), paths=paths)

    def _require_shard(self, shard: int) -> int:
        self._replica.require()
        if not 0 <= shard < self._replica.cluster().shard_count:
            raise NotFound(f"there is no shard {shard}")
        return shard

    async def _responds(self, row: Reference) -> bool:
        """Return whether the first and the last bytes of a segment can be read."""
        try:
            await self._local.table(_segment(row))
            await self._reader.read(_segment(row), row.segment_length - 1, 1)
        except (Corrupt, NotFound):
            return False
        return True

    async def _from_site(
        self, shard: int, segment: bytes, lost: Sequence[Chunk]
    ) -> list[EncryptedChunk]:
        async with self._connect() as link:
            peer = await link.call(SITE_STATE, GetSite())
            if not peer.finds_chunks:
                raise Refused(f"{peer.name} runs an older release: upgrade its metadata nodes")
            remote = SegmentReader(link.fragments)
            chunks = await self._fetch(link, remote, shard, segment, lost, everywhere=False)
            if left := without(lost, chunks):
                chunks += await self._fetch(link, remote, shard, segment, left, everywhere=True)
            return chunks

    async def _fetch(
        self,
        link: Link,
        remote: SegmentReader,
        shard: int,
        segment: bytes,
        lost: Sequence[Chunk],
        *,
        everywhere: bool,
    ) -> list[EncryptedChunk]:
        request = api.FindCopies(
            chunk_ids=tuple(chunk.chunk_id for chunk in lost),
            ranges=await self._locator.users([segment], [shard]),
            everywhere=everywhere,
        )
        copies = await while_responsive(
            lambda timeout_s: link.call(SITE_COPIES, request, timeout_s=timeout_s),
            lambda: link.call(SITE_STATE, GetSite()),
        )
        wanted = {(chunk.chunk_id, chunk.key_version) for chunk in lost}
        refs = [ref for ref in copies.refs if (ref.chunk_id, ref.key_version) in wanted]
        return [*map(encrypted, copies.inline), *await remote.read_copies(refs)]

    async def _close_finding(self, segment: bytes) -> None:
        finding = Finding(
            kind="stripe",
            key=f"stripe {segment.hex()}",
            where="",
            segment=segment,
            detail="the data of this lost segment was fetched back",
            repaired=True,
        )
        command = commands.NoteFindings(findings=(finding,), now_ms=self._replica.now_ms())
        with suppress(CfsError):  # the next scrub closes it too
            await self._replica.propose(command)


def encrypted(chunk: api.InlineChunk) -> EncryptedChunk:
    """Return an inline chunk in the form in which chunks are packed."""
    return EncryptedChunk(ChunkId(chunk.chunk_id), chunk.key_version, chunk.raw, chunk.blob)


def _segment(row: Reference) -> Segment:
    return Segment(row.segment, Profile(row.data, row.parity), row.segment_length)
