"""Attributes: chmod, chown, truncate and utimes in one operation, all or nothing."""

from __future__ import annotations

import errno
import stat

from msgspec.structs import replace

from cfs.core.api.access_times import Accessed, is_due
from cfs.core.api.attr import TIME_MAX
from cfs.core.api.meta import Attr, SetAttr
from cfs.core.errors import FsError
from cfs.core.meta import access, change, files, last_writer, protection
from cfs.core.meta.draft import Draft
from cfs.core.meta.namespace import check_owner
from cfs.core.meta.records import Inode
from cfs.core.meta.results import Done


def set_attributes(draft: Draft, session: int, op: SetAttr) -> tuple[Attr, ...]:
    """Change an inode's attributes (`SetAttr`) and set its ctime to the operation's time.

    A size change also sets mtime, unless one is given.
    """
    now = draft.stamp(op.time_ns)
    inode = draft.inode(op.ino)
    check(inode, op)
    protection.check_attributes(draft, inode, op)
    resized = op.size is not None and op.size != inode.size
    if op.size is not None and resized:
        inode = last_writer.changing(inode, draft.writer(session))
        inode = files.resize(draft, op.ino, inode, op.size)
    fields = change.attributes(inode, op, now, resized=resized)
    return (draft.set_inode(op.ino, replace(inode, **fields, hlc=draft.now)),)


def accessed(draft: Draft, command: Accessed) -> Done:
    """Update access times (`Accessed`). No other field changes, so cached inodes stay valid."""
    for ino, read_ns in command.times:
        inode = draft.find(ino)
        if inode is not None and moves(inode, read_ns):
            draft.set_inode(ino, replace(inode, atime_ns=read_ns))
    return Done()


def moves(inode: Inode, read_ns: int) -> bool:
    """Return whether a reported read updates atime; it does not if the inode changed since."""
    due = is_due(inode.atime_ns, inode.mtime_ns, inode.ctime_ns, read_ns)
    return due and inode.ctime_ns < read_ns <= TIME_MAX


def check(inode: Inode | Attr, op: SetAttr) -> None:
    """Validate and authorise a `SetAttr`. Raises EFBIG, EINVAL, EISDIR, EACCES, EPERM."""
    check_values(op)
    if op.size is not None:
        _check_size(inode, op.ino, op.size)
    access.may_set(inode, op)


def check_values(op: SetAttr) -> None:
    """Reject out-of-range values in a change of inode attributes. Raises EFBIG, EINVAL."""
    check_owner(op.uid, op.gid)
    for time_ns in (op.atime_ns, op.mtime_ns):
        if time_ns is not None and not -TIME_MAX <= time_ns <= TIME_MAX:
            raise FsError(errno.EINVAL, f"{time_ns} ns is no time")
    if op.mode is not None and op.mode >> 16:
        raise FsError(errno.EINVAL, f"{op.mode:o} is no mode")
    if op.size is not None and op.size < 0:
        raise FsError(errno.EINVAL, f"{op.size} is no size")
    if op.size is not None and op.size > files.SIZE_MAX:
        raise FsError(errno.EFBIG, f"size {op.size} is beyond {files.SIZE_MAX}")


def _check_size(inode: Inode | Attr, ino: int, size: int) -> None:
    if stat.S_ISDIR(inode.mode):
        raise FsError(errno.EISDIR, f"inode {ino} is a directory")
    if not stat.S_ISREG(inode.mode):
        raise FsError(errno.EINVAL, f"inode {ino} cannot have size {size}")
