"""Maintains a mount's entry in /run/mount/utab, which umount(8) and systemd read.

Without an entry, umount(8) gets the type from statfs(2), which cannot report `fuse.cfs`. With one,
it calls `/sbin/umount.fuse.cfs`, which waits until all changes are stored. The entry also names the
client directory, so that the last report of a dead daemon can be found.

    SRC=… TARGET=… ROOT=/ OPTS=_netdev,x-cfs.client=DIRECTORY    paths as in /proc/self/mountinfo

Without `_netdev`, systemd treats the mount as local regardless of fstab, and unmounts it only after
the network and this machine's nodes have stopped.

The entry is written through libmount, which locks the file and requires root. A system without
libmount has no program that reads it.
"""

from __future__ import annotations

import ctypes
import os
import re
from functools import cache
from pathlib import Path
from urllib.parse import quote_from_bytes, unquote_to_bytes

from cfs.net.log import LOG

TABLE = Path("/run/mount/utab")
OPTION = "x-cfs.client"
LINES_MAX = 16
"""Maximum utab entries removed for one mount point; mount(8) adds its own."""
_POINTER = ctypes.c_void_p
_CLIENT = re.compile(rf"(?:OPTS=|,){re.escape(OPTION)}=([^, ]*)")


def register(mountpoint: str, source: str, directory: Path, *, network: bool = True) -> None:
    """Replace a mount point's utab entries with a new one; `network` adds `_netdev`."""
    library = _library()
    if library is None or os.geteuid():
        return
    forget(mountpoint)
    option = f"{OPTION}={quote_from_bytes(os.fsencode(directory.absolute()), safe='/')}"
    entry = _POINTER(library.mnt_new_fs())
    library.mnt_fs_set_source(entry, os.fsencode(source))
    library.mnt_fs_set_target(entry, os.fsencode(mountpoint))
    library.mnt_fs_set_fstype(entry, b"fuse.cfs")
    library.mnt_fs_set_options(entry, (f"_netdev,{option}" if network else option).encode())
    _update(library, None, entry)
    library.mnt_unref_fs(entry)


def forget(mountpoint: str) -> None:
    """Remove all utab entries of a mount point."""
    library = _library()
    if library is None or os.geteuid():
        return
    for _ in range(min(LINES_MAX, len(_lines(mountpoint)))):
        _update(library, os.fsencode(mountpoint), None)


def client_of(mountpoint: str) -> Path | None:
    """Return a mount's credentials directory as last recorded in /run/mount/utab, if any."""
    for line in reversed(_lines(mountpoint)):
        if match := _CLIENT.search(line):
            return Path(os.fsdecode(unquote_to_bytes(match[1])))
    return None


def _lines(mountpoint: str) -> list[str]:
    escaped = re.sub(r"[ \t\n\\]", lambda match: f"\\{ord(match[0]):03o}", mountpoint)
    try:
        table = os.fsdecode(TABLE.read_bytes())
    except OSError:
        return []
    return [line for line in table.split("\n") if f"TARGET={escaped}" in line.split(" ")]


def _update(library: ctypes.CDLL, target: bytes | None, entry: ctypes.c_void_p | None) -> None:
    update = _POINTER(library.mnt_new_update())
    failed = library.mnt_update_set_fs(update, 0, target, entry)
    failed = failed or library.mnt_update_table(update, None)
    if failed < 0:
        LOG.info("user_table_not_written", table=str(TABLE), error=os.strerror(-failed))
    library.mnt_free_update(update)


@cache
def _library() -> ctypes.CDLL | None:
    try:
        library = ctypes.CDLL("libmount.so.1")
    except OSError:
        return None
    library.mnt_new_fs.restype = library.mnt_new_update.restype = _POINTER
    for field in ("source", "target", "fstype", "options"):
        getattr(library, f"mnt_fs_set_{field}").argtypes = [_POINTER, ctypes.c_char_p]
    library.mnt_update_set_fs.argtypes = [_POINTER, ctypes.c_ulong, ctypes.c_char_p, _POINTER]
    library.mnt_update_table.argtypes = [_POINTER, _POINTER]
    library.mnt_free_update.argtypes = library.mnt_unref_fs.argtypes = [_POINTER]
    return library
