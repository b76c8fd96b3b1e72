"""Handlers of open files.

The bytes of a large write become dirty where they landed, those of a small one are copied into the
dirty buffer; a read whose bytes are here is answered from them: no task, no other copy. Files
opened to append bypass the page cache: the kernel places an append where *it* last saw the end,
which another client may have moved; `Files` places it at the true end. A kernel that writes back
(an exclusive mount) places it right.
"""

from __future__ import annotations

import errno
import os

import trio

from cfs.core.api.meta import Caller
from cfs.core.errors import FsError
from cfs.fs.client.landing import Kept
from cfs.fs.client.names import is_gone
from cfs.fs.gateway.fuse.callers import Maker
from cfs.fs.gateway.fuse.kernel import message
from cfs.fs.gateway.fuse.kernel.attributes import Attributes
from cfs.fs.gateway.fuse.kernel.flags import (
    FSYNC_DATA,
    OPEN_KILL_SUIDGID,
    WRITE_CACHE,
    WRITE_KILL_SUIDGID,
    Fopen,
)
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.replies import DONE, Answer, Handlers, Later, Replies, done
from cfs.fs.gateway.fuse.permissions import Origin

_KEEP_CACHE = int(Fopen.KEEP_CACHE)
_CHANGING = os.O_WRONLY | os.O_RDWR | os.O_TRUNC
_PAST_PAGES = os.O_APPEND | os.O_DIRECT
"""Of files whose writes pass the kernel's pages by."""
_DIRECT = int(Fopen.DIRECT_IO | Fopen.PARALLEL_DIRECT_WRITES)


