"""A storage node's part in re-encoding and compaction: copies chunks into a new segment.

The node handles only ciphertext, keeps no state and decides nothing. The root leader names the
chunks, the new segment and its nodes, and alone updates the metadata.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from itertools import islice

import trio

from cfs.core.api.cluster import ClusterMap
from cfs.core.api.methods import STORE_REPACK
from cfs.core.api.repack import SOURCES_MAX, Repack, Repacked, Unreadable
from cfs.core.api.store import PutFragment
from cfs.core.data.pipeline import EncryptedChunk
from cfs.core.errors import Corrupt, Malformed, NoSpace
from cfs.core.ids import volume_of_segment
from cfs.core.segment import container
from cfs.fs.data.fragment_client import FragmentClient
from cfs.fs.data.fragments import Fragments, ReadCounters
from cfs.fs.data.missing import MissingReporter
from cfs.fs.data.nodes import Nodes
from cfs.fs.data.segment_reader import SegmentReader
from cfs.fs.data.sender import Encoded, encode, refs_of
from cfs.net.handlers import Context, Handler, handles
from cfs.net.ports import Calls, Threads
from cfs.net.tasks import run_all

AT_ONCE = 2
"""The number of segments that a node builds at the same time, each in about 20 MB."""
FRAGMENT_TIMEOUT_S = 10.0
_MISMATCH = "its table does not match the extents that refer to it: run cfs admin scrub --deep"


class Repacker:
    """The handler of `store.repack`."""

    def __init__(
        self,
        *,
        calls: Calls,
        cluster_map: Callable[[], ClusterMap],
        refresh: Callable[[], Awaitable[object]],
        threads: Threads,
        missing: MissingReporter | None = None,
    ) -> None:
        self.handlers: Mapping[str, Handler] = handles(STORE_REPACK, self._handle)
        self._client = FragmentClient(calls)
        fragments = Fragments(
            client=self._client,
            nodes=Nodes(cluster_map),
            refresh=refresh,
            counters=ReadCounters(),
            missing=missing,
        )
        self._reader = SegmentReader(fragments)
        self._threads = threads
        self._slots = trio.CapacityLimiter(AT_ONCE)

    async def _handle(self, _context: Context, request: Repack, _payload: object) -> Repacked:
        sources = request.sources
        if (
            not 0 < len(sources) <= SOURCES_MAX
            or min(source.size for source in sources) <= 0
            or container.built_length(0, sum(s.size for s in sources)) > container.SEGMENT_BYTES_MAX
            or len(request.nodes) != request.profile.total
            or {volume_of_segment(s.segment) for s in sources}
            != {volume_of_segment(request.segment)}
        ):
            raise Malformed("the segment to build has invalid parameters")
        async with self._slots:
            return await self._repack(request)

    async def _repack(self, request: Repack) -> Repacked:
        read, unreadable = await self._reader.read_sources(request.sources)
        unreadable += [
            Unreadable(segment=source.segment, error=_MISMATCH)
            for source in request.sources
            if source.segment in read and _size_of(read[source.segment]) != source.size
        ]
        if unreadable:
            return Repacked(unreadable=tuple(unreadable))
        chunks = [chunk for of_source in read.values() for chunk in of_source]
        if len(chunks) > container.CHUNK_COUNT_MAX:
            return Repacked(too_many_chunks=True)
        encoded = await self._threads.run(encode, chunks, request.profile)
        if request.verify:
            await self._compare(request, encoded)
        elif full := await self._store(request, encoded):
            return Repacked(full=full)
        refs = iter(refs_of(request.segment, request.profile, chunks))
        return Repacked(refs=tuple(tuple(islice(refs, len(c))) for c in read.values()))

    async def _store(self, request: Repack, encoded: Encoded) -> tuple[int, ...]:
        """Store all fragments; return the nodes that have no space for theirs."""
        full: list[int] = []

        async def put(index: int) -> None:
            header = PutFragment(
                segment=request.segment,
                index=index,
                data=request.profile.data,
                parity=request.profile.parity,
                segment_length=encoded.length,
                repair=True,
                raw_bytes=sum(row.raw for row in encoded.rows),
                sealed_bytes=sum(row.stored for row in encoded.rows),
                epoch=request.epoch,
            )
            node, fragment = request.nodes[index], encoded.fragments[index]
            try:
                await self._client.put(node, header, fragment, timeout_s=FRAGMENT_TIMEOUT_S)
            except NoSpace:
                full.append(node)

        await run_all(put, range(len(request.nodes)))
        return tuple(full)

    async def _compare(self, request: Repack, encoded: Encoded) -> None:
        """Raise Corrupt or NotFound unless every destination holds exactly its fragment."""

        async def compare(index: int) -> None:
            node, fragment = request.nodes[index], bytes(encoded.fragments[index])
            info, stored = await self._client.head(
                node, request.segment, index, len(fragment), timeout_s=FRAGMENT_TIMEOUT_S
            )
            expected = request.profile.data, request.profile.parity, encoded.length, len(fragment)
            actual = info.data, info.parity, info.segment_length, info.length
            if actual != expected or bytes(stored) != fragment:
                raise Corrupt(f"fragment {index} on node {node} differs from its sources")

        await run_all(compare, range(len(request.nodes)))


def _size_of(chunks: Sequence[EncryptedChunk]) -> int:
    return sum(len(chunk.blob) + container.ROW_BYTES for chunk in chunks)
