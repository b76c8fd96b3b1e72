"""Removes set-id bits and file capabilities from a file that is modified, for every protocol.

Otherwise a user who may write a privileged program could run code with its privileges. The rules
are those of Linux: capabilities always go, and set-id bits go unless the writer is root.
"""

from __future__ import annotations

import errno
import stat

from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import suppress_errno
from cfs.core.meta import access
from cfs.fs.client.files import Files

SET_IDS = stat.S_ISUID | stat.S_ISGID


def may_have_privileges(files: Files, ino: int, *, ids: bool) -> bool:
    """Return False if the cache rules out file capabilities and, with `ids`, set-id bits."""
    inode = files.client.inodes.get(ino)
    if inode is None or inode.attr is None or inode.xattr_names is None:
        return True
    return (ids and bool(inode.attr.mode & SET_IDS)) or access.CAPABILITY in inode.xattr_names


async def drop_privileges(files: Files, ino: int, writer: Caller | None) -> None:
    """Remove the set-id bits and capabilities of a file before `writer` modifies it.

    None stands for root.

    The set-group-id bit of a file that its group cannot execute stays for members of that group.
    """
    if not may_have_privileges(files, ino, ids=writer is not None):
        return
    attr = await files.getattr(ino)
    await drop_capabilities(files, attr)
    if writer is None or not attr.mode & SET_IDS or stat.S_ISDIR(attr.mode):
        return
    if attr.gid in (writer.gid, *writer.groups):
        await files.setattr(ino, drop_ids=True)
    else:
        await files.setattr(ino, mode=stat.S_IMODE(attr.mode) & ~SET_IDS)


async def drop_capabilities(files: Files, attr: Attr) -> None:
    """Remove the `security.capability` attribute of a file, if it has one."""
    if stat.S_ISDIR(attr.mode) or access.CAPABILITY not in await files.listxattr(attr.ino):
        return
    with suppress_errno(errno.ENODATA):
        await files.removexattr(attr.ino, access.CAPABILITY)
