"""Reads open files, live or in snapshots, overlaying dirty data on committed extents."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import cast

import trio

from cfs.core.api import meta
from cfs.core.api.meta import Attr, Extent, Lease
from cfs.core.api.methods import META_LAYOUT
from cfs.core.errors import CfsError, DeadlineExceeded, NotFound, Retryable
from cfs.fs.client.buffers.file import RANDOM_READ_DIVISOR, File, clip
from cfs.fs.client.client import Client
from cfs.fs.client.handles import Handle, Handles
from cfs.fs.client.inodes.siblings import SiblingPrefetcher
from cfs.fs.client.names import Names
from cfs.fs.client.numbers import SNAPSHOT_BIT
from cfs.fs.client.snapshot_view import SnapshotFile
from cfs.fs.client.snapshots import Snapshots
from cfs.net.retry import retry

FETCH_PAUSE_S = 0.2
"""Delay between read attempts while too few storage nodes are available."""
STREAM_BYTES_MIN = 128 << 10
"""Smallest read that counts as sequential even if it arrives slightly out of order.

Kernel readahead completes out of order.
"""
SNAPSHOT_READAHEAD_BYTES = 8 << 20
"""Readahead window for sequential reads of a file in a snapshot."""
LAYOUT_WAITS_MAX = 4
"""How often a read waits for another read's layout request before it sends its own."""

Pieces = list[tuple[int, bytes]]
"""Uncommitted data as (offset, bytes) pairs."""


