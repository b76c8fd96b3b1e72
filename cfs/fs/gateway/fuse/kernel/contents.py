"""FUSE handlers for open files.

A large write becomes dirty data in its receive buffer; a small one is copied into the dirty buffer.
A read of cached data is answered directly, without a task or another copy.

Files opened with O_APPEND bypass the page cache. The kernel would append at the last size it saw,
which another client may have changed, whereas `Files` appends at the true end. With the write-back
cache (an exclusive mount), the kernel's offset is correct.

Each WRITE carries the flags of its call, which F_SETFL and RWF_DSYNC make differ from those of the
open, and they decide about appending and durability. If O_APPEND is set later, the append goes
through the page cache, where it may land at the wrong offset and be split at a page boundary.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any

import trio

from cfs.core.api.meta import Caller
from cfs.core.errors import CfsError, FsError
from cfs.fs.client.receive_buffer import SlabSlice
from cfs.fs.gateway.fuse.callers import Creator
from cfs.fs.gateway.fuse.invalidate import PAGE
from cfs.fs.gateway.fuse.kernel import message
from cfs.fs.gateway.fuse.kernel.attributes import Attributes
from cfs.fs.gateway.fuse.kernel.flags import (
    FSYNC_DATA,
    OPEN_KILL_SUIDGID,
    READ_LOCKOWNER,
    WRITE_CACHE,
    WRITE_KILL_SUIDGID,
    WRITE_LOCKOWNER,
    Fopen,
)
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.replies import (
    DONE,
    HandlerResult,
    Handlers,
    PendingReply,
    Replies,
    done,
)
from cfs.fs.gateway.fuse.kernel.signals import process_of
from cfs.fs.gateway.fuse.page_reads import read_pages
from cfs.fs.gateway.fuse.permissions import Origin
from cfs.fs.gateway.privileges import may_have_privileges

SIZE_S = 5.0
"""How long a failed direct write waits for the file's current size."""
_KEEP_CACHE = int(Fopen.KEEP_CACHE)
_CHANGING = os.O_WRONLY | os.O_RDWR | os.O_TRUNC
_DIRECT = int(Fopen.DIRECT_IO | Fopen.PARALLEL_DIRECT_WRITES)


