"""Reading open files: committed extents under dirty bytes, and what snapshots show."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import cast

import trio

from cfs.core.api import meta
from cfs.core.api.meta import Attr, Extent, Lease
from cfs.core.errors import CfsError, NotFound, Retryable
from cfs.fs.client.buffers.file import File, clip
from cfs.fs.client.client import Client
from cfs.fs.client.handles import Handle, Handles
from cfs.fs.client.inodes.siblings import Siblings
from cfs.fs.client.names import Names
from cfs.fs.client.numbers import PAST
from cfs.fs.client.past import PastFile
from cfs.fs.client.snapshots import Snapshots

FETCH_PAUSE_S = 0.2
"""Between attempts to read what too few storage nodes have at the moment."""
STREAM_BYTES_MIN = 128 << 10
"""Reads this long that lie close together are a stream: the kernel's own end in any order."""
PAST_AHEAD_BYTES = 8 << 20
"""Brought near ahead of who reads a file of a snapshot from end to end."""

Pieces = list[tuple[int, bytes]]
"""Uncommitted bytes and where they are."""


class Reader:
    """Read operations of `Files`."""

    def __init__(
        self, client: Client, names: Names, handles: Handles, snapshots: Snapshots
    ) -> None:
        self.client = client
        self._names = names
        self._handles = handles
        self._past = snapshots.past
        self._siblings = Siblings(client)
        client.ownership.begun = self._siblings.take

    async def read(self, fh: int, offset: int, length: int) -> bytes:
        """Give up to `length` bytes from `offset`; fewer only at the end of the file."""
        handle = self._handles.handle(fh)
        file = handle.file
        if file.ino >= PAST:
            return await self._read_past(cast("PastFile", file), offset, length)
        if not offset:
            self._siblings.reading(file)
        missing = 0
        while True:
            if file.unclean:
                await self.client.ownership.sure(file, self.client.deadline())
            seen = file.changes
            tiles, attr = await self.tiles(file, offset, offset + length)
            if file.changes != seen:
                continue  # what was dirty may be in neither: committed after the shard answered
            span = _Span(file, attr, tiles, offset, length)
            try:
                data = await self._fetch(tiles, offset, span.stored)
            except NotFound:
                missing += 1
                if missing > 1:
                    raise
                file.tiles_epoch = -1  # packed or compacted meanwhile: ask where the bytes are now
            else:
                return self._answer(handle, attr, span, data)

    def try_read(self, fh: int, offset: int, length: int) -> bytes | None:
        """See `read`."""
        handle = self._handles.handle(fh)
        file = handle.file
        attr = self.client.cache.attr(file.ino)
        if attr is None or file.suspect:
            return None
        tiles = _known_tiles(file, attr, offset, offset + length)
        if tiles is None:
            return None
        span = _Span(file, attr, tiles, offset, length)
        data = self.client.fetches.cached(tiles, offset, span.stored) if span.stored else b""
        return None if data is None else self._answer(handle, attr, span, data)

    async def read_to_end(self, fh: int, offset: int, length: int) -> bytes:
        """Read as `read`; fewer bytes only where the file ends on return.

        What was appended while the rest was fetched comes too: a kernel that is told the new size
        first would fill what it lacks up with zeroes.
        """
        file = self._handles.handle(fh).file
        data = await self.read(fh, offset, length)
        while len(data) < length:
            attr = self.client.cache.attr(file.ino)
            if attr is None or file.view(attr).size <= offset + len(data):
                break
            more = await self.read(fh, offset + len(data), length - len(data))
            if not more:
                break
            data += more
        return data

    async def _fetch(self, tiles: list[Extent], offset: int, length: int) -> bytes:
        if not length:
            return b""
        deadline = self.client.deadline()
        with self.client.read_waits.waiting():
            while True:
                try:
                    return await self.client.fetches.read(tiles, offset, length)
                except Retryable:
                    if trio.current_time() >= deadline:
                        raise
                await trio.sleep(FETCH_PAUSE_S)

    # --- where the bytes are

    async def tiles(self, file: File, offset: int, stop: int) -> tuple[list[Extent], Attr]:
        """Give committed extents over a range (less where the file ends) and the attributes."""
        client = self.client
        attr = client.cache.attr(file.ino)
        if attr is not None:
            known = _known_tiles(file, attr, offset, stop)
            if known is None and await file.inode.arrived():
                return await self.tiles(file, offset, stop)
            if known is not None:
                return known, attr
        start, length = file.missing_range(offset, stop, client.limits.layout)
        lease = 0 if file.inode.recall is not None else Lease.READ
        tiles, attr = await self.layout(file, start, length, lease, stop)
        return clip(tiles, offset, stop), attr

    async def layout(
        self, file: File, offset: int, length: int, lease: int, stop: int | None = None
    ) -> tuple[list[Extent], Attr]:
        """Ask the shard for extents, attributes and leases."""
        client = self.client
        tiles: list[Extent] = []
        at = offset
        while True:
            with client.fences.request() as token:
                request = meta.Layout(
                    shard=file.inode.shard, session=client.session.id, ino=file.ino, offset=at,
                    length=length, lease=int(lease),
                )  # fmt: skip
                reply: meta.LayoutReply = await client.session.read(
                    file.inode.shard, "meta.layout", request, deadline=client.deadline()
                )
                self._names.learn(reply.attr, reply.lease, token)
                if lease & Lease.OPEN and not file.pinned:
                    await self._pin(file, reply.lease, token)
                tiles.extend(reply.extents)
                end = min(reply.end, reply.attr.size)
                if client.cache.leased(file.inode) and client.fences.passes(token, file.ino):
                    file.take_tiles(list(reply.extents), at, end, reply.attr)
            wanted = min(reply.attr.size, stop if stop is not None else 0)
            if end >= wanted or reply.end <= at:
                break
            at, length = reply.end, wanted - reply.end
        if stop is not None:
            tiles = clip(tiles, offset, stop)
        return tiles, reply.attr

    async def _pin(self, file: File, lease: int, token: int) -> None:
        client = self.client
        if lease & Lease.OPEN and client.fences.passes(token, file.ino):
            client.pinned_now(file.ino)
        else:
            await client.pin(file.ino, client.deadline())

    # --- the end of a read

    def _answer(self, handle: Handle, attr: Attr, span: _Span, stored: bytes) -> bytes:
        """Give the bytes of a read; move the access time, and read ahead of a stream."""
        file, offset, stop = handle.file, span.offset, span.stop
        if stop <= offset:
            return b""
        if not handle.flags & os.O_NOATIME:
            self.client.access_times.note(file.inode, attr, file.mtime_ns)
        apart = abs(offset - file.next_offset)
        if not apart or (stop - offset >= STREAM_BYTES_MIN and apart <= file.window // 2):
            file.next_offset = max(stop, file.next_offset)
            self._read_ahead(file, file.next_offset, span.size)
        else:
            file.next_offset = stop
            if apart > file.window:
                file.window = 0
        whole = not span.pieces and len(stored) == stop - offset
        return stored if whole else _joined(stored, offset, stop, span.pieces)

    def _read_ahead(self, file: File, reached: int, size: int) -> None:
        limits = self.client.limits
        file.window = min(limits.readahead_max, max(limits.readahead_min, file.window * 2))
        if file.ahead_until < reached or file.ahead_until > reached + limits.readahead_max:
            file.ahead_until = reached
        if file.ahead_until - reached > file.window // 2 or file.ahead_until >= size:
            return
        stop = min(size, reached + file.window)
        start, file.ahead_until = file.ahead_until, stop
        tiles = file.known_tiles(start, min(stop, file.tiles_end))
        if tiles:
            assert self.client.nursery is not None
            self.client.nursery.start_soon(self._prefetch, tiles)
            if start < file.tiles_end - limits.readahead_max <= stop and file.tiles_end < size:
                self.client.nursery.start_soon(self._learn_ahead, file)

    async def _learn_ahead(self, file: File) -> None:
        """Ask for the extents behind those known, before reading ahead comes to them."""
        if file.opens and self.client.cache.leased(file.inode):
            with suppress(CfsError):  # the reader meets the error
                await self.tiles(file, file.tiles_end, file.tiles_end + 1)

    async def _prefetch(self, tiles: list[Extent]) -> None:
        try:
            await self.client.fetches.prefetch(tiles)
        except CfsError:
            return  # whoever reads the bytes meets the error

    # --- files of snapshots

    async def _read_past(self, file: PastFile, offset: int, length: int) -> bytes:
        attr = await self._past.attr(file.ino)
        stop = min(offset + length, attr.size)
        if stop <= offset:
            return b""
        for again in (True, False):
            tiles = await self._past.tiles(file, offset, stop)
            reached = _reached(tiles, offset, stop, [], stop)
            try:
                data = await self._fetch(tiles, offset, reached - offset)
            except NotFound:  # packed or compacted meanwhile: ask where the bytes are now
                file.start = file.stop = 0
                if not again:
                    raise
            else:
                break
        if offset == file.next_offset and stop < attr.size:
            ahead = [t for t in file.tiles if stop <= t.offset < stop + PAST_AHEAD_BYTES]
            assert self.client.nursery is not None
            self.client.nursery.start_soon(self._prefetch, ahead)
        file.next_offset = stop
        return data if len(data) == stop - offset else _joined(data, offset, stop, [])


class _Span:
    """One read, at the moment at which it takes effect: `[offset, stop)` of a file of `size`."""

    __slots__ = ("offset", "pieces", "size", "stop", "stored")

    def __init__(
        self, file: File, attr: Attr, tiles: list[Extent], offset: int, length: int
    ) -> None:
        self.offset = offset
        self.size = file.view(attr).size
        self.stop = stop = max(offset, min(offset + length, self.size))
        dirty = file.unclean and stop > offset
        self.pieces: Pieces = file.overlay_pieces(offset, stop - offset) if dirty else []
        # the shard may have answered before a size was set there
        there = stop if file.cut_to is None else min(stop, file.cut_to)
        self.stored = _reached(tiles, offset, stop, self.pieces, there) - offset
        """How many committed bytes are wanted."""


def _known_tiles(file: File, attr: Attr, offset: int, stop: int) -> list[Extent] | None:
    """Give committed extents over a range from the cache; None: the shard has to be asked."""
    end = min(stop, attr.size)
    return file.known_tiles(offset, end) if end > offset else []


def _reached(tiles: list[Extent], offset: int, stop: int, pieces: Pieces, there: int) -> int:
    """Give up to where of `[offset, stop)` committed bytes are wanted; `there`: their end."""
    if len(pieces) == 1 and len(pieces[0][1]) == stop - offset:
        return offset
    last = tiles[-1] if tiles else None
    return offset if last is None else max(offset, min(there, last.offset + last.length))


def _joined(data: bytes, offset: int, stop: int, pieces: Pieces) -> bytes:
    """Give `[offset, stop)`: committed bytes, then zeroes, under uncommitted pieces."""
    if len(pieces) == 1 and len(pieces[0][1]) == stop - offset:
        return pieces[0][1]
    out = bytearray(data)
    out.extend(bytes(stop - offset - len(data)))
    for start, piece in pieces:
        out[start - offset : start - offset + len(piece)] = piece
    return bytes(out)
