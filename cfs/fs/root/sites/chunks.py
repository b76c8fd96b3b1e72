"""Copies chunks from the primary site, and points the replicated extents at the local copies.

Ciphertext is copied unchanged, because both sites have the same volume keys. New segments use this
site's erasure profile and placement, in the storage class with the same name as at the primary.

A chunk that this site has is not transferred. The dedupe index knows most of them. Tiered chunks
are found in the same file here, or in the files that share their segment at the primary.

A replica never gets worse. A chunk that the primary cannot supply is searched for in all files
here. If this site lacks it too, its extents are marked as missing (`missing`), unless they would
replace readable data: then the recovery point is not published.

A tenant can commit extents that name nothing, or another volume's chunk ids. So each volume is
copied separately, and only the default one can hold back a recovery point for long. The others rely
on the local snapshot that `missing` takes.

The primary may be far away, so many reads are in flight, also while earlier chunks are stored.
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import trio
from msgspec.structs import replace

from cfs.core.api.chunks import FileRange
from cfs.core.api.meta import Extent, ExtentKind
from cfs.core.api.store import ChunkRef
from cfs.core.data.pipeline import EncryptedChunk
from cfs.core.errors import Corrupt
from cfs.core.ids import DEFAULT_VOLUME, in_volume, volume_of_key
from cfs.core.meta import keys, pages
from cfs.core.meta.chunk_search import MISSING, ref_of
from cfs.core.meta.records import since_of
from cfs.core.meta.secondary import ABSENT
from cfs.core.segment.container import SEGMENT_BYTES_MAX, built_length
from cfs.fs.data.budget import Budget
from cfs.fs.data.fragments import Segment
from cfs.fs.data.segment_reader import Reader, SegmentReader
from cfs.fs.root.sites.refetch import encrypted
from cfs.fs.root.storage.segments.locator import Locator
from cfs.fs.root.storage.segments.relocator import Packs
from cfs.net.tasks import run_until_error

WINDOW_BYTES = 12 << 20
"""Maximum bytes requested from the primary and not yet received: 150 MB/s at 80 ms.

It is below `outbox.QUEUE_BYTES_MAX`, at which a storage node would drop a slow connection.
"""
READS_MAX = 96
"""Maximum concurrent reads at the primary, however small."""
HELD_BYTES = 32 << 20
"""Maximum bytes of ciphertext that are being fetched or stored."""
REFS_MAX = 1 << 16
"""Maximum cached chunk locations of a shard; the local dedupe index has the others."""
STAGE_BYTES = 256 << 10
"""The maximum bytes of metadata from the primary site in one entry of a shard's Raft log."""
DELAYS_MAX = 3
"""The passes that may wait for a newer page in a volume other than the default one."""
_PAGES = (b"e", b"he")

Records = list[tuple[bytes, bytes]]


