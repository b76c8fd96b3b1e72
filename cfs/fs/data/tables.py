"""Checks dedupe references against the chunk tables of their segments.

An index entry is only a claim by the client that published it and the one storage node that holds
it. A false entry would make an acknowledged write refer to data that does not exist. So a reference
is accepted only if the segment's own table, read from a node that holds the start of the segment,
lists the chunk at that position. A table that cannot be read in time is a miss, which only costs
space.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection

import trio

from cfs.core.api.cluster import Profile
from cfs.core.api.store import ChunkRef
from cfs.core.code import erasure
from cfs.core.errors import CfsError, Corrupt, NotFound
from cfs.core.segment import container
from cfs.fs.data.fragment_client import Buffer, FragmentClient
from cfs.fs.data.nodes import Nodes
from cfs.net.caches import cache_limit
from cfs.net.tasks import open_tasks

CACHED_MAX = cache_limit(1024)
"""Maximum cached chunk tables of data segments, at one hash per chunk: a few MiB."""
HEAD_BYTES = 4096
"""Bytes first read from a data segment to get its table of chunks; enough for 78 chunks."""
READ_TIMEOUT_S = 2.0
"""Timeout for reading chunk tables of data segments, long enough for a busy machine."""
CONCURRENCY = 16


class Tables:
    """Reads and caches the chunk tables of stored segments."""

    def __init__(self, client: FragmentClient, nodes: Nodes) -> None:
        self._client = client
        self._nodes = nodes
        self._cache: OrderedDict[tuple[bytes, int, int, int], frozenset[int]] = OrderedDict()

    async def confirmed(self, refs: Collection[ChunkRef]) -> list[ChunkRef]:
        """Return the chunk locations that the stored data segments' own chunk tables confirm."""
        unknown = {_cache_key(ref): ref for ref in refs if _cache_key(ref) not in self._cache}
        if unknown:
            limiter = trio.CapacityLimiter(CONCURRENCY)
            with trio.move_on_after(READ_TIMEOUT_S):
                async with open_tasks() as nursery:
                    for ref in unknown.values():
                        nursery.start_soon(self._load, ref, limiter)
        valid = [ref for ref in refs if _row(ref) in self._cache.get(_cache_key(ref), ())]
        while len(self._cache) > CACHED_MAX:
            self._cache.popitem(last=False)
        return valid

    async def _load(self, ref: ChunkRef, limiter: trio.CapacityLimiter) -> None:
        async with limiter:
            for node in self._nodes.candidates(ref.segment):
                try:
                    head = await self._head(node, ref)
                    rows = container.parse_table(memoryview(head))
                except NotFound:
                    continue  # this node holds another fragment, or none
                except CfsError:
                    return
                self._cache[_cache_key(ref)] = frozenset(
                    hash((r.chunk_id, r.at, r.stored, r.raw, r.key_version)) for r in rows
                )
                return

    async def _head(self, node: int, ref: ChunkRef) -> Buffer:
        """Read a data segment from its beginning to the end of its chunk table."""
        if (
            ref.data < 1
            or ref.parity < 0
            or not 0 < ref.segment_length <= container.SEGMENT_BYTES_MAX
        ):
            raise Corrupt("the chunk reference has an invalid segment profile or length")
        longest = erasure.fragment_length(ref.segment_length, Profile(ref.data, ref.parity))
        index = 0 if ref.data > 1 else -1
        length = min(HEAD_BYTES, longest)
        while True:
            info, head = await self._client.head(
                node, ref.segment, index, length, timeout_s=READ_TIMEOUT_S
            )
            if (info.data, info.parity, info.segment_length) != (
                ref.data,
                ref.parity,
                ref.segment_length,
            ):
                raise Corrupt("the segment's profile or length does not match the chunk reference")
            needed = container.table_length(memoryview(head))
            if needed <= length:
                return head
            if needed > longest:
                raise Corrupt("the segment's chunk table is longer than its first fragment")
            length = needed


def _cache_key(ref: ChunkRef) -> tuple[bytes, int, int, int]:
    return ref.segment, ref.data, ref.parity, ref.segment_length


def _row(ref: ChunkRef) -> int:
    return hash((ref.chunk_id, ref.at, ref.stored, ref.raw, ref.key_version))
