"""Durable changes to files and directories that are named by their paths.

Each change is durable on return, so a power failure preserves the order of the calls.
"""

from __future__ import annotations

import errno
import os
import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Protocol


def write_whole(path: Path, data: bytes, *, mode: int) -> None:
    """Replace a file atomically; it is durable on return.

    Concurrent writers, such as two admin commands, are safe: the last one wins.
    """
    with replacing(path, mode=mode) as file:
        file.write(data)


@contextmanager
def replacing(path: Path, *, mode: int) -> Iterator[BinaryIO]:
    """Write a file in pieces, which replaces `path` as in `write_whole` unless the block fails."""
    temporary = path.with_name(f"{path.name}.{threading.get_native_id()}.new")
    temporary.unlink(missing_ok=True)  # the directory's owner may have put a link there for root
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    try:
        with os.fdopen(descriptor, "wb") as file:
            os.fchmod(descriptor, mode)
            yield file
            file.flush()
            os.fsync(descriptor)
    except OSError:
        with suppress(OSError):
            temporary.unlink()
        raise
    temporary.replace(path)
    sync_directory(path.parent)


def make_directory(path: Path, *, mode: int = 0o700, parent_mode: int = 0o777) -> None:
    """Create a directory and its parents, if they are missing."""
    if not path.parent.exists():
        make_directory(path.parent, mode=parent_mode, parent_mode=parent_mode)
    path.mkdir(mode=mode, exist_ok=True)
    with suppress(PermissionError):  # only a readable directory can be synced
        sync_directory(path.parent)  # even if it existed: its creator may not have synced it


def remove_file(path: Path) -> None:
    """Remove a file if it exists."""
    path.unlink(missing_ok=True)
    sync_directory(path.parent)


def remove_directory(path: Path) -> None:
    """Remove a directory with its contents if it exists. An interruption may leave any of them."""
    with suppress(FileNotFoundError):
        shutil.rmtree(path)
    sync_directory(path.parent)


def move_directory(source: Path, target: Path) -> None:
    """Move a directory to a path that is free or holds an empty directory.

    Between file systems, the source is removed only after its copy is durable.
    """
    try:
        source.rename(target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        with suppress(FileNotFoundError):
            target.rmdir()
        target.mkdir(mode=0o700)  # a copied file gets its mode only after its contents
        shutil.copytree(source, target, symlinks=True, dirs_exist_ok=True)
        for path in (*target.rglob("*"), target, target.parent):
            if not path.is_symlink():
                sync_file(path)
        shutil.rmtree(source)
    for parent in dict.fromkeys((target.parent, source.parent)):
        sync_directory(parent)


def sync_file(path: Path) -> None:
    """Make a file's contents durable, but not its name."""
    _sync(os.open(path, os.O_RDONLY))


def sync_directory(path: Path) -> None:
    """Make a directory's entries durable."""
    _sync(os.open(path, os.O_RDONLY | os.O_DIRECTORY))


def _sync(descriptor: int) -> None:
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
