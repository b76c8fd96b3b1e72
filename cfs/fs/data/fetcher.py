"""Reads extents and returns verified plaintext.

Holes read as zeroes, inline extents are decrypted directly, and chunks come from a bounded
plaintext cache, the disk cache or storage. Adjacent chunks in a segment are read as one range, and
concurrent readers of a chunk share one fetch. A chunk that fails authentication is retried with
every other combination of fragments before Corrupt is raised, so wrong data is never returned.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import trio

from cfs.core.api.cluster import ClusterMap, Profile
from cfs.core.api.meta import Extent, ExtentKind
from cfs.core.data import encryption, frames
from cfs.core.data.pipeline import ChunkCipher
from cfs.core.errors import CfsError, Corrupt
from cfs.core.ids import chunk_key
from cfs.fs.data.cache_directory import Range
from cfs.fs.data.disk_cache import DiskCache
from cfs.fs.data.fragment_client import Buffer, FragmentClient
from cfs.fs.data.fragments import Fragments, ReadCounters, Segment
from cfs.fs.data.missing import MissingReporter
from cfs.fs.data.native_reader import Fetch, NativeReader
from cfs.fs.data.nodes import Nodes
from cfs.net.ports import Calls, Threads
from cfs.net.tasks import open_tasks

if TYPE_CHECKING:
    import cfs_engine

RANGE_BYTES_MAX = 1 << 20
GAP_BYTES_MAX = 16 << 10
"""Largest gap between chunks that is read through to save a second request."""
RANGES_IN_FLIGHT = 16
"""Maximum concurrent range reads, which limits ciphertext in flight to 16 MiB."""
WARMUP_RANGES = 8
"""Concurrent range reads of all warmups together, in addition to those of readers."""
ENTRY_BYTES = 200
"""The memory of a cached chunk beside its plaintext, which dominates for tiny files."""
UNCACHED_READ_BYTES = 3 << 19
"""The usual size of a read past the cache."""
_OFFLOAD_BYTES = 256 << 10
"""Decrypting up to this much (one maximal chunk, 0.15 ms) is cheaper than using a thread."""
_OFFLOAD_BYTES_FEW_CORES = 4 << 20
"""Bytes above which decryption moves to a worker thread on hosts with one or two cores.

This makes streams a sixth faster there.
"""

_Blobs = list[tuple[Extent, memoryview]]
"""Chunks of one segment with their ciphertext, in the order in which they are stored."""
_Deliver = Callable[[Extent, bytes | CfsError], None]
"""Receives a chunk's plaintext, or the error that prevents reading it."""


@dataclass(slots=True)
class _Flight:
    """An in-flight chunk fetch that concurrent readers share."""

    done: trio.Event
    segment: bytes
    """The source of the chunk. An error says nothing about its copies in other segments."""
    plain: bytes | None = None
    error: CfsError | None = None


