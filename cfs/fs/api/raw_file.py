"""An open file of the blocking client, as a raw stream that the `io` module can buffer.

A read-only file that a forked child inherits is reopened there, with a position of its own. An
inherited writable file is refused: its buffer is a copy of the parent's and would be written twice.

The garbage collector may finalize a forgotten file on one of the client's own threads, which cannot
wait for the client. The last writes and the close are queued in that case.
"""

from __future__ import annotations

import errno
import io
import os
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from cfs.fs.api.async_file import AsyncFile
from cfs.fs.api.connection import Connection
from cfs.fs.api.os_errors import os_errors
from cfs.fs.api.records import AnyPath

_T = TypeVar("_T")


class RawFile(io.RawIOBase):
    """An unbuffered binary file; see `io.RawIOBase` for its methods."""

    def __init__(self, connection: Connection, path: AnyPath, mode: str, permissions: int) -> None:
        self.name = os.fspath(path)
        self.mode = mode
        self._connection = connection
        try:
            thread = self._thread = connection.thread()
            self._file = thread.call(
                lambda: thread.client.open(path, mode, permissions=permissions)
            )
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
        return self._file.tell()

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        if self._thread.is_current:  # a buffer rewinds by a relative offset before it flushes
            self._thread.defer(lambda: self._file.seek(offset, whence))
            return max(0, self.tell() + offset)
        return self._call(lambda: self._file.seek(offset, whence))

    def size(self) -> int:
        """Return the current size of the file in bytes."""
        return self._call(lambda: AsyncFile.stat(self._file)).st_size

    def readall(self) -> bytes:
        return self._call(lambda: self._file.read(-1))

    def readinto(self, buffer: Any) -> int:
        with memoryview(buffer).cast("B") as view:
            size = len(view)
            data = self._call(lambda: self._file.read(size))
            view[: len(data)] = data
        return len(data)

    def write(self, buffer: Any) -> int:
        data = bytes(buffer)  # the write outlives the buffer if a signal interrupts the caller
        if self._thread.is_current:
            self._thread.defer(lambda: self._file.write(data))
            return len(data)
        return self._call(lambda: self._file.write(data))

    def truncate(self, size: int | None = None) -> int:
        return self._call(lambda: self._file.truncate(size))

    def close(self) -> None:
        if self.closed:
            return
        super().close()
        if self._thread.is_current:
            self._thread.defer(self._file.aclose)
        elif not self._thread.is_inherited:
            self._thread.call(self._file.aclose)

    def _call(self, operation: Callable[[], Awaitable[_T]]) -> _T:
        if self.closed:
            raise ValueError(f"{self.name!r} is closed")
        if self._thread.is_inherited:
            self._reopen()
        return self._thread.call(operation)

    def _reopen(self) -> None:
        """Reopen a file inherited across fork(2), using the child's own cluster connection."""
        if self.writable():
            message = "the parent process opened this file for writing; open it again"
            raise OSError(errno.EBADF, message, self.name)
        thread = self._connection.thread()

        async def reopen() -> AsyncFile:
            files = thread.client.files
            with os_errors(self.name):
                handle = await files.open(self._file.ino, os.O_RDONLY)
            file = AsyncFile(files, handle, name=self.name, flags=os.O_RDONLY, caller=None)
            await file.seek(self.tell())
            return file

        self._file = thread.call(reopen)
        self._thread = thread
