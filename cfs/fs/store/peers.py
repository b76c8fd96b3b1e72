"""Reads and writes whole fragments on any storage node, for scrub and repair.

Stateless. Local fragments go through the same handlers, without a connection.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Any

import trio

from cfs.core.api.cluster import ClusterMap, NodeState, Profile, Role
from cfs.core.api.methods import (
    STORE_FORGET,
    STORE_GET,
    STORE_PUT,
    STORE_TIER_RESTORE,
    Method,
    ReplyT,
    RequestT,
)
from cfs.core.api.scrub import ForgetEntries
from cfs.core.api.store import GetFragment, PutFragment
from cfs.core.api.tier import Restore
from cfs.core.code import erasure
from cfs.core.errors import CfsError, Corrupt, DeadlineExceeded, NotFound, Tiered, Unavailable
from cfs.core.place import stacking
from cfs.core.place.classes import group_of_segment
from cfs.core.segment.stub import Stub
from cfs.fs.store.salvage import Location, damaged_among, salvage
from cfs.net.handlers import Handler
from cfs.net.ports import Calls

CALL_TIMEOUT_S = 10.0
_SERVING = (NodeState.IN, NodeState.DRAINING)

Buffer = bytes | bytearray | memoryview


class Peers:
    """Access to the fragments of all storage nodes, including this one."""

    def __init__(
        self,
        *,
        node_id: int,
        calls: Calls,
        cluster_map: Callable[[], ClusterMap],
        handlers: Mapping[str, Handler],
    ) -> None:
        self.node_id = node_id
        self._calls = calls
        self._map = cluster_map
        self._handlers = handlers
        self.download: Callable[[bytes, Stub], Awaitable[bytes]] = _no_tier
        """Reads a whole segment from the tier's bucket. Raises NotFound, Corrupt, Unavailable."""

    def name_of(self, node: int) -> str:
        """Return a node's name for use in messages."""
        record = self._map().node(node)
        return record.name if record is not None else f"node {node}"

    def members(self, segment: bytes) -> tuple[int, ...]:
        """Return the nodes that should hold a segment's fragments, in fragment order."""
        cluster_map = self._map()
        if not cluster_map.placement:
            return ()
        return cluster_map.placement[group_of_segment(cluster_map, segment)]

    def serving(self) -> list[int]:
        """Return the storage nodes that are in service or draining."""
        return [
            n.node_id for n in self._map().nodes if n.role == Role.STORAGE and n.state in _SERVING
        ]

    async def get(self, node: int, segment: bytes, index: int) -> bytes:
        """Read a whole fragment from a node; an `index` of -1 accepts any of the segment.

        Raises NotFound, Corrupt, Unavailable.
        """
        request = GetFragment(segment=segment, index=index)
        _, payload = await self._call(node, STORE_GET, request)
        return bytes(payload)

    async def get_range(self, segment: bytes, location: Location, at: int, length: int) -> Buffer:
        """Read a part of a fragment. Raises NotFound, Corrupt, Unavailable."""
        request = GetFragment(segment=segment, index=location[1], offset=at, length=length)
        return bytes((await self._call(location[0], STORE_GET, request))[1])

    async def put(self, node: int, request: PutFragment, payload: Buffer) -> None:
        """Store a fragment; durable on return."""
        await self._call(node, STORE_PUT, request, payload)

    async def restore(self, node: int, request: Restore, payload: Buffer) -> None:
        """Replace another node's stub with its fragment; durable on return."""
        await self._call(node, STORE_TIER_RESTORE, request, payload)

    async def forget_entries(self, segment: bytes) -> None:
        """Drop a data segment's dedupe entries on every node, skipping nodes that fail."""
        for node in self.serving():
            try:
                await self._call(node, STORE_FORGET, ForgetEntries(segments=(segment,)))
            except CfsError:
                continue

    async def rebuild(
        self, segment: bytes, index: int, profile: Profile, segment_length: int
    ) -> bytes:
        """Reconstruct this node's fragment from the segment's other ones, and its good blocks.

        Raises Unavailable (nodes did not answer), NotFound or Corrupt (too few good ones are left).
        """
        failed: dict[Location, CfsError] = {}
        length = erasure.fragment_length(segment_length, profile)
        fragments = await self._others(segment, index, profile, length, failed)
        if profile.data == 1 and fragments:
            return bytes(fragments.popitem()[1])
        if len(fragments) >= profile.data:
            return erasure.reconstruct(index, fragments, profile)
        if (stub := stub_among(failed.values())) is not None:
            return bytes(erasure.encode(await self.download(segment, stub), profile)[index])
        damaged = [(self.node_id, index), *damaged_among(failed)]
        read = partial(self.get_range, segment)
        if salvaged := await salvage(read, fragments, damaged, profile, segment_length):
            return bytes(salvaged[index])
        raise worst(
            failed.values(), f"{len(fragments)} of the {profile.data} fragments needed are good"
        )

    async def _others(
        self,
        segment: bytes,
        index: int,
        profile: Profile,
        length: int,
        failed: dict[Location, CfsError],
    ) -> dict[int, Buffer]:
        """Read as many other whole fragments as a rebuild needs, or all that can be read."""
        fragments: dict[int, Buffer] = {}
        others = [n for n in self.serving() if n != self.node_id]
        stacks = list(stacking.depths([self.members(segment)]))
        wanted = [i for i in range(profile.total) if i != index]
        if profile.data == 1:  # any copy will do, but a node with a stack may offer a damaged one
            wanted = [-1, *wanted] if stacks else [-1]
        for other in wanted:
            nodes = others if other < 0 or self.node_id not in stacks else self.serving()
            for node in self._likely(segment, other, nodes):
                try:
                    fragment = await self.get(node, segment, other)
                except CfsError as error:
                    failed[node, other] = error
                    continue
                if len(fragment) == length:
                    fragments[other] = fragment
                    break
            if len(fragments) >= profile.data:
                break
        return fragments

    def _likely(self, segment: bytes, index: int, others: Iterable[int]) -> list[int]:
        """Return the nodes that may hold a fragment, the most likely first."""
        members = self.members(segment)
        first = members[index] if 0 <= index < len(members) else 0
        return sorted(others, key=lambda n: (n != first, n not in members, n))

    async def _call(
        self, node: int, method: Method[RequestT, ReplyT], request: RequestT, payload: Buffer = b""
    ) -> tuple[ReplyT, Any]:
        if node != self.node_id:
            return await self._calls.call(node, method, request, payload, timeout_s=CALL_TIMEOUT_S)
        with trio.move_on_after(CALL_TIMEOUT_S):
            answer = self._handlers[method](None, request, payload)  # type: ignore[arg-type]
            if inspect.isawaitable(answer):
                answer = await answer
            return answer if isinstance(answer, tuple) else (answer, b"")
        raise DeadlineExceeded(f"{method}: this node's own disks did not answer in time")


def stub_among(failed: Iterable[CfsError]) -> Stub | None:
    """Return a stub that a node has sent instead of its fragment, if there is one."""
    stubs = (error.detail.get("stub") for error in failed if isinstance(error, Tiered))
    return next((Stub.decode(stub) for stub in stubs if isinstance(stub, bytes)), None)


def worst(failed: Iterable[CfsError], message: str) -> CfsError:
    """Combine fragment read errors into one, preferring a transient error."""
    failed = list(failed)
    for error in failed:
        if not isinstance(error, Corrupt | NotFound):
            return Unavailable(f"{message}, and other nodes could not be reached: {error}")
    for error in failed:
        if isinstance(error, Corrupt):
            return Corrupt(f"{message}: {error}")
    return NotFound(message)


async def _no_tier(segment: bytes, _stub: Stub) -> bytes:
    raise Unavailable(f"segment {segment.hex()} is tiered, and this node cannot read the bucket")
