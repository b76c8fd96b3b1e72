"""Best-effort client of the dedupe index.

The index is queried before a chunk is encrypted and updated once the chunk is durable. It is
sharded by chunk id: the owner is the first live member of the placement group of the id's first 16
bytes. A failed or slow call is a miss, and its node is skipped for a few seconds. A miss costs
space, never correctness. Each volume has its own entries.

A hit is used only after verification (`references`), and the commit may still reject it. When the
shard returns Condemned, the caller passes the segments to `forget`, and they are never offered
again.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterable, Mapping, Sequence

import msgspec
import trio

from cfs.core import levels
from cfs.core.api.store import CHUNKS_MAX, ChunkRef
from cfs.core.data.encryption import index_fits
from cfs.core.errors import CfsError
from cfs.core.ids import chunk_key, first_key_version, volume_of_key, volume_of_segment
from cfs.core.place import classes
from cfs.fs.data.fragment_client import FragmentClient
from cfs.fs.data.holders import Holders
from cfs.fs.data.nodes import Nodes
from cfs.fs.data.references import References
from cfs.net.caches import cache_limit
from cfs.net.tasks import open_tasks

RECENT_MAX = cache_limit(16384)
"""Maximum cached references to chunks that this process wrote; about 6 MiB."""
RECENT_S = 2.0
"""How long writes deduplicate against a just-written chunk without querying the dedupe index.

This covers the time until it is published. A longer time would hide that the index has stopped
offering a segment, as it does `collector.GRACE_S` before a collection round.
"""
FORGOTTEN_MAX = 65536
TIMEOUT_S = 2.0
"""Timeout of a call to the index, long enough for a busy machine or a distant node.