class Metered:
    """Reads stored data from the remote site under the replication rate limit and window.

    `spend` counts the bytes, and waits for the rate limit.
    """

    def __init__(self, reader: Reader, spend: Callable[[int], Awaitable[None]]) -> None:
        self._reader = reader
        self._spend = spend
        self._window = Budget(WINDOW_BYTES)

    async def read(self, segment: Segment, at: int, length: int) -> Any:
        """Read a byte range of a data segment under the rate limit."""
        async with self._window.taken(max(length, WINDOW_BYTES // READS_MAX)):
            await self._spend(length)
            return await self._reader.read(segment, at, length)


class Transfers:
    """The memory limit and the chunks in transit, which the shards of a replication pass share.

    `records` and `carried` (bytes) count what has arrived.
    """

    def __init__(self) -> None:
        self.memory = Budget(HELD_BYTES)
        self.carried = self.records = 0
        self._claims: dict[trio.Event, set[tuple[int, bytes]]] = {}

    @asynccontextmanager
    async def claimed(self, volume: int, chunk_ids: Iterable[bytes]) -> AsyncIterator[None]:
        """Wait until no other shard is copying one of these chunks, so that each travels once."""
        ours = {(volume, chunk_id) for chunk_id in chunk_ids}
        while busy := [done for done, held in self._claims.items() if not held.isdisjoint(ours)]:
            await busy[0].wait()
        self._claims[done := trio.Event()] = ours
        try:
            yield
        finally:
            del self._claims[done]
            done.set()


@dataclass(slots=True)
class Losses:
    """The knowledge about lost data that the passes towards one recovery point have gathered."""

    pages: set[bytes] = field(default_factory=set)
    """Keys of the pages that did not change although their data is gone: it is not garbage."""
    segments: dict[bytes, int] = field(default_factory=dict)
    """The pass that first failed to read each segment of the primary. No later one sees garbage."""
    searched: dict[int, dict[bytes, ChunkRef | None]] = field(default_factory=dict)
    """The results of searching all files here, by volume and chunk id."""
    delays: int = 0
    """The passes that ended without some data."""
    marked: bool = False
    """Whether staged extents were newly marked as missing."""


@dataclass(slots=True)
class _Known:
    """The knowledge of one pass about the chunks of one volume."""

    volume: int
    refs: dict[bytes, ChunkRef] = field(default_factory=dict)
    gone: set[bytes] = field(default_factory=set)
    missing: set[bytes] = field(default_factory=set)
    """The chunks that are already marked as missing here."""

    def unresolved(self, extents: Iterable[Extent]) -> list[Extent]:
        return [t for t in extents if t.kind is ExtentKind.CHUNK and t.chunk_id not in self.refs]

    def newly_lost(self, page: Iterable[Extent]) -> list[Extent]:
        return [t for t in self.unresolved(page) if t.chunk_id not in self.missing]


class Chunks:
    """Copies the file data chunks of one shard from the primary site during one replication pass.

    The primary keeps collecting garbage, so chunks of a recovery point can disappear before they
    are copied. In that case their page has changed, and it arrives with the next recovery point.
    """

    def __init__(
        self,
        remote: SegmentReader,
        uploader: Packs,
        *,
        locator: Locator,
        users: Callable[[Sequence[bytes]], Awaitable[Sequence[FileRange]]],
        losses: Losses,
        transfers: Transfers,
        number: int,
        class_of: Callable[[bytes], str],
    ) -> None:
        """`users` returns the file ranges that refer to segments of the primary.

        `number` identifies the pass, and `class_of` names the storage class of such a segment.
        """
        self._remote = remote
        self._uploader = uploader
        self._locator = locator
        self._users = users
        self._losses = losses
        self._transfers = transfers
        self._number = number
        self._class_of = class_of
        self._volumes: dict[int, _Known] = {}
        self._condemned: set[bytes] = set()
        self.lacking: set[bytes] = set()
        """Keys of the extent lists that replication skipped because their data no longer exists."""

    async def settle(self, records: Records) -> Records:
        """Copy the chunks of replicated extents to this site, and point the extents at the copies.

        The chunks are durable on return. Returns the updated records, without the pages in
        `lacking`. Raises Corrupt if lost data would replace readable data.
        """
        if sum(len(known.refs) for known in self._volumes.values()) > REFS_MAX:
            for known in self._volumes.values():
                known.refs.clear()
        volumes: dict[int, dict[bytes, list[Extent]]] = {}
        for key, value in records:
            if value and key.startswith(_PAGES):
                page: list[Extent] = []
                pages.decode_into(page, keys.page_position(key)[1], value)
                volume = max((volume_of_key(t.key_version) for t in page), default=DEFAULT_VOLUME)
                volumes.setdefault(volume, {})[key] = page
        moved: dict[bytes, list[Extent]] = {}
        lacking: set[bytes] = set()
        for volume, extents in volumes.items():
            known = self._volumes.setdefault(volume, _Known(volume))
            lacking |= await self._settle(known, extents)
            moved |= {key: [self._moved(known, t) for t in page] for key, page in extents.items()}
        self.lacking |= lacking
        self._transfers.records += len(records)
        return [
            (key, pages.encode(moved[key], since_of(value))) if key in moved else (key, value)
            for key, value in records
            if key not in lacking
        ]

    def forget(self, segments: Iterable[bytes]) -> None:
        """Drop references to local segments being collected, so their chunks are stored again."""
        self._condemned.update(segments)
        self._uploader.forget(self._condemned)
        for known in self._volumes.values():
            known.refs = {c: r for c, r in known.refs.items() if r.segment not in self._condemned}
        self._losses.searched.clear()

    async def _settle(self, known: _Known, extents: Mapping[bytes, Sequence[Extent]]) -> set[bytes]:
        """Copy the chunks of one volume's pages; return the pages that must wait for newer ones."""
        wanted = {t.chunk_id: t for page in extents.values() for t in known.unresolved(page)}
        async with self._transfers.claimed(known.volume, wanted):
            await self._copy(known, extents, wanted)
        lost = {key: gone for key, page in extents.items() if (gone := known.newly_lost(page))}
        lacking = {key for key, gone in lost.items() if not self._is_confirmed(key, gone)}
        if known.volume != DEFAULT_VOLUME and self._losses.delays >= DELAYS_MAX:
            lacking.clear()
        await self._salvage(known, {key: gone for key, gone in lost.items() if key not in lacking})
        return lacking

    def _moved(self, known: _Known, extent: Extent) -> Extent:
        if extent.kind is not ExtentKind.CHUNK:
            return extent
        ref = known.refs.get(extent.chunk_id)
        if ref is None:  # each pass has its own ids, because shards refuse collected ones forever
            suffix = hashlib.blake2b(extent.segment + keys.u64(self._number), digest_size=8)
            return replace(extent, segment=in_volume(MISSING + suffix.digest(), known.volume))
        return replace(
            extent,
            segment=ref.segment,
            data=ref.data,
            parity=ref.parity,
            segment_length=ref.segment_length,
            at=ref.at,
            stored=ref.stored,
            frames=ref.frames,
        )

    def _is_confirmed(self, key: bytes, gone: Iterable[Extent]) -> bool:
        """Return whether a page's unreadable data is lost, and was not just collected."""
        seen = [self._losses.segments.setdefault(t.segment, self._number) for t in gone]
        return key in self._losses.pages or self._number not in seen

    async def _copy(
        self,
        known: _Known,
        extents: Mapping[bytes, Sequence[Extent]],
        wanted: Mapping[bytes, Extent],
    ) -> None:
        indexed = await self._uploader.find(list(wanted), known.volume)
        known.refs |= {c: ref for c, ref in indexed.items() if self._fits(ref, wanted[c])}
        own = [
            _range(key, rest) for key, page in extents.items() if (rest := known.unresolved(page))
        ]
        doubtful = await self._reuse(known, own, wanted)
        if segments := sorted({t.segment for t in known.unresolved(wanted.values())}):
            searched = {span.ino for span in own}
            sharing = [span for span in await self._users(segments) if span.ino not in searched]
            doubtful += await self._reuse(known, sharing, wanted)
        await self._transfer(known, known.unresolved(wanted.values()))
        for ref in doubtful:  # the primary cannot supply a better copy
            known.refs.setdefault(ref.chunk_id, ref)

    async def _reuse(
        self, known: _Known, ranges: Sequence[FileRange], wanted: Mapping[bytes, Extent]
    ) -> list[ChunkRef]:
        """Use the sound copies of chunks in some file ranges here; return the other copies."""
        if not ranges:
            return []
        found = (await self._locator.near(ranges, wanted.keys() - known.refs.keys())).refs
        known.missing.update(ref.chunk_id for ref in found if ref.segment.startswith(MISSING))
        refs = [ref for ref in found if self._fits(ref, wanted[ref.chunk_id])]
        sound = await self._locator.sound(ref.segment for ref in refs) if refs else set()
        known.refs |= {ref.chunk_id: ref for ref in refs if ref.segment in sound}
        return [ref for ref in refs if ref.segment not in sound]

    def _fits(self, ref: ChunkRef, extent: Extent) -> bool:
        exists = not ref.segment.startswith(ABSENT) and ref.segment not in self._condemned
        return exists and (ref.raw, ref.key_version) == (extent.raw, extent.key_version)

    async def _transfer(self, known: _Known, extents: Iterable[Extent]) -> None:
        by_class: dict[str, dict[bytes, list[ChunkRef]]] = {}
        for extent in extents:
            if extent.chunk_id not in known.gone and not extent.segment.startswith(MISSING):
                by_segment = by_class.setdefault(self._class_of(extent.segment), {})
                by_segment.setdefault(extent.segment, []).append(ref_of(extent))
        for name, by_segment in by_class.items():
            await self._transfer_into(known, name, by_segment.values())

    async def _transfer_into(
        self, known: _Known, storage_class: str, segments: Iterable[list[ChunkRef]]
    ) -> None:
        async def copy(sources: list[list[ChunkRef]]) -> None:
            refs = [ref for source in sources for ref in source]
            arrived: dict[bytes, EncryptedChunk] = {}

            async def read(source: list[ChunkRef]) -> None:
                chunks = await self._remote.read_copies(source)
                arrived.update((bytes(chunk.chunk_id), chunk) for chunk in chunks)

            async with self._transfers.memory.taken(sum(ref.stored for ref in refs)):
                await run_until_error(read, sources, at_once=READS_MAX)
                known.gone |= {ref.chunk_id for ref in refs} - arrived.keys()
                if batch := [arrived[ref.chunk_id] for ref in refs if ref.chunk_id in arrived]:
                    await self._store(known, batch, storage_class)

        at_once = HELD_BYTES // SEGMENT_BYTES_MAX
        await run_until_error(copy, _packed(segments), at_once=at_once)

    async def _salvage(self, known: _Known, lost: Mapping[bytes, Sequence[Extent]]) -> None:
        """Search here for chunks that the primary has lost, and check what the rest replace."""
        if not lost:
            return
        wanted = {t.chunk_id: t for page in lost.values() for t in page}
        ranges = [_range(key, page) for key, page in lost.items()]
        if inline := (await self._locator.near(ranges, wanted, inline=True)).inline:
            await self._store(known, [encrypted(chunk) for chunk in inline])
        searched = self._losses.searched.setdefault(known.volume, {})
        unknown = wanted.keys() - known.refs.keys() - searched.keys()
        found = await self._locator.everywhere(unknown)
        searched |= dict.fromkeys(unknown)
        searched |= {ref.chunk_id: ref for ref in found if self._fits(ref, wanted[ref.chunk_id])}
        known.refs |= {c: ref for c in wanted if (ref := searched.get(c)) is not None}
        left = {key: rest for key, page in lost.items() if (rest := known.unresolved(page))}
        live = [_range(key, [t]) for key, page in left.items() if key[:1] == b"e" for t in page]
        is_guarded = known.volume == DEFAULT_VOLUME
        if is_guarded and (filled := (await self._locator.near(live, ())).filled):
            raise Corrupt(
                f"the primary cannot read the new data of inode {filled[0].ino}, so the secondary "
                "keeps its recovery point: run cfs admin repair at the primary, or overwrite the "
                "files that it names, or delete them and empty the trash"
            )
        self._losses.marked |= bool(left)

    async def _store(
        self, known: _Known, batch: Sequence[EncryptedChunk], storage_class: str = ""
    ) -> None:
        refs = await self._uploader.pack(batch, storage_class=storage_class)
        known.refs |= {bytes(ref.chunk_id): ref for ref in refs}
        self._transfers.carried += sum(len(chunk.blob) for chunk in batch)


def batches(records: Records) -> list[Records]:
    """Split replicated metadata into batches that each fit one Raft log entry.

    An unchanged shard gets one empty batch.
    """
    result: list[Records] = [[]]
    size = 0
    for key, value in records:
        if size >= STAGE_BYTES:
            result.append([])
            size = 0
        result[-1].append((key, value))
        size += len(key) + len(value)
    return result


def _packed(sources: Iterable[list[ChunkRef]]) -> list[list[list[ChunkRef]]]:
    """Group the wanted parts of the primary's segments so that each group fills a segment here."""
    groups: list[list[list[ChunkRef]]] = []
    count = size = 0
    for refs in sources:
        stored = sum(ref.stored for ref in refs)
        count, size = count + len(refs), size + stored
        if not groups or built_length(count, size) > SEGMENT_BYTES_MAX:
            groups.append([])
            count, size = len(refs), stored
        groups[-1].append(refs)
    return groups


def _range(key: bytes, extents: Sequence[Extent]) -> FileRange:
    """Return the file range that some extents of a live or snapshot page span."""
    ino, _ = keys.page_position(key)
    return FileRange(ino, extents[0].offset, extents[-1].offset + extents[-1].length)
