"""Safe access by root to the files of a node that runs as an unprivileged user.

That user can rewrite everything in the node's directory and disks, and can replace any name there
by a link at any moment. So root does one of two things: it takes on the user's identity
(`acting_as`), or it holds each file by a descriptor and follows only links that root made (`pin`).
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import pwd
import stat
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from cfs.core.errors import Refused
from cfs.fs.gateway.fuse.mount_table import LINKS_MAX

_PIN = os.O_PATH | os.O_NOFOLLOW
_AT_EMPTY_PATH = 0x1000
_libc = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True, slots=True, kw_only=True)
class Pinned:
    """A file or directory held by an O_PATH descriptor, whatever happens to its name."""

    path: Path
    """The absolute path of the file held open, with symbolic links resolved."""
    descriptor: int
    status: os.stat_result
    parent: Pinned | None

    @property
    def placed_by_root(self) -> bool:
        """Whether only root can have put this file at its path."""
        parent = self.parent
        if parent is None or parent.controlled_by_root:
            return True
        sticky = parent.status.st_mode & stat.S_ISVTX
        roots = self.status.st_uid == parent.status.st_uid == 0
        return bool(sticky) and roots and parent.placed_by_root

    @property
    def controlled_by_root(self) -> bool:
        """Whether only root can have placed this file and can change its contents."""
        shared = self.status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
        return self.status.st_uid == 0 and not shared and self.placed_by_root

    @property
    def handle(self) -> Path:
        """A /proc path to the file held by an O_PATH descriptor, even after a rename."""
        return Path(f"/proc/self/fd/{self.descriptor}")

    def chown(self, uid: int, gid: int) -> None:
        """Change the owner of the file held by an O_PATH descriptor."""
        if _libc.fchownat(self.descriptor, b"", uid, gid, _AT_EMPTY_PATH):
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number), str(self.path))


def pin(path: Path, descriptors: contextlib.ExitStack) -> Pinned:
    """Open a path one component at a time, to guard against symlink attacks.

    `descriptors` closes what was opened.

    Raises Refused at a symbolic link that another user than root may have made, and OSError.
    """
    at = top = pin_entry(None, "/", descriptors)
    names, links = list(reversed(path.absolute().parts[1:])), 0
    while names:
        name = names.pop()
        if name == "..":
            at = at.parent or top
            continue
        entry = pin_entry(at, name, descriptors)
        if not stat.S_ISLNK(entry.status.st_mode):
            at = entry
            continue
        links += 1
        if not entry.placed_by_root or links > LINKS_MAX:
            raise Refused(
                f"{entry.path} is a symbolic link that root does not follow, because other users "
                "can replace it or it forms a loop; name the directory itself"
            )
        target = Path(os.readlink("", dir_fd=entry.descriptor))
        at = top if target.is_absolute() else at
        names += reversed(target.parts[target.is_absolute() :])
    return at


def pin_entry(parent: Pinned | None, name: str, descriptors: contextlib.ExitStack) -> Pinned:
    """Open one entry of a directory without following it. Raises OSError."""
    path = Path(name) if parent is None else parent.path / name
    try:
        descriptor = os.open(name, _PIN, dir_fd=None if parent is None else parent.descriptor)
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(path)) from None
    descriptors.callback(os.close, descriptor)
    return Pinned(path=path, descriptor=descriptor, status=os.fstat(descriptor), parent=parent)


@contextlib.contextmanager
def acting_as(uid: int, gid: int) -> Iterator[None]:
    """Run a `with` block with a user's effective ids and groups.

    Changes nothing unless root calls it.
    """
    if os.geteuid() != 0 or uid == 0:
        yield
        return
    own_groups, own_gid = os.getgroups(), os.getegid()
    try:
        groups = os.getgrouplist(pwd.getpwuid(uid).pw_name, gid)
    except KeyError:
        groups = [gid]
    try:
        os.setgroups(groups)
        os.setegid(gid)
        os.seteuid(uid)
        yield
    finally:
        os.seteuid(0)
        os.setegid(own_gid)
        os.setgroups(own_groups)


def acting_as_owner(directory: Path) -> contextlib.AbstractContextManager[None]:
    """Run a `with` block as the user that owns a node's directory, if there is such a directory."""
    try:
        status = directory.stat()
    except OSError:
        return contextlib.nullcontext()  # the body reports it
    try:
        gid = pwd.getpwuid(status.st_uid).pw_gid
    except KeyError:
        gid = status.st_gid
    return acting_as(status.st_uid, gid)
