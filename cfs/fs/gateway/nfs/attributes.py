"""The NFS procedures that read or change the attributes of an inode or of the file system."""

from __future__ import annotations

import stat
import struct

from cfs.core.api.meta import Attr, Caller, SetAttr
from cfs.core.errors import FsError, Unavailable
from cfs.core.meta import access
from cfs.core.meta.entries import NAME_BYTES_MAX
from cfs.core.meta.files import SIZE_MAX
from cfs.core.meta.links import NLINK_MAX
from cfs.fs.client.files import Files
from cfs.fs.client.numbers import SNAPSHOT_BIT
from cfs.fs.gateway import privileges
from cfs.fs.gateway.nfs import encoding
from cfs.fs.gateway.nfs.encoding import OK, TRANSFER_BYTES, NewAttributes, fattr, post_op, wcc
from cfs.fs.gateway.nfs.exports import ExportTable
from cfs.fs.gateway.nfs.listing import PAGE_BYTES_MAX
from cfs.net.oncrpc.message import Call
from cfs.net.oncrpc.xdr import opaque, u32

_READ, _LOOKUP, _MODIFY, _EXTEND, _DELETE, _EXECUTE = 1, 2, 4, 8, 16, 32
_CHANGE = _MODIFY | _EXTEND | _DELETE
_FILE_RIGHTS = (_READ, access.READ), (_MODIFY | _EXTEND, access.WRITE), (_EXECUTE, access.SEARCH)
_DIRECTORY_RIGHTS = (
    (_READ, access.READ),
    (_LOOKUP, access.SEARCH),
    (_CHANGE, access.WRITE | access.SEARCH),
)
_TRANSFER = TRANSFER_BYTES, TRANSFER_BYTES, 4096
"""The maximum, preferred and preferred-multiple I/O sizes in the NFS FSINFO reply."""
_PROPERTIES = 0x1B
"""The capability flags in the NFS FSINFO reply.

Hard links, symbolic links, the same PATHCONF for all files, and settable times.
"""
_FSINFO = struct.pack(">7IQ3I", *_TRANSFER, *_TRANSFER, PAGE_BYTES_MAX, SIZE_MAX, 0, 1, _PROPERTIES)
_PATHCONF = struct.pack(">6I", NLINK_MAX, NAME_BYTES_MAX, True, True, False, True)
"""The encoded NFS PATHCONF result: the limits on links and name length, then four flags.

After the limits: long names fail, only root may chown, case matters and is preserved.
"""


class Attributes:
    """Handles the NFS procedures on file and file system attributes, one method for each."""

    def __init__(self, files: Files, exports: ExportTable) -> None:
        self._files = files
        self._exports = exports

    async def getattr(self, call: Call) -> bytes:
        target = await self._exports.target(call)
        return OK + fattr(target.attr, target.fsid)

    async def setattr(self, call: Call) -> bytes:
        target, arguments = await self._exports.target(call, changes=True), call.arguments
        new = encoding.decode_attributes(arguments, self._files.client.clock.time_ns())
        guard = (arguments.u32(), arguments.u32()) if arguments.flag() else None
        if guard not in {None, encoding.nfs_time(target.attr.ctime_ns)}:
            raise FsError(encoding.NOT_SYNC)
        after = await set_attributes(self._files, target.attr, new, target.caller)
        return OK + wcc(target.attr, after, target.fsid)

    async def access(self, call: Call) -> bytes:
        target = await self._exports.target(call)
        attr, wanted = target.attr, call.arguments.u32()
        rights = _DIRECTORY_RIGHTS if stat.S_ISDIR(attr.mode) else _FILE_RIGHTS
        granted = sum(bits for bits, want in rights if access.permits(attr, target.caller, want))
        stored_here = stat.S_ISDIR(attr.mode) or stat.S_ISREG(attr.mode)  # unlike a device's data
        if stored_here and (attr.ino >= SNAPSHOT_BIT or self._exports.is_read_only(target.export)):
            granted &= ~_CHANGE
        return OK + post_op(attr, target.fsid) + u32(granted & wanted)

    async def readlink(self, call: Call) -> bytes:
        target = await self._exports.target(call)
        path = await self._files.readlink(target.attr.ino)
        return OK + post_op(target.attr, target.fsid) + opaque(path)

    async def fsstat(self, call: Call) -> bytes:
        target = await self._exports.target(call)
        totals = await self._files.statfs(target.attr.ino)
        inodes_free = max(0, totals.inodes_max - totals.inodes)
        space = totals.capacity, totals.free, totals.available
        numbers = struct.pack(">6QI", *space, totals.inodes_max, inodes_free, inodes_free, 0)
        return OK + post_op(target.attr, target.fsid) + numbers

    async def fsinfo(self, call: Call) -> bytes:
        target = await self._exports.target(call)
        return OK + post_op(target.attr, target.fsid) + _FSINFO

    async def pathconf(self, call: Call) -> bytes:
        target = await self._exports.target(call)
        return OK + post_op(target.attr, target.fsid) + _PATHCONF


async def set_attributes(files: Files, attr: Attr, new: NewAttributes, caller: Caller) -> Attr:
    """Change an inode's attributes as `caller`; the change is durable on return."""
    if stat.S_ISLNK(attr.mode):
        new = new._replace(mode=None)
    if new.mode == access.without_ids(attr.mode) & 0o7777 and new.size is not None and caller.uid:
        new = new._replace(mode=None)  # a client's own attempt to clear set-id bits on truncation
    if new == NewAttributes():
        return attr
    queue, ino = files.client.queue, attr.ino
    lost = queue.lost_count
    overrides = caller.uid == attr.uid and not access.permits(attr, caller, access.WRITE)
    checked = new._replace(size=None) if overrides else new  # see `Target.require_data`
    access.may_set(attr, SetAttr(ino=ino, caller=caller, **checked._asdict()))
    if new.size is not None:
        await privileges.drop_privileges(files, ino, caller if caller.uid else None)
        if overrides:
            await files.setattr(ino, size=new.size)
    elif new.uid is not None or new.gid is not None:
        await privileges.drop_capabilities(files, attr)
    after = await files.setattr(ino, caller=caller, **checked._asdict())
    await queue.wait_for_inode(ino, files.client.deadline())
    if queue.lost_count != lost:
        raise Unavailable(f"inode {ino}: the change may have been lost with the session")
    return after


async def current_attributes(files: Files, ino: int) -> Attr | None:
    """Return the attributes for the reply to a successful call; None if the inode is gone."""
    try:
        return files.try_getattr(ino) or await files.getattr(ino)
    except FsError:
        return None
