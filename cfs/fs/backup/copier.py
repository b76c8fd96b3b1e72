"""Copies the file data of one batch of records into packs, and keeps the packs' records.

A chunk is not copied again if the pages that the batch replaces have it, or if the tree's index has
it under the same cluster segment. The cluster has already deduplicated, so this finds copies and
clones too, and unlike an index by chunk id it is updated in few places.

Every chunk is authenticated before it is written, so a backup never preserves corruption.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

import msgspec
import trio
from blake3 import blake3
from msgspec.structs import replace

from cfs.core.api.backup import inline_key
from cfs.core.api.cluster import Profile
from cfs.core.api.meta import Extent, ExtentKind
from cfs.core.data.pipeline import ChunkCipher
from cfs.core.errors import Corrupt, NotFound, Retryable
from cfs.core.ids import volume_of_key, volume_of_segment
from cfs.core.kv import prefix_end
from cfs.core.levels import Newer
from cfs.fs.backup import packs
from cfs.fs.backup.cluster import CALL_TIMEOUT_S
from cfs.fs.backup.packs import LOST, PACK, SEGMENT, UNUSED, Pack
from cfs.fs.backup.store import PACKS, Store, gather, name_of, new_id
from cfs.fs.backup.tree import Tree
from cfs.fs.data.fragments import Fragments, Segment
from cfs.net.retry import retry

PACK_BYTES = 8 << 20
PACKS_AT_ONCE = 4
RETRY_S = 1.0

_Chunk = tuple[int, bytes, int]
"""A chunk's volume, id and stored length. Clients choose the ids, so volumes can share one."""
_Chunks = list[tuple[Extent, memoryview]]
_decode_index = msgspec.msgpack.Decoder(list[tuple[bytes, int, int]]).decode


