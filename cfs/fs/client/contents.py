"""Client operations that open, write, sync and close files, including unnamed files.

A write is buffered and returns immediately. It requires the WRITE lease, space under the client's
dirty-data limit, and known free space in the cluster and the volume. A tenant's write first waits
for its volume's rate limits.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import trio

from cfs.core.api import meta
from cfs.core.api.meta import Attr, Caller, Lease
from cfs.core.errors import CfsError, FsError
from cfs.core.ids import Ino, shard_of
from cfs.core.meta import access, protection
from cfs.core.meta.files import SIZE_MAX
from cfs.fs.client.attributes import Attributes
from cfs.fs.client.buffers.file import File
from cfs.fs.client.buffers.unlinked import ANY_INODE
from cfs.fs.client.client import Client
from cfs.fs.client.handles import Handle, Handles
from cfs.fs.client.locking import Locking
from cfs.fs.client.names import Names
from cfs.fs.client.numbers import SNAPSHOT_BIT, check_not_snapshot
from cfs.fs.client.reader import Reader
from cfs.fs.client.receive_buffer import ReceiveBuffer, SlabSlice
from cfs.fs.client.retention import Protections
from cfs.fs.client.snapshot_view import SnapshotFile
from cfs.net.tasks import try_start

BACKOFF_S = 0.02
BACKOFF_S_MAX = 0.3
"""Maximum delay before a write requests its file's lease again after losing it to a recall."""
EARLIER_PAGES_S = 5.0
"""How long out-of-order pages of an append-only file wait for the preceding pages."""
_APPEND = os.O_APPEND
SYNCED = os.O_SYNC | os.O_DSYNC


