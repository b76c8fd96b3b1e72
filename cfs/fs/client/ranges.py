"""The operations on ranges of open files: allocating, punching, seeking, copying.

A short hole is buffered like written bytes, a short copy is read and written. What else changes a
file here goes to its shard at once, under the WRITE lease and in order with the file's commits:
everything written before is committed first, what is written meanwhile lies above.

Copying within a shard is the shard's; from a snapshot, or from one shard to another, it shares the
bytes: the target's extents name the same segments, which only small inline pieces do not have.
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
from cfs.fs.client.numbers import PAST
from cfs.fs.client.past import PastFile
from cfs.fs.client.reader import Reader
from cfs.fs.client.snapshots import Snapshots

KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE = 0x01, 0x02, 0x10
"""Of `linux/falloc.h`."""
COPY_BYTES_MAX = 256 << 20
"""One copy by reference; a quarter of it when that is too many extents for one entry."""
COPY_PIECE = 1 << 20
COPY_SLOW_MAX = 16 << 20
"""One call that copies bytes ends after that many: it may be long."""
SHARE_BYTES_MAX = 64 << 20
"""Shared in one commit from elsewhere, at most; a layout reply bounds it too."""
SEEK_WINDOW = 64 << 20
SEEK_BLOCK = 4096
"""Data begin and end with one: local file systems allocate no less, and programs count on it."""


class Ranges:
    """Range operations of `Files`."""

    def __init__(
        self, client: Client, names: Names, contents: Contents, reader: Reader,
        snapshots: Snapshots,
    ) -> None:  # fmt: skip
        self.client = client
        self._names = names
        self._contents = contents
        self._handles = contents.handles
        self._reader = reader
        self._past = snapshots.past

    # --- allocating and punching

    async def fallocate(self, fh: int, mode: int, offset: int, length: int) -> None:
        """Extend, punch or zero a range, as the system call of that name.

        Space is not reserved: what would not fit now is refused, but a later write may still meet
        ENOSPC. `mode` 0 extends the file, KEEP_SIZE alone changes nothing, PUNCH_HOLE | KEEP_SIZE
        and ZERO_RANGE (| KEEP_SIZE) make a hole. As durable as a write. Raises EBADF, EINVAL,
        EFBIG, ENOSPC, EOPNOTSUPP.
        """
        handle = self._handles.handle(fh)
        file = handle.file
        _check_modes(handle, mode, offset, length)
        stop = offset + length
        if mode in {0, KEEP_SIZE}:
            attr = await self._names.getattr(file.ino)
            protection.check_write(file.ino, attr.protection, appends=True)
            await self._check_space(stop - max(offset, attr.size))
        if mode == KEEP_SIZE:
            return
        handle.report()
        if await self._punch(file, mode, offset, stop):
            if handle.flags & SYNCED:
                await self._contents.fsync(fh)
            return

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

        await self._change(file, operation)

    async def _check_space(self, count: int) -> None:
        space = self.client.space
        if count > 0 and not space.admits(count) and not await space.check(count):
            raise FsError(errno.ENOSPC, f"there is no room for {count} bytes")

    async def _punch(self, file: File, mode: int, offset: int, stop: int) -> bool:
        """Buffer what `fallocate` makes; False: it is long, or there is no room for more."""
        client = self.client
        if stop - offset > HOLE_BYTES_MAX:
            return False
        deadline = client.deadline()
        await client.session.ensure(file.inode.shard, deadline)
        await client.ownership.acquire(file, deadline)
        await self._reader.tiles(file, offset, stop)  # known, they tell what a hole frees
        if file.stream is not None or not self._contents.may_write(file, offset, stop - offset):
            return False
        file.check_write(appends=not mode)
        if mode & KEEP_SIZE:
            stop = min(stop, file.size)
        if not mode:
            offset = max(offset, file.size)
        if offset < stop:
            now = client.clock.time_ns()
            client.writeback.wrote(file, file.punch(offset, stop - offset, now))
        return True

    # --- seeking

    async def lseek(self, fh: int, offset: int, whence: int) -> int:
        """Find data or a hole (SEEK_DATA, SEEK_HOLE) from `offset`, unwritten bytes too.

        A block (`SEEK_BLOCK`) with any data is data.

        Raises ENXIO past the end, or when no data follows; EINVAL for another `whence`.
        """
        file = self._handles.handle(fh).file
        if whence not in {os.SEEK_DATA, os.SEEK_HOLE}:
            raise FsError(errno.EINVAL)
        if offset < 0:
            raise FsError(errno.ENXIO)
        if file.ino >= PAST:
            return await self._seek_past(cast("PastFile", file), offset, whence)
        while True:
            if file.unclean:
                await self.client.ownership.sure(file, self.client.deadline())
            seen = file.changes
            found = await self._seek(file, offset, data=whence == os.SEEK_DATA)
            if file.changes == seen:
                break
        if found is None:
            raise FsError(errno.ENXIO)
        return found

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

    async def _seek_past(self, file: PastFile, offset: int, whence: int) -> int:
        size = (await self._past.attr(file.ino)).size
        if offset >= size:
            raise FsError(errno.ENXIO)
        wanted, at = whence == os.SEEK_HOLE, offset
        while at < size:
            for tile in await self._past.tiles(file, at, min(size, at + SEEK_WINDOW)):
                if (tile.kind is ExtentKind.HOLE) == wanted:
                    return max(offset, tile.offset)
                at = tile.offset + tile.length
        if not wanted:
            raise FsError(errno.ENXIO)
        return size

    # --- copying

    async def copy_file_range(
        self, fh_in: int, offset_in: int, fh_out: int, offset_out: int, length: int, flags: int = 0
    ) -> int:
        """Copy up to `length` bytes; give how many, 0 at the end of the source.

        By reference, durable on return; a short range, and what cannot be shared, is read and
        buffered as by `write`, some 16 MiB a call. Raises EBADF, EINVAL (flags, overlap, no file),
        EISDIR, EFBIG, and what `read` and `write` raise.
        """
        source, target = self._handles.handle(fh_in), self._handles.handle(fh_out)
        if flags or min(offset_in, offset_out, length) < 0:
            raise FsError(errno.EINVAL)
        _check_copy(source, target)
        if source.file is target.file and abs(offset_in - offset_out) < length:
            raise FsError(errno.EINVAL)
        length = await self._copyable(source, offset_in, target, offset_out, length)
        if not length:
            return 0
        near = shard_of(Ino(source.file.ino)) == shard_of(Ino(target.file.ino))
        share = self._share if near and source.file.ino < PAST else self._lay
        done = await share(source.file, offset_in, target.file, offset_out, length)
        return done or await self._copy_bytes(fh_in, offset_in, fh_out, offset_out, length)

    async def _copyable(
        self, source: Handle, start: int, target: Handle, to: int, length: int
    ) -> int:
        """Give how much of what is asked for there is to copy. Raises as `copy_file_range`."""
        size = await self._size(source.file.ino)
        await self._size(target.file.ino)
        length = min(length, size - start)
        if length <= 0:
            return 0
        if to + length > SIZE_MAX:
            raise FsError(errno.EFBIG)
        target.report()
        return length

    async def _size(self, ino: int) -> int:
        attr = await self._names.getattr(ino)
        if not stat.S_ISREG(attr.mode):
            raise FsError(errno.EISDIR if stat.S_ISDIR(attr.mode) else errno.EINVAL)
        return attr.size

    async def _share(self, source: File, start: int, file: File, to: int, length: int) -> int:
        """Copy by reference; give how many bytes: short where bytes must be copied instead."""
        client = self.client
        done, piece = 0, COPY_BYTES_MAX
        while length - done > client.limits.copied:
            piece = min(piece, length - done)
            try:
                copied = await self._share_once(source, start + done, file, to + done, piece)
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

    async def _share_once(self, source: File, start: int, file: File, to: int, length: int) -> int:
        client = self.client
        if source.unclean:
            await client.writeback.flush(source, client.deadline())
        else:
            await self._reader.tiles(
                source, start, start + 1
            )  # what others have written is committed

        def operation() -> CopyRange:
            return CopyRange(
                ino=file.ino, to=to, source=source.ino, start=start, length=length,
                mtime_ns=client.clock.time_ns(),
            )  # fmt: skip

        attrs = await self._change(file, operation)
        return max(0, min(length, attrs[1].size - start))

    async def _lay(self, source: File, start: int, file: File, to: int, length: int) -> int:
        """Share the bytes that a snapshot or another shard has; give how many."""
        done = 0
        while length - done > self.client.limits.copied:
            shared = await self._lay_once(source, start + done, file, to + done, length - done)
            if not shared:
                break
            done += shared
        return done

    async def _lay_once(self, source: File, start: int, file: File, to: int, length: int) -> int:
        """Share the bytes that one layout reply tells of; give how many, 0 if it cannot be."""
        client = self.client
        stop = start + min(length, SHARE_BYTES_MAX)
        if source.ino >= PAST:
            request = meta.Layout(shard=0, session=0, ino=0, offset=start, length=stop - start)
            reply = await self._past.layout(source.ino, request)
        else:
            if source.unclean:
                await client.writeback.flush(source, client.deadline())
            shard = source.inode.shard
            request = meta.Layout(
                shard=shard, session=client.session.id, ino=source.ino, offset=start,
                length=stop - start,
            )  # fmt: skip
            reply = await client.session.read(
                shard, "meta.layout", request, deadline=client.deadline()
            )
        stop = min(stop, reply.end, reply.attr.size)
        moved = [_moved(e, start, stop, to - start) for e in reply.extents if e.offset < stop]
        if not moved:
            return 0

        def operation() -> meta.Commit:
            now = client.clock.time_ns()
            return meta.Commit(ino=file.ino, extents=tuple(moved), mtime_ns=now)

        try:
            await self._change(file, operation)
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
            done += await self._contents.write(fh_out, offset_out + done, data)
        return done

    # --- inside

    async def _change(
        self, file: File, operation: Callable[[], meta.Commit | CopyRange | None]
    ) -> tuple[Attr, ...]:
        """Change the file in its shard, after everything written to it before.

        `operation` is asked once the lease is held and may say that nothing is to be done.
        """
        client = self.client
        while True:
            deadline = client.deadline()
            await client.session.ensure(file.inode.shard, deadline)
            await client.ownership.acquire(file, deadline)
            if file.unclean:
                await client.writeback.flush(file, deadline)
            async with file.flush_lock:
                if not file.inode.writable:
                    continue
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
                    client.cache.forget(file.ino)  # the lease is gone: take it again

    async def _apply(
        self, file: File, op: meta.Commit | CopyRange, deadline: float
    ) -> tuple[Attr, ...]:
        client = self.client
        with client.fences.request() as token, trio.CancelScope(shield=True):
            lane = await client.session.data_lane(file.inode.shard, deadline)
            try:
                _, result = await lane.answer(lane.enqueue(op), deadline=deadline)
            except (FsError, Condemned):
                raise  # it did not take effect
            except CfsError:
                client.cache.forget(file.ino)
                raise
            attr = result.attrs[0]
            client.cache.learn_change(attr, token)
            file.committed(list(op.extents) if isinstance(op, meta.Commit) else [], attr)
            if isinstance(op, CopyRange):
                file.tiles_epoch = -1
            file.size = max(file.size, attr.size)
        return result.attrs


def _moved(extent: Extent, start: int, stop: int, shift: int) -> Extent:
    """Cut an extent to a range and move it to where it goes, its sealed bytes with it."""
    cut = extents.cut(extent, max(extent.offset, start), min(extent.offset + extent.length, stop))
    return msgspec.structs.replace(
        cut, offset=cut.offset + shift, inline=extent.inline, inline_id=0
    )


def _check_copy(source: Handle, target: Handle) -> None:
    if source.flags & os.O_ACCMODE == os.O_WRONLY:
        raise FsError(errno.EBADF)
    if not target.writes or target.flags & os.O_APPEND:
        raise FsError(errno.EBADF)


def _block_of(offset: int) -> int:
    return offset - offset % SEEK_BLOCK


def _data_spans(tiles: list[Extent], file: File, start: int, stop: int) -> list[tuple[int, int]]:
    """List what is data of `[start, stop)`, committed or not, in order, joined."""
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
        0, KEEP_SIZE, PUNCH_HOLE | KEEP_SIZE, ZERO_RANGE, ZERO_RANGE | KEEP_SIZE,
    }:  # fmt: skip
        raise FsError(errno.EOPNOTSUPP)
    if offset < 0 or length <= 0:
        raise FsError(errno.EINVAL)
    if not handle.writes:
        raise FsError(errno.EBADF)
    if offset + length > SIZE_MAX:
        raise FsError(errno.EFBIG)
