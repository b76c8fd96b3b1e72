"""The port through which the copies on one data disk are read and written.

Unlike `cfs.fs.disk.port.Directory`, the directory is shared by the processes of a machine, and is
reached by its path in every call. So the disk can be unmounted, and calls then fail.

A write to a hung disk can outlast its process. Each write therefore locks its file, so that the
next process of the node changes that file only after the write has ended.
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from cfs.core.mirror.machine import Device
from cfs.fs.disk import media
from cfs.fs.disk.port import File
from cfs.fs.disk.real import RealFile
from cfs.fs.disk.whole import sync_directory
from cfs.fs.store import identity

DIRECTORY = "metadata-mirror"
COPY_FILES = re.compile(
    r"[0-9]+-([0-9a-f]{16}\.(current|outdated|rejected)|[0-9]+\.(moved|missing|rejected))"
)
"""The names of the copies, and of the files that stand for one; see `copy_format`."""
ESCROW_FILES = re.compile(r"([0-9]+)-([0-9]+)\.escrow")
OWN_FILES = re.compile(f"{COPY_FILES.pattern}|{ESCROW_FILES.pattern}")
"""The names of all files that a node creates in the directory."""


class MirrorDirectory(Protocol):
    """The directory for the mirror on the data disk at `disk`. Calls block, and raise OSError."""

    disk: Path

    def identity(self) -> identity.Identity | None:
        """Return the identity of the data disk, or None if none is mounted there."""
        ...

    def device(self) -> Device:
        """Return the disk's device."""
        ...

    def open(self, name: str, *, create: bool = False) -> File:
        """Open a file. Its `write_at` may overwrite bytes."""
        ...

    def names(self) -> list[str]:
        """List the files, sorted."""
        ...

    def remove(self, name: str) -> None:
        """Remove a file."""
        ...

    def rename(self, name: str, new_name: str) -> None:
        """Rename a file."""
        ...

    def sync(self) -> None:
        """Make the directory's entries durable."""
        ...


class _LockedFile(RealFile):
    """A file that is locked from its first change until it is closed."""

    def write_at(self, offset: int, parts: Sequence[bytes | bytearray | memoryview]) -> None:
        """Write buffers at `offset`."""
        self._lock()
        super().write_at(offset, parts)

    def truncate(self, size: int) -> None:
        """Set the file size."""
        self._lock()
        super().truncate(size)

    def _lock(self) -> None:
        try:
            fcntl.flock(self.fileno(), fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise OSError(errno.EBUSY, "a write of an earlier process has not ended") from None

    def close(self) -> None:
        """Unlock and close the file; idempotent."""
        with suppress(OSError), self._descriptor as descriptor:
            fcntl.flock(descriptor, fcntl.LOCK_UN)  # a child would keep it until its exec
        super().close()


class RealMirrorDirectory:
    """Implements `MirrorDirectory`. The directory is created with its first file."""

    def __init__(self, disk: Path) -> None:
        self.disk = disk
        self._path = disk / DIRECTORY

    def identity(self) -> identity.Identity | None:
        """Return the identity of the data disk, or None if none is mounted there."""
        return identity.peek(self.disk)

    def device(self) -> Device:
        """Return the disk's device."""
        drives, disk_class = media.hardware_of(self.disk)
        return Device(drives, disk_class == "ssd", shutil.disk_usage(self.disk).total)

    def open(self, name: str, *, create: bool = False) -> RealFile:
        """Open a file; only for reading if the disk allows no more."""
        path, flags = self._path / name, os.O_CLOEXEC | os.O_NOFOLLOW
        if create:
            self._path.mkdir(mode=0o700, exist_ok=True)
            sync_directory(self.disk)
            return _LockedFile(os.open(path, flags | os.O_RDWR | os.O_CREAT, 0o600))
        try:
            return _LockedFile(os.open(path, flags | os.O_RDWR))
        except OSError as error:
            if error.errno not in (errno.EROFS, errno.EACCES, errno.EPERM):
                raise
        return RealFile(os.open(path, flags | os.O_RDONLY))

    def names(self) -> list[str]:
        """List the files, sorted."""
        try:
            return sorted(path.name for path in self._path.iterdir())
        except FileNotFoundError:
            return []

    def remove(self, name: str) -> None:
        """Remove a file."""
        (self._path / name).unlink()

    def rename(self, name: str, new_name: str) -> None:
        """Rename a file."""
        (self._path / name).rename(self._path / new_name)

    def sync(self) -> None:
        """Make the directory's entries durable."""
        sync_directory(self._path)
