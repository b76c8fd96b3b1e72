"""Decides which inodes exist for a caller that is confined to one volume.

An inode's volume never changes, and another volume never gets its number. So an inode that was
visible once needs no further check, however long the request then waits.
"""

from __future__ import annotations

import errno

from msgspec.structs import replace

from cfs.core.api.meta import DirectoryEntry
from cfs.core.errors import FsError
from cfs.core.kv import Reader
from cfs.core.meta import keys
from cfs.core.meta.records import INODE

INO_END = 1 << 63
BLOCK = 128
"""A cursor or range that would end at an invisible inode ends at a multiple of this instead."""


def volume_of(kv: Reader, ino: int) -> int | None:
    """Return the volume of an inode, or None if it does not exist."""
    value = kv.get(keys.inode(ino)) if 0 < ino < INO_END else None
    return None if value is None else INODE.decode(value).volume


def is_visible(kv: Reader, ino: int, volume: int | None) -> bool:
    """Return whether an inode exists in `volume`. None stands for a caller that reaches all."""
    return volume is None or volume_of(kv, ino) == volume


def seen(entry: DirectoryEntry, volume: int | None) -> DirectoryEntry:
    """Return a directory entry, without attributes if it is the root's `.volumes`."""
    is_hidden = entry.attr is not None and volume not in (None, entry.attr.volume)
    return replace(entry, attr=None) if is_hidden else entry


def missing(ino: int) -> FsError:
    """Return the error for an inode that does not exist, or is in another volume."""
    return FsError(errno.ENOENT, f"inode {ino} does not exist")
