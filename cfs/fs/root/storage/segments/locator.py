"""Finds this site's copies of chunks, including those that the dedupe index does not offer."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from contextlib import suppress
from typing import TypeVar

import msgspec

from cfs.core.api.chunks import Copies, FileRange, FindCopies, InlineChunk, Users
from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.methods import META_INTERNAL, STORE_TIER_LOCATE, Internal
from cfs.core.api.store import ChunkRef
from cfs.core.api.tier import Locate
from cfs.core.errors import CfsError, Malformed
from cfs.core.ids import Ino, ShardId, group_of, segment_before, shard_of
from cfs.core.meta import chunk_search, queries
from cfs.core.meta.chunk_search import MISSING, RANGES_MAX, ChunksFound
from cfs.core.root import findings
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Shards
from cfs.net.ports import Calls
from cfs.net.tasks import run_all

_T = TypeVar("_T")

CALL_TIMEOUT_S = 15.0
SEGMENTS_PER_CALL = 512


class Locator:
    """Searches the shards' extents on the root leader."""

    def __init__(
        self, *, replica: RootReplica, view: ClusterView, shards: Shards, calls: Calls
    ) -> None:
        self._replica = replica
        self._view = view
        self._shards = shards
        self._calls = calls

    async def near(
        self, ranges: Iterable[FileRange], chunk_ids: Collection[bytes], *, inline: bool = False
    ) -> ChunksFound:
        """Look for chunks in some file ranges; with `inline`, also among the inline chunks.

        A shard that an older release leads finds nothing, and counts every range as filled.
        """
        by_shard: dict[ShardId, list[FileRange]] = {}
        for span in sorted(set(ranges)):
            if (shard := shard_of(Ino(span.ino))) < self._view.map.shard_count:
                by_shard.setdefault(shard, []).append(span)
        refs: dict[ChunkRef, None] = {}
        blobs: list[InlineChunk] = []
        filled: list[FileRange] = []
        for shard, spans in by_shard.items():
            for at in range(0, len(spans), RANGES_MAX):
                query = chunk_search.ChunksIn(
                    ranges=tuple(spans[at : at + RANGES_MAX]),
                    inline=tuple(chunk_ids) if inline else (),
                )
                try:
                    found = await self._ask(shard, query, ChunksFound)
                except Malformed:
                    found = ChunksFound(refs=(), inline=(), filled=query.ranges)
                refs |= {ref: None for ref in found.refs if ref.chunk_id in chunk_ids}
                blobs += found.inline
                filled += found.filled
        return ChunksFound(refs=tuple(refs), inline=tuple(blobs), filled=tuple(filled))

    async def everywhere(self, chunk_ids: Collection[bytes]) -> list[ChunkRef]:
        """Look for chunks in the extents of all files, which takes as long as a scan of them."""
        return [
            ChunkRef(
                segment=row.segment,
                data=row.data,
                parity=row.parity,
                segment_length=row.segment_length,
                **msgspec.structs.asdict(chunk),
            )
            for shard in range(self._view.map.shard_count if chunk_ids else 0)
            async for row in self.references(shard)
            for chunk in row.chunks
            if chunk.chunk_id in chunk_ids
        ]

    async def copies(self, request: FindCopies) -> Copies:
        """Answer the other site's search for chunks that it lacks."""
        wanted = set(request.chunk_ids)
        found = await self.near(request.ranges, wanted, inline=True)
        refs = [ref for ref in found.refs if not ref.segment.startswith(MISSING)]
        if request.everywhere:
            refs += await self.everywhere(wanted)
        return Copies(refs=tuple(refs), inline=found.inline)

    async def users(
        self, segments: Sequence[bytes], shards: Iterable[int] | None = None
    ) -> tuple[FileRange, ...]:
        """Return some of the file ranges that refer to each segment, by default in all shards."""
        ranges: list[FileRange] = []
        query = chunk_search.UsersOf(segments=tuple(segments))
        for shard in range(self._view.map.shard_count) if shards is None else shards:
            with suppress(Malformed):  # an older release leads the shard
                ranges += (await self._ask(shard, query, Users)).ranges
        return tuple(ranges)

    async def page(
        self, shard: int, after: bytes, limit: int = queries.REFERENCES_MAX
    ) -> tuple[queries.Reference, ...]:
        """Return the next segments that a shard refers to, with the chunks in use."""
        query = queries.Referred(limit=limit, after=after)
        return (await self._ask(shard, query, queries.References)).references

    async def reference(self, shard: int, segment: bytes) -> queries.Reference | None:
        """Return the chunks of a segment that a shard uses, or None if it uses none."""
        rows = await self.page(shard, segment_before(segment), 1)
        return rows[0] if rows and rows[0].segment == segment else None

    async def references(self, shard: int, after: bytes = b"") -> AsyncIterator[queries.Reference]:
        """Yield the segments that a shard refers to, in order."""
        while True:
            rows = await self.page(shard, after)
            for row in rows:
                yield row
            if len(rows) < queries.REFERENCES_MAX:
                return
            after = rows[-1].segment

    async def sound(self, segments: Iterable[bytes]) -> set[bytes]:
        """Return the segments that have a stub or enough fragments, and no finding of loss.

        Nothing is read, so this costs no request to the tier's bucket.
        """
        names = sorted(set(segments) - self.damaged())
        needed: dict[bytes, int] = {}
        held: dict[bytes, set[int]] = {}

        async def ask(node: int) -> None:
            with suppress(CfsError):  # its fragments do not count
                for at in range(0, len(names), SEGMENTS_PER_CALL):
                    request = Locate(segments=tuple(names[at : at + SEGMENTS_PER_CALL]))
                    reply, _ = await self._calls.call(
                        node, STORE_TIER_LOCATE, request, timeout_s=CALL_TIMEOUT_S
                    )
                    for row in reply.rows:
                        needed[row.segment] = row.profile.data
                        indexes = range(row.profile.data) if row.tiered else (row.index,)
                        held.setdefault(row.segment, set()).update(indexes)

        serving = (NodeState.IN, NodeState.DRAINING)
        nodes = self._view.map.nodes
        await run_all(
            ask, [n.node_id for n in nodes if n.role == Role.STORAGE and n.state in serving]
        )
        return {segment for segment, indexes in held.items() if len(indexes) >= needed[segment]}

    def damaged(self) -> set[bytes]:
        """Return the segments that a scrub or the tier has reported as lost, even if accepted."""
        standing = (findings.FindingState.OPEN, findings.FindingState.ACCEPTED)
        return {
            finding.segment
            for finding in findings.read_findings(self._replica.state)
            if finding.kind == "stripe" and finding.state in standing
        }

    async def _ask(self, shard: int, query: queries.Query, answer: type[_T]) -> _T:
        group = group_of(ShardId(shard))
        request = Internal(group=group, command=queries.encode(query), read=True)
        reply = await self._shards.call(group, META_INTERNAL, request, timeout_s=CALL_TIMEOUT_S)
        return msgspec.msgpack.decode(reply.result, type=answer)
