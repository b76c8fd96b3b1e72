"""Hands the copying for re-encoding and compaction to the storage nodes (feature level 5).

    plan     the root leader chooses the new segment's id, and thereby its nodes
    build    the least busy of them reads the chunks, encodes the segment and stores its fragments
    verify   another one builds the segment too, and compares it with every stored fragment

The old segments are deleted on the strength of the result, so no single node is believed: both must
report the same chunk locations, or the same unreadable source. A failed attempt leaves an orphan
for the garbage collector, and is repeated under a new id.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

import msgspec
import trio

from cfs.core import levels
from cfs.core.api.cluster import Role
from cfs.core.api.methods import STORE_REPACK
from cfs.core.api.repack import SOURCES_MAX, Repack, Repacked, Source, Unreadable
from cfs.core.api.store import ChunkRef
from cfs.core.errors import CfsError, Unavailable
from cfs.core.ids import class_of_segment, volume_of_segment
from cfs.core.place import classes
from cfs.core.segment import container
from cfs.fs.data.uploader import Uploader
from cfs.fs.root.runtime.jobs.pace import NodePace
from cfs.net.log import LOG
from cfs.net.ports import Calls

AT_ONCE_MAX = 128
"""The most segments under construction in the cluster, which bounds the leader's memory."""
ATTEMPTS = 4
RETRY_S = 0.5
CALL_TIMEOUT_S = 60.0
LINGER_S = 0.001
"""How long dedupe entries wait for more, per storage node: publishing calls most nodes."""


@dataclass(slots=True)
class Copied:
    """The new locations of chunks by old segment, and the segments that could not be read."""

    refs: dict[bytes, tuple[ChunkRef, ...]] = field(default_factory=dict)
    unreadable: list[Unreadable] = field(default_factory=list)

    def all_refs(self) -> list[ChunkRef]:
        """Return the new locations of all chunks."""
        return [ref for refs in self.refs.values() for ref in refs]


