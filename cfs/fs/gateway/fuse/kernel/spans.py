"""Handlers of locks, holes, seeks and copies: as far as `Files` has them, else ENOSYS.

The kernel asks for what is answered ENOSYS once, and then does without: locks are its own then,
`fallocate` is refused, a seek sees no holes, a copy is read and written.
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
from cfs.fs.gateway.fuse.kernel.replies import DONE, Answer, Handlers, Replies, done

F_UNLCK = 2
COPY_BYTES_MAX = 1 << 31
"""A COPY_FILE_RANGE before 7.45 answers in 32 bits."""


class Spans(Handlers):
    """Handlers of byte ranges."""

    def __init__(self, replies: Replies, contents: Contents) -> None:
        super().__init__(replies)
        self._contents = contents

    def _offered(self, name: str) -> Any:
        """Give a method of `Files` that not every one has. Raises ENOSYS."""
        method = getattr(self.files, name, None)
        if method is None:
            raise FsError(errno.ENOSYS)
        return method

    def getlk(self, request: Request) -> Answer:
        """GETLK: who is in the way of a lock."""
        _, owner, start, end, kind, pid, _, _ = request.fields
        return self._getlk(self._offered("getlk")(request.node, owner, start, end, kind, pid))

    @staticmethod
    async def _getlk(asking: Awaitable[Any]) -> bytes:
        found = await asking
        if found is None:
            return message.LOCK_OUT.pack(0, 0, F_UNLCK, 0)
        start, end, kind, pid = found
        return message.LOCK_OUT.pack(start, end, kind, pid)

    def setlk(self, request: Request) -> Answer:
        """SETLK, SETLKW: take, change or give up a lock; the second waits for it."""
        fh, owner, start, end, kind, pid, flags, _ = request.fields
        wait, flock = request.opcode == Opcode.SETLKW, bool(flags & LOCK_FLOCK)
        setlk = self._offered("setlk")
        if not self._contents.releasing.get(request.node) and self.files.try_setlk(
            request.node, owner, start, end, kind, pid, wait=wait, flock=flock, fh=fh
        ):
            return DONE
        setting = setlk(request.node, owner, start, end, kind, pid, wait=wait, flock=flock, fh=fh)
        return self._setlk(request.node, setting)

    async def _setlk(self, ino: int, setting: Awaitable[None]) -> bytes:
        # a lock may be had as soon as close(2) of its holder returns
        await self._contents.released(ino)
        await setting
        return DONE

    def fallocate(self, request: Request) -> Answer:
        """FALLOCATE."""
        fh, offset, length, mode, _ = request.fields
        return done(self._offered("fallocate")(fh, mode, offset, length))

    def lseek(self, request: Request) -> Answer:
        """LSEEK: SEEK_DATA and SEEK_HOLE."""
        fh, offset, whence, _ = request.fields
        return self._number(self._offered("lseek")(fh, offset, whence))

    @staticmethod
    async def _number(asking: Awaitable[int]) -> bytes:
        return message.WORD_OUT.pack(await asking)

    def copy_file_range(self, request: Request) -> Answer:
        """COPY_FILE_RANGE, COPY_FILE_RANGE_64."""
        fh_in, offset_in, _, fh_out, offset_out, length, flags = request.fields
        copy = self._offered("copy_file_range")
        if request.opcode == Opcode.COPY_FILE_RANGE_64:
            copying = copy(fh_in, offset_in, fh_out, offset_out, length, flags)
            return self._copied(copying, fh_out, message.WORD_OUT.pack)
        length = min(length, COPY_BYTES_MAX)
        copying = copy(fh_in, offset_in, fh_out, offset_out, length, flags)
        return self._copied(copying, fh_out, lambda count: message.WRITE_OUT.pack(count, 0))

    async def _copied(
        self, copying: Awaitable[int], fh_out: int, answer: Callable[[int], bytes]
    ) -> bytes:
        count = await copying
        file = self.files.handle(fh_out).file
        await self.invalidator.grown(file.ino, file.size)
        return answer(count)

    @staticmethod
    def unsupported(request: Request) -> Answer:
        """ACCESS (the kernel checks), BMAP, POLL: the kernel has its own ways."""
        del request
        raise FsError(errno.ENOSYS)
