"""Keeps Windows permissions for Samba's `acl_xattr` module; a `fuse.kernel.overlay.Overlay`.

When Samba sets a descriptor, the overlay stores it and its floor (see `translation`):

    trusted.cfs.windows_acl   u8 version 1; 16 bytes of the SHA-256 of the owner, the group, the
                              permission bits and both ACLs of the floor; the descriptor

The descriptor is *in effect* while that digest matches, so a chmod, chown or setfacl on a mount
supersedes it. It is written last, or with the floor if it replaces none: after a crash halfway,
the stored floor applies to every protocol.

For an inode without a descriptor in effect, Samba gets one that is derived from the POSIX
permissions (see `posix_view`), and the kernel enforces those too. Samba's own derivation would let
every user with `rwx` take the file over, and delete it from a directory that the user cannot write
to. Writing the derived descriptor back changes nothing.
"""

from __future__ import annotations

import errno
import hashlib
import stat
from collections import OrderedDict
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache, partial

import msgspec
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import CfsError, FsError
from cfs.core.formats import Format
from cfs.core.meta import access, acl
from cfs.core.meta.entries import DOTS
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.kernel.adapter import Table, result_of
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.replies import Handler, HandlerResult
from cfs.fs.gateway.smb.permissions import descriptors, former_defaults, inheritance
from cfs.fs.gateway.smb.permissions.descriptors import DELETE, INHERITED, Ace
from cfs.fs.gateway.smb.permissions.former_defaults import FormerDefault
from cfs.fs.gateway.smb.permissions.posix_view import PosixView
from cfs.fs.gateway.smb.permissions.translation import MARK, Permissions
from cfs.fs.gateway.smb.permissions.trustees import Trustees

STORED = b"trusted.cfs.windows_acl"
SAMBAS = b"security.NTACL"
PARENTS_MAX = 1 << 16
"""How many inodes' directories are remembered. Samba looks a file up just before it uses it."""
CREATORS_MAX = 4096
DEPTH_MAX = 64
"""How many directories without a descriptor may lie between a file and its administrators."""
CHILDREN_MAX = 10_000
"""A larger directory is not searched for protected children, but assumed to have some."""
_FORMAT = Format(
    "a file's Windows permissions", "its POSIX permissions apply", levels=(levels.OFFICE,)
)


