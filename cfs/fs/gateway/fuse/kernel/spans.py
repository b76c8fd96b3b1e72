"""FUSE handlers for locks, fallocate, lseek and copy_file_range.

An operation that `Files` lacks fails with ENOSYS. The kernel then stops sending it and falls back:
locks become local, `fallocate` is refused, and copies use reads and writes.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable
from typing import Any

from cfs.core.errors import FsError
from cfs.fs.gateway.fuse.kernel import message
from cfs.fs.gateway.fuse.kernel.contents import Contents
from cfs.fs.gateway.fuse.kernel.flags import LOCK_FLOCK
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.replies import DONE, HandlerResult, Handlers, Replies, done

F_UNLCK = 2
COPY_BYTES_MAX = 1 << 31
"""Maximum bytes per COPY_FILE_RANGE, whose reply has a 32-bit count before FUSE 7.45."""


class Spans(Handlers):
    """FUSE handlers for operations on byte ranges."""

    def __init__(self, replies: Replies, contents: Contents) -> None:
        super().__init__(replies)
        self._contents = contents

    def _optional_method(self, name: str) -> Any:
        """Return an optional method of the file system client. Raises ENOSYS if it is missing."""
        method = getattr(self.files, name, None)
        if method is None:
            raise FsError(errno.ENOSYS)
        return method

    def getlk(self, request: Request) -> HandlerResult:
        """Handle the FUSE GETLK request: find a conflicting lock."""
        _, owner, start, end, kind, pid, _, _ = request.fields
        query = self._optional_method("getlk")(request.node, owner, start, end, kind, pid)
        return self._getlk(request.node, query)

    async def _getlk(self, ino: int, query: Awaitable[Any]) -> bytes:
        await self._contents.released(ino)
        conflict = await query
        if conflict is None:
            return message.LOCK_OUT.pack(0, 0, F_UNLCK, 0)
        start, end, kind, pid = conflict
        return message.LOCK_OUT.pack(start, end, kind, pid)

    def setlk(self, request: Request) -> HandlerResult:
        """Handle FUSE SETLK and the blocking SETLKW: acquire, change or release a lock."""
        fh, owner, start, end, kind, pid, flags, _ = request.fields
        wait, flock = request.opcode == Opcode.SETLKW, bool(flags & LOCK_FLOCK)
        setlk = self._optional_method("setlk")
        if not self._contents.releasing.get(request.node) and self.files.try_setlk(
            request.node, owner, start, end, kind, pid, wait=wait, flock=flock, fh=fh
        ):
            return DONE
        setting = setlk(request.node, owner, start, end, kind, pid, wait=wait, flock=flock, fh=fh)
        return self._setlk(request.node, setting)

    async def _setlk(self, ino: int, setting: Awaitable[None]) -> bytes:
        # a lock must be available as soon as its holder's close(2) returns
        await self._contents.released(ino)
        await setting
        return DONE

    def fallocate(self, request: Request) -> HandlerResult:
        """Handle the FUSE FALLOCATE request."""
        fh, offset, length, mode, _ = request.fields
        return done(self._optional_method("fallocate")(fh, mode, offset, length))

    def lseek(self, request: Request) -> HandlerResult:
        """Handle the FUSE LSEEK request: SEEK_DATA and SEEK_HOLE."""
        fh, offset, whence, _ = request.fields
        return self._number(self.replies.page_writes.seek(fh, offset, whence))

    @staticmethod
    async def _number(query: Awaitable[int]) -> bytes:
        return message.WORD_OUT.pack(await query)

    def copy_file_range(self, request: Request) -> HandlerResult:
        """Handle the FUSE COPY_FILE_RANGE and COPY_FILE_RANGE_64 requests."""
        fh_in, offset_in, _, fh_out, offset_out, length, flags = request.fields
        copy = self._optional_method("copy_file_range")
        if request.opcode == Opcode.COPY_FILE_RANGE_64:
            copying = copy(fh_in, offset_in, fh_out, offset_out, length, flags)
            return self._copied(copying, fh_out, message.WORD_OUT.pack)
        length = min(length, COPY_BYTES_MAX)
        copying = copy(fh_in, offset_in, fh_out, offset_out, length, flags)
        return self._copied(copying, fh_out, lambda count: message.WRITE_OUT.pack(count, 0))

    async def _copied(
        self, copying: Awaitable[int], fh_out: int, reply: Callable[[int], bytes]
    ) -> bytes:
        count = await copying
        file = self.files.handle(fh_out).file
        await self.invalidator.before_size(file.ino, file.size)
        return reply(count)

    @staticmethod
    def unsupported(request: Request) -> HandlerResult:
        """Fail ACCESS, BMAP and POLL with ENOSYS, so that the kernel uses its defaults."""
        del request
        raise FsError(errno.ENOSYS)
