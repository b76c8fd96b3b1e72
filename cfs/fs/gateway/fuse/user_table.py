"""What umount(8) is told of a mount beside what the kernel knows: a line in /run/mount/utab.

Without one umount(8) asks statfs(2) for the type, which has no word for `fuse.cfs`; with one it
finds the type, and calls `/sbin/umount.fuse.cfs`, which returns when everything is stored. The line
also names the client's directory, so that a mount whose daemon is gone leads to what that said.

    SRC=… TARGET=… ROOT=/ OPTS=_netdev,x-cfs.client=DIRECTORY    paths as in /proc/self/mountinfo

systemd reads the line, too. Without `_netdev` it takes the mount for a local one, whatever fstab
says, and unmounts it only after the network and this machine's nodes have stopped.

libmount writes it, with its locks. Only root may; where there is no libmount, nobody reads it.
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
"""Of one mount point: mount(8) adds one of its own."""
_POINTER = ctypes.c_void_p
_CLIENT = re.compile(rf"(?:OPTS=|,){re.escape(OPTION)}=([^, ]*)")


def tell(mountpoint: str, source: str, directory: Path, *, network: bool = True) -> None:
    """Add the line of a mount, in place of those of earlier ones; `network` adds `_netdev`."""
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
    """Remove every line of a mount point."""
    library = _library()
    if library is None or os.geteuid():
        return
    for _ in range(min(LINES_MAX, len(_lines(mountpoint)))):
        _update(library, os.fsencode(mountpoint), None)


def client_of(mountpoint: str) -> Path | None:
    """Give the directory of the client that was mounted there last, if it was told."""
    for line in reversed(_lines(mountpoint)):
        if found := _CLIENT.search(line):
            return Path(os.fsdecode(unquote_to_bytes(found[1])))
    return None


def _lines(mountpoint: str) -> list[str]:
    escaped = re.sub(r"[ \t\n\\]", lambda found: f"\\{ord(found[0]):03o}", mountpoint)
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
