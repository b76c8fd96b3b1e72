"""The NFSACL side protocol, version 3: POSIX ACLs for getfacl and setfacl.

A Linux client also reads a directory's default ACL before it creates a file there, and then ignores
its umask. Without this protocol it always applies the umask.

On the wire, an ACL is its number of entries and an array of (tag, id, permissions), which is empty
if only the number was requested. It always has a mask, even if the mode can express it.
"""

from __future__ import annotations

import errno
import stat
from struct import Struct

from msgspec.structs import replace

from cfs.core.api.meta import Attr
from cfs.core.errors import FsError, Unavailable
from cfs.core.meta import acl
from cfs.core.meta.acl import Acl
from cfs.fs.client.files import Files
from cfs.fs.gateway.nfs.attributes import current_attributes
from cfs.fs.gateway.nfs.encoding import OK, post_op
from cfs.fs.gateway.nfs.exports import ExportTable
from cfs.net.oncrpc.message import Call
from cfs.net.oncrpc.xdr import Decoder, u32

PROGRAM = 100_227
_ACCESS, _ACCESS_COUNT, _DEFAULT, _DEFAULT_COUNT = 1, 2, 4, 8
"""The bits by which a call selects what it reads or sets."""
_DEFAULT_TAG = 0x1000
_WIRE_ENTRIES_MAX = 1024
_ENTRY = Struct(">3I")


class Acls:
    """Handles the NFSACL procedures, one method for each."""

    def __init__(self, files: Files, exports: ExportTable) -> None:
        self._files = files
        self._exports = exports

    async def getacl(self, call: Call) -> bytes:
        target = await self._exports.target(call)
        attr, wanted = target.attr, call.arguments.u32()
        if wanted > _ACCESS | _ACCESS_COUNT | _DEFAULT | _DEFAULT_COUNT:
            raise FsError(errno.EINVAL)
        access, default = _of(attr)
        return (
            OK
            + post_op(attr, target.fsid)
            + u32(wanted)
            + _encode(access, attr, 0, wanted & (_ACCESS | _ACCESS_COUNT))
            + _encode(default, attr, _DEFAULT_TAG, wanted >> 2)
        )

    async def setacl(self, call: Call) -> bytes:
        target, arguments = await self._exports.target(call, changes=True), call.arguments
        attr, caller, client = target.attr, target.caller, self._files.client
        given, access, default = arguments.u32(), _decode(arguments), _decode(arguments)
        if not caller.is_root and caller.uid != attr.uid:
            raise FsError(errno.EPERM)
        if given & _DEFAULT:
            acl.settable(stat.S_IFMT(attr.mode), acl.DEFAULT, clears=default is None)
        lost, (old_access, old_default) = client.queue.lost_count, _of(attr)
        for bit, name, new, old in (
            (_ACCESS, acl.ACCESS, access, old_access),
            (_DEFAULT, acl.DEFAULT, default, old_default),
        ):
            if given & bit and new != old:  # clients repeat what a new file has inherited
                value = b"" if new is None else acl.to_xattr(new)
                await self._files.setxattr(attr.ino, name, value, caller=caller)
        await client.queue.wait_for_inode(attr.ino, client.deadline())
        if client.queue.lost_count != lost:
            raise Unavailable(f"inode {attr.ino}: the change may have been lost with the session")
        return OK + post_op(await current_attributes(self._files, attr.ino), target.fsid)


def _of(attr: Attr) -> tuple[Acl, Acl | None]:
    default = acl.decode(attr.default_acl) if attr.default_acl else None
    return acl.of_mode(attr.mode, attr.acl), default


def _encode(value: Acl | None, attr: Attr, flag: int, wanted: int) -> bytes:
    """Encode an ACL; `wanted` has the bits for an access ACL."""
    if value is None or not wanted:
        return u32(0) + u32(0)
    rows = acl.to_rows(value if value.extended else replace(value, mask=value.group))
    if not wanted & _ACCESS:
        return u32(len(rows)) + u32(0)
    implied = {acl.USER_OBJ: attr.uid, acl.GROUP_OBJ: attr.gid, acl.MASK: 0, acl.OTHER: 0}
    entries = (_ENTRY.pack(tag | flag, implied.get(tag, id_), bits) for tag, bits, id_ in rows)
    return 2 * u32(len(rows)) + b"".join(entries)


def _decode(arguments: Decoder) -> Acl | None:
    """Read an ACL whose entries are in any order; None if it is empty. Raises EINVAL."""
    arguments.u32()
    entries = [arguments.numbers(_ENTRY) for _ in range(arguments.up_to(_WIRE_ENTRIES_MAX))]
    if len(entries) > acl.ENTRIES_MAX:
        raise FsError(errno.ENOSPC)
    ordered = sorted((tag & ~_DEFAULT_TAG, number, bits) for tag, number, bits in entries)
    if len({entry[:2] for entry in ordered}) < len(ordered):
        raise FsError(errno.EINVAL)
    value = acl.from_rows([(tag, bits, number) for tag, number, bits in ordered])
    if value is not None and value.mask == value.group and not value.users + value.groups:
        return replace(value, mask=None)
    return value
