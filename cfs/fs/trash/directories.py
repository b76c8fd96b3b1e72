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

from cfs.fs.client import bucket_settings
from cfs.fs.trash.calls import FileCalls, Node

ACCESS_ACL = "system.posix_acl_access"
_SEARCH_BY_OTHERS = stat.S_IXGRP | stat.S_IXOTH


def copy_attributes(
    calls: FileCalls, former: Path, directory: int, *, outdated: bool = False
) -> None:
    """Copy the owner, extended attributes, ACLs, times and mode to an open directory.

    The permission bits come last, so a directory that was closed stays closed until all else is in
    place. An ordinary user's directory stays the user's, and is closed to a group it did not have.
    If `former` may be `outdated`, an S3 bucket comes back closed to the public.
    """
    original = calls.stat(former)
    mode = stat.S_IMODE(original.st_mode)
    attributes = {name: calls.getxattr(former, name) for name in calls.listxattr(former)}
    if outdated:
        encoded = {os.fsencode(name): value for name, value in attributes.items()}
        attributes = {os.fsdecode(n): v for n, v in bucket_settings.recreated(encoded).items()}
    acl = attributes.pop(ACCESS_ACL, None)
    for owner in ((original.st_uid, -1), (-1, original.st_gid)):
        with _if_permitted(calls):
            calls.chown(directory, *owner)
    now = calls.stat(directory)
    if now.st_gid != original.st_gid:
        mode, acl = mode & ~(stat.S_IRWXG | stat.S_ISGID), None
    for inherited in set(calls.listxattr(directory)) - set(attributes):
        with _if_permitted(calls):
            calls.removexattr(directory, inherited)
    for name, value in attributes.items():
        with _if_permitted(calls):
            calls.setxattr(directory, name, value)
    calls.utime(directory, original.st_atime_ns, original.st_mtime_ns)
    if acl is None:
        calls.chmod(directory, mode)
    else:  # setting the ACL sets the permission bits
        calls.chmod(directory, mode & ~0o777 | now.st_mode & 0o777)
        calls.setxattr(directory, ACCESS_ACL, acl)


def admits_more(calls: FileCalls, directory: Node, former: Path) -> bool:
    """Return whether a directory grants access to any user that its deleted predecessor did not."""
    now, original = calls.stat(directory), calls.stat(former)
    acl = _acl(calls, former)
    if acl is None and original.st_mode & _SEARCH_BY_OTHERS == _SEARCH_BY_OTHERS:
        return False
    if now.st_uid not in {0, original.st_uid}:
        return True
    if not now.st_mode & _SEARCH_BY_OTHERS:
        return False
    wider = now.st_mode & ~original.st_mode & _SEARCH_BY_OTHERS
    return bool(wider) or now.st_gid != original.st_gid or _acl(calls, directory) != acl


def create_directory(calls: FileCalls, name: str, parent: int, mode: int) -> int:
    """Create a directory and open it.

    Raises FileExistsError if it exists, or if another process replaces it before it is opened.
    """
    calls.mkdir(name, mode, parent)
    directory = calls.open_directory(name, parent)
    status = calls.stat(directory)
    if status.st_uid != calls.uid or status.st_size or status.st_mode & 0o777 & ~mode:
        calls.close(directory)
        raise FileExistsError(errno.EEXIST, "another directory has taken its place", name)
    return directory


def _acl(calls: FileCalls, directory: Node) -> bytes | None:
    return (
        calls.getxattr(directory, ACCESS_ACL) if ACCESS_ACL in calls.listxattr(directory) else None
    )


@contextlib.contextmanager
def _if_permitted(calls: FileCalls) -> Iterator[None]:
    """Ignore PermissionError for non-root users, who cannot set every attribute."""
    try:
        yield
    except PermissionError:
        if not calls.uid:
            raise
