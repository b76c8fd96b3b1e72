"""Range operations on open files: `fallocate`, `lseek` and `copy_file_range`.

A short hole is buffered like a write, and a short copy is done by reading and writing. Other
changes go to the shard immediately, under the WRITE lease and ordered with the file's commits:
earlier writes are committed first, and concurrent writes apply on top.

The shard performs copies within a shard. For a copy from a snapshot or another shard, the client
commits extents that refer to the same segments; only small inline extents are duplicated. A long
hole takes one commit, whatever its length, unless it replaces very many extents in a volume.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable
from typing import cast

import msgspec
import trio

from cfs.core.api import meta
from cfs.core.api.meta import Attr, CopyRange, Extent, ExtentKind
from cfs.core.api.methods import META_LAYOUT
from cfs.core.errors import CfsError, Condemned, FsError
from cfs.core.ids import Ino, shard_of
from cfs.core.meta import extents, protection
from cfs.core.meta.extents import end_of, overlay
from cfs.core.meta.files import SIZE_MAX
from cfs.fs.client.buffers.dirty import HOLE_BYTES_MAX
from cfs.fs.client.buffers.file import File
from cfs.fs.client.client import Client
from cfs.fs.client.contents import SYNCED, Contents
from cfs.fs.client.handles import Handle
from cfs.fs.client.names import Names
from cfs.fs.client.numbers import SNAPSHOT_BIT
from cfs.fs.client.reader import Reader
from cfs.fs.client.snapshot_view import SnapshotFile
from cfs.fs.client.snapshots import Snapshots

KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE = 0x01, 0x02, 0x10
"""The `fallocate` mode flags, from `linux/falloc.h`."""
COPY_BYTES_MAX = 256 << 20
"""Maximum bytes that one metadata operation clones between files.