class Fetcher:
    """Reads files by their extents."""

    def __init__(
        self,
        *,
        pool: Calls,
        cluster_map: Callable[[], ClusterMap],
        cipher: ChunkCipher,
        threads: Threads,
        cache_bytes: int,
        refresh: Callable[[], Awaitable[object]] | None = None,
        nodes: Nodes | None = None,
        keys: Callable[[], Awaitable[Mapping[int, bytes]]] | None = None,
        few_cores: bool = False,
        disk: DiskCache | None = None,
        missing: MissingReporter | None = None,
    ) -> None:
        """Create a fetcher; `cache_bytes` limits the plaintext chunk cache (0 disables it).

        `keys` fetches the current volume keys when a chunk uses an unknown key version.
        """
        self.cipher = cipher
        self.disk = disk
        self._keys = keys
        self._offload_bytes = _OFFLOAD_BYTES_FEW_CORES if few_cores else _OFFLOAD_BYTES
        self._threads = threads
        self.counters = ReadCounters()
        self.native: NativeReader | None = None
        self._fragments = Fragments(
            client=FragmentClient(pool),
            nodes=nodes or Nodes(cluster_map),
            refresh=refresh,
            counters=self.counters,
            missing=missing,
        )
        self._cache: OrderedDict[bytes, bytes] = OrderedDict()
        self.cache_bytes_max = cache_bytes
        self.cache_bytes = 0
        self.cache_hits = 0
        self.cache_misses = 0
        self._flights: dict[bytes, _Flight] = {}
        self._uncached: OrderedDict[tuple[bytes, int], None] = OrderedDict()
        """Where the recent reads of `start_read` began: a chunk, and an offset in it."""
        self._ranges = self._fragments.slots = trio.CapacityLimiter(RANGES_IN_FLIGHT)
        self._warmups = trio.Semaphore(WARMUP_RANGES)

    def use(self, native: NativeReader) -> None:
        """Try every fetch in the native engine first, and include its work in the counters."""

        def count(report: cfs_engine.ReadReport) -> None:
            self.counters.reads += report.fetches
            self.counters.bytes_read += report.fetched_bytes
            self.cache_hits += report.hits
            self.cache_misses += report.misses

        self.native = native
        native.on_report.append(count)
        if self.disk is not None:
            self.disk.share_with(native)

    async def read(self, extents: Sequence[Extent], offset: int, length: int) -> bytes:
        """Read `length` bytes at `offset`; the sorted `extents` must cover that range.

        Raises Unavailable (retry later), Corrupt (also if the extents leave a gap), NotFound.
        """
        used = _overlapping(extents, offset, length)
        if wanted := self._wanted_frames(used, offset, length):
            plains = self._cached_frames(used[0], wanted)
            if plains := plains or await self._read_frames(used[0], wanted):
                return _cut_frames(used[0], plains, offset, length)
        return _assemble(used, await self._gather(used), offset, length)

    def cached(self, extents: Sequence[Extent], offset: int, length: int) -> bytes | None:
        """Return a file range's data if all of its chunks are cached, else None. Raises Corrupt."""
        used = _overlapping(extents, offset, length)
        if not self._has_keys(used):
            return None
        if numbers := self._wanted_frames(used, offset, length):
            cached = self._cached_frames(used[0], numbers)
            return _cut_frames(used[0], cached, offset, length) if cached else None
        plains, wanted = self._split_cached(used)
        return None if wanted else _assemble(used, plains, offset, length)

    def is_cold(self, extents: Sequence[Extent]) -> bool:
        """Return whether all extents are chunks that are neither cached nor being fetched."""
        for extent in extents:
            if extent.kind != ExtentKind.CHUNK:
                return False
            if (key := _key(extent)) in self._cache or key in self._flights:
                return False
        return True

    def start_read(self, extents: Sequence[Extent], offset: int, into: memoryview) -> Fetch | None:
        """Let the engine fill a buffer from `offset` on, past the cache; None if `read` must.

        A range that is read again while the cache could still have held it is left to `read`, so
        popular data is cached, and data that is read once displaces nothing.
        """
        if self.native is None:
            return None
        used, end = _overlapping(extents, offset, len(into)), offset + len(into)
        if not self.is_cold(used) or not self._has_keys(used):
            return None
        parts = [
            (e, e.skip + max(0, offset - e.offset), e.skip + min(e.length, end - e.offset))
            for e in used
        ]
        start = _key(used[0]), parts[0][1]
        if start in self._uncached or (fetch := self.native.start(parts, into)) is None:
            return None
        self.cache_misses += len(parts)
        self._uncached[start] = None
        if len(self._uncached) > self.cache_bytes_max // UNCACHED_READ_BYTES:
            self._uncached.popitem(last=False)
        return fetch

    async def prefetch(self, extents: Sequence[Extent]) -> None:
        """Prefetch the chunks of these extents, up to the size of the cache.

        Errors are ignored; a later `read` reports them.
        """
        chosen = []
        bytes_left = self.cache_bytes_max
        for extent in extents:
            bytes_left -= extent.raw
            if bytes_left < 0:
                break
            if extent.kind == ExtentKind.CHUNK and _key(extent) not in self._cache:
                chosen.append(extent)
        try:
            await self._gather(chosen)
        except CfsError:
            return

    async def warm_up(self, extents: Sequence[Extent]) -> tuple[int, int]:
        """Load the extents' chunks into the disk cache; return the bytes fetched and found there.

        Raises as `read` does, and Refused if the cache cannot be written.
        """
        assert self.disk is not None
        chunks = list(
            {(e.segment, e.at): e for e in extents if e.kind == ExtentKind.CHUNK}.values()
        )
        if self._keys is not None and not self._has_keys(chunks):
            self.cipher.learn(await self._keys())
        fetched = 0

        async def load(disk: DiskCache, span: _Span) -> None:
            nonlocal fetched
            async with self._warmups:
                if missing := await self._read_disk(disk, span, _discard):
                    ranges = _coalesced(await self._read_storage(missing, _discard))
                    await disk.write(ranges)
                    fetched += sum(extent.stored for extent in missing.extents)

        async with open_tasks() as nursery:
            for span in _spans(chunks):
                nursery.start_soon(load, self.disk, span)
        return fetched, sum(extent.stored for extent in chunks) - fetched

    def keep(self, key: bytes, plain: bytes) -> None:
        """Add a chunk's plaintext to the cache, under its `chunk_key`."""
        if key in self._cache or len(plain) + ENTRY_BYTES > self.cache_bytes_max:
            return
        self._cache[key] = plain
        self.cache_bytes += len(plain) + ENTRY_BYTES
        while self.cache_bytes > self.cache_bytes_max:
            _, oldest = self._cache.popitem(last=False)
            self.cache_bytes -= len(oldest) + ENTRY_BYTES

    def _wanted_frames(self, used: Sequence[Extent], offset: int, length: int) -> range | None:
        """Return the frames that a small read needs, or None if it should use whole chunks.

        A read at the start of a file usually goes on to the rest of the chunk.
        """
        if length > frames.FRAME_BYTES or not offset or len(used) != 1:
            return None
        extent = used[0]
        if _key(extent) in self._cache or _key(extent) in self._flights:
            return None
        start = extent.skip + offset - extent.offset
        usable = (
            encryption.index_fits(extent.frames, extent.raw, extent.stored)
            and start + length <= extent.raw
            and self.cipher.knows(extent.key_version)
        )
        return frames.covering(start, start + length) if usable else None

    def _cached_frames(self, extent: Extent, wanted: range) -> list[bytes] | None:
        plains = [plain for n in wanted if (plain := self._cached(_frame_key(extent, n)))]
        return plains if len(plains) == len(wanted) else None

    async def _read_frames(self, extent: Extent, wanted: range) -> list[bytes] | None:
        """Fetch and cache some frames of a chunk; return None if they do not authenticate.

        A read of the whole chunk then distinguishes damage from a wrong index.
        """
        [span] = _spans([extent])
        at, size = encryption.locate_frames(extent.frames, wanted)
        self.cache_misses += 1
        if plains := await self._read_frames_natively(extent, wanted):
            return plains
        async with self._ranges:
            if self.disk is not None:
                found = await self.disk.read(extent.segment, extent.at + at, size)
                plains = self._keep_frames(extent, wanted, found) if len(found) == size else None
                self.disk.count(found, size, authentic=plains is not None)
                if plains is not None:
                    return plains
            data = await self._fragments.read(span.segment, extent.at + at, size)
        plains = self._keep_frames(extent, wanted, data)
        if plains is not None and self.disk is not None:
            self.disk.offer([Range(extent.segment, extent.at + at, bytes(data))])
        return plains

    def _keep_frames(self, extent: Extent, wanted: range, data: Buffer) -> list[bytes] | None:
        """Decrypt frames and cache their plaintext; return None if they do not authenticate."""
        try:
            plains = self.cipher.decrypt_frames(extent, wanted, data)
        except Corrupt:
            return None
        for number, plain in zip(wanted, plains, strict=True):
            self.keep(_frame_key(extent, number), plain)
        return plains

    async def _read_frames_natively(self, extent: Extent, wanted: range) -> list[bytes] | None:
        """Fetch and cache frames in the native engine; return None if Python must read them."""
        size = frames.FRAME_BYTES
        part = extent, wanted.start * size, min(wanted.stop * size, extent.raw)
        if self.native is None or (fetched := await self.native.read([part])) is None:
            return None
        plains = [fetched[0][at : at + size] for at in range(0, len(fetched[0]), size)]
        for number, plain in zip(wanted, plains, strict=True):
            self.keep(_frame_key(extent, number), plain)
        return plains

    async def _gather(self, extents: Sequence[Extent]) -> dict[bytes, bytes]:
        """Return the plaintext of each extent's chunk, by `_key`."""
        if self._keys is not None and not self._has_keys(extents):
            self.cipher.learn(await self._keys())
        plains, wanted = self._split_cached(extents)
        while wanted:
            await self._join(wanted, plains)
        return plains

    def _has_keys(self, extents: Sequence[Extent]) -> bool:
        """Return whether the decryption keys for these extents are loaded."""
        return all(e.kind == ExtentKind.HOLE or self.cipher.knows(e.key_version) for e in extents)

    def _split_cached(
        self, extents: Sequence[Extent]
    ) -> tuple[dict[bytes, bytes], dict[bytes, Extent]]:
        """Split a read's extents into data available locally and chunks to fetch from storage.

        The former is the plaintext of cached and inline chunks.
        """
        plains: dict[bytes, bytes] = {}
        wanted: dict[bytes, Extent] = {}
        for extent in extents:
            if extent.kind == ExtentKind.HOLE or _key(extent) in plains:
                continue
            cached = self._cached(_key(extent))
            if cached is not None:
                plains[_key(extent)] = cached
            elif extent.kind == ExtentKind.INLINE:
                plains[_key(extent)] = self._decrypt_inline(extent)
            else:
                wanted[_key(extent)] = extent
        return plains, wanted

    async def _join(self, wanted: dict[bytes, Extent], plains: dict[bytes, bytes]) -> None:
        """Fetch chunks, waiting instead for those that another task is already fetching.

        Some may remain in `wanted`.
        """
        joined = {c: flight for c in wanted if (flight := self._flights.get(c)) is not None}
        own = [extent for key, extent in wanted.items() if key not in joined]
        if own:
            plains.update(await self._fetch(own))
            for extent in own:
                del wanted[_key(extent)]
        for key, flight in joined.items():
            await flight.done.wait()
            if flight.error is not None and flight.segment == wanted[key].segment:
                raise flight.error
            if flight.plain is not None:
                plains[key] = flight.plain
                del wanted[key]

    async def _fetch(self, extents: Sequence[Extent]) -> dict[bytes, bytes]:
        """Fetch chunks from the storage nodes; no other task may already be fetching them."""
        flights = {_key(extent): _Flight(trio.Event(), extent.segment) for extent in extents}
        self._flights.update(flights)
        self.cache_misses += len(flights)
        errors: list[CfsError] = []

        async def fetch(span: _Span) -> None:
            try:
                await self._fetch_span(span, flights)
            except CfsError as error:
                errors.append(error)
            finish(span.extents)  # wake readers without waiting for the rest of a prefetch

        def finish(finished: Sequence[Extent]) -> None:
            for extent in finished:
                flight = flights[_key(extent)]
                if not flight.done.is_set():
                    del self._flights[_key(extent)]
                    flight.done.set()

        try:
            spans = _spans(extents)
            if len(spans) == 1:
                await fetch(spans[0])
            else:
                async with open_tasks() as nursery:
                    for span in spans:
                        nursery.start_soon(fetch, span)
        finally:
            finish(extents)
        if errors:
            del errors[1:]
            raise errors.pop()
        return {c: flight.plain for c, flight in flights.items() if flight.plain is not None}

    async def _fetch_natively(self, span: _Span, flights: dict[bytes, _Flight]) -> bool:
        """Fetch a span in the native engine; return False if Python must read it."""
        if self.native is None:
            return False
        plains = await self.native.read([(extent, 0, extent.raw) for extent in span.extents])
        if plains is None:
            return False
        for extent, plain in zip(span.extents, plains, strict=True):
            flights[_key(extent)].plain = plain
            self.keep(_key(extent), plain)
        return True

    async def _fetch_span(self, span: _Span, flights: dict[bytes, _Flight]) -> None:
        def deliver(extent: Extent, result: bytes | CfsError) -> None:
            if isinstance(result, CfsError):
                flights[_key(extent)].error = result
            else:
                flights[_key(extent)].plain = result
                self.keep(_key(extent), result)

        async with self._ranges:
            if await self._fetch_natively(span, flights):
                return
            if self.disk is None:
                await self._read_storage(span, deliver)
            elif missing := await self._read_disk(self.disk, span, deliver):
                self.disk.offer(_coalesced(await self._read_storage(missing, deliver)))

    async def _read_disk(self, disk: DiskCache, span: _Span, deliver: _Deliver) -> _Span | None:
        """Deliver the chunks that are intact in the disk cache; return the span of the others."""
        data = await disk.read(span.segment.segment_id, span.at, span.end - span.at)
        blobs = span.split(data)
        missing = []
        for (extent, blob), plain in zip(blobs, await self._decrypt_blobs(blobs), strict=True):
            disk.count(blob, extent.stored, authentic=not isinstance(plain, Corrupt))
            if isinstance(plain, Corrupt):
                missing.append(extent)
            else:
                deliver(extent, plain)
        if not missing:
            return None
        return _Span(span.segment, missing[0].at, max(e.at + e.stored for e in missing), missing)

    async def _read_storage(self, span: _Span, deliver: _Deliver) -> _Blobs:
        """Deliver chunks from the storage nodes, and return their authenticated ciphertext."""
        try:
            data = await self._fragments.read(span.segment, span.at, span.end - span.at)
        except CfsError as error:
            for extent in span.extents:
                deliver(extent, error)
            raise
        blobs = span.split(data)
        for position, result in enumerate(await self._decrypt_blobs(blobs)):
            extent = span.extents[position]
            if not isinstance(result, Corrupt):
                deliver(extent, result)
                continue
            try:
                blob, plain = await self._recover(span.segment, extent, result)
            except CfsError as error:
                deliver(extent, error)
                raise
            blobs[position] = extent, memoryview(blob)
            deliver(extent, plain)
        return blobs

    async def _decrypt_blobs(self, blobs: _Blobs) -> list[bytes | Corrupt]:
        if sum(extent.raw for extent, blob in blobs if blob) <= self._offload_bytes:
            return _decrypt_all(self.cipher, blobs)
        return await self._threads.run(_decrypt_all, self.cipher, blobs)

    async def _recover(
        self, segment: Segment, extent: Extent, corrupt: Corrupt
    ) -> tuple[bytes, bytes]:
        """Decode a chunk from different sets of erasure-coded fragments until it authenticates.

        Returns its ciphertext and plaintext. Raises Corrupt.
        """
        if not self.cipher.knows(extent.key_version):
            raise corrupt
        self.counters.auth_failures += 1
        async for decode in self._fragments.alternatives(segment, extent.at, extent.stored):
            try:
                blob = decode()
                return blob, self._decrypt(extent, blob)
            except CfsError:
                await trio.lowlevel.checkpoint()
        await self._fragments.report(segment, unreadable=True)
        raise corrupt

    def _decrypt(self, extent: Extent, blob: Buffer) -> bytes:
        return self.cipher.decrypt(extent.chunk_id, extent.key_version, extent.raw, blob)

    def _decrypt_inline(self, extent: Extent) -> bytes:
        return self._decrypt(extent, extent.inline)

    def _cached(self, key: bytes) -> bytes | None:
        plain = self._cache.get(key)
        if plain is not None:
            self._cache.move_to_end(key)
            self.cache_hits += 1
        return plain


