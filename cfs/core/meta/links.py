"""Link and entry counting, shared by all namespace changes.

A directory's nlink is 2 and one per subdirectory, its size its number of entries; an inode whose
last link goes is an orphan, kept while it is pinned. A change of a directory's entries is a
change of its data: mtime, ctime and both versions move.
"""

from __future__ import annotations

import errno
import stat

from msgspec.structs import replace

from cfs.core.api.annex import IN_ANNEX
from cfs.core.api.meta import Attr
from cfs.core.errors import FsError
from cfs.core.meta import change, keys
from cfs.core.meta.draft import Draft, cross_shard
from cfs.core.meta.locks import check_open
from cfs.core.meta.records import Inode
from cfs.core.meta.trash import take_out

NLINK_MAX = 65_000
"""The most hard links to a file, as on ext4. Subdirectories are not limited."""
LINKABLE = 1
"""Flag of an unnamed inode (O_TMPFILE) that may be linked into a directory."""
BARE = 2
"""Flag of an inode that never had an extended attribute, so scans can be skipped."""


def directory(draft: Draft, ino: int) -> Inode:
    """Return a directory that is still linked. Raises ENOENT, ENOTDIR, EXDEV (another shard)."""
    inode = draft.inode(ino)
    if not stat.S_ISDIR(inode.mode):
        raise FsError(errno.ENOTDIR, f"inode {ino} is not a directory")
    if not inode.nlink:
        raise FsError(errno.ENOENT, f"directory {ino} is removed")
    return inode


def open_directory(draft: Draft, ino: int) -> Inode:
    """Return a directory's inode after checking that entries may be added to it.

    Raises as `directory` does, or `Locked`.
    """
    inode = directory(draft, ino)
    check_open(draft, ino)
    return inode


def local(draft: Draft, ino: int) -> Inode:
    """Return an inode of this metadata shard. Raises EXDEV if it belongs to another shard."""
    if not draft.is_local(ino):
        raise cross_shard(ino)
    return draft.inode(ino)


def change_entries(
    draft: Draft, ino: int, *, entries: int, subdirectories: int, now: int = 0
) -> Attr:
    """Adjust a directory's entry and link counts; `now` 0 uses the operation's time."""
    inode = draft.inode(ino)
    fields = change.entries(inode, now or draft.now, came=entries, subdirectories=subdirectories)
    return draft.set_inode(ino, replace(inode, **fields, hlc=draft.now))


def change_links(
    draft: Draft, ino: int, difference: int, parent: int | None = None, *, now: int = 0
) -> Attr:
    """Adjust an inode's link count; losing the last link makes it an orphan.

    A directory loses its own `.` with its only name. `parent` is a directory's new `..`.
    """
    inode = draft.inode(ino)
    fields = change.links(inode, now or draft.now, difference, parent)
    if not fields["nlink"]:
        draft.set_orphan(ino)
    elif inode.trashed:
        inode = take_out(draft, ino, inode)
    elif not inode.nlink:
        draft.delete(keys.orphan(ino))
    flags = inode.flags & ~LINKABLE
    return draft.set_inode(ino, replace(inode, **fields, flags=flags, hlc=draft.now))


def adopt(draft: Draft, parent: Inode, ino: int) -> None:
    """Let a directory inherit `IN_ANNEX`, the mark of hidden gateway state, from its new parent."""
    if parent.flags & IN_ANNEX:
        inode = draft.inode(ino)
        draft.set_inode(ino, replace(inode, flags=inode.flags | IN_ANNEX))


def check_links(inode: Inode, ino: int) -> None:
    """Raise ENOENT when an inode is removed, EMLINK when it takes no more links."""
    if not inode.nlink and not inode.flags & LINKABLE and not inode.trashed:
        raise FsError(errno.ENOENT, f"inode {ino} is removed")
    if inode.nlink >= NLINK_MAX and not stat.S_ISDIR(inode.mode):
        raise FsError(errno.EMLINK, f"inode {ino} has {inode.nlink} links, the most there can be")