class WindowsPermissions:
    """The Windows permissions of the files in a gateway's mount."""

    readable = frozenset({SAMBAS, acl.ACCESS})
    writable = frozenset({SAMBAS})

    def __init__(self, files: Files, trustees: Trustees) -> None:
        self._files = files
        self._trustees = trustees
        self._parents: OrderedDict[int, int] = OrderedDict()
        self._creators: OrderedDict[int, int] = OrderedDict()
        """By process: the directory in which it has just created a file."""

    def wrap(self, table: Table) -> Table:
        """Wrap a dispatch table, to see the requests that add a name to a directory."""
        creates = {int(c): partial(self._create, table[c]) for c in (Opcode.CREATE, Opcode.MKDIR)}
        moves = {int(c): partial(self._move, table[c]) for c in (Opcode.RENAME, Opcode.RENAME2)}
        return table | creates | moves

    def shown(self, attr: Attr, parent: int = 0) -> Attr:
        if parent:
            _remember(self._parents, attr.ino, parent, PARENTS_MAX)
        if _is_marked(attr.acl):
            return replace(attr, mode=attr.mode & ~stat.S_ISVTX | stat.S_IRWXU)
        return attr

    async def getxattr(self, ino: int, name: bytes, pid: int) -> bytes:
        attr = await self._files.getattr(ino)
        descriptor = await self._in_effect(attr)
        if name == SAMBAS:
            # After a create, Samba reads the directory's descriptor to pass it on. Without one in
            # force, the file has already inherited all that it should, including its group.
            inherits = self._creators.get(pid) == ino
            if inherits:
                del self._creators[pid]
            return descriptors.to_samba(
                descriptor or await self._derive(attr, with_default=not inherits)
            )
        if descriptor is None:
            return await self._files.getxattr(ino, name)
        entries = descriptors.entries_of(descriptor)
        guessed = {entry.sid: self._trustees.guess(entry.sid) for entry in entries}
        return acl.to_xattr(Permissions(attr, entries, guessed).ceiling())

    async def setxattr(self, ino: int, _name: bytes, value: bytes) -> None:
        files, descriptor = self._files, descriptors.from_samba(value)
        attr = await files.getattr(ino)
        before = await self._in_effect(attr)
        shown = before or await self._derive(attr, with_default=True)
        unchanged = descriptors.is_equivalent(descriptor, shown)
        if unchanged and before is None:
            return  # no descriptor expresses a umask, a mask or the sticky bit
        permissions = await self._read(attr, descriptor)
        groups = await self._trustees.groups_of(attr.uid) if permissions.names_groups else None
        floor = permissions.floor(groups)
        default = permissions.default_floor() if stat.S_ISDIR(attr.mode) else None
        after = replace(
            attr,
            mode=attr.mode & ~0o777 | floor.bits,
            acl=acl.encode_access(floor),
            default_acl=acl.encode_default(default) if default else b"",
        )
        for one in filter(None, (floor, default)):
            acl.from_xattr(acl.to_xattr(one))  # refuses too many entries before anything changes
        sticky = default is not None and await self._has_protected_child(attr, permissions)

        if parent := self._parents.get(ino):
            await self._protect(parent, permissions)
        if sticky:
            await self._set_sticky(ino, sticky=True)
        if default is not None and after.default_acl != attr.default_acl:
            await self._remember_default(attr)
            await files.setxattr(ino, acl.DEFAULT, acl.to_xattr(default))
        values = {STORED: header(after) + descriptor}
        if (after.mode, after.acl) != (attr.mode, attr.acl):
            if before is None:  # no descriptor is lost if the new one precedes its floor
                values[acl.ACCESS] = acl.to_xattr(floor)
            else:
                await files.setxattr(ino, acl.ACCESS, acl.to_xattr(floor))
        await files.attributes.set_xattrs(ino, values)
        if default is not None and not sticky and not unchanged:
            await self._set_sticky(ino, sticky=False)

    def _create(self, create: Handler, request: Request) -> HandlerResult:
        _remember(self._creators, request.pid, request.node, CREATORS_MAX)
        return create(request)

    async def _move(self, rename: Handler, request: Request) -> bytes:
        target = request.fields[0]
        attr = await self._files.lookup(request.node, request.names[0])
        if target != request.node and (descriptor := await self._in_effect(attr)):
            await self._protect(target, await self._read(attr, descriptor))
        reply = await result_of(rename(request))
        _remember(self._parents, attr.ino, target, PARENTS_MAX)
        return reply

    async def _in_effect(self, attr: Attr) -> bytes | None:
        if not _is_marked(attr.acl):
            return None
        value, expected = await self._files.find_xattr(attr.ino, STORED) or b"", header(attr)
        return value[len(expected) :] if value.startswith(expected) else None

    async def _read(self, attr: Attr, descriptor: bytes) -> Permissions:
        entries = descriptors.entries_of(descriptor)
        return Permissions(attr, entries, await self._trustees.resolve({e.sid for e in entries}))

    async def _remember_default(self, attr: Attr) -> None:
        files = self._files
        if files.client.router.level() >= levels.SMB_INHERITANCE:
            former = FormerDefault(files.client.clock.time_ns(), inheritance.default_of(attr))
            value = await files.find_xattr(attr.ino, former_defaults.NAME)
            await files.setxattr(
                attr.ino, former_defaults.NAME, former_defaults.added(value, former)
            )

    # --- an inode without a descriptor in effect

    async def _derive(self, attr: Attr, *, with_default: bool) -> bytes:
        view = PosixView(attr, self._trustees)
        with suppress(FsError):  # the directory is gone
            if parent := await self._parent_of(attr):
                value = None
                if _is_marked(parent.acl):
                    value = await self._files.find_xattr(parent.ino, former_defaults.NAME)
                view.origin = inheritance.origin_of(attr, parent, former_defaults.decode(value))
                if descriptor := await self._in_effect(parent):
                    view.inherit_deletion(descriptors.entries_of(descriptor))
                else:
                    view.owner_deletes = await self._owner_may_delete(attr, parent)
                if view.origin.inherits:
                    await view.inherit_administration(await self._entries_above(parent))
        return view.descriptor(with_default=with_default)

    async def _parent_of(self, attr: Attr) -> Attr | None:
        ino = self._parents.get(attr.ino) or attr.parent
        return await self._files.getattr(ino) if ino and ino != attr.ino else None

    async def _entries_above(self, directory: Attr) -> Sequence[Ace]:
        """Return a directory's Windows entries, or those it would have if SMB had created it."""
        for depth in range(DEPTH_MAX):
            if descriptor := await self._in_effect(directory):
                entries = descriptors.entries_of(descriptor)
                return descriptors.passed_on(entries, to_directory=True) if depth else entries
            if _is_marked(directory.acl) or not directory.default_acl:
                break
            if (parent := await self._parent_of(directory)) is None:
                break
            directory = parent
        return ()

    async def _owner_may_delete(self, attr: Attr, parent: Attr) -> bool:
        # Only a sticky directory needs an exact answer: any other grants the right itself.
        groups = await self._trustees.groups_of(attr.uid) if parent.mode & stat.S_ISVTX else None
        return access.permits(parent, Caller(attr.uid, attr.gid, tuple(groups or ())), access.WRITE)

    # --- POSIX lets a directory's writers delete every child, unless the directory is sticky

    async def _protect(self, ino: int, child: Permissions) -> None:
        attr = await self._files.getattr(ino)
        descriptor = None if attr.mode & stat.S_ISVTX else await self._in_effect(attr)
        if descriptor and (await self._read(attr, descriptor)).needs_sticky_bit(child):
            await self._set_sticky(ino, sticky=True)

    async def _has_protected_child(self, attr: Attr, permissions: Permissions) -> bool:
        if not permissions.limits_deletion:
            return False
        if permissions.needs_sticky_bit():
            return True
        handle, cookie, seen = await self._files.opendir(attr.ino), 0, 0
        try:
            while seen < CHILDREN_MAX:
                if not (page := await self._files.readdir(handle, cookie)):
                    return False
                cookie, seen = page[-1].cookie, seen + len(page)
                for listed in page:
                    if listed.name not in DOTS and await self._resists(listed.ino, permissions):
                        return True
            return True
        finally:
            await self._files.releasedir(handle)

    async def _resists(self, ino: int, parent: Permissions) -> bool:
        """Return whether a child stays protected when Windows has passed the new entries on."""
        try:
            attr = await self._files.getattr(ino)
            descriptor = await self._in_effect(attr)
        except FsError as error:
            if error.errno not in {errno.ENOENT, errno.ESTALE}:
                raise
            return False
        if descriptor is None:
            return False
        own = (e for e in descriptors.entries_of(descriptor) if not e.flags & INHERITED)
        denies = any(not entry.allows and entry.rights & DELETE for entry in own)
        if not denies and not descriptors.is_protected(descriptor):
            return False
        return parent.needs_sticky_bit(await self._read(attr, descriptor))

    async def _set_sticky(self, ino: int, *, sticky: bool) -> None:
        mode = stat.S_IMODE((await self._files.getattr(ino)).mode)
        if bool(mode & stat.S_ISVTX) != sticky:
            await self._files.setattr(ino, mode=mode ^ stat.S_ISVTX)


def header(attr: Attr) -> bytes:
    """Return the start of a stored descriptor that is in effect for these attributes."""
    state = attr.uid, attr.gid, attr.mode & 0o777, attr.acl, attr.default_acl
    return bytes([_FORMAT.version]) + hashlib.sha256(msgspec.msgpack.encode(state)).digest()[:16]


@lru_cache(maxsize=1024)
def _is_marked(stored: bytes) -> bool:
    try:
        return bool(stored) and MARK in acl.decode(stored).users
    except CfsError:  # a newer format, which the request for the ACL reports
        return False


def _remember(table: OrderedDict[int, int], key: int, value: int, limit: int) -> None:
    table[key] = value
    table.move_to_end(key)
    if len(table) > limit:
        table.popitem(last=False)