The size is quartered if the extents overflow one log entry.
"""
COPY_PIECE = 1 << 20
COPY_SLOW_MAX = 16 << 20
"""Maximum bytes that one call copies by reading and writing, to limit its duration."""
SHARE_BYTES_MAX = 64 << 20
"""Maximum bytes per commit when copying from a snapshot or another shard."""
SEEK_WINDOW = 64 << 20
SEEK_BLOCK = 4096
"""Granularity of SEEK_DATA and SEEK_HOLE; programs expect whole blocks, as on local disks."""


class Ranges:
    """The client's byte-range operations: `fallocate`, `lseek` and `copy_file_range`."""

    def __init__(
        self,
        client: Client,
        names: Names,
        contents: Contents,
        reader: Reader,
        snapshots: Snapshots,
    ) -> None:
        self.client = client
        self._names = names
        self._contents = contents
        self._handles = contents.handles
        self._reader = reader
        self._snapshot_view = snapshots.snapshot_view

    # --- allocating and punching

    async def fallocate(self, fh: int, mode: int, offset: int, length: int) -> None:
        """Extend a file, or punch or zero a range, like the Linux system call."""
        handle = self._handles.handle(fh)
        file = handle.file
        _check_modes(handle, mode, offset, length)
        handle.check_fence()
        stop = offset + length
        if mode in {0, KEEP_SIZE}:
            attr = await self._names.getattr(file.ino)
            protection.check_write(file.ino, attr.protection, appends=True)
            await self._check_space(stop - max(offset, attr.size), attr.storage_class)
        if mode == KEEP_SIZE:
            return
        self.client.ledger.check_write(fh)
        if await self._punch(handle, mode, offset, stop):
            if handle.flags & SYNCED:
                await self._contents.fsync(fh)
            return
        await self._commit_hole(handle, mode, offset, stop)

    async def _commit_hole(self, handle: Handle, mode: int, offset: int, stop: int) -> None:
        """Apply `fallocate` in the shard, in halves while the range has too many extents."""
        file = handle.file

        def operation() -> meta.Commit | None:
            keeps = bool(mode & KEEP_SIZE)
            end = min(stop, file.size) if keeps else stop
            zeroed = mode and offset < end
            if not zeroed and (keeps or end <= file.size):
                return None
            return meta.Commit(
                ino=file.ino,
                extents=(Extent(offset=offset, length=end - offset),) if zeroed else (),
                size=None if zeroed else end,
                mtime_ns=self.client.clock.time_ns(),
            )

        try:
            await self._change(handle, operation)
        except FsError as error:
            if error.errno != errno.E2BIG or stop - offset < 2:
                raise
            middle = (offset + stop) // 2
            await self._commit_hole(handle, mode, offset, middle)
            await self._commit_hole(handle, mode, middle, stop)

    async def _check_space(self, count: int, storage_class: str) -> None:
        space = self.client.space
        if (
            count > 0
            and not space.admits(count, storage_class)
            and not await space.check(count, storage_class)
        ):
            raise FsError(errno.ENOSPC, f"not enough free space for {count} bytes")

    async def _punch(self, handle: Handle, mode: int, offset: int, stop: int) -> bool:
        """Buffer a hole for `fallocate`; return False if it is too long or cannot be buffered."""
        client, file = self.client, handle.file
        if stop - offset > HOLE_BYTES_MAX:
            return False
        deadline = client.deadline()
        await client.session.ensure(file.inode.shard, deadline)
        await client.ownership.acquire(file, deadline)
        await self._reader.tiles(file, offset, stop)  # needed to compute the space that is freed
        await client.session.confirm(handle.program, deadline)
        if file.stream is not None or not self._contents.may_write(file, offset, stop - offset):
            return False
        handle.check_fence()
        file.check_write(appends=not mode)
        if mode & KEEP_SIZE:
            stop = min(stop, file.size)
        if not mode:
            offset = max(offset, file.size)
        if offset < stop:
            now = client.clock.time_ns()
            handle.note_write(client.programs)
            client.writeback.wrote(file, file.punch(offset, stop - offset, now))
        return True

    # --- seeking

    async def lseek(self, fh: int, offset: int, whence: int) -> int:
        """Find the next data or hole (SEEK_DATA, SEEK_HOLE), including uncommitted writes."""
        handle = self._handles.handle(fh)
        file = handle.file
        if whence not in {os.SEEK_DATA, os.SEEK_HOLE}:
            raise FsError(errno.EINVAL)
        if offset < 0:
            raise FsError(errno.ENXIO)
        if file.ino >= SNAPSHOT_BIT:
            return await self._seek_in_snapshot(cast("SnapshotFile", file), offset, whence)
        while True:
            if file.unclean:
                await self.client.ownership.revalidate(file, self.client.deadline())
            seen = file.changes
            position = await self._seek(file, offset, data=whence == os.SEEK_DATA)
            if file.changes == seen:
                break
        handle.check_fence()
        if position is None:
            raise FsError(errno.ENXIO)
        return position

    async def _seek(self, file: File, offset: int, *, data: bool) -> int | None:
        at = _block_of(offset)
        while True:
            tiles, attr = await self._reader.tiles(file, at, at + SEEK_WINDOW)
            size = file.view(attr).size
            if max(at, offset) >= size:
                return None if data or offset >= size else size
            stop = min(size, _block_of(max(at + SEEK_WINDOW, end_of(tiles, 0))))
            for start, end in _data_spans(tiles, file, at, stop):
                if data:
                    return max(_block_of(start), offset)
                if _block_of(start) > at:
                    break
                at = _block_of(end + SEEK_BLOCK - 1)
            if not data and at < stop:
                return max(at, offset)
            at = max(at, stop)

    async def _seek_in_snapshot(self, file: SnapshotFile, offset: int, whence: int) -> int:
        size = (await self._snapshot_view.attr(file.ino)).size
        if offset >= size:
            raise FsError(errno.ENXIO)
        wanted, at = whence == os.SEEK_HOLE, offset
        while at < size:
            for tile in await self._snapshot_view.tiles(file, at, min(size, at + SEEK_WINDOW)):
                if (tile.kind is ExtentKind.HOLE) == wanted:
                    return max(offset, tile.offset)
                at = tile.offset + tile.length
        if not wanted:
            raise FsError(errno.ENXIO)
        return size

    async def extents(self, fh: int, offset: int, length: int) -> tuple[Extent, ...]:
        """Return the first of the whole extents that overlap a range."""
        return (await self._layout(self._handles.handle(fh).file, offset, length)).extents

    # --- copying

    async def copy_file_range(
        self, fh_in: int, offset_in: int, fh_out: int, offset_out: int, length: int, flags: int = 0
    ) -> int:
        """Copy up to `length` bytes; return the count, or 0 at the end of the source."""
        source, target = self._handles.handle(fh_in), self._handles.handle(fh_out)
        if flags or min(offset_in, offset_out, length) < 0:
            raise FsError(errno.EINVAL)
        _check_copy(source, target)
        if source.file is target.file and abs(offset_in - offset_out) < length:
            raise FsError(errno.EINVAL)
        source_attr, target_attr = await self._regular(source), await self._regular(target)
        source.check_fence()
        length = min(length, source_attr.size - offset_in)
        if length <= 0:
            return 0
        if offset_out + length > SIZE_MAX:
            raise FsError(errno.EFBIG)
        self.client.ledger.check_write(fh_out)
        if source_attr.volume != target_attr.volume:  # they have different keys
            return await self._copy_bytes(fh_in, offset_in, fh_out, offset_out, length)
        same_shard = shard_of(Ino(source.file.ino)) == shard_of(Ino(target.file.ino))
        share = self._share if same_shard and source.file.ino < SNAPSHOT_BIT else self._share_remote
        done = 0
        while done < length:
            start, to = offset_in + done, offset_out + done
            count = await self._copy_hole(source.file, start, target, to, length - done)
            piece = count or min(COPY_BYTES_MAX, length - done)
            count = count or await share(source.file, start, target, to, piece)
            done += count
            if count < piece:
                break
        return done or await self._copy_bytes(fh_in, offset_in, fh_out, offset_out, length)

    async def _regular(self, handle: Handle) -> Attr:
        """Return the attributes of an open file, which must be a regular one."""
        attr = await self._names.getattr(handle.file.ino)
        if not stat.S_ISREG(attr.mode):
            raise FsError(errno.EISDIR if stat.S_ISDIR(attr.mode) else errno.EINVAL)
        return attr

    async def _copy_hole(
        self, source: File, start: int, handle: Handle, to: int, length: int
    ) -> int:
        """Copy the hole at the start of a long range; return its length, or 0 if it is short."""
        if length <= SHARE_BYTES_MAX:
            return 0
        found = (await self._layout(source, start, 1)).extents
        if not found or found[0].kind is not ExtentKind.HOLE:
            return 0
        count = min(length, found[0].offset + found[0].length - start)
        if count < SHARE_BYTES_MAX:
            return 0
        await self._commit_hole(handle, ZERO_RANGE, to, to + count)
        return count

    async def _layout(self, source: File, start: int, length: int) -> meta.LayoutReply:
        """Fetch the whole extents that overlap a range, after committing dirty data."""
        client = self.client
        request = meta.Layout(shard=0, session=0, ino=0, offset=start, length=length)
        if source.ino >= SNAPSHOT_BIT:
            return await self._snapshot_view.layout(source.ino, request)
        if source.unclean:
            await client.writeback.flush(source, client.deadline())
        shard = source.inode.shard
        request = msgspec.structs.replace(
            request, shard=shard, session=client.session.id, ino=source.ino
        )
        return await client.session.read(shard, META_LAYOUT, request, deadline=client.deadline())

    async def _share(self, source: File, start: int, handle: Handle, to: int, length: int) -> int:
        """Clone a byte range between files of one metadata shard; return the bytes cloned.

        The count may be short.
        """
        client = self.client
        done, piece = 0, COPY_BYTES_MAX
        while length - done > client.limits.copied:
            piece = min(piece, length - done)
            try:
                copied = await self._share_once(source, start + done, handle, to + done, piece)
            except Condemned:
                break
            except FsError as error:
                if error.errno != errno.E2BIG:
                    raise
                piece //= 4
                if piece <= client.limits.copied:
                    break
                continue
            if not copied:
                break
            done += copied
        return done

    async def _share_once(
        self, source: File, start: int, handle: Handle, to: int, length: int
    ) -> int:
        client = self.client
        if source.unclean:
            await client.writeback.flush(source, client.deadline())
        else:
            await self._reader.tiles(
                source, start, start + 1
            )  # forces other clients to commit their writes

        def operation() -> CopyRange:
            return CopyRange(
                ino=handle.file.ino,
                to=to,
                source=source.ino,
                start=start,
                length=length,
                mtime_ns=client.clock.time_ns(),
            )

        attrs = await self._change(handle, operation)
        return max(0, min(length, attrs[1].size - start))

    async def _share_remote(
        self, source: File, start: int, handle: Handle, to: int, length: int
    ) -> int:
        """Clone a file's byte range from a snapshot or another shard; return the bytes cloned."""
        done = 0
        while length - done > self.client.limits.copied:
            shared = await self._share_remote_once(
                source, start + done, handle, to + done, length - done
            )
            if not shared:
                break
            done += shared
        return done

    async def _share_remote_once(
        self, source: File, start: int, handle: Handle, to: int, length: int
    ) -> int:
        """Copy one batch of a file's extents by reference; return the byte count, or 0."""
        client = self.client
        stop = start + min(length, SHARE_BYTES_MAX)
        reply = await self._layout(source, start, stop - start)
        stop = min(stop, reply.end, reply.attr.size)
        moved = [_moved(e, start, stop, to - start) for e in reply.extents if e.offset < stop]
        if not moved:
            return 0

        def operation() -> meta.Commit:
            now = client.clock.time_ns()
            return meta.Commit(ino=handle.file.ino, extents=tuple(moved), mtime_ns=now)

        try:
            await self._change(handle, operation)
        except Condemned:
            return 0
        return stop - start

    async def _copy_bytes(
        self, fh_in: int, offset_in: int, fh_out: int, offset_out: int, length: int
    ) -> int:
        done = 0
        length = min(length, COPY_SLOW_MAX)
        while done < length:
            data = await self._reader.read(fh_in, offset_in + done, min(COPY_PIECE, length - done))
            if not data:
                break
            flags = self._handles.handle(fh_out).flags & SYNCED
            done += await self._contents.write(fh_out, offset_out + done, data, flags=flags)
        return done

    # --- internals

    async def _change(
        self, handle: Handle, operation: Callable[[], meta.Commit | CopyRange | None]
    ) -> tuple[Attr, ...]:
        """Apply a data operation in the file's shard, ordered after all earlier writes.

        `operation` is called once the lease is held, and returns None if there is nothing to do.
        """
        client, file = self.client, handle.file
        while True:
            deadline = client.deadline()
            await client.session.confirm(handle.program, deadline)
            await client.session.ensure(file.inode.shard, deadline)
            await client.ownership.acquire(file, deadline)
            if file.unclean:
                await client.writeback.flush(file, deadline)
            async with file.flush_lock:
                if not file.inode.writable or not client.session.may_change(handle.program):
                    continue
                handle.check_fence()
                op = operation()
                if op is None:
                    return ()
                starts = [op.to] if isinstance(op, CopyRange) else [e.offset for e in op.extents]
                file.check_write(appends=all(start >= file.size for start in starts))
                file.mtime_ns = op.mtime_ns or file.mtime_ns
                try:
                    return await self._apply(file, op, deadline)
                except FsError as error:
                    if error.errno != errno.ESTALE:
                        raise
                    client.cache.forget(file.ino)  # the lease was lost; acquire it again

    async def _apply(
        self, file: File, op: meta.Commit | CopyRange, deadline: float
    ) -> tuple[Attr, ...]:
        client = self.client
        with client.replies.request() as token, trio.CancelScope(shield=True):
            lane = await client.session.data_lane(file.inode.shard, deadline)
            try:
                attrs = await file.await_change(lane, lane.enqueue(op), deadline)
            except (FsError, Condemned):
                raise  # it did not take effect
            except CfsError:
                client.cache.forget(file.ino)
                raise
            attr = attrs[0]
            client.cache.store_change(attr, token)
            file.end_loan()  # these extents were never dirty data
            file.committed(list(op.extents) if isinstance(op, meta.Commit) else [], attr)
            if isinstance(op, CopyRange):
                file.tiles_epoch = -1
            file.size = max(file.size, attr.size)
        return attrs


