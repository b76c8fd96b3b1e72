"""Reads a long range of a file once, in order, for a gateway that sends it to a socket.

The native engine decrypts each piece straight into a reused buffer, a few pieces ahead of the
caller. Python neither copies nor caches the data. A piece is returned only if the file is then
still at the version whose extents it was read from, so it is what `Reader.read` would return.

The engine's threads never wait for the caller, who holds only buffers while it is slow. From the
first piece that cannot be read this way, `Reader.read` reads the rest of the range.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import AsyncGenerator
from typing import NamedTuple

from cfs.fs.client.buffer_pool import UNIT_BYTES, BufferPool
from cfs.fs.client.buffers.file import File
from cfs.fs.client.handles import Handle, Handles
from cfs.fs.client.names import Names
from cfs.fs.client.numbers import SNAPSHOT_BIT
from cfs.fs.client.reader import Reader
from cfs.fs.data.native_reader import Fetch
from cfs.net.caches import cache_limit

READ_BYTES = 1 << 20
"""The size of an ordinary read. A range that is no longer goes through the chunk cache."""
PIECE_BYTES = 7 << 18
"""The most plaintext of one piece, whose ciphertext stays within the engine's limit of 2 MiB."""
BUFFER_BYTES_MAX = cache_limit(128 << 20)
"""The memory for the pieces of all ranges, unless twice the chunk cache is less."""
AHEAD_MIN = 2
AHEAD_MAX = 8
"""The pieces in flight for one range. One is added whenever the caller has had to wait."""


class _Piece(NamedTuple):
    """A part of a range, which the engine is writing into `data`."""

    stop: int
    data: memoryview
    data_version: int
    fetch: Fetch


class RangeReader:
    """The client's reads of long ranges."""

    def __init__(self, reader: Reader, names: Names, handles: Handles) -> None:
        client = self._client = reader.client
        self._reader = reader
        self._names = names
        self._handles = handles
        self._bytes_max = min(BUFFER_BYTES_MAX, 2 * client.fetches.cache_bytes_max)
        self._buffers = BufferPool(self._bytes_max, lambda: client.nursery)
        self._ranges = 0

    async def read(
        self, fh: int, offset: int, stop: int
    ) -> AsyncGenerator[bytes | memoryview, None]:
        """Yield the bytes of a range, up to the end of the file."""
        handle, window = self._handles.handle(fh), AHEAD_MIN
        ahead: deque[_Piece] = deque()
        is_long = stop - offset > READ_BYTES and handle.file.ino < SNAPSHOT_BIT
        self._ranges += is_long
        try:
            while is_long and offset < stop:
                share = max(AHEAD_MIN, self._bytes_max // UNIT_BYTES // self._ranges - 1)
                await self._start(handle.file, ahead, offset, stop, min(window, share))
                if ahead and not ahead[0].fetch.done.is_set():
                    window = min(window + 1, AHEAD_MAX)
                if not ahead or not await self._finish(handle, ahead[0], offset):
                    break
                offset = ahead[0].stop
                yield ahead.popleft().data
        finally:
            self._ranges -= is_long
            ahead.clear()
        while offset < stop:
            data = await self._reader.read(fh, offset, min(READ_BYTES, stop - offset))
            if not data:
                return
            offset += len(data)
            yield data

    async def _start(
        self, file: File, ahead: deque[_Piece], offset: int, stop: int, window: int
    ) -> None:
        """Start the next pieces, as far as the engine takes them and there are buffers."""
        client = self._client
        while len(ahead) < window and (at := ahead[-1].stop if ahead else offset) < stop:
            tiles, attr = await self._reader.tiles(file, at, min(stop, at + PIECE_BYTES))
            end = min(stop, at + PIECE_BYTES, attr.size)
            if len(tiles) > 1 and end < min(stop, tiles[-1].offset + tiles[-1].length):
                tiles, end = tiles[:-1], tiles[-1].offset  # a whole chunk is cheaper to verify
            if end <= at or client.volume_rates.has_bandwidth_limit(attr.volume):
                return
            if (buffer := self._buffers.take(PIECE_BYTES)) is None:
                return
            data = buffer[: end - at]
            if (fetch := client.fetches.start_read(tiles, at, data)) is None:
                return
            ahead.append(_Piece(end, data, attr.data_version, fetch))

    async def _finish(self, handle: Handle, piece: _Piece, offset: int) -> bool:
        """Wait for a piece, and return whether it is verified and still the file's data."""
        client, file = self._client, handle.file
        if not piece.fetch.done.is_set():
            with client.read_waits.waiting():
                await piece.fetch.done.wait()
        attr = await self._names.getattr(file.ino)
        client.ledger.check_read(handle.fh, file.ino)
        is_changed = attr.data_version != piece.data_version or file.cut_to is not None
        if piece.fetch.plains is None or is_changed or file.unclean:
            return False
        if not offset:
            self._reader.siblings.reading(file)
        if not handle.flags & os.O_NOATIME:
            client.access_times.note(file.inode, attr, file.mtime_ns)
        file.next_offset = piece.stop  # an ordinary read from here on reads ahead
        return True
