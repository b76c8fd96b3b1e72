"""Decides which FUSE requests get a second permission check after the kernel's.

Mounts use `default_permissions`, so the kernel checks every request first. Only the kernel knows
all of a caller's groups and capabilities, its user namespace, the mount's id mapping, and the
credentials that an overlay or the NFS server acts with. Its decision therefore stands, and `Files`
is called without a caller, with these exceptions:

* On a mount with root squash every request is checked again, as a user without capabilities.
* The kernel refreshes an inode's attributes before it looks at permission bits, but not before it
  looks at the owner (chmod, chown, utimes, ACLs, removal from a sticky directory). Where another
  client has changed the owner since, the caller's own credentials decide (`Callers.of`).
* The kernel does not check a file that it believes it has just created. Where another client
  created the name first, the caller's own credentials decide whether it may be opened.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Awaitable, Callable
from typing import Protocol, TypeVar

from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError
from cfs.core.meta import access, acl
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.callers import NO_ID, Callers, Capability, Creator, read_thread
from cfs.fs.gateway.fuse.known_inodes import Inodes
from cfs.fs.gateway.privileges import may_have_privileges
from cfs.fs.gateway.squashing import NOBODY

_T = TypeVar("_T")
_SET_IDS = stat.S_ISUID | stat.S_ISGID
_RUNS_AS_GROUP = stat.S_ISGID | stat.S_IXGRP

Name = tuple[int, bytes]
"""A directory and a name in it."""


class Origin(Protocol):
    """The credentials in the header of a FUSE request."""

    @property
    def uid(self) -> int: ...
    @property
    def gid(self) -> int: ...
    @property
    def pid(self) -> int: ...


class Permissions:
    """Selects the credentials that the client checks for a FUSE request; None skips the check."""

    def __init__(self, files: Files, inodes: Inodes, callers: Callers) -> None:
        self._files = files
        self._inodes = inodes
        self.callers = callers
        self.kernel_strips_group_id = False
        """Whether the kernel clears setgid on a new file whose creator is not in its group."""
        self.kernel_flags_set_ids = True
        """Whether the kernel flags each write and truncation that must clear the set-id bits."""

    def caller(self, origin: Origin) -> Caller | None:
        """Return the credentials for rechecking a FUSE request that the kernel has permitted.

        After a valid kernel check, they are None unless root is squashed.

        The kernel's check is valid if it used current attributes.
        """
        return self.credentials(origin) if self.callers.squash else None

    def credentials(self, origin: Origin) -> Caller | None:
        """Return the user and groups behind a FUSE request, without capabilities; None: root."""
        return self.callers.of(origin.uid, origin.gid, origin.pid)

    def has_capability(self, origin: Origin, capability: Capability) -> bool:
        """Return whether a FUSE request's caller has a capability in the host's user namespace.

        True also where nothing is known of the caller: the kernel's own check has to do then.
        """
        if self.callers.squash:
            return False
        if not origin.uid:
            return True
        thread = read_thread(origin.pid)
        return origin.uid == NO_ID if thread is None else thread.has(capability)

    # --- new inodes

    def creator(self, origin: Origin, mode: int = 0) -> Creator:
        """Return a new inode's owner and its creator's credentials.

        `mode` is that of a new file.
        """
        unchecked = mode & _RUNS_AS_GROUP == _RUNS_AS_GROUP and not self.kernel_strips_group_id
        caller = self.credentials(origin) if unchecked else self.caller(origin)
        if caller is None:
            return {"uid": origin.uid, "gid": origin.gid, "caller": None}
        return {"uid": caller.uid, "gid": caller.gid, "caller": caller}

    async def create_file(
        self, origin: Origin, name: Name, mode: int, flags: int, umask: int
    ) -> tuple[int, Attr]:
        """Create and open a file on behalf of the user who made a FUSE request.

        Works like `Files.create_file`.
        """
        create, creator = self._files.create_file, self.creator(origin, mode)
        if creator["caller"] is None:
            try:
                return await create(*name, mode, flags | os.O_EXCL, umask=umask, **creator)
            except FsError as error:
                if error.errno != errno.EEXIST or flags & os.O_EXCL:
                    raise
            creator["caller"] = self.credentials(origin)
        return await create(*name, mode, flags, umask=umask, **creator)

    # --- changes that only the owner may make

    def is_decided(self, ino: int, mode: int | None) -> bool:
        """Return, without blocking, whether the kernel's permission check used the current owner.

        `mode`: the new mode, if one is set.
        """
        attr = self._files.try_getattr(ino)
        return attr is not None and self._is_current(attr, mode)

    async def as_owner(
        self,
        origin: Origin,
        ino: int,
        change: Callable[[Caller | None], Awaitable[_T]],
        *,
        mode: int | None = None,
        uid: int | None = None,
        gid: int | None = None,
    ) -> _T:
        """Make an inode change reserved for the owner, such as chmod, for a FUSE request's user.

        `change` receives the credentials that must be checked.

        `mode`, `uid` and `gid` are the values that it sets. The change is made in the name of the
        owner that the kernel knew, so the shard refuses it if a chown gets there first.
        """
        if self.callers.squash or not origin.uid:
            return await change(self.caller(origin))
        attr = await self._files.getattr(ino)
        if self._is_current(attr, mode):
            if uid not in {None, attr.uid}:
                return await change(None)  # the kernel has found CAP_CHOWN
            try:
                return await change(Caller(attr.uid, attr.gid, () if gid is None else (gid,)))
            except FsError as error:
                if error.errno not in {errno.EPERM, errno.EACCES} or "protected" in error.detail:
                    raise
        return await change(self.credentials(origin))

    def _is_current(self, attr: Attr, mode: int | None) -> bool:
        # The kernel drops attributes that cross a write, so it may have missed a new owner. That
        # must never be enough to make a program run as that owner.
        grants = bool((mode or 0) & _SET_IDS) and not stat.S_ISDIR(attr.mode)
        return self._inodes.has_owner(attr) and not (grants and attr.ino in self._inodes.reowned)

    def drops_set_ids(self, origin: Origin, ino: int, *, flagged: bool) -> bool:
        """Return whether a write or truncation must clear a file's set-id bits.

        Before Linux 5.11 the kernel clears them itself, but not for O_TRUNC, and not if another
        mount has set them since it last saw the mode.
        """
        if flagged or self.callers.squash:
            return True
        if self.kernel_flags_set_ids or not may_have_privileges(self._files, ino, ids=True):
            return False
        thread = read_thread(origin.pid)
        return bool(origin.uid) if thread is None else not thread.has(Capability.FSETID)

    async def drop_group_id(self, origin: Origin, ino: int) -> None:
        """Clear a setgid file's set-id bits before a user not entitled to setgid modifies it.

        Concerns only files that their group cannot execute: others lose the bit in any case.
        """
        attr = await self._files.getattr(ino)
        marked = attr.mode & _RUNS_AS_GROUP == stat.S_ISGID and not stat.S_ISDIR(attr.mode)
        if marked and not self.keeps_group_id(origin, attr):
            await self._files.setattr(ino, drop_ids=True, caller=Caller(NOBODY, NO_ID))

    def keeps_group_id(self, origin: Origin, attr: Attr) -> bool:
        """Return whether the caller is in an inode's group or has CAP_FSETID."""
        thread = None if self.callers.squash or not origin.uid else read_thread(origin.pid)
        if thread is None:
            return access.keeps_group_id(attr, self.credentials(origin))
        return attr.gid in {thread.gid, *thread.groups} or thread.has(Capability.FSETID, attr)

    # --- removals

    def is_removal_decided(self, *names: Name) -> bool:
        """Return, without blocking, whether the kernel's sticky-bit check used current owners."""
        for parent, name in names:
            if parent in self._inodes.sticky and (ino := self._files.said(parent, name)) != 0:
                attr = None if ino is None else self._files.try_getattr(ino)
                if attr is None or not self._inodes.has_owner(attr):
                    return False
        return True

    async def remover(self, origin: Origin, *names: Name) -> Caller | None:
        """Return the caller's credentials for the sticky-bit check of an unlink or rename."""
        for parent, name in names:
            if parent not in self._inodes.sticky:
                continue
            try:
                attr = await self._files.lookup(parent, name)
            except FsError as error:
                if error.errno != errno.ENOENT:
                    raise
            else:
                if not self._inodes.has_owner(attr):
                    return self.credentials(origin)
        return self.caller(origin)

    # --- extended attributes

    def visible(self, origin: Origin, names: frozenset[bytes]) -> frozenset[bytes]:
        """Return the xattr names that a caller may list; the kernel does not filter them."""
        trusted = {name for name in names if name.startswith(b"trusted.")}
        if not trusted or self.has_capability(origin, Capability.SYS_ADMIN):
            return names
        return names - trusted

    async def change_xattr(
        self,
        origin: Origin,
        ino: int,
        name: bytes,
        change: Callable[[Caller | None], Awaitable[None]],
        *,
        drops_group_id: bool | None = False,
    ) -> None:
        """Change an extended attribute with the permissions of a FUSE request's user.

        `change` receives the credentials that must be checked.

        `drops_group_id`: the kernel says that a new access ACL clears set-group-id; None: this
        kernel does not tell.
        """
        if name not in acl.NAMES:
            await change(self.caller(origin))
            return
        if name == acl.ACCESS and drops_group_id is not False and not self.callers.squash:
            attr = await self._files.getattr(ino)
            if attr.mode & stat.S_ISGID and (
                drops_group_id or not self.keeps_group_id(origin, attr)
            ):
                mode = stat.S_IMODE(attr.mode) & ~stat.S_ISGID
                await self.as_owner(
                    origin,
                    ino,
                    lambda by: self._files.setattr(ino, mode=mode, caller=by),
                    mode=mode,
                )
        await self.as_owner(origin, ino, change)