def _moved(extent: Extent, start: int, stop: int, shift: int) -> Extent:
    """Trim an extent to a range and shift its offset, keeping any inline data."""
    cut = extents.cut(extent, max(extent.offset, start), min(extent.offset + extent.length, stop))
    return msgspec.structs.replace(
        cut, offset=cut.offset + shift, inline=extent.inline, inline_id=0
    )


def _check_copy(source: Handle, target: Handle) -> None:
    if source.flags & os.O_ACCMODE == os.O_WRONLY:
        raise FsError(errno.EBADF)
    if not target.writes:  # the kernel checks O_APPEND, which may have been cleared since the open
        raise FsError(errno.EBADF)


def _block_of(offset: int) -> int:
    return offset - offset % SEEK_BLOCK


def _data_spans(tiles: list[Extent], file: File, start: int, stop: int) -> list[tuple[int, int]]:
    """Return the merged data ranges in `[start, stop)`, committed or not, in order."""
    for layer in (file.flushing, file.dirty):
        if layer:
            over = [
                Extent(offset=at, length=length, kind=ExtentKind.HOLE if hole else ExtentKind.CHUNK)
                for at, length, hole in layer.spans()
            ]
            tiles = overlay(tiles, over)
    joined: list[tuple[int, int]] = []
    for tile in tiles:
        low, high = max(tile.offset, start), min(tile.offset + tile.length, stop)
        if low >= high or tile.kind is ExtentKind.HOLE:
            continue
        if joined and low <= joined[-1][1]:
            joined[-1] = (joined[-1][0], high)
        else:
            joined.append((low, high))
    return joined


def _check_modes(handle: Handle, mode: int, offset: int, length: int) -> None:
    if mode not in {
        0,
        KEEP_SIZE,
        PUNCH_HOLE | KEEP_SIZE,
        ZERO_RANGE,
        ZERO_RANGE | KEEP_SIZE,
    }:
        raise FsError(errno.EOPNOTSUPP)
    if offset < 0 or length <= 0:
        raise FsError(errno.EINVAL)
    if not handle.writes:
        raise FsError(errno.EBADF)
    if offset + length > SIZE_MAX:
        raise FsError(errno.EFBIG)
