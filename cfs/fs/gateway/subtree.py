"""Confines a mount or export to one directory and everything below it.

A client may use only inodes that it has reached by name from the subtree's root. The protocol
supplies the proof: the kernel's lookup counts for FUSE, a signed handle for NFS. As with a bind
mount, an inode that is moved out stays usable for clients that already know it, but `..` never
leads outside.
"""

from __future__ import annotations

import errno
from collections.abc import Callable

from cfs.core.api.meta import Attr
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from cfs.fs.client.files import Files
from cfs.fs.client.numbers import SNAPSHOT_BIT, identity, slot_of, snapshot_ino

DEPTH_MAX = 4096
"""Maximum number of ancestors examined; a path of PATH_MAX bytes has half as many."""


def inode_in(root: int, number: int, was_reached: Callable[[int], bool]) -> int:
    """Return the inode for a client that numbers the subtree's root 1. Raises ESTALE."""
    if number == ROOT_INO:
        return root
    if not was_reached(number):
        raise FsError(errno.ESTALE)
    return number


async def parent_in(files: Files, root: int, directory: Attr) -> Attr:
    """Return `..` of a directory. Raises ESTALE if the directory has left the subtree."""
    if directory.ino == root:
        return directory
    top = identity(root)
    if directory.ino >= SNAPSHOT_BIT and slot_of(directory.ino) and identity(directory.ino) == top:
        return await files.getattr(snapshot_ino(0, root))
    parent = ancestor = await files.getattr(directory.parent)
    for _ in range(DEPTH_MAX):
        if identity(ancestor.ino) == top:
            return parent
        if ancestor.parent in {0, ancestor.ino}:
            break
        ancestor = await files.getattr(ancestor.parent)
    raise FsError(errno.ESTALE)
