"""The pipeline that takes the chunks of one upload through worker threads to the network.

A write is processed in batches of about `Limits.batch_bytes` of plaintext:

    chunk and hash (thread) -> query the dedupe index -> compress and encrypt (thread)
        -> pack into segments -> build, erasure-code and send (`sender`)

Chunking a batch overlaps with encrypting the previous one and sending earlier segments. Chunk order
is preserved, so chunks adjacent in a file are adjacent in a segment. Each expensive step is
offloaded to a thread once per batch, not per chunk; small batches run on the event loop. A flow
belongs to one volume.

All flows of an `Engine` share two limits: plaintext that is not yet durable, and segments being
sent. A flow sends the data it holds before it waits for budget, so flows cannot starve each other.
The budget is always returned, however the flow ends.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar, TypeVarTuple

import msgspec
import trio

from cfs.core.api.store import ChunkRef
from cfs.core.data.pipeline import ChunkCipher, EncryptedChunk
from cfs.core.errors import CfsError
from cfs.core.ids import ChunkId, volume_of_key
from cfs.core.segment.container import CHUNK_COUNT_MAX, SEGMENT_BYTES_MAX, built_length
from cfs.fs.data.budget import Budget
from cfs.fs.data.dedupe import Dedupe
from cfs.fs.data.sender import Sender
from cfs.fs.data.source import PIECE_BYTES_MIN, Source
from cfs.net.ports import Threads
from cfs.net.tasks import open_tasks

_T = TypeVar("_T")
_Args = TypeVarTuple("_Args")

_PREPARING_MAX = 3
"""Maximum batches of one write that are encrypted concurrently."""
_PUBLISH_REFS, _PUBLISH_S = 384, 1.0
"""The number or age of durable chunks from which an upload publishes them before it ends."""
_OFFLOAD_BYTES = 32 << 10
"""Largest write, in bytes, that is chunked and encrypted without a worker thread.

