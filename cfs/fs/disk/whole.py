"""Small files that are there whole and durably, or as they were before."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Protocol


def write_whole(path: Path, data: bytes, *, mode: int) -> None:
    """Write a file; it is durable on return, under its name only then.

    Of processes that write it at the same time, as commands of one administrator, one is the last.
    """
    temporary = path.with_name(f"{path.name}.{os.getpid()}.new")
    temporary.unlink(missing_ok=True)  # the directory's owner may have put a link there for root
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    with os.fdopen(descriptor, "wb") as file:
        os.fchmod(descriptor, mode)
        file.write(data)
        file.flush()
        os.fsync(descriptor)
    temporary.replace(path)
    sync_directory(path.parent)


def sync_directory(path: Path) -> None:
    """Make the names in a directory durable."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


class Note(Protocol):
    """A small file of a node's own directory; there whole, or not at all."""

    def read(self) -> bytes | None:
        """Give its bytes; None when it was never written."""
        ...

    def write(self, data: bytes) -> None:
        """Replace it, durably."""
        ...


class FileNote:
    """`Note` on a path."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def read(self) -> bytes | None:
        """See the port."""
        try:
            return self._path.read_bytes()
        except FileNotFoundError:
            return None

    def write(self, data: bytes) -> None:
        """See the port."""
        write_whole(self._path, data, mode=0o644)