class Reader:
    """The client's operations that read file data."""

    def __init__(
        self, client: Client, names: Names, handles: Handles, snapshots: Snapshots
    ) -> None:
        self.client = client
        self._names = names
        self._handles = handles
        self._snapshot_view = snapshots.snapshot_view
        self.siblings = SiblingPrefetcher(client)
        self._layouts: dict[int, trio.Event] = {}
        """The in-flight layout requests that other reads of the file wait for, by inode."""
        client.ownership.begun = self.siblings.take

    async def read(self, fh: int, offset: int, length: int) -> bytes:
        """Read up to `length` bytes at `offset`; the result is short only at end of file."""
        handle = self._handles.handle(fh)
        file = handle.file
        rates = self.client.volume_rates
        if rates.limits_bytes:  # first, because a wait after the read could outlast its lease
            attr = await self._names.getattr(file.ino)
            await rates.transfer(attr.volume, max(0, min(length, attr.size - offset)))
        if file.ino >= SNAPSHOT_BIT:
            return await self._read_in_snapshot(cast("SnapshotFile", file), offset, length)
        if not offset:
            self.siblings.reading(file)
        missing = 0
        while True:
            self.client.ledger.check_read(handle.fh, handle.file.ino)
            if file.unclean:
                await self.client.ownership.revalidate(file, self.client.deadline())
            seen = file.changes
            tiles, attr = await self.tiles(file, offset, offset + length)
            if file.changes != seen:
                continue  # data committed after the reply is neither dirty nor in `tiles`
            span = _Span(file, attr, tiles, offset, length)
            try:
                data = await self._fetch(tiles, offset, span.stored)
            except NotFound:
                missing += 1
                if missing > 1:
                    raise
                file.tiles_epoch = -1  # packed or compacted meanwhile: fetch the layout again
            else:
                return self._finish_read(handle, attr, span, data)

    def try_read(self, fh: int, offset: int, length: int) -> bytes | None:
        """Read from an open file if that needs no waiting."""
        handle = self._handles.handle(fh)
        self.client.ledger.check_read(handle.fh, handle.file.ino)
        file = handle.file
        attr = self.client.cache.attr(file.ino)
        if attr is None or file.suspect:
            return None
        tiles = _cached_tiles(file, attr, offset, offset + length)
        if tiles is None:
            return None
        span = _Span(file, attr, tiles, offset, length)
        data = self.client.fetches.cached(tiles, offset, span.stored) if span.stored else b""
        if data is None or (
            attr.volume and not self.client.volume_rates.try_transfer(attr.volume, len(data))
        ):
            return None
        return self._finish_read(handle, attr, span, data)

    async def read_to_end(self, fh: int, offset: int, length: int) -> bytes:
        """Read from an open file, including data that is appended during the call."""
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

    async def warm_up(self, fh: int, offset: int, length: int) -> tuple[int, int]:
        """Cache on disk the extents that start in a range; return the bytes fetched and found."""

        async def load(tiles: list[Extent]) -> tuple[int, int]:
            return await self.client.fetches.warm_up([t for t in tiles if t.offset >= offset])

        file = self._handles.handle(fh).file
        if file.ino >= SNAPSHOT_BIT:
            stop = min(offset + length, (await self._snapshot_view.attr(file.ino)).size)
            tiles = await self._snapshot_view.tiles(cast("SnapshotFile", file), offset, stop)
        else:
            await self.client.commit(file.ino)
            tiles, _ = await self.tiles(file, offset, offset + length)
            with suppress(NotFound):
                return await load(tiles)
            file.tiles_epoch = -1  # packed or compacted meanwhile: fetch the layout again
            tiles, _ = await self.tiles(file, offset, offset + length)
        return await load(tiles)

    async def _fetch(self, tiles: list[Extent], offset: int, length: int) -> bytes:
        """Read stored data, waiting for absent storage nodes until the call's deadline."""
        if not length:
            return b""
        deadline = self.client.deadline()
        with self.client.read_waits.waiting():
            return await retry(
                lambda: self.client.fetches.read(tiles, offset, length),
                pause_s=FETCH_PAUSE_S,
                deadline=deadline,
                when=lambda error: isinstance(error, Retryable),
            )

    # --- layouts

    async def tiles(
        self, file: File, offset: int, stop: int, waits: int = LAYOUT_WAITS_MAX
    ) -> tuple[list[Extent], Attr]:
        """Return the committed extents of a range, up to end of file, and the attributes."""
        client = self.client
        attr = client.cache.attr(file.ino)
        if attr is not None:
            cached = _cached_tiles(file, attr, offset, stop)
            if cached is None and await file.inode.wait_for_prefetch():
                return await self.tiles(file, offset, stop)
            if cached is not None:
                return cached, attr
            other = self._layouts.get(file.ino)
            if other is not None and waits and file.inode.recall is None:
                await other.wait()  # concurrent replies would replace each other in the cache
                return await self.tiles(file, offset, stop, waits - 1)
        start, length = file.missing_range(offset, stop, client.limits.layout)
        lease = 0 if file.inode.recall is not None else Lease.READ
        done = trio.Event()
        # A request of this length is far from the cached range, and serves only this read.
        if length != client.limits.layout // RANDOM_READ_DIVISOR:
            self._layouts.setdefault(file.ino, done)
        try:
            tiles, attr = await self.layout(file, start, length, lease, stop)
        finally:
            if self._layouts.get(file.ino) is done:
                self._layouts.pop(file.ino).set()
        return clip(tiles, offset, stop), attr

    async def layout(
        self, file: File, offset: int, length: int, lease: int, stop: int | None = None
    ) -> tuple[list[Extent], Attr]:
        """Fetch a file's extents, attributes and leases from its metadata shard.

        If that takes several requests, all show one version. Raises DeadlineExceeded.
        """
        client, deadline = self.client, self.client.deadline()
        tiles: list[Extent] = []
        at, version = offset, 0
        while True:
            with client.replies.request() as token:
                request = meta.Layout(
                    shard=file.inode.shard,
                    session=client.session.id,
                    ino=file.ino,
                    offset=at,
                    length=length,
                    lease=int(lease),
                )
                reply: meta.LayoutReply = await client.session.read(
                    file.inode.shard, META_LAYOUT, request, deadline=deadline
                )
                self._names.store_attr(reply.attr, reply.lease, token)
                if lease & Lease.OPEN and not file.pinned:
                    await self._pin(file, reply.lease, token)
                tiles.extend(reply.extents)
                end = min(reply.end, reply.attr.size)
                if client.cache.leased(file.inode) and client.replies.passes(token, file.ino):
                    file.take_tiles(list(reply.extents), at, end, reply.attr)
                    if file.loan is not None:
                        file.loan.cover(at, end)  # before another reply replaces the cached range
            if at != offset and reply.attr.data_version != version:
                if trio.current_time() >= deadline:
                    raise DeadlineExceeded(f"inode {file.ino}: it changes too often to be read")
                tiles, at, length = [], offset, at + length - offset
                continue
            version = reply.attr.data_version
            wanted = min(reply.attr.size, stop if stop is not None else 0)
            if end >= wanted or reply.end <= at:
                break
            at, length = reply.end, wanted - reply.end
        if stop is not None:
            tiles = clip(tiles, offset, stop)
        return tiles, reply.attr

    async def _pin(self, file: File, lease: int, token: int) -> None:
        client = self.client
        if lease & Lease.OPEN and client.replies.passes(token, file.ino):
            client.pinned_now(file.ino)
        else:
            await client.pin(file.ino, client.deadline())

    # --- completing a read

    def _finish_read(self, handle: Handle, attr: Attr, span: _Span, stored: bytes) -> bytes:
        """Assemble a read's result, update the atime, and start readahead if sequential."""
        self.client.ledger.check_read(handle.fh, handle.file.ino)
        file, offset, stop = handle.file, span.offset, span.stop
        if stop <= offset:
            return b""
        if not handle.flags & os.O_NOATIME:
            self.client.access_times.note(file.inode, attr, file.mtime_ns)
        distance = abs(offset - file.next_offset)
        if not distance or (stop - offset >= STREAM_BYTES_MIN and distance <= file.window // 2):
            file.next_offset = max(stop, file.next_offset)
            self._read_ahead(file, file.next_offset, span.size)
        else:
            file.next_offset = stop
            if distance > file.window:
                file.window = 0
        complete = not span.pieces and len(stored) == stop - offset
        return stored if complete else _joined(stored, offset, stop, span.pieces)

    def _read_ahead(self, file: File, reached: int, size: int) -> None:
        if file.loan is not None and file.loan.reads_ahead:
            return
        limits = self.client.limits
        file.window = min(limits.readahead_max, max(limits.readahead_min, file.window * 2))
        if file.ahead_until < reached or file.ahead_until > reached + limits.readahead_max:
            file.ahead_until = reached
        if file.ahead_until - reached > file.window // 2 or file.ahead_until >= size:
            return
        stop = min(size, reached + file.window)
        start, file.ahead_until = file.ahead_until, stop
        tiles = file.cached_tiles(start, min(stop, file.tiles_end))
        if tiles:
            assert self.client.nursery is not None
            self.client.nursery.start_soon(self._prefetch, tiles)
            if start < file.tiles_end - limits.readahead_max <= stop and file.tiles_end < size:
                self.client.nursery.start_soon(self._prefetch_layout, file)

    async def _prefetch_layout(self, file: File) -> None:
        """Prefetch the next part of a file's extent list before readahead reaches it."""
        if file.opens and self.client.cache.leased(file.inode):
            with suppress(CfsError):  # the actual read reports the error
                await self.tiles(file, file.tiles_end, file.tiles_end + 1)

    async def _prefetch(self, tiles: list[Extent]) -> None:
        try:
            await self.client.fetches.prefetch(tiles)
        except CfsError:
            return  # the actual read reports the error

    # --- files in snapshots

    async def _read_in_snapshot(self, file: SnapshotFile, offset: int, length: int) -> bytes:
        attr = await self._snapshot_view.attr(file.ino)
        stop = min(offset + length, attr.size)
        if stop <= offset:
            return b""
        for may_retry in (True, False):
            tiles = await self._snapshot_view.tiles(file, offset, stop)
            reached = _fetch_end(tiles, offset, stop, [], stop)
            try:
                data = await self._fetch(tiles, offset, reached - offset)
            except NotFound:  # packed or compacted meanwhile: fetch the layout again
                file.start = file.stop = 0
                if not may_retry:
                    raise
            else:
                break
        if offset == file.next_offset and stop < attr.size:
            ahead = [t for t in file.tiles if stop <= t.offset < stop + SNAPSHOT_READAHEAD_BYTES]
            assert self.client.nursery is not None
            self.client.nursery.start_soon(self._prefetch, ahead)
        file.next_offset = stop
        return data if len(data) == stop - offset else _joined(data, offset, stop, [])


class _Span:
    """A consistent view for one file read: its byte range, the file size and the dirty data.

    It is captured when the read takes effect.
    """

    __slots__ = ("offset", "pieces", "size", "stop", "stored")

    def __init__(
        self, file: File, attr: Attr, tiles: list[Extent], offset: int, length: int
    ) -> None:
        self.offset = offset
        self.size = file.view(attr).size
        self.stop = stop = max(offset, min(offset + length, self.size))
        dirty = file.unclean and stop > offset
        self.pieces: Pieces = file.overlay_pieces(offset, stop - offset) if dirty else []
        # the layout may predate a truncate that is in progress
        committed_end = stop if file.cut_to is None else min(stop, file.cut_to)
        self.stored = _fetch_end(tiles, offset, stop, self.pieces, committed_end) - offset
        """Number of bytes that a file read must fetch from stored, rather than dirty, data."""


def _cached_tiles(file: File, attr: Attr, offset: int, stop: int) -> list[Extent] | None:
    """Return the cached extents of a file's byte range, or None on a cache miss."""
    end = min(stop, attr.size)
    return file.cached_tiles(offset, end) if end > offset else []


def _fetch_end(
    tiles: list[Extent], offset: int, stop: int, pieces: Pieces, committed_end: int
) -> int:
    """Return the offset up to which a file read needs stored, rather than dirty, data."""
    if len(pieces) == 1 and len(pieces[0][1]) == stop - offset:
        return offset
    last = tiles[-1] if tiles else None
    return offset if last is None else max(offset, min(committed_end, last.offset + last.length))


def _joined(data: bytes, offset: int, stop: int, pieces: Pieces) -> bytes:
    """Build a file read's result by overlaying dirty data on zero-padded stored data."""
    if len(pieces) == 1 and len(pieces[0][1]) == stop - offset:
        return pieces[0][1]
    out = bytearray(data)
    out.extend(bytes(stop - offset - len(data)))
    for start, piece in pieces:
        out[start - offset : start - offset + len(piece)] = piece
    return bytes(out)