It takes about 60 us, which is cheaper than using a thread.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The batch size and concurrency limits of one chunk uploader."""

    batch_bytes: int = 8 << 20
    """Plaintext bytes passed to a worker thread at once; at least 1 MiB."""
    bytes_in_flight: int = 64 << 20
    """Maximum plaintext that has entered the pipeline and is not yet durable."""
    segments_in_flight: int = 8


class Cut(msgspec.Struct, frozen=True):
    """One content-defined chunk of the data being written."""

    run: int
    offset: int
    plain: memoryview
    chunk_id: ChunkId


class Engine:
    """The resources shared by all writes of one chunk uploader."""

    def __init__(
        self,
        *,
        dedupe: Dedupe,
        sender: Sender,
        threads: Threads,
        limits: Limits,
        published: Callable[[Sequence[ChunkRef]], Awaitable[None]],
    ) -> None:
        assert limits.batch_bytes >= PIECE_BYTES_MIN
        self.dedupe = dedupe
        self.sender = sender
        self.threads = threads
        self.limits = limits
        self.published = published
        self.sent_bytes = 0
        """The size of all chunks stored so far, after deduplication and compression."""
        self.budget = Budget(limits.bytes_in_flight)
        self.sending = trio.Semaphore(limits.segments_in_flight)


class Flow:
    """The pipeline of one upload of chunks; afterwards `refs` holds each chunk's location."""

    def __init__(
        self,
        engine: Engine,
        avoid: Collection[bytes],
        *,
        repair: bool = False,
        fast: bool = False,
        framed: bool = False,
        storage_class: str = "",
        settled: Callable[[], None] = lambda: None,
    ) -> None:
        """Set up an upload pipeline; `fast` and `framed` are as in `ChunkCipher.encrypt`.

        `settled` is called when `refs` has grown.
        """
        self._engine = engine
        self._settled = settled
        self._avoid = avoid
        self._repair = repair
        self._storage_class = storage_class
        self.refs: dict[bytes, ChunkRef] = {}
        self._seen: set[bytes] = set()
        self._unpublished: list[ChunkRef] = []
        self._publish_at = 0.0
        self._held = 0
        self._open: list[EncryptedChunk] = []
        self._open_bytes = 0
        self._open_held = 0
        self._preparing: deque[trio.Event] = deque()
        self._error: CfsError | None = None
        self._fast = fast
        self._framed = framed
        self._nursery: trio.Nursery

    async def write(
        self, cipher: ChunkCipher, source: Source, cuts: list[Cut] | deque[Cut]
    ) -> None:
        """Split incoming file data into chunks and store them durably.

        The chunks are appended to `cuts` in order. Raises NoSpace.
        """
        try:
            async with open_tasks() as self._nursery:
                while held := await source.fill():
                    await self._acquire(held)
                    new = await self._offload(held, _chunk_and_hash, cipher, source)
                    cuts.extend(new)
                    earlier = self._preparing[-1] if self._preparing else None
                    batch = _Batch(self._unseen(new), held)
                    self._preparing.append(batch.packed)
                    self._nursery.start_soon(self._prepare, cipher, batch, earlier)
                    if len(self._preparing) >= _PREPARING_MAX:
                        await self._preparing[0].wait()
                await self._drain()
        finally:
            self._end()
        await self._publish()
        self._raise()

    async def pack(
        self,
        sealed: Sequence[EncryptedChunk],
        accept: Callable[[ChunkRef], bool] = lambda _ref: True,
    ) -> None:
        """Store encrypted chunks, deduplicating them against chunks that are already stored.

        They are of one volume, and equal ids are equal chunks. Only duplicates that `accept` allows
        are reused.

        Raises NoSpace.
        """
        unique = list({chunk.chunk_id: chunk for chunk in sealed}.values())
        volume = volume_of_key(unique[0].key_version)
        hits = await self._duplicates([c.chunk_id for c in unique], volume)
        for chunk in unique:
            ref = hits.get(chunk.chunk_id)
            same = ref is not None and (ref.raw, ref.key_version) == (chunk.raw, chunk.key_version)
            if ref is not None and same and accept(ref):
                self.refs[chunk.chunk_id] = ref
        missing = [chunk for chunk in unique if chunk.chunk_id not in self.refs]
        try:
            async with open_tasks() as self._nursery:
                for chunk in missing:
                    await self._acquire(len(chunk.blob))
                    await self._add(chunk)
                    self._open_held += len(chunk.blob)
                await self._dispatch()
        finally:
            self._end()
        await self._publish()
        self._raise()

    async def _duplicates(self, chunk_ids: Sequence[bytes], volume: int) -> dict[bytes, ChunkRef]:
        """Find the chunks that are stored already, with the protection that this upload needs."""
        dedupe = self._engine.dedupe
        hits = await dedupe.find(chunk_ids, self._avoid, volume)
        return await dedupe.safe(hits, self._storage_class)

    def _end(self) -> None:
        """Release an upload's share of the in-flight byte limit, and drop its progress callback."""
        self._engine.budget.release(self._held)
        self._settled = lambda: None

    def _raise(self) -> None:
        """Raise the error that failed this upload, if any, and drop the reference to it.

        See `cfs.net.tasks` on reference cycles.
        """
        if self._error is not None:
            failures, self._error = [self._error], None
            raise failures.pop()

    def _unseen(self, cuts: list[Cut]) -> list[Cut]:
        fresh = []
        for cut in cuts:
            if cut.chunk_id not in self._seen:
                self._seen.add(cut.chunk_id)
                fresh.append(cut)
        return fresh

    async def _acquire(self, count: int) -> None:
        """Reserve part of the limit on upload bytes in flight; send buffered data before waiting.

        Other uploads may need the bytes that this one holds.
        """
        budget = self._engine.budget
        if not budget.take_now(count):
            await self._drain()
            await budget.take(count)
        self._held += count

    def _release(self, count: int) -> None:
        self._held -= count
        self._engine.budget.release(count)

    async def _offload(self, size: int, function: Callable[[*_Args], _T], *args: *_Args) -> _T:
        if size <= _OFFLOAD_BYTES:
            return function(*args)
        return await self._engine.threads.run(function, *args)

    async def _prepare(
        self, cipher: ChunkCipher, batch: _Batch, earlier: trio.Event | None
    ) -> None:
        """Encrypt the new chunks of a batch, and pack them after those of the earlier batch."""
        sealed = await self._encrypt(cipher, batch.cuts)
        if earlier is not None and not earlier.is_set():
            await earlier.wait()
        for chunk in sealed:
            await self._add(chunk)
        if sealed:
            self._open_held += batch.held
        else:
            self._release(batch.held)
        self._preparing.popleft()
        batch.packed.set()

    async def _encrypt(self, cipher: ChunkCipher, cuts: list[Cut]) -> list[EncryptedChunk]:
        hits = await self._duplicates([c.chunk_id for c in cuts], volume_of_key(cipher.current))
        missing = []
        for cut in cuts:
            ref = hits.get(cut.chunk_id)
            if ref is not None and ref.raw == len(cut.plain) and cipher.knows(ref.key_version):
                self.refs[cut.chunk_id] = ref
            else:
                missing.append(cut)
        if len(missing) < len(cuts):
            self._settled()
        size = sum(len(cut.plain) for cut in missing)
        encrypt = partial(cipher.encrypt_all, fast=self._fast, framed=self._framed)
        chunks = [(cut.plain, cut.chunk_id) for cut in missing]
        return await self._offload(size, encrypt, chunks) if chunks else []

    async def _drain(self) -> None:
        if self._preparing:
            await self._preparing[-1].wait()
        await self._dispatch()

    async def _add(self, chunk: EncryptedChunk) -> None:
        grown = built_length(len(self._open) + 1, self._open_bytes + len(chunk.blob))
        if grown > SEGMENT_BYTES_MAX or len(self._open) == CHUNK_COUNT_MAX:
            await self._dispatch()
        self._open.append(chunk)
        self._open_bytes += len(chunk.blob)

    async def _dispatch(self) -> None:
        if not self._open:
            return
        await self._engine.sending.acquire()
        chunks, held = self._open, self._open_held
        self._open, self._open_bytes, self._open_held = [], 0, 0
        self._nursery.start_soon(self._send, chunks, held)

    async def _send(self, chunks: list[EncryptedChunk], held: int) -> None:
        try:
            refs = await self._engine.sender.send(
                chunks, repair=self._repair, storage_class=self._storage_class
            )
        except CfsError as error:
            self._error = error
            self._nursery.cancel_scope.cancel()
            return
        finally:
            self._engine.sending.release()
            self._release(held)
        for ref in refs:
            self.refs[ref.chunk_id] = ref
            self._engine.sent_bytes += ref.stored
        self._settled()
        self._engine.dedupe.remember(refs)
        if not self._unpublished:
            self._publish_at = trio.current_time() + _PUBLISH_S
        self._unpublished += refs
        if len(self._unpublished) >= _PUBLISH_REFS or trio.current_time() >= self._publish_at:
            await self._publish()

    async def _publish(self) -> None:
        refs, self._unpublished = self._unpublished, []
        if refs:
            await self._engine.published(refs)


@dataclass(slots=True)
class _Batch:
    """Chunks waiting to be uploaded together, and their share of the limit on bytes in flight."""

    cuts: list[Cut]
    held: int
    packed: trio.Event = field(default_factory=trio.Event)


def _chunk_and_hash(cipher: ChunkCipher, source: Source) -> list[Cut]:
    """Split the current batch of a source into hashed chunks."""
    cuts = []
    while pieces := source.take():
        split = cipher.split([(piece.data, piece.last) for piece in pieces])
        at = 0
        for piece, chunks in zip(pieces, split, strict=True):
            at = 0
            for length, chunk_id in chunks:
                plain = piece.data[at : at + length]
                cuts.append(Cut(piece.run, piece.offset + at, plain, chunk_id))
                at += length
        source.put_back(len(pieces[-1].data) - at)
    return cuts
