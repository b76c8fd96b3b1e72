"""Bind mounts of directories in a shared mount.

A mount gets its flags before it is attached. A remount afterwards would change only this mount
namespace, and leave the copy that has propagated to the node, and from there to the pod, writable.

A source is a descriptor that was reached without following links, because pods can create links.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import struct
from collections.abc import Iterable, Iterator
from pathlib import Path

from cfs.core.errors import Refused

DISCONNECTED = (errno.ENOTCONN, errno.ECONNABORTED)
"""The errors of a call on a dead mount, and of one that was in flight when it died."""
_OPEN_TREE, _MOVE_MOUNT, _MOUNT_SETATTR = 428, 429, 442
"""System call numbers, which are the same on all architectures."""
_ATTRIBUTES = {"ro": 0x1, "nosuid": 0x2, "nodev": 0x4, "noexec": 0x8, "nosymfollow": 0x200000}
_MOUNT_ATTR = struct.Struct("=4Q")
"""The flags to set and to clear, the propagation, and a user namespace."""
_AT_FDCWD, _AT_EMPTY_PATH = -100, 0x1000
_OPEN_TREE_CLONE, _MOVE_MOUNT_F_EMPTY_PATH, _MS_PRIVATE = 1, 4, 1 << 18
_MNT_FORCE, _MNT_DETACH, _UMOUNT_NOFOLLOW = 1, 2, 8
_STEP = os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW

_libc = ctypes.CDLL(None, use_errno=True)


@contextlib.contextmanager
def opened(mountpoint: Path, device: str, path: str) -> Iterator[int]:
    """Yield a descriptor of a directory in the mount with this device number.

    Raises ENOTCONN if that mount is dead or gone, and ENOTDIR for a symbolic link.
    """
    at = os.open(mountpoint, _STEP)
    try:
        number = os.fstat(at).st_dev
        if f"{os.major(number)}:{os.minor(number)}" != device:
            raise OSError(errno.ENOTCONN, os.strerror(errno.ENOTCONN))
        for name in filter(None, path.split("/")):
            above, at = at, os.open(name, _STEP, dir_fd=at)
            os.close(above)
        os.fstatvfs(at)  # the steps above may have come from the kernel's cache
        yield at
    finally:
        os.close(at)


def bind(source: int, target: str, flags: Iterable[str]) -> None:
    """Mount a directory on top of whatever is at `target`. Raises OSError, Refused."""
    wanted = sum(_ATTRIBUTES[flag] for flag in {*flags, "nosuid", "nodev"})
    attributes = _MOUNT_ATTR.pack(wanted, 0, _MS_PRIVATE, 0)
    try:
        tree = _call(_OPEN_TREE, source, b"", _OPEN_TREE_CLONE | _AT_EMPTY_PATH | os.O_CLOEXEC)
        try:
            _call(_MOUNT_SETATTR, tree, b"", _AT_EMPTY_PATH, attributes, len(attributes))
            _call(_MOVE_MOUNT, tree, b"", _AT_FDCWD, os.fsencode(target), _MOVE_MOUNT_F_EMPTY_PATH)
        finally:
            os.close(tree)
    except OSError as error:
        if error.errno == errno.ENOSYS:
            raise Refused("this node cannot mount claims; upgrade it to Linux 5.14") from None
        raise OSError(error.errno, error.strerror, target) from None


def unmount(path: str | Path, *, abort: bool = False) -> None:
    """Detach the top mount at a path without accessing it, even if it is busy. Raises OSError.

    `abort` also ends its FUSE connection, and with it all other mounts of that.
    """
    flags = _MNT_DETACH | _UMOUNT_NOFOLLOW | (_MNT_FORCE if abort else 0)
    if _libc.umount2(os.fsencode(path), flags):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), str(path))


def _call(*words: int | bytes) -> int:
    result = int(_libc.syscall(*(ctypes.c_long(w) if isinstance(w, int) else w for w in words)))
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