@dataclass(slots=True)
class _Span:
    """A byte range to read from a stored data segment, and the wanted chunks within it."""

    segment: Segment
    at: int
    end: int
    extents: list[Extent]

    def split(self, data: Buffer) -> _Blobs:
        """Cut the bytes of this range into its chunks."""
        view = memoryview(data)
        return [(e, view[e.at - self.at : e.at - self.at + e.stored]) for e in self.extents]


def _discard(_extent: Extent, _result: bytes | CfsError) -> None:
    """Drop a chunk that was decrypted only to authenticate it."""


def _coalesced(blobs: _Blobs) -> list[Range]:
    """Join adjacent chunks into ranges for the disk cache."""
    runs: list[tuple[Extent, list[memoryview]]] = []
    end = -1
    for extent, blob in blobs:
        if extent.at != end:
            runs.append((extent, []))
        runs[-1][1].append(blob)
        end = extent.at + extent.stored
    return [Range(first.segment, first.at, b"".join(parts)) for first, parts in runs]


def _spans(extents: Sequence[Extent]) -> list[_Span]:
    """Coalesce the reads of chunks that lie close together in a stored data segment."""
    spans: list[_Span] = []
    for extent in sorted(extents, key=lambda e: (e.segment, e.at)):
        end = extent.at + extent.stored
        if end > extent.segment_length or extent.data < 1:
            raise Corrupt(f"extent at {extent.offset} refers to bytes outside its segment")
        segment = Segment(
            extent.segment, Profile(extent.data, extent.parity), extent.segment_length
        )
        last = spans[-1] if spans else None
        if (
            last is not None
            and last.segment == segment
            and extent.at - last.end <= GAP_BYTES_MAX
            and end - last.at <= RANGE_BYTES_MAX
        ):
            last.end = max(last.end, end)
            last.extents.append(extent)
        else:
            spans.append(_Span(segment, extent.at, end, [extent]))
    return spans


