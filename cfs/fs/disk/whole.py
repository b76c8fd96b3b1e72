"""Atomic, durable replacement of small files."""

from __future__ import annotations

import os
import threading
from pathlib import Path
from typing import Protocol


def write_whole(path: Path, data: bytes, *, mode: int) -> None:
    """Replace a file atomically; it is durable on return.

    Concurrent writers, such as two admin commands, are safe: the last one wins.
    """
    temporary = path.with_name(f"{path.name}.{threading.get_native_id()}.new")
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
    """Make a directory's entries durable."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


class StateFile(Protocol):
    """A small state file in a node's directory that is replaced atomically."""

    def read(self) -> bytes | None:
        """Return the file's contents, or None if it does not exist."""
        ...

    def write(self, data: bytes) -> None:
        """Replace the file atomically and durably."""
        ...


class RealStateFile:
    """An atomically replaced state file at a real path."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def read(self) -> bytes | None:
        """Return the file's contents, or None if it does not exist."""
        try:
            return self._path.read_bytes()
        except FileNotFoundError:
            return None

    def write(self, data: bytes) -> None:
        """Replace the file atomically and durably."""
        write_whole(self._path, data, mode=0o644)
