"""The table of open files and directories, indexed by handle number."""

from __future__ import annotations

import errno
import os

import msgspec

from cfs.core.errors import FsError
from cfs.fs.client.buffers.file import File


class Handle(msgspec.Struct):
    """An open file."""

    file: File
    flags: int
    errors_seen: int

    @property
    def writes(self) -> bool:
        """Whether the file was opened for writing."""
        return self.flags & os.O_ACCMODE != os.O_RDONLY

    def report(self) -> None:
        """Raise EIO if the file has lost data that this handle has not yet reported."""
        if self.errors_seen != self.file.error_count:
            self.errors_seen = self.file.error_count
            raise FsError(errno.EIO, str(self.file.error))


class Directory(msgspec.Struct):
    """An open directory handle, and how far it has been read without losing the lease."""

    ino: int
    epoch: int = -1
    reached: int = 0


class Handles:
    """All open file and directory handles of a client."""

    def __init__(self) -> None:
        self.files: dict[int, Handle] = {}
        self.directories: dict[int, Directory] = {}
        self.next = 1

    def handle(self, fh: int) -> Handle:
        """Return the open file for a handle number. Raises EBADF."""
        try:
            return self.files[fh]
        except KeyError:
            raise FsError(errno.EBADF) from None

    def open(self, file: File, flags: int) -> int:
        """Allocate a handle for a file; the caller has already incremented `file.opens`."""
        fh = self.next
        self.next = fh + 1
        self.files[fh] = Handle(file=file, flags=flags, errors_seen=file.error_count)
        return fh

    def open_directory(self, ino: int) -> int:
        """Allocate a handle for a directory."""
        fh = self.next
        self.next = fh + 1
        self.directories[fh] = Directory(ino)
        return fh

    def is_written(self, ino: int) -> bool:
        """Return whether a file is open for writing on this client."""
        return any(handle.writes and handle.file.ino == ino for handle in self.files.values())