def _overlapping(extents: Sequence[Extent], offset: int, length: int) -> list[Extent]:
    """Return the extents that cover a range. Raises Corrupt if they leave a gap."""
    first = max(0, bisect_right(extents, offset, key=lambda e: e.offset) - 1)
    used = []
    reached = offset
    end = offset + length
    for position in range(first, len(extents)):
        extent = extents[position]
        if reached >= end:
            break
        if extent.offset > reached:
            break
        if extent.offset + extent.length > reached:
            used.append(extent)
            reached = extent.offset + extent.length
    if reached < end:
        raise Corrupt(f"no extent covers the file at {reached} up to {end}")
    return used


def _key(extent: Extent) -> bytes:
    """Return a chunk's key in the plaintext cache, which no other volume's extent can name."""
    return chunk_key(extent.chunk_id, extent.key_version)


def _frame_key(extent: Extent, number: int) -> bytes:
    """Return a frame's key in the plaintext cache, whose length, unlike a chunk's, is odd."""
    return _key(extent) + bytes([number])


def _cut_frames(extent: Extent, plains: Sequence[bytes], offset: int, length: int) -> bytes:
    """Cut a range of the file out of the frames that cover it."""
    start = (extent.skip + offset - extent.offset) % frames.FRAME_BYTES
    return b"".join(plains)[start : start + length]