class Contents(Handlers):
    """Handlers of open files."""

    drops_first = False
    """The kernel drops the pages that a write passes by before it sends the write."""
    open_flags = -1
    """Those that count. Where the kernel writes back, an append is where it says."""

    def __init__(self, replies: Replies, attributes: Attributes) -> None:
        super().__init__(replies)
        self.privileged, self.strip = attributes.privileged, attributes.strip
        self.landing = self.files.client.landing
        self.releasing: dict[int, list[trio.Event]] = {}

    def _opened(self, fh: int, ino: int, flags: int) -> bytes:
        said = 0
        flags &= self.open_flags
        self.files.handle(fh).flags &= self.open_flags
        if flags & os.O_APPEND and flags & os.O_ACCMODE != os.O_RDONLY:
            said = _DIRECT
        if self.inodes.may_keep(ino, self.files.lease_epoch(ino)):
            said |= _KEEP_CACHE
        return message.OPEN_OUT.pack(fh, said, 0)

    def open(self, request: Request) -> Answer:
        """OPEN, with O_TRUNC done."""
        ino = request.node
        flags, how = request.fields  # an append-only file opens only with O_APPEND
        caller = self.caller(request)
        again = self.reopening.arrived(request.pid) == ino
        filled = self.around.busy(ino) and flags & _CHANGING
        fh = None if filled else self.files.try_open(ino, flags, caller=caller)
        if fh is not None:
            return self._opened(fh, ino, flags)
        opening = self._open(ino, flags, how, caller)
        # the same inode again: it is opened by its descriptor, and no lookup will find another
        return opening if again else self._open_or_refuse(opening, ino, request.pid)

    async def _open_or_refuse(self, opening: Later, ino: int, thread: int) -> bytes:
        """Answer ESTALE for a file that is gone, so that the kernel looks its name up again."""
        try:
            return await opening
        except FsError as error:
            if not is_gone(error):
                raise
            self.reopening.refused(thread, ino)
            raise FsError(errno.ESTALE) from error

    async def _open(self, ino: int, flags: int, how: int, caller: Caller | None) -> bytes:
        ids = self.permissions.callers.squash or bool(how & OPEN_KILL_SUIDGID)
        fh = await self.files.open(ino, flags, caller=caller, drop_ids=ids)
        if flags & os.O_TRUNC:
            self.inodes.cut(ino, 0)
            await self.strip(ino)
        if flags & _CHANGING:
            await self.around.over(ino)
        return self._opened(fh, ino, flags)

    def create(self, request: Request) -> Answer:
        """CREATE."""
        flags, mode, umask, _ = request.fields
        flags &= self.open_flags
        maker = self.maker(request, mode)
        made = self.files.try_create_file(
            request.node, request.names[0], mode, flags, umask=umask, **maker
        )
        if made is not None:
            fh, attr = made
            entry = self.entry(attr, request.node, request.names[0])
            return entry + self._opened(fh, attr.ino, flags)
        return self._create(request, mode, flags, umask)

    def tmpfile(self, request: Request) -> Answer:
        """TMPFILE: a file without a name."""
        flags, mode, umask, _ = request.fields
        flags &= self.open_flags
        return self._tmpfile(request.node, mode, flags, umask, self.maker(request, mode))

    async def _tmpfile(self, parent: int, mode: int, flags: int, umask: int, maker: Maker) -> bytes:
        fh, attr = await self.files.create_unnamed(parent, mode, flags, umask=umask, **maker)
        opened = self._opened(fh, attr.ino, flags)
        return self.entry(attr, parent, b"") + opened

    async def _create(self, request: Request, mode: int, flags: int, umask: int) -> bytes:
        parent, name = request.node, request.names[0]
        fh, attr = await self.permissions.create_file(request, (parent, name), mode, flags, umask)
        await self.around.over(attr.ino)  # somebody else may have made it
        opened = self._opened(fh, attr.ino, flags)
        return self.entry(attr, parent, name) + opened

    def read(self, request: Request) -> Answer:
        """READ."""
        fh, offset, size, *_ = request.fields
        data = self.files.try_read(fh, offset, size)
        if data is None:
            return self._read(request.node, fh, offset, size, request.pid)
        if len(data) < size:
            self.inodes.ended(request.node, offset + len(data), request.pid)
        return data

    async def _read(self, ino: int, fh: int, offset: int, size: int, reader: int) -> bytes:
        self.around.fetched(ino, fh, offset, size)
        data = await self.files.read_to_end(fh, offset, size)
        if len(data) < size:
            self.inodes.ended(ino, offset + len(data), reader)
        if self.files.lease_epoch(ino) is None:
            self.inodes.tainted.add(ino)
        return data

    def write(self, request: Request) -> Answer:
        """WRITE."""
        fh, offset, size, flags, _, opened, _ = request.fields
        data = request.data
        if len(data) != size:
            raise FsError(errno.EINVAL)
        ino = request.node
        placed = flags & WRITE_CACHE != 0
        ids = flags & WRITE_KILL_SUIDGID != 0 or self.permissions.callers.squash
        if not self.privileged(ino, ids=ids):
            written = self.files.try_write(fh, offset, data, self.landing, placed=placed)
            if written is not None:
                answer = message.WRITE_OUT.pack(written, 0)
                if self._is_hidden(ino, fh, offset + written, opened) and not (
                    self.drops_first and self.inodes.dropped_by(ino, request.pid)
                ):
                    return self._shown(ino, fh, answer)
                return answer
        held = self.landing.keep(size) or bytes(data)
        return self._write(
            ino, fh, offset, held, placed=placed, ids=ids, origin=request, opened=opened
        )

    def _is_hidden(self, ino: int, fh: int, end: int, opened: int) -> bool:
        """Tell whether zeroes in the kernel's pages stand where something was just written.

        Not where the kernel has put it into its pages itself, up to `end`; `opened`: the flags of
        the open file.
        """
        handle = self.files.handle(fh)
        if (handle.flags | opened) & _PAST_PAGES:
            return self.invalidator.hides(ino, handle.file.size)
        self.inodes.filled(ino, end)
        return False

    async def _shown(self, ino: int, fh: int, answer: bytes) -> bytes:
        await self.invalidator.grown(ino, self.files.handle(fh).file.size)
        return answer

    async def _write(
        self,
        ino: int,
        fh: int,
        offset: int,
        data: bytes | Kept,
        *,
        placed: bool,
        ids: bool,
        origin: Origin,
        opened: int,
    ) -> bytes:
        self.invalidator.write_begins(ino)
        try:
            if self.privileged(ino, ids=ids):
                await self.strip(ino, origin if ids else None)
            written = await self.files.write(fh, offset, data, placed=placed)
        finally:
            self.invalidator.write_ends(ino)
        answer = message.WRITE_OUT.pack(written, 0)
        hidden = self._is_hidden(ino, fh, offset + written, opened)
        return await self._shown(ino, fh, answer) if hidden else answer

    def flush(self, request: Request) -> Answer:
        """FLUSH: close(2) of one descriptor; POSIX locks of its process go with it."""
        fh, _, _, owner = request.fields
        if self.files.try_flush(fh, owner):
            return DONE
        return done(self.files.flush(fh, owner))

    def release(self, request: Request) -> Answer:
        """RELEASE: the last descriptor is closed, which nobody waits for."""
        fh, ino = request.fields[0], request.node
        if self.files.try_release(fh):
            return DONE
        self.releasing.setdefault(ino, []).append(trio.Event())
        return self._release(ino, fh, self.releasing[ino][-1])

    async def _release(self, ino: int, fh: int, over: trio.Event) -> bytes:
        try:
            await self.files.release(fh)
        finally:
            over.set()
            self.releasing[ino].remove(over)
            if not self.releasing[ino]:
                del self.releasing[ino]
        return DONE

    async def released(self, ino: int) -> None:
        """Return when what was closed of a file before this call has given its locks up."""
        for over in list(self.releasing.get(ino, ())):
            await over.wait()

    def fsync(self, request: Request) -> Answer:
        """FSYNC."""
        fh, flags, _ = request.fields
        if self.files.try_fsync(fh):
            return DONE
        return done(self.files.fsync(fh, datasync=bool(flags & FSYNC_DATA)))
