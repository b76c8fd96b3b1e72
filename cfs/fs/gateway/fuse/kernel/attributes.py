"""FUSE handlers for attributes, extended attributes and file system statistics.

With HANDLE_KILLPRIV_V2 the daemon must clear set-user-id, set-group-id and file capabilities on
write, truncate and chown. Without it, the kernel would request `security.capability` before every
write. Write and truncate requests state whether the caller may keep the two bits; a chown never
keeps them. A SETATTR with no fields is a chown to the current owner.

The kernel treats ACLs as extended attributes and caches them as long as the inode's attributes.
"""

from __future__ import annotations

import errno
import functools
import stat
from collections.abc import Awaitable
from struct import Struct
from typing import TypedDict

from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError
from cfs.core.ids import Ino, shard_of
from cfs.core.meta import access, acl
from cfs.fs.gateway.fuse import loss_queries
from cfs.fs.gateway.fuse.control_requests import ATTRIBUTE, HANDLE_ATTRIBUTE
from cfs.fs.gateway.fuse.kernel import message
from cfs.fs.gateway.fuse.kernel.flags import GETATTR_FH, SETXATTR_ACL_KILL_SGID, Fattr
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.overlay import Overlay
from cfs.fs.gateway.fuse.kernel.replies import DONE, HandlerResult, Handlers, done
from cfs.fs.gateway.fuse.permissions import Origin
from cfs.fs.gateway.privileges import SET_IDS, drop_capabilities, may_have_privileges

BLOCK = 4096
NAME_BYTES_MAX = 255
_NS = 1_000_000_000
_SETTABLE = (
    Fattr.MODE
    | Fattr.UID
    | Fattr.GID
    | Fattr.SIZE
    | Fattr.ATIME
    | Fattr.MTIME
    | Fattr.ATIME_NOW
    | Fattr.MTIME_NOW
)
_OWNER = int(Fattr.UID | Fattr.GID)
_SIZE, _MODE, _UID, _GID = int(Fattr.SIZE), int(Fattr.MODE), int(Fattr.UID), int(Fattr.GID)
_ATIME, _MTIME = int(Fattr.ATIME), int(Fattr.MTIME)
_ATIME_NOW, _MTIME_NOW = int(Fattr.ATIME_NOW), int(Fattr.MTIME_NOW)
_FH, _KILL = int(Fattr.FH), int(Fattr.KILL_SUIDGID)
_CONTROL, _HANDLE = ATTRIBUTE.encode(), HANDLE_ATTRIBUTE.encode()
_SETXATTR_EXT = Struct("=I4x")


class _Values(TypedDict):
    """The values of a FUSE SETATTR other than the size, as `Files.setattr` takes them."""

    mode: int | None
    uid: int | None
    gid: int | None
    atime_ns: int | None
    mtime_ns: int | None
    now: bool