A timeout ends deduplication for `MUTE_S`, and the copies that are stored meanwhile remain. A hung
node delays a write for longer in any case.
"""
MUTE_S = 5.0
_UNKNOWN: tuple[None, float] = None, 0.0


class Dedupe:
    """Looks up, caches and publishes chunk references for deduplication."""

    def __init__(self, client: FragmentClient, nodes: Nodes, references: References) -> None:
        self._client = client
        self._nodes = nodes
        self._references = references
        self._holders = Holders(client, nodes)
        self._recent: OrderedDict[bytes, tuple[ChunkRef, float]] = OrderedDict()
        self._forgotten: OrderedDict[bytes, None] = OrderedDict()
        self._mute_until: dict[int, float] = {}
        self.lookups = 0
        self.hits = 0
        self.failures = 0

    async def find(
        self, chunk_ids: Sequence[bytes], avoid: Collection[bytes] = (), volume: int = 0
    ) -> dict[bytes, ChunkRef]:
        """Return the locations of those chunks that a volume has already, for deduplication.

        Segments in `avoid` are ignored.
        """
        hits: dict[bytes, ChunkRef] = {}
        queries: dict[int, list[bytes]] = {}
        self.lookups += len(chunk_ids)
        oldest = trio.current_time() - RECENT_S
        while self._recent and next(iter(self._recent.values()))[1] < oldest:
            self._recent.popitem(last=False)
        version = first_key_version(volume)
        for chunk_id, owner in zip(chunk_ids, self._owners(chunk_ids), strict=True):
            ref, _ = self._recent.get(chunk_key(chunk_id, version), _UNKNOWN)
            if ref is not None and ref.segment not in avoid:
                hits[chunk_id] = ref
            elif owner is not None:
                queries.setdefault(owner, []).append(chunk_id)
        if len(queries) == 1:
            [(node, ids)] = queries.items()
            await self._query(node, ids, volume, avoid, hits)
        elif queries:
            async with open_tasks() as nursery:
                for node, ids in queries.items():
                    nursery.start_soon(self._query, node, ids, volume, avoid, hits)
        self.hits += len(hits)
        return hits

    async def safe(
        self, hits: Mapping[bytes, ChunkRef], storage_class: str
    ) -> dict[bytes, ChunkRef]:
        """Return the hits that are as safe as a new copy in a storage class would be."""
        fitting = {c: ref for c, ref in hits.items() if self._protects(ref, storage_class)}
        return await self.complete(fitting)

    async def complete(self, hits: Mapping[bytes, ChunkRef]) -> dict[bytes, ChunkRef]:
        """Return the hits whose segments have all their fragments."""
        doubtful = {c: ref for c, ref in hits.items() if not self._is_recent(ref)}
        complete = await self._holders.complete(doubtful.values())
        return {c: ref for c, ref in hits.items() if c not in doubtful or ref.segment in complete}

    def _is_recent(self, ref: ChunkRef) -> bool:
        recent, _ = self._recent.get(chunk_key(ref.chunk_id, ref.key_version), _UNKNOWN)
        return recent is not None and recent.segment == ref.segment

    def _protects(self, ref: ChunkRef, storage_class: str) -> bool:
        """Return whether a stored chunk is in a storage class, or in a stronger one."""
        cluster_map = self._nodes.map
        if not cluster_map.classes:
            return True
        held = classes.of_segment(cluster_map, ref.segment)
        wanted = classes.by_name(cluster_map, storage_class)
        return held == wanted or (classes.is_stronger(held, wanted) and not held.closed)

    def remember(self, refs: Iterable[ChunkRef]) -> None:
        """Cache references to chunks that have just become durable."""
        now = trio.current_time()
        for ref in refs:
            if ref.segment not in self._forgotten:
                key = chunk_key(ref.chunk_id, ref.key_version)
                self._recent[key] = ref, now
                self._recent.move_to_end(key)
        while len(self._recent) > RECENT_MAX:
            self._recent.popitem(last=False)

    def forget(self, segments: Iterable[bytes]) -> None:
        """Stop deduplicating against segments that garbage collection is about to delete."""
        condemned = set(segments)
        for segment in condemned:
            self._forgotten[segment] = None
        while len(self._forgotten) > FORGOTTEN_MAX:
            self._forgotten.popitem(last=False)
        for key in [key for key, (ref, _) in self._recent.items() if ref.segment in condemned]:
            del self._recent[key]

    async def publish(self, refs: Sequence[ChunkRef]) -> None:
        """Add durable chunks to the dedupe index, ignoring failures."""
        owners = self._owners([ref.chunk_id for ref in refs])
        by_node: dict[int, list[ChunkRef]] = {}
        for ref, owner in zip(self._references.prove(refs), owners, strict=True):
            if owner is not None:
                by_node.setdefault(owner, []).append(ref)
        async with open_tasks() as nursery:
            for node, batch in by_node.items():
                nursery.start_soon(self._publish_to, node, batch)

    async def _query(
        self,
        node: int,
        ids: list[bytes],
        volume: int,
        avoid: Collection[bytes],
        hits: dict[bytes, ChunkRef],
    ) -> None:
        try:
            for start in range(0, len(ids), CHUNKS_MAX):
                part = ids[start : start + CHUNKS_MAX]
                refs = await self._client.find(node, part, volume, timeout_s=TIMEOUT_S)
                offered = [
                    ref
                    for chunk_id, ref in zip(part, refs, strict=False)
                    if ref is not None
                    and ref.chunk_id == chunk_id
                    and volume_of_key(ref.key_version) == volume_of_segment(ref.segment) == volume
                    and ref.segment not in avoid
                    and ref.segment not in self._forgotten
                ]
                if offered:
                    verified, republish = await self._references.verify(offered)
                    hits.update({ref.chunk_id: self._for_commit(ref) for ref in verified})
                    if republish:
                        await self._publish_to(node, republish)
        except CfsError:
            self._mute(node)

    async def _publish_to(self, node: int, batch: Sequence[ChunkRef]) -> None:
        try:
            for start in range(0, len(batch), CHUNKS_MAX):
                await self._client.publish(
                    node, batch[start : start + CHUNKS_MAX], timeout_s=TIMEOUT_S
                )
        except CfsError:
            self._mute(node)

    def _owners(self, chunk_ids: Sequence[bytes]) -> list[int | None]:
        """Return each chunk's index node, or None if that is unavailable."""
        members = self._nodes.index_members(chunk_ids)
        owners = {nodes: self._first_live(nodes) for nodes in set(members)}
        return [owners[nodes] for nodes in members]

    def _first_live(self, members: Sequence[int]) -> int | None:
        for node in members:
            if self._nodes.live(node):
                until = self._mute_until.get(node)
                return None if until is not None and trio.current_time() < until else node
        return None

    def _mute(self, node: int) -> None:
        self.failures += 1
        self._mute_until[node] = trio.current_time() + MUTE_S

    def _for_commit(self, ref: ChunkRef) -> ChunkRef:
        """Strip the MAC from a verified entry, and a frame index that a shard would refuse."""
        allowed = self._nodes.map.level >= levels.FRAMES
        frames = ref.frames if allowed and index_fits(ref.frames, ref.raw, ref.stored) else b""
        return msgspec.structs.replace(ref, proof=b"", frames=frames)
