"""The blocking file system calls with which the trash is searched and restored.

They mirror the system calls of the same names, and raise OSError. None follows a symbolic link in
the last component of a path. The command line makes them on a mount (`cfs.cli.mount_calls`), and
the console on a client (`client_calls`).
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

TRASH = Path(".snapshots", ".trash")
"""The trash directory, relative to the root of its volume."""

Node = int | Path
"""An open directory, or a path below `FileCalls.root`."""


class FileCalls(Protocol):
    """Access to a whole volume."""

    root: Path
    """The path at which the root of the volume appears."""
    uid: int
    """The user who makes the calls."""

    def open_directory(self, name: str | Path, parent: int | None = None) -> int:
        """Open a directory. Raises NotADirectoryError for any other file."""
        ...

    def close(self, directory: int) -> None: ...

    def stat(self, node: Node, parent: int | None = None) -> os.stat_result: ...

    def subdirectories(self, directory: int) -> dict[str, os.stat_result]: ...

    def read(self, path: Path, length: int) -> bytes:
        """Return the first bytes of a file."""
        ...

    def mkdir(self, name: str, mode: int, parent: int) -> None: ...

    def rename(self, path: Path, name: str, parent: int) -> None: ...

    def link(self, path: Path, ino: int, name: str, parent: int) -> bool:
        """Add a hard link to a file, or return False if `path` no longer is the inode `ino`."""
        ...

    def remove(self, path: Path, *, is_directory: bool) -> None: ...

    def copy(self, source: Path, name: str, parent: int, *, destination: str) -> None:
        """Restore a trash entry as from a snapshot, and wait for it. Raises Refused.

        Without a name, `parent` itself is the target. `destination` is the target's CFS path.
        """
        ...

    def restore_class(self, source: Path, directory: int, *, destination: str) -> str:
        """Assign the storage class of a trash entry to a directory. Raises Refused.

        Returns the name of that class if it no longer exists.
        """
        ...

    def chown(self, directory: int, uid: int, gid: int) -> None: ...

    def chmod(self, directory: int, mode: int) -> None: ...

    def utime(self, directory: int, atime_ns: int, mtime_ns: int) -> None: ...

    def listxattr(self, node: Node) -> list[str]: ...

    def getxattr(self, node: Node, name: str) -> bytes: ...

    def setxattr(self, node: Node, name: str, value: bytes) -> None: ...

    def removexattr(self, node: Node, name: str) -> None: ...


@dataclass(frozen=True, slots=True)
class Place:
    """A path in a volume, and the means to reach it."""

    calls: FileCalls
    inside: str
    """The path from the root of the volume."""

    @property
    def path(self) -> Path:
        """The path for `calls`."""
        return self.calls.root / self.inside.lstrip("/")
