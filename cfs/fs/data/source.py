"""Splits written file data into slices for the thread that does content-defined chunking.

`Runs` holds data that is fully available. A `Stream` receives consecutive parts of a file from its
`Feed`. The tail of a piece after its last chunk boundary is put back and prepended to the next
piece. Parts that are contiguous in memory are passed on without a copy; otherwise only the rest of
the first part and one megabyte of the second are joined.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from cfs.core.api.meta import Extent
from cfs.core.data.chunking import CHUNK_BYTES_MAX
from cfs.fs.data.fragment_client import Buffer

PIECE_BYTES_MIN = 1 << 20
"""Minimum bytes passed to the content-defined chunker at once.

This is four maximal chunks, so every slice has a boundary.
"""


@dataclass(frozen=True, slots=True)
class Run:
    """Contiguous data to write at a file offset; must not change until `write` returns."""

    offset: int
    data: Buffer


@dataclass(frozen=True, slots=True)
class Part:
    """Bytes `[start, stop)` of a memory buffer.

    The next upload part may be contiguous with them.
    """

    slab: memoryview
    start: int
    stop: int


@dataclass(frozen=True, slots=True)
class Piece:
    """A slice of file data for the content-defined chunker.

    With `last`, its tail also becomes a chunk.
    """

    run: int
    offset: int
    data: memoryview
    last: bool


class Feed(Protocol):
    """The producer of a streaming upload."""

    @property
    def offset(self) -> int:
        """The file offset at which a streaming upload starts."""
        ...

    async def next(self) -> Part | None:
        """Return the next buffer of file data for a streaming upload, or None at the end.

        It must not change until durable.
        """
        ...

    @property
    def whole(self) -> bool:
        """Whether a streaming upload also stores the incomplete chunk at its end.

        If not, the feed keeps that tail and sends it again with more data.
        """
        ...

    def on_durable(self, extents: Sequence[Extent]) -> None:
        """Receive the next extents that have become durable, in file order."""
        ...


class Source(Protocol):
    """Supplies the data of a write in batches for chunking."""

    async def fill(self) -> int:
        """Wait for the next batch, and return its size in bytes; 0 at the end."""
        ...

    def take(self) -> list[Piece]:
        """Return more slices of the batch, or none at its end; a worker thread may call this.

        Only the last slice may leave an unchunked tail.
        """
        ...

    def put_back(self, count: int) -> None:
        """Keep the bytes after the last chunk boundary for the chunker's next batch.

        Nothing is kept if their byte range has ended.
        """
        ...


class Runs:
    """Supplies complete byte ranges to the chunker; small ranges share a batch."""

    def __init__(self, runs: Sequence[Run], batch_bytes: int) -> None:
        self._runs = runs
        self._batch_bytes = batch_bytes
        self._run = 0
        self._at = 0
        self._ended_inside = False
        self._pieces: list[Piece] = []

    async def fill(self) -> int:
        """Select the next batch, and return its size in bytes; 0 at the end."""
        pieces = self._pieces
        bytes_left = self._batch_bytes
        self._ended_inside = False
        while self._run < len(self._runs) and bytes_left > 0:
            run = self._runs[self._run]
            rest = len(run.data) - self._at
            if rest > bytes_left and bytes_left < PIECE_BYTES_MIN:
                break
            taken = min(rest, bytes_left)
            if taken:
                view = memoryview(run.data)[self._at : self._at + taken]
                pieces.append(Piece(self._run, run.offset + self._at, view, taken == rest))
            bytes_left -= taken
            if taken < rest:
                self._at += taken
                self._ended_inside = True
                break
            self._run += 1
            self._at = 0
        return self._batch_bytes - bytes_left

    def take(self) -> list[Piece]:
        """Return all slices of the batch, once."""
        pieces, self._pieces = self._pieces, []
        return pieces

    def put_back(self, count: int) -> None:
        """Keep the bytes after the last chunk boundary for the chunker's next batch.

        Nothing is kept if their byte range has ended.
        """
        if self._ended_inside:
            self._at -= count


class Stream:
    """Supplies the chunker with the data of a streaming upload as it arrives."""

    def __init__(self, feed: Feed, batch_bytes: int) -> None:
        self._feed = feed
        self._batch_bytes = batch_bytes
        self._parts: deque[Part] = deque()
        self._size = 0
        self._offset = self._taken_end = self._batch_end = feed.offset
        self._fed = True
        self._ended = False
        self._end = Part(memoryview(b""), 0, 0)
        """The buffer slice at the end of the content-defined chunker's most recent input."""
        self._joined: memoryview | None = None
        """The chunker's most recent input, if it was concatenated from several buffers."""

    async def fill(self) -> int:
        """Wait for a streaming upload's next batch, and return its size in bytes; 0 at the end."""
        while self._fed and self._size < self._batch_bytes:
            part = await self._feed.next()
            if part is None:
                self._fed = False
            else:
                self._append(part)
        # The margin is for the previous batch's tail, so that batches end where buffers do.
        size = 0 if self._ended else min(self._size, self._batch_bytes + CHUNK_BYTES_MAX)
        self._taken_end, self._batch_end = self._offset, self._offset + size
        return size

    def take(self) -> list[Piece]:
        """Return the next slice of the batch, or none at its end."""
        if self._taken_end == self._batch_end:
            return []
        data = self._next_piece(self._batch_end - self._offset)
        self._size -= len(data)
        self._ended = not self._fed and not self._size
        piece = Piece(0, self._offset, data, self._ended and self._feed.whole)
        self._offset = self._taken_end = self._offset + len(data)
        return [piece]

    def put_back(self, count: int) -> None:
        """Return the bytes after the last chunk boundary to the front of the chunker's input."""
        if not count:
            return
        end = self._end
        if count > end.stop - end.start:
            assert self._joined is not None
            size = len(self._joined)
            back = Part(self._joined, size - count, size)
        else:
            back = Part(end.slab, end.stop - count, end.stop)
        front = self._parts[0] if self._parts else None
        if front is not None and front.slab is back.slab and front.start == back.stop:
            self._parts[0] = Part(back.slab, back.start, front.stop)
        else:
            self._parts.appendleft(back)
        self._size += count
        self._offset -= count

    def _append(self, part: Part) -> None:
        self._size += part.stop - part.start
        last = self._parts[-1] if self._parts else None
        if last is not None and last.slab is part.slab and last.stop == part.start:
            self._parts[-1] = Part(part.slab, last.start, part.stop)
        else:
            self._parts.append(part)

    def _next_piece(self, limit: int) -> memoryview:
        """Dequeue the next slice of buffered file data for the content-defined chunker."""
        front = self._parts[0]
        size = front.stop - front.start
        self._joined = None
        if size >= min(PIECE_BYTES_MIN, limit):
            return self._consume(min(size, limit))
        views = [self._consume(size)]
        while size < limit:
            front = self._parts[0]
            count = front.stop - front.start
            whole = count <= PIECE_BYTES_MIN and size + count <= limit
            if not whole and size >= PIECE_BYTES_MIN:
                break
            views.append(self._consume(min(count, PIECE_BYTES_MIN, limit - size)))
            size += len(views[-1])
            if not whole:
                break
        self._joined = memoryview(b"".join(views))
        return self._joined

    def _consume(self, count: int) -> memoryview:
        part = self._parts[0]
        stop = part.start + count
        if stop == part.stop:
            self._parts.popleft()
        else:
            self._parts[0] = Part(part.slab, stop, part.stop)
        self._end = Part(part.slab, part.start, stop)
        return part.slab[part.start : stop]
