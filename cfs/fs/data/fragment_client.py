"""Stateless, typed RPC calls to storage nodes; errors are those of `cfs.core.errors`."""

from __future__ import annotations

from collections.abc import Sequence

from cfs.core.api.methods import STORE_FIND, STORE_GET, STORE_PUBLISH, STORE_PUT, STORE_TIER_READ
from cfs.core.api.store import (
    ChunkRef,
    FindChunks,
    FindChunksReply,
    FragmentInfo,
    GetFragment,
    PublishChunks,
    PutFragment,
)
from cfs.core.api.tier import ReadTiered
from cfs.core.errors import Corrupt
from cfs.net.ports import Calls

Buffer = bytes | bytearray | memoryview


class FragmentClient:
    """Calls the fragment and dedupe index methods of storage nodes."""

    def __init__(self, pool: Calls, *, background: bool = False) -> None:
        """With `background`, reads do not count as use of the data for tiering."""
        self._background = background
        self._pool = pool

    async def put(
        self, node: int, header: PutFragment, fragment: Buffer, *, timeout_s: float
    ) -> None:
        """Store a fragment; durable on return."""
        await self._pool.call(node, STORE_PUT, header, fragment, timeout_s=timeout_s)

    async def get(
        self, node: int, segment: bytes, index: int, offset: int, length: int, *, timeout_s: float
    ) -> Buffer:
        """Read exactly `length` (more than 0) bytes of a fragment."""
        request = GetFragment(
            segment=segment, index=index, offset=offset, length=length, background=self._background
        )
        payload: Buffer
        _, payload = await self._pool.call(node, STORE_GET, request, timeout_s=timeout_s)
        if len(payload) != length:
            raise Corrupt(
                f"fragment {index} of segment {segment.hex()} on node {node}: "
                f"{len(payload)} bytes at {offset}, not {length}"
            )
        return payload

    async def get_tiered(
        self, node: int, segment: bytes, at: int, length: int, *, timeout_s: float
    ) -> Buffer:
        """Read a range of a tiered segment through a node that has one of its stubs."""
        request = ReadTiered(segment=segment, at=at, length=length, background=self._background)
        payload: Buffer
        _, payload = await self._pool.call(node, STORE_TIER_READ, request, timeout_s=timeout_s)
        if len(payload) != length:
            raise Corrupt(f"segment {segment.hex()}: {len(payload)} bytes at {at}, not {length}")
        return payload

    async def head(
        self,
        node: int,
        segment: bytes,
        index: int,
        length: int,
        *,
        timeout_s: float,
        sound: bool = False,
    ) -> tuple[FragmentInfo, Buffer]:
        """Return a fragment's header information and its first `length` bytes.

        With `sound`, a fragment with known damage or on a failed disk counts as absent.
        """
        request = GetFragment(
            segment=segment, index=index, length=length, background=self._background, sound=sound
        )
        info, payload = await self._pool.call(node, STORE_GET, request, timeout_s=timeout_s)
        assert isinstance(info, FragmentInfo)
        return info, payload

    async def find(
        self, node: int, chunk_ids: Sequence[bytes], volume: int, *, timeout_s: float
    ) -> Sequence[ChunkRef | None]:
        """Query the node's part of the dedupe index; return one result per chunk, in order."""
        request = FindChunks(chunk_ids=tuple(chunk_ids), volume=volume)
        reply, _ = await self._pool.call(node, STORE_FIND, request, timeout_s=timeout_s)
        assert isinstance(reply, FindChunksReply)
        return reply.refs

    async def publish(self, node: int, refs: Sequence[ChunkRef], *, timeout_s: float) -> None:
        """Add durable chunks to the node's part of the dedupe index."""
        await self._pool.call(
            node, STORE_PUBLISH, PublishChunks(refs=tuple(refs)), timeout_s=timeout_s
        )