class Contents:
    """The client's operations that open, write, sync and close files."""

    def __init__(
        self,
        client: Client,
        names: Names,
        attributes: Attributes,
        handles: Handles,
        locks: Locking,
        reader: Reader,
        retention: Protections,
    ) -> None:
        self.client = client
        self.handles = handles
        self._names = names
        self._attributes = attributes
        self._locks = locks
        self._reader = reader
        self._retention = retention
        self.pages_extend, self.pages_are_resent = True, False
        """How the write-back of pages behaves; see `Files.expect_mapped_pages`."""

    # --- opening, closing

    async def open(
        self, ino: int, flags: int, *, caller: Caller | None = None, drop_ids: bool = False
    ) -> int:
        """Open a file and return a handle. Honours O_TRUNC, O_APPEND and O_SYNC."""
        if ino >= SNAPSHOT_BIT:
            return await self._open_in_snapshot(ino, flags, caller)
        fh = self.try_open(ino, flags, caller=caller)
        if fh is not None:
            return fh
        client = self.client
        file = client.ownership.file(ino)
        file.opens += 1
        try:
            attr = client.cache.attr(ino)
            if attr is None and not file.pinned and await file.inode.wait_for_prefetch():
                attr = client.cache.attr(ino)
            if attr is None and not file.pinned:
                lease = Lease.READ | Lease.OPEN
                _, attr = await self._reader.layout(file, 0, client.limits.layout, lease)
            attr = attr or await self._names.getattr(ino)
            if client.unlinked.needs_pin(file):
                await client.pin(ino, client.deadline())
            _check_open(attr, flags, caller)
            client.ledger.check_open(ino)
            if attr.protection is not None and access.wanted(flags) & access.WRITE:
                protection.check_open(await self._retention.clear_expired(attr), flags)
            if flags & os.O_TRUNC and stat.S_ISREG(attr.mode):
                await self._attributes.setattr(ino, size=0, drop_ids=drop_ids)
        except BaseException:
            self._locks.closed(file)
            raise
        return self.handles.open(file, flags)

    def try_open(self, ino: int, flags: int, *, caller: Caller | None = None) -> int | None:
        """Open a file if that needs no waiting. Raises EISDIR, EACCES, EIO."""
        client = self.client
        attr = client.cache.attr(ino)
        if attr is None:
            return None
        _check_open(attr, flags, caller)
        if flags & os.O_TRUNC and stat.S_ISREG(attr.mode):
            return None
        if attr.protection is not None and access.wanted(flags) & access.WRITE:
            return None
        file = client.ownership.file(ino)
        if client.unlinked.needs_pin(file):
            return None
        client.ledger.check_open(ino)
        file.opens += 1
        return self.handles.open(file, flags)

    async def keep(self, ino: int, seconds: float) -> None:
        """Keep a file's inode for some seconds, even if it is unlinked. Raises ENOENT."""
        await self.keep_until(ino, partial(trio.sleep, seconds))

    async def keep_until(self, ino: int, until: Callable[[], Awaitable[object]]) -> None:
        """Keep a file's inode, even if it is unlinked, while `until` runs in the background.

        Raises ENOENT.
        """
        client = self.client
        file = client.ownership.file(ino)
        file.opens += 1
        try:
            await client.pin(ino, client.deadline())
        except BaseException:
            self._locks.closed(file)
            raise

        async def release() -> None:
            await until()
            self._locks.closed(file)

        try_start(client.nursery, release)

    async def _open_in_snapshot(self, ino: int, flags: int, caller: Caller | None) -> int:
        access.check(await self._names.getattr(ino), caller, access.wanted(flags))
        if flags & os.O_ACCMODE != os.O_RDONLY or flags & os.O_TRUNC:
            raise FsError(errno.EROFS)
        return self.handles.open(SnapshotFile(ino), flags)  # type: ignore[arg-type]

    async def create_file(
        self,
        parent: int,
        name: bytes,
        mode: int,
        flags: int,
        *,
        uid: int = 0,
        gid: int = 0,
        umask: int = 0,
        caller: Caller | None = None,
    ) -> tuple[int, Attr]:
        """Create and open a regular file; without O_EXCL, open an existing file instead."""
        mode = stat.S_IFREG | stat.S_IMODE(mode)
        while True:
            try:
                attr, file = await self._names.create(
                    parent, name, mode, uid=uid, gid=gid, opened=True, umask=umask, caller=caller
                )
            except FsError as error:
                if error.errno == errno.ESTALE:
                    continue  # another client removed it before it was open
                if error.errno != errno.EEXIST or flags & os.O_EXCL:
                    raise
            else:
                assert file is not None
                return self.handles.open(file, flags & ~os.O_TRUNC), attr
            try:
                attr = await self._names.lookup(parent, name, caller=caller)
                if stat.S_ISDIR(attr.mode):
                    raise FsError(errno.EISDIR)  # noqa: TRY301
                drop_ids = caller is not None and not caller.is_root
                handle = await self.open(attr.ino, flags, caller=caller, drop_ids=drop_ids)
            except FsError as error:
                if error.errno != errno.ENOENT:
                    raise
                continue  # removed between create and open: create it again
            return handle, await self._names.getattr(attr.ino)

    def try_create_file(
        self,
        parent: int,
        name: bytes,
        mode: int,
        flags: int,
        *,
        uid: int = 0,
        gid: int = 0,
        umask: int = 0,
        caller: Caller | None = None,
    ) -> tuple[int, Attr] | None:
        """Create and open a file; return None if that needs waiting or the name exists."""
        if self.client.unlinked.is_expected(ANY_INODE):
            return None  # the new file must be pinned
        mode = stat.S_IFREG | stat.S_IMODE(mode)
        try:
            attr = self.client.local.try_create(
                meta.Create(
                    parent=parent,
                    name=name,
                    mode=mode,
                    uid=uid,
                    gid=gid,
                    umask=umask,
                    caller=caller,
                )
            )
        except FsError as error:
            if error.errno != errno.EEXIST:
                raise
            return None
        if attr is None:
            return None
        file = self._names.created(attr, opened=True)
        return self.handles.open(file, flags & ~os.O_TRUNC), attr

    async def create_unnamed(
        self,
        parent: int,
        mode: int,
        flags: int,
        *,
        uid: int = 0,
        gid: int = 0,
        umask: int = 0,
        caller: Caller | None = None,
    ) -> tuple[int, Attr]:
        """Create and open an unnamed file, like O_TMPFILE; `link` can name it later."""
        check_not_snapshot(parent)
        client = self.client
        shard = shard_of(Ino(parent))
        lease = Lease.READ | Lease.WRITE | Lease.OPEN
        op = meta.MakeOrphan(
            parent=parent,
            mode=stat.S_IFREG | stat.S_IMODE(mode),
            uid=uid,
            gid=gid,
            lease=int(lease),
            linkable=not flags & os.O_EXCL,
            umask=umask,
            caller=caller,
        )
        with client.replies.request() as token:
            with trio.CancelScope(shield=True):  # cancellation would leak the leases
                _, result = await client.session.mutate(shard, op, deadline=client.deadline())
            attr = result.attrs[0]
            inode = client.cache.store_attr(attr, lease, token)
            file = client.ownership.file(attr.ino)
            if inode is not None:
                inode.xattr_names = frozenset()
                file.take_write(attr)
                file.store_tiles([], 0, 0)
            file.opens += 1
            if client.replies.passes(token, attr.ino):
                client.pinned_now(attr.ino)
        try:
            if not file.pinned:
                await client.pin(attr.ino, client.deadline())
        except BaseException:
            self._locks.closed(file)
            raise
        return self.handles.open(file, flags & ~os.O_TRUNC), attr

    async def release(self, fh: int) -> None:
        """Close a handle and release its flocks and OFD locks."""
        if self.try_release(fh):
            return
        file = self.handles.close(fh)
        try:
            await self._locks.drop_orphaned(file.ino)
        finally:
            self._locks.closed(file)

    def try_release(self, fh: int) -> bool | None:
        """Close a file handle if that needs no waiting; return True if it was closed."""
        file = self._closing(fh).file
        if self._locks.holds_locks(file.ino) and not self.client.locks.is_local(file.ino):
            return None
        self.handles.close(fh)
        self._locks.drop_locks(file.ino)
        self._locks.closed(file)
        return True

    def _closing(self, fh: int) -> Handle:
        """Return a handle that is being closed, and order its data before later removals."""
        handle = self.handles.handle(fh)
        if handle.writes:
            self.client.ordering.closed(handle.file)
        return handle

    # --- flushing and syncing

    async def flush(self, fh: int, owner: int | None = None) -> None:
        """Handle close(2): release the POSIX locks of `owner` and report lost data."""
        handle = self._closing(fh)
        if owner is not None:
            await self._locks.drop(handle.file.ino, owner)
        self.client.ledger.check_close(fh)

    def try_flush(self, fh: int, owner: int | None = None) -> bool | None:
        """Handle close(2) if that needs no waiting; return True on success. Raises EIO."""
        handle = self._closing(fh)
        if owner is not None and not self._locks.drop_locks(handle.file.ino, owner):
            return None
        self.client.ledger.check_close(fh)
        return True

    async def fsync(self, fh: int, *, datasync: bool = False) -> None:
        """Make everything written to the file durable, with the names that lead to it.

        Raises EIO once after lost changes and always after a lost lock, ENOSPC.
        """
        del datasync  # attributes are committed with the data
        client = self.client
        handle = self.handles.handle(fh)
        handle.check_fence()
        if handle.file.inode.locks:  # they may be lost without the client knowing yet
            await client.session.ensure(handle.file.inode.shard, client.deadline())
        if handle.file.unclean:
            try:
                with client.turns.using(handle.file.ino):
                    await client.writeback.sync(handle.file, client.deadline())
            except FsError:
                self._report_at_fsync(handle)
                raise
        await client.queue.wait_for_inode(handle.file.ino, client.deadline())
        await client.queue.wait_for(client.local.directory_rename, client.deadline())
        self._report_at_fsync(handle)

    def try_fsync(self, fh: int) -> bool | None:
        """Complete an fsync at once, returning True, if nothing is uncommitted. Raises EIO."""
        handle = self.handles.handle(fh)
        inode = handle.file.inode
        if handle.file.unclean or inode.pending is not None or self.client.local.directory_rename:
            return None
        if inode.locks and not self.client.session.trusted(inode.shard):
            return None
        self._report_at_fsync(handle)
        return True

    def _report_at_fsync(self, handle: Handle) -> None:
        self._locks.synced(handle.file.ino)
        self.client.ledger.check_fsync(handle.fh, handle.file.ino)

    async def store_pages(self, fh: int) -> None:
        """Make a file's dirty data durable, but leave the report of a loss to the next fsync."""
        file = self.handles.handle(fh).file
        if file.unclean:
            try:
                await self.client.writeback.sync(file, self.client.deadline())
            except BaseException:
                if file.unclean:  # the kernel does not send the pages again after an answer
                    self.client.recovery_log.dirtied(file.ino)
                raise

    def keep_pages(self, fh: int, offset: int, pages: bytes | SlabSlice) -> bool:
        """Buffer a write-back without the cluster; return False if that is impossible.

        It needs neither a WRITE lease nor space, because the kernel limits its dirty pages. Without
        the lease, the file becomes suspect. Raises EIO.
        """
        client, handle = self.client, self.handles.handle(fh)
        file, inode = handle.file, handle.file.inode
        handle.ledger.check_write(fh, is_write_back=True)
        client.locks.pages.check(file.ino)
        mappers = self.handles.mappers(file.ino)
        for program in (handle.program, *mappers):
            client.programs.check(program)
        if not (inode.writable or file.unclean):
            if inode.attr is None or not inode.modes or inode.recall is not None:
                return False
            file.take_write(inode.attr)
            client.cache.forget(file.ino)
            try_start(client.nursery, client.kernel.invalidate, file.ino)
        if file.protection is not None or not client.uploads.has_key(file.volume):
            return False
        count = len(pages) if self.pages_extend else min(len(pages), file.size - offset)
        if count > 0:
            handle.note_write(client.programs, mappers)
            change = file.write(offset, _first(pages, count), client.clock.time_ns())
            client.writeback.wrote(file, change)
        return True

    async def sync(self) -> None:
        """Make all of this client's changes durable. Raises EIO once after lost changes."""
        try:
            await self.client.writeback.flush_all(self.client.deadline())
            await self.sync_names()
            self.client.ledger.check_sync()
        except CfsError:
            await self.client.ownership.salvage.flush()
            raise

    async def sync_names(self) -> None:
        """Make all namespace and attribute changes durable, without flushing dirty data."""
        await self.client.queue.drained(self.client.deadline())

    # --- writing

    async def write(
        self,
        fh: int,
        offset: int,
        data: bytes | SlabSlice,
        *,
        placed: bool = False,
        flags: int | None = None,
    ) -> int:
        """Buffer a write and return the number of bytes accepted."""
        handle = self.handles.handle(fh)
        flags = handle.flags if flags is None else flags
        at = None if flags & _APPEND and not placed else offset
        if self.client.pacer.is_limited:
            continues = self.client.ownership.split_appends.is_open(handle.file.ino)
            await self.client.pacer.wait_write(is_mapped=placed, continues=continues)
        while (count := self._buffer(handle, at, data, placed=placed)) is None:
            if placed:
                await self.client.locks.learn_of_lost_blankets(self.client.deadline())
            for program in self.handles.mappers(handle.file.ino) if placed else ():
                await self.client.session.confirm(program, self.client.deadline())
            await self.prepare_write(handle, at, len(data))
            if placed and handle.file.protection is not None:
                count = await self._append_pages(fh, offset, data)
                break
        if count and flags & SYNCED:
            await self.fsync(fh)
        return count

    async def _append_pages(self, fh: int, offset: int, data: bytes | SlabSlice) -> int:
        """Write back page cache data to a write-protected file; raise EPERM unless it appends.

        The first page repeats the bytes that the file ends with.
        """
        handle = self.handles.handle(fh)
        file = handle.file
        file.check_write(appends=True)
        pages = bytes(data.view if isinstance(data, SlabSlice) else data)
        with trio.move_on_after(EARLIER_PAGES_S):
            while file.size < offset:  # noqa: ASYNC110 - rare, and nothing signals a new size
                await trio.sleep(BACKOFF_S)
        existing = await self._reader.read_to_end(fh, offset, len(pages))
        file.check_write(appends=pages.startswith(existing))
        at, new = offset + len(existing), pages[len(existing) :]
        while self._buffer(handle, at, new) is None:
            await self.prepare_write(handle, at, len(new))
        return len(pages)

    def try_write(
        self,
        fh: int,
        offset: int,
        data: Any,
        landing: ReceiveBuffer | None = None,
        *,
        placed: bool = False,
        flags: int | None = None,
    ) -> int | None:
        """Buffer a write if that needs no waiting; `data` may be a memoryview.

        Raises EBADF, EFBIG, EIO.
        """
        handle = self.handles.handle(fh)
        flags = handle.flags if flags is None else flags
        if flags & SYNCED or not self.client.pacer.admits_write():
            return None
        at = None if flags & _APPEND and not placed else offset
        return self._buffer(handle, at, data, landing, placed=placed)

    def _buffer(
        self,
        handle: Handle,
        at: int | None,
        data: Any,
        landing: ReceiveBuffer | None = None,
        *,
        placed: bool = False,
    ) -> int | None:
        """Buffer a write if that needs no waiting; `at=None` appends."""
        file = handle.file
        count = len(data)
        if not handle.writes:
            raise FsError(errno.EBADF)
        if handle.ledger.unseen or handle.ledger.fenced:
            handle.ledger.check_write(handle.fh, is_write_back=placed)
        if not count:
            return 0
        may_change = self.client.session.may_change
        mappers = self.handles.mappers(file.ino) if placed else ()
        is_allowed = may_change(handle.program) and (
            not placed
            or (self.client.locks.admits_pages(file.ino) and all(map(may_change, mappers)))
        )
        if not (is_allowed and self.may_write(file, at, count)):
            return None
        # No await from here on, so the write happens under the lease just checked.
        offset = file.size if at is None else at
        if file.protection is not None:
            if placed:
                return None
            file.check_write(appends=offset >= file.size)
        if placed and not self.pages_extend and offset + count > file.size:
            # another client has truncated the file under the mapping
            self._buffer(handle, at, _first(data, max(0, file.size - offset)), placed=True)
            return count
        if offset + count > SIZE_MAX:
            count = bytes_left_at(offset)
            data = _first(data, count)
        client = self.client
        if landing is not None:
            data = landing.keep(count) or data
        handle.note_write(client.programs, mappers)
        client.volume_rates.wrote(file.volume, count)
        is_resent = placed and self.pages_are_resent and self._locks.holds_locks(file.ino)
        change = file.write(offset, data, client.clock.time_ns())
        client.writeback.wrote(file, change, at_risk=not is_resent)
        client.pacer.count_bytes(count)
        return count

    def may_write(self, file: File, at: int | None, count: int) -> bool:
        """Return whether a write can be buffered without waiting; `at=None` appends."""
        client = self.client
        return (
            file.inode.writable
            and client.session.trusted(file.inode.shard)
            and client.buffer.admits(count, file)
            and client.space.admits(count, file.storage_class)
            and not client.session.is_full(file.inode.shard)
            and client.quotas.admits(file, _end(file, at, count))
            and (
                not file.volume
                or (
                    client.uploads.has_key(file.volume)
                    and client.volume_rates.may_write(file.volume)
                    and client.volume_space.admits(file.volume, count)
                )
            )
        )

    async def wait_writable(self, fh: int, offset: int, count: int) -> None:
        """Wait until `try_write` accepts `count` bytes at `offset`."""
        if self.client.pacer.is_limited:
            await self.client.pacer.wait_write()
        await self.prepare_write(self.handles.handle(fh), offset, count)

    async def prepare_write(self, handle: Handle, at: int | None, count: int) -> None:
        """Wait for the lease, buffer memory, quota and free space that a write needs."""
        client, file = self.client, handle.file
        deadline = client.deadline()
        acquisitions = 0
        await client.session.confirm(handle.program, deadline)
        while not self.may_write(file, at, count):
            if not client.volume_rates.may_write(file.volume):
                await client.volume_rates.transfer(file.volume, 0)
                deadline = client.deadline()  # the cluster was not at fault
                continue
            deadline = client.pacer.extend(deadline, client.limits.timeout_s)
            if trio.current_time() >= deadline:
                raise FsError(errno.ETIMEDOUT)
            if not client.session.trusted(file.inode.shard):
                await client.session.ensure(file.inode.shard, deadline)
            elif client.session.is_full(file.inode.shard):
                client.session.check_space(file.inode.shard)
            elif not file.inode.writable:
                if acquisitions:  # another writer recalled the lease first: let it finish
                    await trio.sleep(min(BACKOFF_S_MAX, BACKOFF_S * 2**acquisitions))
                await client.ownership.acquire(file, deadline)
                acquisitions += 1
            elif not client.buffer.admits(count, file):
                deadline = await self._wait_for_memory(file, count, deadline)
            elif not client.quotas.admits(file, _end(file, at, count)):
                await client.quotas.reserve(file, _end(file, at, count), deadline)
            else:
                await self._prepare_upload(file, count)

    async def _wait_for_memory(self, file: File, count: int, deadline: float) -> float:
        """Wait for dirty data to be stored, and return the write's deadline. Raises ENOSPC."""
        client = self.client
        with trio.move_on_at(min(deadline, trio.current_time() + client.limits.timeout_s)):
            await client.buffer.wait()
            return client.deadline()  # slow is not stuck
        if trio.current_time() < deadline and not await client.space.check(
            count, file.storage_class
        ):
            raise FsError(errno.ENOSPC)
        return deadline

    async def _prepare_upload(self, file: File, count: int) -> None:
        client = self.client
        if file.volume and not client.uploads.has_key(file.volume):
            await client.uploads.fetch_key(file.volume)
        elif file.volume and not client.volume_space.admits(file.volume, count):
            await client.volume_space.refresh(file.volume, count)
        elif not await client.space.check(count, file.storage_class):
            raise FsError(errno.ENOSPC)


def _check_open(attr: Attr, flags: int, caller: Caller | None) -> None:
    if stat.S_ISDIR(attr.mode) and flags & os.O_ACCMODE != os.O_RDONLY:
        raise FsError(errno.EISDIR)
    if caller is not None:
        access.check(attr, caller, access.wanted(flags))


def _first(data: Any, count: int) -> Any:
    return data.first(count) if isinstance(data, SlabSlice) else data[:count]


def _end(file: File, at: int | None, count: int) -> int:
    """Return the end offset of a write."""
    return min((file.size if at is None else at) + count, SIZE_MAX)


def bytes_left_at(offset: int) -> int:
    """Return the bytes between `offset` and the maximum file size. Raises EFBIG if none."""
    if offset >= SIZE_MAX:
        raise FsError(errno.EFBIG)
    return SIZE_MAX - offset