class Contents(Handlers):
    """FUSE handlers that open, read, write and close files."""

    drops_first = False
    """The kernel invalidates the affected pages before it sends a direct write."""
    open_flags = -1
    """Mask of the open flags to honour. With the write-back cache it excludes O_APPEND."""

    def __init__(self, replies: Replies, attributes: Attributes) -> None:
        super().__init__(replies)
        self.strip = attributes.strip
        self._reads, self._races = replies.page_writes.reads, replies.page_writes.races
        self.receive_buffer = self.files.client.receive_buffer
        self.releasing: dict[int, list[trio.Event]] = {}
        self._appending: dict[int, trio.Event] = {}
        """The end of each inode's latest append that has to wait."""

    def _opened(self, fh: int, ino: int, flags: int, thread: int, *, is_new: bool = False) -> bytes:
        handle = self.files.handle(fh)
        handle.opener = thread
        if handle.may_be_mapped:
            process_of(thread)  # its process may outlive it, and then wait for a write-back
        self.replies.journals.opened(fh, ino)
        self.replaced.opened(thread)
        reply_flags = 0
        flags &= self.open_flags
        handle.flags &= self.open_flags
        if flags & os.O_ACCMODE != os.O_RDONLY:
            self._reads.note_loan(ino)
            if flags & os.O_APPEND:
                reply_flags = _DIRECT
            if not is_new:
                self.replies.page_writes.writers_changed(ino)
        if self.inodes.may_keep(ino, self.files.lease_epoch(ino)):
            reply_flags |= _KEEP_CACHE
        return message.OPEN_OUT.pack(fh, reply_flags, 0)

    def open(self, request: Request) -> HandlerResult:
        """Handle the FUSE OPEN request, including O_TRUNC."""
        ino = request.node
        flags, fuse_flags = request.fields  # an append-only file opens only with O_APPEND
        caller = self.caller(request)
        filled = self.prefetcher.busy(ino) and flags & _CHANGING
        fh = None if filled else self.files.try_open(ino, flags, caller=caller)
        if fh is not None:
            return self._opened(fh, ino, flags, request.pid)
        ids = bool(flags & os.O_TRUNC) and self.permissions.drops_set_ids(
            request, ino, flagged=bool(fuse_flags & OPEN_KILL_SUIDGID)
        )
        return self._open(ino, flags, caller, request.pid, ids=ids)

    async def _open(
        self, ino: int, flags: int, caller: Caller | None, thread: int, *, ids: bool
    ) -> bytes:
        fh = await self.files.open(ino, flags, caller=caller, drop_ids=ids)
        if flags & os.O_TRUNC:
            self.inodes.truncated(ino, 0)
            await self.strip(ino)
        if flags & _CHANGING:
            await self.prefetcher.wait_idle(ino)
        return self._opened(fh, ino, flags, thread)

    def create(self, request: Request) -> HandlerResult:
        """Handle the FUSE CREATE request."""
        flags, mode, umask, _ = request.fields
        flags &= self.open_flags
        creator = self.creator(request, mode)
        created = self.files.try_create_file(
            request.node, request.names[0], mode, flags, umask=umask, **creator
        )
        if created is not None:
            fh, attr = created
            entry = self.entry(attr, request.node, request.names[0])
            return entry + self._opened(fh, attr.ino, flags, request.pid, is_new=True)
        return self._create(request, mode, flags, umask)

    def tmpfile(self, request: Request) -> HandlerResult:
        """Handle the FUSE TMPFILE request: create an unnamed file."""
        flags, mode, umask, _ = request.fields
        flags &= self.open_flags
        return self._tmpfile(request.node, mode, flags, umask, self.creator(request, mode))

    async def _tmpfile(
        self, parent: int, mode: int, flags: int, umask: int, creator: Creator
    ) -> bytes:
        fh, attr = await self.files.create_unnamed(parent, mode, flags, umask=umask, **creator)
        opened = self._opened(fh, attr.ino, flags, 0, is_new=True)
        return self.entry(attr, parent, b"") + opened

    async def _create(self, request: Request, mode: int, flags: int, umask: int) -> bytes:
        parent, name = request.node, request.names[0]
        fh, attr = await self.permissions.create_file(request, (parent, name), mode, flags, umask)
        await self.prefetcher.wait_idle(attr.ino)  # the file may already have existed
        self.replies.journals.named(attr.ino, parent, name)
        opened = self._opened(fh, attr.ino, flags, request.pid)
        return self.entry(attr, parent, name, overwrites=True) + opened

    def read(self, request: Request) -> HandlerResult:
        """Handle the FUSE READ request."""
        fh, offset, size, flags, *_ = request.fields
        direct = bool(flags & READ_LOCKOWNER)
        if not direct:
            self._reads.note(request.node, offset, size, request.pid)
        data = self.files.try_read(fh, offset, size)
        if data is None:
            return self._read(request.node, fh, offset, size, request.pid, direct=direct)
        if len(data) < size:
            self.inodes.padded(request.node, offset + len(data), request.pid)
        return data

    async def _read(
        self, ino: int, fh: int, offset: int, size: int, reader: int, *, direct: bool
    ) -> bytes:
        with self.replies.page_writes.transfers.track():
            if direct:
                return await self.files.read_to_end(fh, offset, size)
            self.prefetcher.fetched(ino, fh, offset, size)
            with self._races.reading(ino, offset, size):
                data = await read_pages(self.files, self.invalidator, fh, offset, size)
        if len(data) < size:
            self.inodes.padded(ino, offset + len(data), reader)
        return data

    def write(self, request: Request) -> HandlerResult:
        """Handle the FUSE WRITE request."""
        if request.fields[3] & WRITE_CACHE:
            return self._write_back(request)
        try:
            reply = self._try_write(request)
        except CfsError as error:
            return self.finish_write(request, _fail(error))
        return reply if isinstance(reply, bytes) else self.finish_write(request, reply)

    async def finish_write(self, request: Request, writing: PendingReply) -> bytes:
        """Wait for the outcome of a program's write; every failure of one must pass through here.

        The data of a failed buffered write stays in the kernel's pages. After a failed direct
        write, the kernel may truncate the file (`failed_writes`).
        """
        ino, fh, is_direct = request.node, request.fields[0], request.fields[3] & WRITE_LOCKOWNER
        try:
            with self.replies.page_writes.transfers.track():
                return await writing
        except BaseException as error:
            if not is_direct:
                self.invalidator.taint(ino)
            elif not self.inodes.writes_back:  # an exclusive mount's kernel knows the size
                self.replies.failed_writes.note(ino, fh)
                if isinstance(error, CfsError):
                    await self._tell_size(ino, fh)
            raise

    async def _tell_size(self, ino: int, fh: int) -> None:
        """Raise the kernel's size of a file, so that a program's truncation is recognised."""
        with trio.move_on_after(SIZE_S), contextlib.suppress(CfsError):
            size = await self.replies.raise_size(await self.files.getattr(ino))
            self.replies.failed_writes.note(ino, fh, size)

    def _write_back(self, request: Request) -> HandlerResult:
        """Handle the write-back of dirty pages.

        A mapped file with locks is the shared memory of a database, such as LMDB's lock table, and
        must not return to an earlier state if the daemon is killed. So its pages are stored first.
        """
        self.replies.page_writes.count(len(request.data))
        try:
            reply = self._try_write(request)
        except CfsError as error:
            reply = _fail(error)
        if isinstance(reply, bytes) and not self._stores_first(request.node):
            return reply
        return self._store_pages(request.node, request.fields[0], reply)

    def _stores_first(self, ino: int) -> bool:
        return not self.inodes.writes_back and self.files.holds_locks(ino)

    async def _store_pages(self, ino: int, fh: int, writing: bytes | PendingReply) -> bytes:
        page_writes = self.replies.page_writes
        with page_writes.write_backs.track():
            try:
                reply = writing if isinstance(writing, bytes) else await writing
            except CfsError as error:
                page_writes.note_loss(ino, error)
                raise
            if reply is writing or self._stores_first(ino):
                self.invalidator.write_begins(ino)
                try:
                    with page_writes.releasable(ino):
                        await self.files.store_pages(fh)
                finally:
                    self.invalidator.write_ends(ino)
        return reply

    def _try_write(self, request: Request) -> bytes | PendingReply:
        fh, offset, size, flags, _, how, _ = request.fields
        data = request.data
        if len(data) != size:
            raise FsError(errno.EINVAL)
        ino = request.node
        placed = flags & WRITE_CACHE != 0
        appends = how & os.O_APPEND and not placed
        how &= self.open_flags
        ids = self.permissions.drops_set_ids(request, ino, flagged=flags & WRITE_KILL_SUIDGID != 0)
        is_cached = not placed and self._is_cached(fh, how)
        must_wait = (
            (appends and ino in self._appending)
            or (placed and self._races.is_writing(ino))
            or (is_cached and not self._races.is_quiet(ino, offset, size, request.pid))
        )
        if not must_wait and not may_have_privileges(self.files, ino, ids=ids):
            written = self.files.try_write(
                fh, offset, data, self.receive_buffer, placed=placed, flags=how
            )
            if written is not None:
                reply = message.WRITE_OUT.pack(written, 0)
                if is_cached:
                    self._races.wrote(ino)
                if self._wrote(ino, fh, offset + written, how, placed=placed) and not (
                    self.drops_first and self.inodes.dropped_by(ino, request.pid)
                ):
                    return self._reply_when_visible(ino, fh, reply)
                return reply
        held = self.receive_buffer.keep(size) or bytes(data)
        write = partial(
            self._write, ino, fh, offset, placed=placed, ids=ids, origin=request, how=how
        )
        if placed:
            return self._write_pages(ino, fh, offset, held, write)
        if not appends:
            return write(held)
        earlier, self._appending[ino] = self._appending.get(ino), trio.Event()
        return self._append_after(earlier, ino, write(held), self._appending[ino])

    def _is_cached(self, fh: int, how: int) -> bool:
        """Return whether the daemon must keep the page cache right for a program's write.

        Linux does that for O_DIRECT, and a direct append can only be hidden by zero padding.
        """
        return not (how & os.O_DIRECT or how & self.files.handle(fh).flags & os.O_APPEND)

    async def _write_pages(
        self,
        ino: int,
        fh: int,
        offset: int,
        data: bytes | SlabSlice,
        write: Callable[[bytes | SlabSlice], PendingReply],
    ) -> bytes:
        self.invalidator.write_begins(ino)
        try:
            with self._races.write_back(ino, offset, data) as pages:
                keep = partial(self._keep_pages, fh, offset, pages)
                return await self.replies.page_writes.write(fh, partial(write, pages), keep)
        finally:
            self.invalidator.write_ends(ino)

    def _keep_pages(self, fh: int, offset: int, pages: bytes | SlabSlice) -> bytes | None:
        is_kept = self.files.keep_pages(fh, offset, pages)
        return message.WRITE_OUT.pack(len(pages), 0) if is_kept else None

    async def _append_after(
        self,
        earlier: trio.Event | None,
        ino: int,
        write: Coroutine[Any, Any, bytes],
        ended: trio.Event,
    ) -> bytes:
        """Keep appends in order: the kernel may send all parts of a direct one at once."""
        try:
            if earlier is not None:
                await earlier.wait()
            return await write
        finally:
            write.close()
            ended.set()
            if self._appending.get(ino) is ended:
                del self._appending[ino]

    def _wrote(self, ino: int, fh: int, end: int, how: int, *, placed: bool) -> bool:
        """Record a write's effect on the page cache; return whether zero padding hides its data.

        That cannot happen for a buffered write, which the kernel has copied into its pages up to
        `end`. Its reply must not wait for an invalidation, because one of those pages is locked.
        """
        if placed:
            return False
        handle = self.files.handle(fh)
        file = handle.file
        if handle.flags & os.O_APPEND or how & os.O_DIRECT:
            return self.invalidator.padding_hides(ino, file.size)
        self.inodes.filled(ino, end)
        if how & os.O_APPEND:
            self.files.client.ownership.split_appends.wrote(ino, may_continue=not end % PAGE)
            if end != file.size:
                self.invalidator.taint(ino)
        return False

    async def _reply_when_visible(self, ino: int, fh: int, reply: bytes) -> bytes:
        await self.invalidator.before_size(ino, self.files.handle(fh).file.size)
        return reply

    async def _write(
        self,
        ino: int,
        fh: int,
        offset: int,
        data: bytes | SlabSlice,
        *,
        placed: bool,
        ids: bool,
        origin: Origin,
        how: int,
    ) -> bytes:
        async def apply() -> int:
            if may_have_privileges(self.files, ino, ids=ids):
                await self.strip(ino, origin if ids else None)
            return await self.files.write(fh, offset, data, placed=placed, flags=how)

        self.invalidator.write_begins(ino)
        try:
            if placed or not self._is_cached(fh, how):
                written = await apply()
            else:
                appends = bool(how & os.O_APPEND)
                written = await self._races.write(
                    ino, offset, data, origin.pid, apply, appends=appends
                )
        finally:
            self.invalidator.write_ends(ino)
        reply = message.WRITE_OUT.pack(written, 0)
        hidden = self._wrote(ino, fh, offset + written, how, placed=placed)
        return await self._reply_when_visible(ino, fh, reply) if hidden else reply

    def flush(self, request: Request) -> HandlerResult:
        """Handle FUSE FLUSH: one descriptor closes, releasing its process's POSIX locks."""
        fh, _, _, owner = request.fields
        self.files.handle(fh).may_be_closed = True
        if self.files.try_flush(fh, owner):
            return DONE
        return self._closing(request.node, partial(self.files.flush, fh, owner))

    def release(self, request: Request) -> HandlerResult:
        """Handle FUSE RELEASE, sent asynchronously after the last descriptor is closed."""
        fh, ino = request.fields[0], request.node
        if self.files.handle(fh).may_be_mapped and not self.inodes.writes_back:
            self.replies.page_writes.writers_changed(ino)
        if self.files.try_release(fh):
            return DONE
        return self._closing(ino, partial(self.files.release, fh))

    def _closing(self, ino: int, close: Callable[[], Awaitable[None]]) -> PendingReply:
        """Release locks with `close`, whose process may be gone before that has finished."""
        self.releasing.setdefault(ino, []).append(trio.Event())
        return self._close(ino, close, self.releasing[ino][-1])

    async def _close(
        self, ino: int, close: Callable[[], Awaitable[None]], finished: trio.Event
    ) -> bytes:
        try:
            await close()
        finally:
            finished.set()
            self.releasing[ino].remove(finished)
            if not self.releasing[ino]:
                del self.releasing[ino]
        return DONE

    async def released(self, ino: int) -> None:
        """Wait until the already closed handles of a file have released their locks."""
        for finished in list(self.releasing.get(ino, ())):
            await finished.wait()

    def fsync(self, request: Request) -> HandlerResult:
        """Handle the FUSE FSYNC request."""
        fh, flags, _ = request.fields
        self.replies.failed_writes.fsync_requested(request.node)
        if self.files.try_fsync(fh):
            return DONE
        return done(self.files.fsync(fh, datasync=bool(flags & FSYNC_DATA)))


async def _fail(error: CfsError) -> bytes:
    raise error
