"""Inode attributes, directory entries and credentials; re-exported by `api.meta`."""

from __future__ import annotations

from typing import Annotated

import msgspec

from cfs.core.api.protection import Protection
from cfs.core.levels import CLASSES, VOLUMES, Since

TIME_MAX = (1 << 63) - 1
"""The largest absolute value of a stored timestamp, in nanoseconds since the epoch."""


UNPRIVILEGED = (1 << 32) - 1
"""An invalid group id. From feature level 6, it marks user 0 without capabilities."""


class Caller(msgspec.Struct, frozen=True, array_like=True):
    """The credentials of the user behind an operation; `core.meta.access` checks them."""

    uid: int = 0
    gid: int = 0
    groups: tuple[int, ...] = ()
    """The supplementary POSIX group ids of the calling user."""

    @property
    def is_root(self) -> bool:
        """Whether the caller has root's privileges: user 0, unless it is in `UNPRIVILEGED`."""
        return not self.uid and UNPRIVILEGED not in self.groups


class Attr(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """An inode as `stat` shows it. Times are nanoseconds since the epoch."""

    ino: int
    mode: int
    """File type and permission bits."""
    nlink: int
    uid: int
    gid: int
    rdev: int
    size: int
    allocated: int
    """Bytes of the file that are not holes."""
    atime_ns: int
    mtime_ns: int
    ctime_ns: int
    btime_ns: int
    generation: int
    version: int
    """A counter that increases whenever the inode's attributes or data change."""
    data_version: int
    """A counter that increases whenever the file's data or size changes."""
    parent: int = 0
    """The parent of a directory; 0 for other file types."""
    target: bytes = b""
    """The target of a symbolic link."""
    acl: bytes = b""
    """The part of the access ACL that the mode does not express; see `core.meta.acl`."""
    default_acl: bytes = b""
    """A directory's default ACL, which new inodes in it inherit."""
    project: int = 0
    """The root inode of the quota tree that contains this inode, or 0."""
    charged: int = 0
    """The size to which the file may grow using quota already reserved for it.

    See `cfs.core.api.quota`.
    """
    protection: Annotated[Protection | None, Since(4)] = None
    """File attributes (chattr), retention and legal hold; see `core.meta.protection`."""
    storage_class: Annotated[str, Since(CLASSES)] = ""
    """The name of the storage class for the inode's data; empty for the default class."""
    volume: Annotated[int, Since(VOLUMES)] = 0
    """The number of the inode's volume, which never changes."""


class DirectoryEntry(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A directory entry, with attributes when the inode lives in the directory's shard."""

    name: bytes
    ino: int
    kind: int
    """File type bits (`S_IFMT`) of the inode."""
    cookie: int
    """The readdir position after this entry; stable under concurrent directory changes."""
    attr: Attr | None = None
