"""An open file of the blocking client, as a raw stream that the `io` module can buffer.

The position belongs to the program's thread, and changes as the last step of a method. A read or
write that a signal interrupts therefore leaves it where the buffer above expects it. The write
itself goes on, and is remembered: the buffer offers the same bytes again, and then only waits.

A read-only file that a forked child inherits is reopened there, with a position of its own. An
inherited writable file is refused: its buffer is a copy of the parent's and would be written twice.

The garbage collector may finalize a forgotten file on one of the client's own threads, which cannot
wait for the client. The last writes and the close are queued in that case.
"""

from __future__ import annotations

import errno
import io
import os
import threading
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple, TypeVar

from cfs.fs.api.async_file import AsyncFile
from cfs.fs.api.calls import Call
from cfs.fs.api.connection import Connection
from cfs.fs.api.os_errors import os_errors
from cfs.fs.api.records import AnyPath

_T = TypeVar("_T")


class _Write(NamedTuple):
    """A write whose result has not reached the caller."""

    offset: int
    data: bytes
    call: Call[tuple[int, int]]
    """The operation, which returns the number of bytes written and the position after them."""


class RawFile(io.RawIOBase):
    """A binary file below a buffer of `buffer_bytes`; see `io.RawIOBase` for its methods."""

    def __init__(
        self, connection: Connection, path: AnyPath, mode: str, permissions: int, buffer_bytes: int
    ) -> None:
        self.name = os.fspath(path)
        self.mode = mode
        self._connection = connection
        self._buffer_bytes = buffer_bytes
        self._unreported: _Write | None = None
        try:
            thread = self._thread = connection.thread()
            self._file = thread.call(
                lambda: thread.client.open(path, mode, permissions=permissions)
            )
            self._position = self._file.tell()
        except BaseException:
            super().close()
            raise

    def readable(self) -> bool:
        return self._file.readable()

    def writable(self) -> bool:
        return self._file.writable()

    def seekable(self) -> bool:
        return True

    def tell(self) -> int:
        self._settle()
        return self._position

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._settle()
        if whence == os.SEEK_CUR:
            offset += self._position
        elif whence != os.SEEK_SET:
            offset = self._call(lambda: self._file.seek(offset, whence))
        if offset < 0:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL), self.name)
        self._position = offset
        return offset

    def size(self) -> int:
        """Return the current size of the file in bytes."""
        return self._call(lambda: AsyncFile.stat(self._file)).st_size

    def pread(self, size: int, offset: int) -> bytes:
        """Read up to `size` bytes at `offset`, without moving the position."""
        return self._call(lambda: self._file.pread(size, offset))

    def readall(self) -> bytes:
        data = self.pread(-1, self.tell())
        self._position += len(data)
        return data

    def readinto(self, buffer: Any) -> int:
        with memoryview(buffer).cast("B") as view:
            data = self.pread(len(view), self.tell())
            count = len(data)
            view[:count] = data
        self._position += count
        return count

    def write(self, buffer: Any) -> int:
        data = bytes(buffer)  # the write outlives the buffer if a signal interrupts the caller
        self._settle()
        write = self._unreported
        if write is None or write.offset != self._position or not data.startswith(write.data):
            self._prepare()
            operation = partial(self._write_at, data, self._position)
            write = self._unreported = _Write(
                self._position, data, self._thread.new_call(operation)
            )
        count, position = self._finish(write)
        self._position, self._unreported = position, None
        return count

    def truncate(self, size: int | None = None) -> int:
        length = self.tell() if size is None else size
        return self._call(lambda: self._file.truncate(length))

    def close(self) -> None:
        if self.closed:
            return
        write = self._unreported
        closing = self._thread.new_call(partial(self._close_after, write and write.call))
        super().close()
        if self._thread.is_current:
            self._thread.defer(closing)
        elif not self._thread.is_inherited:
            self._thread.run(closing)

    def _settle(self) -> None:
        """Wait for an interrupted write. It moves the position, unless the buffer still has it."""
        if self.closed:
            raise ValueError(f"{self.name!r} is closed")
        write = self._unreported
        if write is not None and not self._thread.is_inherited:
            _, position = self._finish(write)
            if len(write.data) > self._buffer_bytes:
                self._position, self._unreported = position, None

    def _finish(self, write: _Write) -> tuple[int, int]:
        if self._thread.is_current:
            self._thread.defer(write.call)
            return len(write.data), write.offset + len(write.data)
        try:
            return self._thread.run(write.call)
        except BaseException as error:
            if error is write.call.error:
                self._unreported = None
            raise

    async def _write_at(self, data: bytes, offset: int) -> tuple[int, int]:
        """Write as write(2) does: an error after the first bytes is left to the next call."""
        count, view = await self._file.write_piece(data, offset), memoryview(data)
        try:
            while count < len(data):
                count += await self._file.write_piece(view[count:], offset + count)
        except OSError as error:
            if error.errno not in {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}:
                raise
        return count, (await self._file.stat()).st_size if "a" in self.mode else offset + count

    async def _close_after(self, write: Call[Any] | None) -> None:
        if write is not None:
            await write.run()
        await self._file.aclose()
        if write is not None and write.error is not None:
            raise write.error

    def _call(self, operation: Callable[[], Awaitable[_T]]) -> _T:
        self._settle()
        self._prepare()
        return self._thread.call(operation)

    def _prepare(self) -> None:
        """Reopen a file inherited across fork(2), using the child's own cluster connection."""
        if not self._thread.is_inherited:
            return
        if self.writable():
            message = "the parent process opened this file for writing; open it again"
            raise OSError(errno.EBADF, message, self.name)
        thread = self._connection.thread()

        async def reopen() -> AsyncFile:
            files = thread.client.files
            with os_errors(self.name):
                handle = await files.open(self._file.ino, os.O_RDONLY)
            return AsyncFile(files, handle, name=self.name, flags=os.O_RDONLY, caller=None)

        self._file, self._thread = thread.call(reopen), thread


class UnbufferedFile(RawFile):
    """A raw file that programs use directly, so that no buffer serializes their threads."""

    def __init__(self, connection: Connection, path: AnyPath, mode: str, permissions: int) -> None:
        self._lock = threading.RLock()
        super().__init__(connection, path, mode, permissions, 0)

    def tell(self) -> int:
        with self._lock:
            return super().tell()

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        with self._lock:
            return super().seek(offset, whence)

    def readall(self) -> bytes:
        with self._lock:
            return super().readall()

    def readinto(self, buffer: Any) -> int:
        with self._lock:
            return super().readinto(buffer)

    def write(self, buffer: Any) -> int:
        with self._lock:
            return super().write(buffer)
