"""Resolves paths as path_resolution(7) describes, with the search permissions of a caller.

On a mount the kernel does this work. Here there is no working directory: relative paths and
absolute symbolic links both start at the root of the file system.
"""

from __future__ import annotations

import errno
import os
import stat
from dataclasses import dataclass

from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError
from cfs.core.meta import access
from cfs.core.meta.entries import DOTS
from cfs.fs.api.records import AnyPath
from cfs.fs.client.files import Files
from cfs.fs.client.paths import LINKS_MAX


@dataclass(frozen=True, slots=True)
class Location:
    """The result of path resolution: the parent directories, final name and its attributes."""

    ancestors: list[int]
    """The inode numbers of a resolved path's ancestor directories, starting at the root."""
    name: bytes
    attr: Attr | None
    """The attributes of the file that a path resolves to; None if it does not exist."""
    wants_directory: bool
    """The path ends in a slash, so it can only name a directory."""

    @property
    def parent(self) -> int:
        """The inode of the directory that holds the entry."""
        return self.ancestors[-1]

    def existing(self) -> Attr:
        """Return the attributes of the entry. Raises ENOENT if it does not exist."""
        if self.attr is None:
            raise FsError(errno.ENOENT)
        return self.attr

    def require_vacant(self, *, for_directory: bool = False) -> None:
        """Raise EEXIST or ENOENT unless a new entry can be created at this location."""
        if self.attr is not None:
            raise FsError(errno.EEXIST)
        if self.wants_directory and not for_directory:
            raise FsError(errno.ENOENT)


async def resolve(files: Files, path: AnyPath, caller: Caller | None, *, follow: bool) -> Location:
    """Resolve a path whose last component need not exist.

    `follow` applies to a symbolic link in the last component; others are always followed.
    Raises ENOENT, ENOTDIR, EACCES, ELOOP and ENAMETOOLONG.
    """
    encoded = os.fsencode(path)
    if b"\0" in encoded:
        raise ValueError(f"{path!r} contains a null byte")
    if not encoded:
        raise FsError(errno.ENOENT)
    ancestors: list[int] = [files.client.root]
    pending = _components(encoded)
    wants_directory = encoded.endswith(b"/")
    links = 0
    while True:
        name = pending.pop()
        attr = await _step(files, ancestors, name, caller)
        if attr is not None and stat.S_ISLNK(attr.mode) and (pending or follow):
            links += 1
            if links > LINKS_MAX:
                raise FsError(errno.ELOOP)
            if attr.target.startswith(b"/"):
                del ancestors[1:]
            wants_directory |= not pending and attr.target.endswith(b"/")
            pending += _components(attr.target)
            continue
        if attr is not None and (pending or wants_directory) and not stat.S_ISDIR(attr.mode):
            raise FsError(errno.ENOTDIR)
        location = Location(ancestors, name, attr, wants_directory)
        if not pending:
            return location
        if name not in DOTS:
            ancestors.append(location.existing().ino)


def _components(path: bytes) -> list[bytes]:
    """Return the components of a path in reverse order."""
    return [name for name in reversed(path.split(b"/")) if name] or [b"."]


async def _step(
    files: Files, ancestors: list[int], name: bytes, caller: Caller | None
) -> Attr | None:
    """Resolve one path component in the directory that path resolution has reached.

    That directory is the last of `ancestors`; `..` pops it.
    """
    if name in DOTS:
        access.check(await files.getattr(ancestors[-1]), caller, os.X_OK)
        if name == b".." and len(ancestors) > 1:
            ancestors.pop()
        return await files.getattr(ancestors[-1])
    try:
        return await files.lookup(ancestors[-1], name, caller=caller)
    except FsError as error:
        if error.errno != errno.ENOENT:
            raise
        return None
