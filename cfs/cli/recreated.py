"""Recreates deleted directories with their former attributes.

Root does this inside directories that users control. So every step starts from an open directory
and follows no symbolic link.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path

from cfs.cli.mounted import MountedPath

ACCESS_ACL = "system.posix_acl_access"
_OPEN = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
_SEARCH_BY_OTHERS = stat.S_IXGRP | stat.S_IXOTH


def open_directory(name: str | Path, parent: int | None = None) -> int:
    """Open a directory. Raises NotADirectoryError for anything else, a symbolic link included."""
    return os.open(name, _OPEN, dir_fd=parent)


def copy_attributes(former: Path, directory: int) -> None:
    """Copy the owner, extended attributes, ACLs, times and mode to an open directory.

    The permission bits come last, so a directory that was closed stays closed until all else is in
    place. An ordinary user's directory stays the user's, and is closed to a group it did not have.
    """
    original = former.lstat()
    mode = stat.S_IMODE(original.st_mode)
    attributes = {name: os.getxattr(former, name) for name in os.listxattr(former)}
    acl = attributes.pop(ACCESS_ACL, None)
    for owner in ((original.st_uid, -1), (-1, original.st_gid)):
        with _if_permitted():
            os.chown(directory, *owner)
    now = os.fstat(directory)
    if now.st_gid != original.st_gid:
        mode, acl = mode & ~(stat.S_IRWXG | stat.S_ISGID), None
    for inherited in set(os.listxattr(directory)) - set(attributes):
        with _if_permitted():
            os.removexattr(directory, inherited)
    for name, value in attributes.items():
        with _if_permitted():
            os.setxattr(directory, name, value)
    os.utime(directory, ns=(original.st_atime_ns, original.st_mtime_ns))
    if acl is None:
        os.chmod(directory, mode)
    else:  # setting the ACL sets the permission bits
        os.chmod(directory, mode & ~0o777 | now.st_mode & 0o777)
        os.setxattr(directory, ACCESS_ACL, acl)


def admits_more(directory: int | Path, former: Path) -> bool:
    """Return whether a directory grants access to any user that its deleted predecessor did not."""
    now, original = os.stat(directory), former.lstat()  # noqa: PTH116 - it may be a descriptor
    acl = _acl(former)
    if acl is None and original.st_mode & _SEARCH_BY_OTHERS == _SEARCH_BY_OTHERS:
        return False
    if now.st_uid not in {0, original.st_uid}:
        return True
    if not now.st_mode & _SEARCH_BY_OTHERS:
        return False
    wider = now.st_mode & ~original.st_mode & _SEARCH_BY_OTHERS
    return bool(wider) or now.st_gid != original.st_gid or _acl(directory) != acl


def recreate_parents(place: MountedPath, former: Path) -> None:
    """Recreate a path's missing parent directories from their versions in a snapshot."""
    missing = [
        (path, model)
        for path, model in zip(place.path.parents, former.parents, strict=False)
        if not os.path.lexists(path)
    ]
    if not missing:
        return
    with contextlib.ExitStack() as stack:
        top = missing[-1][0].parent
        directory = os.open(place.root, os.O_PATH)
        stack.callback(os.close, directory)
        for name in top.relative_to(place.root).parts:
            directory = os.open(name, _OPEN | os.O_PATH, dir_fd=directory)
            stack.callback(os.close, directory)
        for path, model in reversed(missing):
            directory = create_directory(path.name, directory, stat.S_IRWXU)
            stack.callback(os.close, directory)
            stack.callback(copy_attributes, model, directory)


def create_directory(name: str, parent: int, mode: int) -> int:
    """Create a directory and open it.

    Raises FileExistsError if it exists, or if another process replaces it before it is opened.
    """
    os.mkdir(name, mode, dir_fd=parent)
    directory = open_directory(name, parent)
    status = os.fstat(directory)
    if status.st_uid != os.geteuid() or status.st_size or status.st_mode & 0o777 & ~mode:
        os.close(directory)
        raise FileExistsError(errno.EEXIST, "another directory has taken its place", name)
    return directory


def _acl(directory: int | Path) -> bytes | None:
    return os.getxattr(directory, ACCESS_ACL) if ACCESS_ACL in os.listxattr(directory) else None


@contextlib.contextmanager
def _if_permitted() -> Iterator[None]:
    """Ignore PermissionError for non-root users, who cannot set every attribute."""
    try:
        yield
    except PermissionError:
        if not os.geteuid():
            raise
