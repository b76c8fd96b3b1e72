"""Finds the working directories of this machine's processes on one mount."""

from __future__ import annotations

import ctypes
import os
from struct import Struct

DROPPED = b" (deleted)"
"""The end of a link in /proc to a directory whose entry the kernel has dropped."""
_AT_FDCWD, _DONT_SYNC, _STATX_INO = -100, 0x4000, 0x100
_STATX = Struct("=32xQ96xII112x")
"""The inode number, and the major and minor device number, in `struct statx`."""

_libc = ctypes.CDLL(None)


def working_directories(device: str) -> dict[int, bool]:
    """Return their `st_ino`, and whether the kernel has dropped their names, as after a removal.

    `device` is the mount's `major:minor`. Only the kernel's cached attributes are read, so no file
    system, not even this process's own mount, gets a request. Processes in other pid namespaces may
    be invisible.
    """
    pids = filter(bytes.isdigit, os.listdir(b"/proc"))  # noqa: PTH208 bytes
    links = (b"/proc/%s/cwd" % pid for pid in pids)
    return {ino: _is_dropped(link) for link in links if (ino := cached_inode(link, device))}


def _is_dropped(link: bytes) -> bool:
    try:
        return os.readlink(link).endswith(DROPPED)  # noqa: PTH115 bytes
    except OSError:
        return False


def cached_inode(link: bytes, device: str) -> int:
    """Return the `st_ino` behind a link in /proc without a request, or 0 for another device."""
    status = ctypes.create_string_buffer(_STATX.size)
    if _libc.statx(_AT_FDCWD, link, _DONT_SYNC, _STATX_INO, status):
        return 0
    ino, major, minor = _STATX.unpack(status.raw)
    return int(ino) if f"{major}:{minor}" == device else 0