class Attributes(Handlers):
    """FUSE handlers for inode attributes, extended attributes and statfs."""

    extended_setxattr = False
    """Whether the kernel sends FUSE SETXATTR in its extended layout (`Init.SETXATTR_EXT`)."""

    def getattr(self, request: Request) -> HandlerResult:
        """Handle the FUSE GETATTR request."""
        ino, (flags, _, fh) = request.node, request.fields
        for_read = flags & GETATTR_FH
        if self.replies.moves.lull.users and not for_read:
            return self._after_lull(ino, request.pid)
        if not self.invalidator.pending(ino) and ino not in self.entries.guarded:
            attr = self.files.try_getattr(ino)
            if attr is not None and not for_read and stat.S_ISDIR(attr.mode):
                return self._of_directory(attr, request.pid)
            if attr is not None and not (
                self.invalidator.padding_hides(ino, attr.size)
                or self.replies.moves.is_due(attr)
                or (not for_read and self.replies.page_writes.is_estimate(attr))
                or (for_read and not self.replies.knows_size(ino))
            ):
                if for_read and stat.S_ISREG(attr.mode):
                    self.files.handle(fh).check_fence()  # or the page cache would serve a read
                self.inodes.reported(attr)
                attr_s = 0.0 if self.replies.is_rough(attr) else self.files.trust_left_s(ino)
                attr = self.replies.visible(attr)
                return message.attributes(attr, attr_s, renumber=self.replies.renumber)
        return self._getattr(ino, fh if for_read else None, request.pid)

    def _of_directory(self, attr: Attr, thread: int) -> HandlerResult:
        """Answer the GETATTR that follows every change of a directory, which has no pages."""
        replies = self.replies
        if replies.moves.is_due(attr):
            return self._getattr(attr.ino, None, thread)
        self.inodes.reported(attr)
        shown = attr if replies.overlay is None else replies.visible(attr)
        attr_s = self.files.trust_left_s(attr.ino)
        return message.attributes(shown, attr_s, renumber=replies.renumber)

    async def _after_lull(self, ino: int, thread: int) -> bytes:
        await self.replies.moves.lull.hold(thread)
        return await self._getattr(ino, None, thread)

    async def _getattr(self, ino: int, fh: int | None, thread: int) -> bytes:
        trusted = self.files.client.session.trusted(shard_of(Ino(ino)))
        attr = await (self._exact(ino, thread) if fh is None else self._settled(ino, thread))
        if not trusted and self.invalidator.pending(ino):  # the lease turned out to be lost
            attr = await self._settled(ino, thread)
        if fh is not None and stat.S_ISREG(attr.mode):
            self.files.handle(fh).check_fence()
            await self.replies.force_size(attr)
        await self.invalidator.before_size(ino, attr.size)
        attr = self.files.try_getattr(ino) or attr  # a lease from meanwhile covers only its own
        await self.invalidator.before_size(ino, attr.size)
        return self.attributes(attr)

    async def _settled(self, ino: int, thread: int) -> Attr:
        """Return an inode's attributes once the kernel's pages and entries for it are current."""
        await self.entries.wait_for_changes(ino)
        if self.invalidator.pending(ino):
            await self.invalidator.settled(ino)
        attr = await self.files.getattr(ino)
        if self.replies.moves.is_due(attr):
            await self.replies.moves.catch_up(ino, thread)
            attr = await self.files.getattr(ino)
        return attr

    async def _exact(self, ino: int, thread: int) -> Attr:
        """Return `_settled` attributes whose allocated size includes the dirty pages.

        Collecting those is an invalidation, so the kernel passes the reply on to stat(2) without
        keeping it. Unless it has the size already, a mapping of that size would get SIGBUS, so the
        estimate must do.
        """
        attr = await self._settled(ino, thread)
        if not (self.replies.page_writes.is_estimate(attr) and self.replies.knows_size(ino)):
            return attr
        await self.replies.page_writes.collect_holes(ino)
        return await self._settled(ino, thread)

    def statx(self, request: Request) -> HandlerResult:
        """Handle the FUSE STATX request: the GETATTR fields plus the birth time."""
        return self._statx(request.node, request.pid)

    async def _statx(self, ino: int, thread: int) -> bytes:
        attr = await self._exact(ino, thread)
        await self.invalidator.before_size(ino, attr.size)
        self.inodes.reported(attr)
        attr = self.replies.visible(attr)
        return message.statx(attr, self.attr_s(ino), renumber=self.replies.renumber)

    def setattr(self, request: Request) -> HandlerResult:
        """Handle the FUSE SETATTR request."""
        ino, valid = request.node, request.fields[0]
        values = self._values(request.fields)
        plain = valid & _SETTABLE and not valid & _SIZE
        if valid & _OWNER:  # chown clears set-id bits and capabilities
            plain = (
                plain and not valid & _MODE and not may_have_privileges(self.files, ino, ids=True)
            )
        if plain and self.permissions.is_decided(ino, values["mode"]):
            changed = self.files.try_setattr(ino, **values, caller=self.caller(request))
            if changed is not None:
                return self.sized_reply(
                    changed, functools.partial(self.attributes, changed, set_here=True)
                )
        return self._setattr(request, values)

    def _values(self, fields: tuple[int, ...]) -> _Values:
        valid, _, _, _, _, atime, mtime, _, atime_ns, mtime_ns, _, mode, _, uid, gid, _ = fields
        now = self.files.client.clock.time_ns()
        return {
            "mode": stat.S_IMODE(mode) if valid & _MODE else None,
            "uid": uid if valid & _UID else None,
            "gid": gid if valid & _GID else None,
            "atime_ns": _stamp(valid, _ATIME, _ATIME_NOW, atime * _NS + atime_ns, now),
            "mtime_ns": _stamp(valid, _MTIME, _MTIME_NOW, mtime * _NS + mtime_ns, now),
            "now": _sets_current_time(valid),
        }

    async def _setattr(self, request: Request, values: _Values) -> bytes:
        ino, (valid, _, fh, size, *_) = request.node, request.fields
        permissions = self.permissions
        truncates = valid & _FH and valid & _SIZE
        if truncates and (kept := await self.replies.failed_writes.intercept(fh, size)):
            await self.invalidator.before_size(ino, kept.size)
            return self.attributes(kept)
        if self.inodes.writes_back and valid & _SETTABLE == _MTIME:
            # the kernel stores the time of earlier writes; a refusal would fail close and fsync
            attr = await self.files.getattr(ino)
            if attr.protection is not None and stat.S_ISREG(attr.mode):
                return self.attributes(attr)
        squash = permissions.callers.squash
        owner = bool(valid & _OWNER or not valid & _SETTABLE)
        drop_ids = owner or bool(
            valid & _SIZE and permissions.drops_set_ids(request, ino, flagged=bool(valid & _KILL))
        )

        async def change(caller: Caller | None) -> Attr:
            new_size = size if valid & _SIZE else None
            return await self.files.setattr(
                ino,
                **values,
                size=new_size,
                drop_ids=drop_ids,
                caller=caller,
                fh=fh if truncates else None,
            )

        if drop_ids and not squash:
            await permissions.drop_group_id(request, ino)
        if valid & _SIZE:
            opened = valid & _FH and self.files.handle(fh).writes  # permission was checked at open
            changed = await change(None if opened else self.caller(request))
        else:
            changed = await permissions.as_owner(
                request, ino, change, mode=values["mode"], uid=values["uid"], gid=values["gid"]
            )
        if valid & _SIZE:
            await self.prefetcher.wait_idle(ino)
            self.inodes.truncated(ino, size)
        if owner or valid & _SIZE:
            await drop_capabilities(self.files, changed)
        await self.invalidator.before_size(ino, changed.size)
        return self.attributes(changed, set_here=True)

    # --- privileges

    async def strip(self, ino: int, writer: Origin | None = None) -> None:
        """Clear a file's capabilities and, for an unprivileged `writer`, its set-id bits.

        A file without group execute permission keeps set-group-id if the writer is in its group.
        """
        attr = await self.files.getattr(ino)
        await drop_capabilities(self.files, attr)
        if writer is not None and attr.mode & SET_IDS and not stat.S_ISDIR(attr.mode):
            await self.permissions.drop_group_id(writer, ino)
            await self.files.setattr(ino, drop_ids=True)

    # --- extended attributes

    def getxattr(self, request: Request) -> HandlerResult:
        """Handle the FUSE GETXATTR request; a size of 0 queries the value's length."""
        size, ino, name = request.fields[0], request.node, request.names[0]
        if name == _CONTROL:
            return _sized(self.replies.control.reply(request, ino), size)
        if name == loss_queries.ATTRIBUTE:
            return _sized_later(self.replies.control.losses(request, ino), size)
        if name == _HANDLE:
            return _sized(self.replies.control.handle_of(ino), size)
        if (overlay := self.replies.overlay) is not None and name in overlay.readable:
            return _sized_later(overlay.getxattr(ino, name, request.pid), size)
        caller = self.caller(request)
        value = self.files.try_getxattr(ino, name, caller=caller)
        if value is None:
            return _sized_later(self._getxattr(ino, name, caller), size)
        return _sized(value, size)

    async def _getxattr(self, ino: int, name: bytes, caller: Caller | None) -> bytes:
        try:
            return await self.files.getxattr(ino, name, caller=caller)
        finally:
            # The kernel keeps an ACL, or its absence, unless an invalidation overtakes the reply.
            if name in acl.NAMES and not self.files.trust_left_s(ino):
                await self.invalidator.drop_attributes((ino,))

    def listxattr(self, request: Request) -> HandlerResult:
        """Handle the FUSE LISTXATTR request."""
        names = self.files.try_listxattr(request.node)
        return self._listxattr(request) if names is None else self._listed(request, names)

    async def _listxattr(self, request: Request) -> bytes:
        return self._listed(request, await self.files.listxattr(request.node))

    def _listed(self, request: Request, names: frozenset[bytes]) -> bytes:
        return _sized(_joined(self.permissions.visible(request, names)), request.fields[0])

    def setxattr(self, request: Request) -> HandlerResult:
        """Handle the FUSE SETXATTR request."""
        (size, flags), name, data = request.fields, request.names[0], bytes(request.data)
        drops = None
        if self.extended_setxattr:
            body = name + b"\0" + data
            drops = bool(_SETXATTR_EXT.unpack_from(body)[0] & SETXATTR_ACL_KILL_SGID)
            name, _, data = body[_SETXATTR_EXT.size :].partition(b"\0")
        if size > len(data):
            raise FsError(errno.EINVAL)
        ino, value = request.node, data[:size]
        if name == _CONTROL:
            return done(self.replies.control.submit(request, ino, value))
        if (overlay := self.replies.overlay) is not None and name in overlay.writable:
            return self._set_in_overlay(overlay, ino, name, value)
        access.check_namespace(name)

        async def change(caller: Caller | None) -> None:
            await self.files.setxattr(ino, name, value, flags, caller=caller)

        return done(self.permissions.change_xattr(request, ino, name, change, drops_group_id=drops))

    async def _set_in_overlay(self, overlay: Overlay, ino: int, name: bytes, value: bytes) -> bytes:
        try:
            await overlay.setxattr(ino, name, value)
        finally:  # the kernel does not expect this attribute to change permissions
            await self.invalidator.drop_attributes([ino])
        return DONE

    def removexattr(self, request: Request) -> HandlerResult:
        """Handle the FUSE REMOVEXATTR request."""
        ino, name = request.node, request.names[0]

        async def change(caller: Caller | None) -> None:
            await self.files.removexattr(ino, name, caller=caller)

        return done(self.permissions.change_xattr(request, ino, name, change))

    # --- the file system

    def statfs(self, request: Request) -> HandlerResult:
        """Handle the FUSE STATFS request."""
        return self._statfs(request.node)

    async def _statfs(self, node: int) -> bytes:
        totals = await self.files.statfs(node)
        return message.STATFS_OUT.pack(
            totals.capacity // BLOCK,
            totals.free // BLOCK,
            totals.available // BLOCK,
            totals.inodes_max,
            totals.inodes_max - totals.inodes,
            BLOCK,
            NAME_BYTES_MAX,
            BLOCK,
            0,
        )

    def syncfs(self, request: Request) -> HandlerResult:
        """Handle the FUSE SYNCFS request by committing all changes."""
        del request
        return self._syncfs()

    async def _syncfs(self) -> bytes:
        await self.files.sync()
        return DONE


def _stamp(valid: int, given: int, now: int, value: int, clock: int) -> int | None:
    if valid & now:
        return clock
    return value if valid & given else None


def _sets_current_time(valid: int) -> bool:
    """Return whether a SETATTR sets timestamps, and all of them to the current time."""
    times = valid & (_ATIME | _MTIME)
    nows = (_ATIME if valid & _ATIME_NOW else 0) | (_MTIME if valid & _MTIME_NOW else 0)
    return bool(times) and not times & ~nows


def _sized(value: bytes, size: int) -> bytes:
    if not size:
        return message.GETXATTR_OUT.pack(len(value), 0)
    if len(value) > size:
        raise FsError(errno.ERANGE)
    return value


async def _sized_later(value: Awaitable[bytes], size: int) -> bytes:
    return _sized(await value, size)


def _joined(names: frozenset[bytes]) -> bytes:
    return b"".join(name + b"\0" for name in sorted(names))
