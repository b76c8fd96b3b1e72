"""The argument and result types of the Python API."""

from __future__ import annotations

import os
from dataclasses import dataclass
from datetime import datetime
from stat import S_ISDIR, S_ISLNK, S_ISREG

from cfs.core.api.meta import Attr

AnyPath = str | bytes | os.PathLike[str] | os.PathLike[bytes]

IO_BYTES = 1 << 20
"""The largest read or write that is passed to the client at once."""


@dataclass(frozen=True, slots=True)
class DirEntry:
    """A directory entry with its attributes. Symbolic links are not followed."""

    name: str
    path: str
    stat: os.stat_result

    def is_dir(self) -> bool:
        """Return whether the entry is a directory."""
        return S_ISDIR(self.stat.st_mode)

    def is_file(self) -> bool:
        """Return whether the entry is a regular file."""
        return S_ISREG(self.stat.st_mode)

    def is_symlink(self) -> bool:
        """Return whether the entry is a symbolic link."""
        return S_ISLNK(self.stat.st_mode)


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A snapshot of the directory `path`, readable under `path/.snapshots/name`."""

    name: str
    path: str
    created: datetime


def stat_result(attr: Attr) -> os.stat_result:
    """Convert the attributes of an inode to the result type of `os.stat`."""
    times = {"st_atime": attr.atime_ns, "st_mtime": attr.mtime_ns, "st_ctime": attr.ctime_ns}
    seconds = (ns // 10**9 for ns in times.values())
    return os.stat_result(
        (attr.mode, attr.ino, 0, attr.nlink, attr.uid, attr.gid, attr.size, *seconds),
        {
            **{name: ns / 1e9 for name, ns in times.items()},
            **{f"{name}_ns": ns for name, ns in times.items()},
            "st_blksize": IO_BYTES,
            "st_blocks": -(-attr.allocated // 512),
            "st_rdev": attr.rdev,
        },
    )