def _assemble(
    used: Sequence[Extent], chunks: dict[bytes, bytes], offset: int, length: int
) -> bytes:
    """Assemble a byte range from its extents and their decrypted chunks."""
    parts: list[Buffer] = []
    end = offset + length
    for extent in used:
        start = max(offset, extent.offset) - extent.offset
        stop = min(end, extent.offset + extent.length) - extent.offset
        if extent.kind == ExtentKind.HOLE:
            parts.append(bytes(stop - start))
            continue
        plain = chunks[_key(extent)]
        first, last = extent.skip + start, extent.skip + stop
        if last > len(plain):
            raise Corrupt(f"extent at {extent.offset} reaches past the end of its chunk")
        whole = first == 0 and last == len(plain)
        parts.append(plain if whole else memoryview(plain)[first:last])
    if len(parts) == 1 and isinstance(parts[0], bytes):
        return parts[0]
    return b"".join(parts)


def _decrypt_all(
    cipher: ChunkCipher, blobs: Sequence[tuple[Extent, memoryview]]
) -> list[bytes | Corrupt]:
    decrypted: list[bytes | Corrupt] = []
    for extent, blob in blobs:
        try:
            decrypted.append(cipher.decrypt(extent.chunk_id, extent.key_version, extent.raw, blob))
        except Corrupt as error:
            decrypted.append(error)
    return decrypted