class Dispatcher:
    """Directs the storage nodes that copy chunks into new segments."""

    def __init__(
        self, *, calls: Calls, uploader: Uploader, throttle: NodePace | None = None
    ) -> None:
        """`throttle` is the limit that all background jobs share on each node."""
        self._calls = calls
        self._uploader = uploader
        self._nodes = uploader.nodes
        self._load: Counter[int] = Counter()
        self._unpublished: list[ChunkRef] = []
        self._throttle = throttle

    @property
    def available(self) -> bool:
        """Whether all storage nodes serve `store.repack`."""
        return self._nodes.map.level >= levels.DISTRIBUTED_JOBS

    @property
    def width(self) -> int:
        """The number of concurrent copies that keeps the storage nodes busy."""
        nodes = self._nodes
        live = sum(n.role == Role.STORAGE and nodes.live(n.node_id) for n in nodes.map.nodes)
        return max(1, min(live, AT_ONCE_MAX))

    async def copy(
        self, sources: Sequence[Source], pace: NodePace, into: str | None = None
    ) -> Copied:
        """Store the chunks of `sources` durably in new segments. Raises Unavailable, NoSpace.

        They stay in their volumes, and in their storage classes unless `into` names another.
        """
        groups: dict[tuple[str, int], list[Source]] = {}
        for source in sources:
            name = classes.of_segment(self._nodes.map, source.segment).name
            group = name if into is None else into, volume_of_segment(source.segment)
            groups.setdefault(group, []).append(source)
        copied = Copied()
        for (name, _), of_group in groups.items():
            await self._copy(of_group, name, pace, copied)
        await self._publish(copied.all_refs())
        return copied

    async def _publish(self, refs: list[ChunkRef]) -> None:
        """Add chunks to the dedupe index, together with those of concurrent copies."""
        batch = self._unpublished
        is_first = not batch
        batch += refs
        if is_first and refs:
            try:
                await trio.sleep(LINGER_S * self.width)
            finally:
                self._unpublished = []
            await self._uploader.dedupe.publish(batch)

    async def _copy(
        self, sources: Sequence[Source], into: str, pace: NodePace, copied: Copied
    ) -> None:
        while sources:
            length = container.built_length(0, sum(source.size for source in sources))
            fits = len(sources) <= SOURCES_MAX and length <= container.SEGMENT_BYTES_MAX
            reply = await self._build(sources, into, length, pace) if fits else None
            if reply is not None and reply.refs:
                copied.refs.update(zip((s.segment for s in sources), reply.refs, strict=True))
                return
            if reply is not None and reply.unreadable:
                copied.unreadable += reply.unreadable
                sources = [s for s in sources if s.segment not in _unreadable(reply)]
            elif half := len(sources) // 2:
                await self._copy(sources[:half], into, pace, copied)
                sources = sources[half:]
            else:
                error = "its chunks do not fit into a segment: run cfs admin scrub --deep"
                copied.unreadable.append(Unreadable(segment=sources[0].segment, error=error))
                return

    async def _build(
        self, sources: Sequence[Source], into: str, length: int, pace: NodePace
    ) -> Repacked:
        """Build one segment remotely, trying other nodes after a failure."""
        reason = "too few storage nodes are in service"
        volume = volume_of_segment(sources[0].segment)
        for attempt in range(ATTEMPTS):
            await trio.sleep(attempt * RETRY_S)
            if (plan := self._uploader.sender.plan(length, into, volume)) is None:
                continue
            request = Repack(
                sources=tuple(sources),
                segment=plan.segment,
                profile=plan.profile,
                nodes=plan.nodes,
                epoch=plan.epoch,
            )
            try:
                return await self._attempt(request, pace)
            except Unavailable as error:
                reason = str(error)
                LOG.info("repack_failed", segment=plan.segment.hex(), error=reason)
        raise Unavailable(f"a new segment cannot be written now: {reason}")

    async def _attempt(self, request: Repack, pace: NodePace) -> Repacked:
        """Return the outcome on which the builder and the verifier agree. Raises Unavailable."""
        builder = min(request.nodes, key=self._load.__getitem__)
        built = await self._call(builder, request, pace)
        if full := [node for node in request.nodes if node in built.full]:
            for node in full:
                self._nodes.full(node, class_of_segment(request.segment))
            raise Unavailable(f"{self._name(full[0])} has no free space")
        if others := [node for node in request.nodes if node != builder]:  # none under 1+0
            verifier = min(others, key=self._load.__getitem__)
            check = await self._call(verifier, msgspec.structs.replace(request, verify=True), pace)
            if _outcome(check) != _outcome(built):
                raise Unavailable(f"{self._name(builder)} and {self._name(verifier)} disagree")
        if not _answers(request, built):
            raise Unavailable(f"{self._name(builder)} reported on other segments than requested")
        return built

    async def _call(self, node: int, request: Repack, pace: NodePace) -> Repacked:
        moved = 2 * sum(source.size for source in request.sources)  # the old and the new segment
        self._load[node] += 1
        try:
            await pace(node, moved)
            if self._throttle is not None:
                await self._throttle(node, moved)
            reply, _ = await self._calls.call(node, STORE_REPACK, request, timeout_s=CALL_TIMEOUT_S)
        except CfsError as error:
            raise Unavailable(f"{self._name(node)}: {error}") from error
        finally:
            self._load[node] -= 1
        assert isinstance(reply, Repacked)
        return reply

    def _name(self, node_id: int) -> str:
        node = self._nodes.map.node(node_id)
        return f"node {node_id}" if node is None else node.name


def _answers(request: Repack, reply: Repacked) -> bool:
    """Return whether a reply names only the request's sources and its new segment."""
    sizes = [source.size for source in request.sources]
    profile, length = request.profile, container.built_length(0, sum(sizes))
    copied = [sum(ref.stored + container.ROW_BYTES for ref in refs) for refs in reply.refs]
    targets = {(r.segment, r.data, r.parity, r.segment_length) for refs in reply.refs for r in refs}
    return (
        copied in ([], sizes)
        and targets <= {(request.segment, profile.data, profile.parity, length)}
        and _unreadable(reply).keys() <= {source.segment for source in request.sources}
    )


def _unreadable(reply: Repacked) -> dict[bytes, bool]:
    return {source.segment: source.bucket_down for source in reply.unreadable}


def _outcome(reply: Repacked) -> object:
    return reply.refs, _unreadable(reply), reply.too_many_chunks
