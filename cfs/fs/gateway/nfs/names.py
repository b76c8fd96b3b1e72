"""LOOKUP, and the NFS procedures that change directories.

The gateway's client takes no directory delegations, so each change is durable before its reply.
It carries the call's fingerprint as a request id, which makes it exactly-once even if the client
retransmits it to another gateway; see `cfs.core.meta.receipts`.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Awaitable
from typing import TypeVar

from cfs.core.api.meta import Attr, Caller
from cfs.core.api.volumes import DIRECTORY as VOLUMES_DIRECTORY
from cfs.core.errors import FsError, suppress_errno
from cfs.core.ids import ROOT_INO
from cfs.core.meta import access
from cfs.core.meta.entries import DOTS
from cfs.fs.client.files import Files
from cfs.fs.client.trash import is_trash
from cfs.fs.gateway import subtree
from cfs.fs.gateway.nfs import encoding
from cfs.fs.gateway.nfs.attributes import current_attributes, set_attributes
from cfs.fs.gateway.nfs.encoding import OK, NewAttributes, decode_name, post_op, wcc
from cfs.fs.gateway.nfs.exports import ExportTable, Target
from cfs.net.oncrpc.message import Call
from cfs.net.oncrpc.xdr import TRUE, opaque

_T = TypeVar("_T")
_UNCHECKED, _GUARDED, _EXCLUSIVE = 0, 1, 2
_DEVICES = stat.S_IFBLK, stat.S_IFCHR
_SPECIAL = {encoding.FILE_TYPES[k]: k for k in (*_DEVICES, stat.S_IFSOCK, stat.S_IFIFO)}
_MAJOR_MAX, _MINOR_MAX = (1 << 12) - 1, (1 << 20) - 1


class Names:
    """Handles NFS LOOKUP and the procedures that change directories, one method for each."""

    def __init__(self, files: Files, exports: ExportTable) -> None:
        self._files = files
        self._exports = exports

    async def lookup(self, call: Call) -> bytes:
        parent = await self._exports.target(call)
        name = decode_name(call.arguments)
        attr = await child(self._files, parent.export.ino, parent.attr, name, parent.caller)
        handle = opaque(self._exports.handle(parent.export, attr))
        return OK + handle + post_op(attr, parent.fsid) + post_op(parent.attr, parent.fsid)

    async def create(self, call: Call) -> bytes:
        parent, name = await self._entry(call)
        how = call.arguments.up_to(_EXCLUSIVE)
        if how == _EXCLUSIVE:
            call.arguments.u64()
            return await self._create_exclusive(call, parent, name)
        new = self._attributes(call)
        try:
            return await self._make(call.fingerprint(), parent, name, stat.S_IFREG, new)
        except FsError as error:
            is_hidden = (parent.attr.ino, name) == (ROOT_INO, VOLUMES_DIRECTORY)
            if how == _GUARDED or error.errno != errno.EEXIST or is_hidden:
                raise
        try:
            attr = await child(self._files, parent.export.ino, parent.attr, name, parent.caller)
        except FsError as error:  # if it was just removed, the client tries again
            raise FsError(errno.EAGAIN if error.errno == errno.ENOENT else error.errno) from None
        if not stat.S_ISREG(attr.mode):
            raise FsError(errno.EEXIST)
        if new.size is not None:
            access.check(attr, parent.caller, access.WRITE)
        attr = await set_attributes(self._files, attr, NewAttributes(size=new.size), parent.caller)
        return await self._made(parent, attr, changes=0)

    async def mkdir(self, call: Call) -> bytes:
        parent, name = await self._entry(call)
        new = self._attributes(call)
        return await self._make(call.fingerprint(), parent, name, stat.S_IFDIR, new)

    async def symlink(self, call: Call) -> bytes:
        parent, name = await self._entry(call)
        new = self._attributes(call)._replace(mode=0o777)
        path = call.arguments.opaque(encoding.STRING_BYTES_MAX)
        if not path or b"\0" in path:
            raise FsError(errno.EINVAL)
        return await self._make(call.fingerprint(), parent, name, stat.S_IFLNK, new, path=path)

    async def mknod(self, call: Call) -> bytes:
        parent, name = await self._entry(call)
        kind = _SPECIAL.get(call.arguments.u32())
        if kind is None:
            raise FsError(encoding.BAD_TYPE)
        new, rdev = self._attributes(call), 0
        if kind in _DEVICES:
            major, minor = call.arguments.u32(), call.arguments.u32()
            if major > _MAJOR_MAX or minor > _MINOR_MAX:
                raise FsError(errno.EINVAL)
            rdev = os.makedev(major, minor)
        return await self._make(call.fingerprint(), parent, name, kind, new, rdev=rdev)

    async def remove(self, call: Call) -> bytes:
        parent, name = await self._entry(call, dots=errno.EISDIR)
        change = self._files.unlink(
            parent.attr.ino, name, caller=parent.caller, request_id=call.fingerprint()
        )
        return OK + await self._wcc(parent, changes=len(await _once(change)))

    async def rmdir(self, call: Call) -> bytes:
        parent, name = await self._entry(call, dots=errno.EINVAL)
        change = self._files.rmdir(
            parent.attr.ino, name, caller=parent.caller, request_id=call.fingerprint()
        )
        return OK + await self._wcc(parent, changes=len(await _once(change)))

    async def rename(self, call: Call) -> bytes:
        old, name = await self._entry(call, dots=errno.EINVAL)
        new, new_name = await self._entry(call, dots=errno.EINVAL)
        _require_same_export(old, new)
        access.may_enter(old.attr, old.caller)
        files, request_id = self._files, call.fingerprint()
        change = files.rename(
            old.attr.ino, name, new.attr.ino, new_name, caller=old.caller, request_id=request_id
        )
        try:
            # A rename between two links of one file changes nothing, and leaves the old name.
            changed = bool(await _once(change)) and files.is_absent(old.attr.ino, name)
        except FsError as error:  # without the old name, the request does not reach the shard
            if error.errno != errno.ENOENT or not await files.has_receipt(new.attr.ino, request_id):
                raise
            changed = False
        each = changed * (2 if old.attr.ino == new.attr.ino else 1)  # a removal and an insertion
        return OK + await self._wcc(old, changes=each) + await self._wcc(new, changes=each)

    async def link(self, call: Call) -> bytes:
        file = await self._exports.target(call, changes=True)
        parent, name = await self._entry(call)
        _require_same_export(file, parent)
        ino = file.attr.ino
        change = self._files.link(
            ino, parent.attr.ino, name, caller=parent.caller, request_id=call.fingerprint()
        )
        consistency = await self._wcc(parent, changes=len(await _once(change)))
        return OK + post_op(await current_attributes(self._files, ino), file.fsid) + consistency

    async def _entry(self, call: Call, *, dots: int = errno.EEXIST) -> tuple[Target, bytes]:
        """Decode the parent directory and entry name of an NFS call that changes a directory.

        `dots` is the errno for `.` and `..`.
        """
        parent = await self._exports.target(call, changes=True)
        name = decode_name(call.arguments)
        parent.require_directory()
        if name in DOTS:
            raise FsError(dots)
        return parent, name

    def _attributes(self, call: Call) -> NewAttributes:
        return encoding.decode_attributes(call.arguments, self._files.client.clock.time_ns())

    async def _create_exclusive(self, call: Call, parent: Target, name: bytes) -> bytes:
        """Perform an exclusive NFS CREATE, which creates the file once per client verifier.

        The request's receipt holds the verifier; the file's times do not.
        """
        arguments = parent, name, stat.S_IFREG, NewAttributes()
        with suppress_errno(errno.ENOENT):
            return await self._make(call.fingerprint(with_xid=False), *arguments, may_move=False)
        # Linux reuses a verifier within one clock tick, and the first file has lost the name.
        return await self._make(call.fingerprint(), *arguments)

    async def _make(
        self,
        request_id: bytes,
        parent: Target,
        name: bytes,
        kind: int,
        new: NewAttributes,
        *,
        path: bytes = b"",
        rdev: int = 0,
        may_move: bool = True,
    ) -> bytes:
        files, caller = self._files, parent.caller
        private = 0o700 if kind == stat.S_IFDIR else 0o600
        try:
            attr, _ = await files.create(
                parent.attr.ino,
                name,
                kind | (private if new.mode is None else new.mode),
                uid=caller.uid,
                gid=caller.gid,
                rdev=rdev,
                target=path,
                caller=caller,
                request_id=request_id,
            )
            changes = 1
        except FsError as error:
            if error.errno != errno.EALREADY:
                raise
            created, changes = error.detail.get("created", 0), 0
            attr = await self._created_before(created, parent, name, may_move=may_move)
        rest = new._replace(mode=None, size=(new.size or None) if kind == stat.S_IFREG else None)
        if caller.uid:  # a squashed client names an owner that it may not set
            rest = rest._replace(uid=None, gid=new.gid if new.gid in caller.groups else None)
        attr = await set_attributes(files, attr, _not_yet_set(rest, attr), caller)
        return await self._made(parent, attr, changes=changes)

    async def _created_before(
        self, ino: int, parent: Target, name: bytes, *, may_move: bool
    ) -> Attr:
        """Return the inode that a repeated call has created; `ino` is 0 if its receipt lacks it.

        Without `may_move`, this raises ENOENT if the inode has lost the name.
        """
        if ino and may_move:
            with suppress_errno(errno.ENOENT, errno.ESTALE):
                return await self._files.getattr(ino)
            raise FsError(errno.EAGAIN)  # it has been removed, so the client makes a new call
        attr = await self._files.lookup(parent.attr.ino, name, caller=parent.caller)
        if ino not in {0, attr.ino}:
            raise FsError(errno.ENOENT)
        return attr

    async def _made(self, parent: Target, attr: Attr, *, changes: int) -> bytes:
        handle = TRUE + opaque(self._exports.handle(parent.export, attr))
        return OK + handle + post_op(attr, parent.fsid) + await self._wcc(parent, changes=changes)

    async def _wcc(self, parent: Target, *, changes: int) -> bytes:
        after = await current_attributes(self._files, parent.attr.ino)
        return wcc(parent.attr, after, parent.fsid, changes)


async def child(files: Files, root: int, parent: Attr, name: bytes, caller: Caller | None) -> Attr:
    """Look up a name without leaving the export `root`. Raises ENOTDIR, EACCES, ENOENT."""
    if not stat.S_ISDIR(parent.mode):
        raise FsError(errno.ENOTDIR)
    access.may_enter(parent, caller)
    if name == b"..":
        return await subtree.parent_in(files, root, parent)
    attr = await files.lookup(parent.ino, name)
    if is_trash(attr.ino):  # its operations leave permission checks to a mount's kernel
        raise FsError(errno.ENOENT)
    return attr


def _not_yet_set(new: NewAttributes, created: Attr) -> NewAttributes:
    """Leave out the attributes that a new inode has anyway, which would cost a second commit."""
    if new.now:
        new = new._replace(atime_ns=None, mtime_ns=None, now=False)
    if new.uid in {None, created.uid} and new.gid in {None, created.gid}:
        new = new._replace(uid=None, gid=None)
    return new


async def _once(change: Awaitable[_T]) -> list[_T]:
    """Await a metadata change; return `[result]`, or `[]` for a retry that was already applied."""
    try:
        return [await change]
    except FsError as error:
        if error.errno != errno.EALREADY:
            raise
        return []


def _require_same_export(first: Target, second: Target) -> None:
    if first.export.ino != second.export.ino:
        raise FsError(errno.EXDEV)