class Copier:
    """Copies the chunks of one batch."""

    def __init__(
        self, store: Store, tree: Tree, fragments: Fragments, cipher: ChunkCipher, backup: int
    ) -> None:
        self._store = store
        self._tree = tree
        self._fragments = fragments
        self._cipher = cipher
        self._backup = backup
        self._locations: dict[_Chunk, tuple[bytes, int]] = {}
        """The pack and offset of chunks."""
        self._index: dict[bytes, list[tuple[bytes, int, int]]] = defaultdict(list)
        self.written: dict[bytes, Pack] = {}

    async def copy(
        self, extents: Sequence[Extent], inline: Mapping[bytes, bytes], replaced: Iterable[Extent]
    ) -> set[bytes]:
        """Copy the chunks that the repository lacks; return the segments that were unreadable."""
        for old in filter(packs.has_data, replaced):
            self._locations[_name(old)] = old.segment, old.at
        for segment in sorted({e.segment for e in self._missing(extents) if e.segment}):
            async for page in self._tree.pages(SEGMENT + segment, prefix_end(SEGMENT + segment)):
                for key, value in page:
                    for chunk_id, stored, at in _decode_index(value):
                        self._locations.setdefault(
                            (volume_of_segment(segment), chunk_id, stored), (key[-len(LOST) :], at)
                        )
        groups: list[list[Extent]] = []
        size = PACK_BYTES
        for extent in self._missing(extents):  # in file order, which is how restores read
            if size + extent.stored > PACK_BYTES:
                groups.append([])
                size = 0
            groups[-1].append(extent)
            size += extent.stored
        await gather(lambda group: self._write_pack(group, inline), groups, PACKS_AT_ONCE)
        return {extent.segment for extent in self._missing(extents)}

    def relocated(self, extent: Extent) -> Extent:
        """Return an extent that refers to its chunk in the repository."""
        if extent.kind is ExtentKind.HOLE:
            return extent
        pack, at = self._locations.get(_name(extent), (LOST, 0))
        return replace(
            extent, kind=ExtentKind.CHUNK, segment=pack, at=at, data=0, parity=0, segment_length=0
        )

    def lacks(self, extent: Extent) -> bool:
        """Return whether an extent has data that is not in the repository."""
        return extent.kind is not ExtentKind.HOLE and _name(extent) not in self._locations

    async def records(self, references: Counter[bytes]) -> dict[bytes, bytes]:
        """Return the tree's changes for the new packs and these changes of reference counts."""
        changes = {key: msgspec.msgpack.encode(chunks) for key, chunks in self._index.items()}
        touched = {pack for pack, count in references.items() if count} | self.written.keys()
        stored = await self._tree.get(PACK + pack for pack in touched - self.written.keys())
        for pack_id in touched:
            pack = self.written.get(pack_id) or packs.decode_pack(stored[PACK + pack_id])
            pack.references += references[pack_id]
            assert pack.references >= 0
            changes[PACK + pack_id] = msgspec.msgpack.encode(pack)
            if not pack.references:  # a later batch may use it again
                changes[UNUSED + pack_id] = b"\1"
        return changes

    def _missing(self, extents: Iterable[Extent]) -> list[Extent]:
        unique = {_name(e): e for e in extents if e.kind is not ExtentKind.HOLE}
        return [extent for chunk, extent in unique.items() if chunk not in self._locations]

    async def _write_pack(self, extents: list[Extent], inline: Mapping[bytes, bytes]) -> None:
        chunks = [
            (e, memoryview(inline.get(inline_key(e.chunk_id, e.key_version), b"")))
            for e in extents
            if not e.segment
        ]
        for run in await gather(self._read, packs.runs(e for e in extents if e.segment)):
            chunks += run
        chunks, corrupt = await trio.to_thread.run_sync(self._authenticate, chunks)
        for extent in corrupt:
            chunks += await self._reconstruct(extent)
        if not chunks:
            return
        data = b"".join(blob for _, blob in chunks)
        digest = await trio.to_thread.run_sync(lambda: blake3(data).digest())
        pack_id, at = new_id(self._backup), 0
        await self._store.put(name_of(PACKS, pack_id), data)
        for extent, blob in chunks:
            self._locations[_name(extent)] = pack_id, at
            if extent.segment:
                entry = extent.chunk_id, len(blob), at
                self._index[SEGMENT + extent.segment + pack_id].append(entry)
            at += len(blob)
        segments = sorted({extent.segment for extent, _ in chunks if extent.segment})
        self.written[pack_id] = Pack(len(data), digest, segments)

    async def _read(self, run: list[Extent]) -> _Chunks:
        """Read the chunks of a run, leaving out those that no longer exist."""
        deadline = trio.current_time() + CALL_TIMEOUT_S
        try:
            data = await retry(
                lambda: self._fragments.read(_segment(run[0]), *packs.span(run)),
                pause_s=RETRY_S,
                deadline=deadline,
            )
        except NotFound:
            return []
        except Corrupt:
            if not (half := len(run) // 2):
                return []
            return await self._read(run[:half]) + await self._read(run[half:])
        return packs.slices(run, memoryview(data))

    def _authenticate(self, chunks: _Chunks) -> tuple[_Chunks, list[Extent]]:
        intact, corrupt = [], []
        for extent, blob in chunks:
            try:
                intact.append((extent, packs.authentic(self._cipher, extent, blob)))
            except Corrupt:
                corrupt.append(extent)
            except Newer:
                if not volume_of_key(extent.key_version):  # else a tenant may have made it up
                    raise
        return intact, corrupt

    async def _reconstruct(self, extent: Extent) -> _Chunks:
        """Rebuild a corrupt chunk from other fragments, if possible."""
        intact: _Chunks = []
        if extent.segment:
            others = self._fragments.alternatives(_segment(extent), extent.at, extent.stored)
            async for candidate in others:
                with suppress(Corrupt, Retryable):
                    intact = intact or self._authenticate([(extent, memoryview(candidate()))])[0]
        return intact


async def drop_unused(tree: Tree, backup: int) -> int:
    """Remove the records of packs that no extent refers to; return the packs' total size."""
    size = 0
    async for page in tree.pages(UNUSED, prefix_end(UNUSED)):
        changes = {key: b"" for key, _ in page}
        for key, value in (await tree.get(PACK + key[2:] for key, _ in page)).items():
            pack = packs.decode_pack(value)
            if not pack.references:
                size += pack.size
                changes[key] = b""
                changes |= {SEGMENT + segment + key[2:]: b"" for segment in pack.segments}
        await tree.update(changes, backup)
    return size


def _name(extent: Extent) -> _Chunk:
    return volume_of_key(extent.key_version), extent.chunk_id, extent.stored


def _segment(extent: Extent) -> Segment:
    return Segment(extent.segment, Profile(extent.data, extent.parity), extent.segment_length)
