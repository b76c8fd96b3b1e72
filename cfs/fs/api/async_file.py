"""An open file of the trio client: binary, unbuffered, and durable once it is closed."""

from __future__ import annotations

import errno
import io
import os

import trio

from cfs.core.api.meta import Caller
from cfs.fs.api.os_errors import os_errors
from cfs.fs.api.records import IO_BYTES, AnyPath, stat_result
from cfs.fs.client.files import Files
from cfs.fs.gateway.privileges import drop_privileges

_FLAGS = {
    "r": os.O_RDONLY,
    "w": os.O_WRONLY | os.O_CREAT | os.O_TRUNC,
    "x": os.O_WRONLY | os.O_CREAT | os.O_EXCL,
    "a": os.O_WRONLY | os.O_CREAT | os.O_APPEND,
}


def flags_of(mode: str) -> int:
    """Convert a mode of the built-in `open` to the flags of open(2)."""
    letters = set(mode)
    kind = "".join(letters - set("bt+"))
    if kind not in _FLAGS or len(letters) != len(mode) or letters >= {"b", "t"}:
        raise ValueError(f"invalid mode {mode!r}: use r, w, x or a, optionally with + and b")
    return _FLAGS[kind] & ~os.O_ACCMODE | os.O_RDWR if "+" in letters else _FLAGS[kind]


class AsyncFile(trio.abc.AsyncResource):
    """A binary file opened by `AsyncClient.open`. Concurrent tasks use `pread` and `pwrite`."""

    def __init__(
        self, files: Files, handle: int, *, name: AnyPath, flags: int, caller: Caller | None
    ) -> None:
        self.name = name
        self.ino = files.handle(handle).file.ino
        self.closed = False
        self._files = files
        self._handle = handle
        self._flags = flags
        self._caller = caller
        self._position = 0
        self._position_lock = trio.Lock()

    def readable(self) -> bool:
        """Return whether the file is open for reading."""
        return self._flags & os.O_ACCMODE != os.O_WRONLY

    def writable(self) -> bool:
        """Return whether the file is open for writing."""
        return self._flags & os.O_ACCMODE != os.O_RDONLY

    def tell(self) -> int:
        """Return the current position in the file."""
        return self._position

    async def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Move the position as lseek(2) does, and return the new position."""
        self._check()
        if whence == os.SEEK_CUR:
            offset += self._position
        elif whence == os.SEEK_END:
            offset += (await self.stat()).st_size
        elif whence != os.SEEK_SET:
            with os_errors(self.name):
                offset = await self._files.lseek(self._handle, offset, whence)
        self._check(offset=offset)
        self._position = offset
        return offset

    async def read(self, size: int = -1) -> bytes:
        """Read up to `size` bytes at the current position; by default, the rest of the file."""
        async with self._position_lock:
            data = await self.pread(size, self._position)
            self._position += len(data)
            return data

    async def pread(self, size: int, offset: int) -> bytes:
        """Read up to `size` bytes at `offset`; a negative size reads the rest of the file."""
        self._check(offset=offset, reads=True)
        pieces = []
        with os_errors(self.name):
            while size:
                wanted = IO_BYTES if size < 0 else min(size, IO_BYTES)
                await trio.lowlevel.checkpoint()
                pieces.append(await self._files.read(self._handle, offset, wanted))
                if len(pieces[-1]) < wanted:
                    break
                offset += wanted
                size -= wanted
        return b"".join(pieces)

    async def write(self, data: bytes | bytearray | memoryview) -> int:
        """Write all of `data` at the current position, and return its length in bytes."""
        async with self._position_lock:
            with memoryview(data).cast("B") as view:
                self._check(writes=True)
                count = 0
                while count < len(view):  # a cancelled write leaves the position after its bytes
                    written = await self.write_piece(view[count:], self._position)
                    count, self._position = count + written, self._position + written
            if self._flags & os.O_APPEND:
                await self.seek(0, os.SEEK_END)
            return count

    async def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> int:
        """Write all of `data` at `offset`, or at the end of a file opened for appending."""
        self._check(offset=offset, writes=True)
        count = 0
        with memoryview(data).cast("B") as view:
            while count < len(view):
                count += await self.write_piece(view[count:], offset + count)
        return count

    async def write_piece(self, data: bytes | memoryview, offset: int) -> int:
        """Write the beginning of `data` as `pwrite` does, and return the number of bytes."""
        self._check(offset=offset, writes=True)
        await trio.lowlevel.checkpoint()
        if not (piece := bytes(data[:IO_BYTES])):
            return 0
        with os_errors(self.name):
            await drop_privileges(self._files, self.ino, self._caller)
            return await self._files.write(self._handle, offset, piece)

    async def truncate(self, size: int | None = None) -> int:
        """Set the size of the file, by default to the current position, and return the size."""
        size = self._position if size is None else size
        self._check(offset=size, writes=True)
        with os_errors(self.name):
            await drop_privileges(self._files, self.ino, self._caller)
            await self._files.setattr(self.ino, size=size, fh=self._handle)
        return size

    async def stat(self) -> os.stat_result:
        """Return the attributes of the open file."""
        self._check()
        with os_errors(self.name):
            return stat_result(await self._files.getattr(self.ino))

    async def fsync(self) -> None:
        """Make all earlier writes to the file durable."""
        self._check()
        with os_errors(self.name):
            await self._files.fsync(self._handle)

    async def aclose(self) -> None:
        """Make all writes durable and close the file. The file is closed even after an error."""
        if self.closed:
            return
        self.closed = True
        with os_errors(self.name):
            try:
                if self.writable():
                    await self._files.fsync(self._handle)
            finally:
                with trio.CancelScope(shield=True):
                    await self._files.release(self._handle)

    def _check(self, *, offset: int = 0, reads: bool = False, writes: bool = False) -> None:
        if self.closed:
            raise ValueError(f"{self.name!r} is closed")
        if reads and not self.readable():
            raise io.UnsupportedOperation(f"{self.name!r} is not open for reading")
        if writes and not self.writable():
            raise io.UnsupportedOperation(f"{self.name!r} is not open for writing")
        if offset < 0:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL), self.name)
