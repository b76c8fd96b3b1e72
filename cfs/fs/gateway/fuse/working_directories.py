"""Finds the working directories of this machine's processes on one mount."""

from __future__ import annotations

import ctypes
import os
from struct import Struct

_AT_FDCWD, _DONT_SYNC, _STATX_INO = -100, 0x4000, 0x100
_STATX = Struct("=32xQ96xII112x")
"""The inode number, and the major and minor device number, in `struct statx`."""

_libc = ctypes.CDLL(None)


def working_directories(device: str) -> set[int]:
    """Return their `st_ino`; `device` is the mount's `major:minor`.

    Only the kernel's cached attributes are read, so no file system, not even this process's own
    mount, gets a request. Processes in other pid namespaces may be invisible.
    """
    found: set[int] = set()
    status = ctypes.create_string_buffer(_STATX.size)
    for pid in filter(bytes.isdigit, os.listdir(b"/proc")):  # noqa: PTH208 bytes
        if not _libc.statx(_AT_FDCWD, b"/proc/%s/cwd" % pid, _DONT_SYNC, _STATX_INO, status):
            ino, major, minor = _STATX.unpack(status.raw)
            if f"{major}:{minor}" == device:
                found.add(ino)
    return found
