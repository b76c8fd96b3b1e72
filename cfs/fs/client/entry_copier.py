"""Looks up, copies and removes files with a user's credentials, for clone and restore jobs.

Changes that need root are attempted, and skipped if refused, so other users own their copies.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager

from msgspec.structs import replace

from cfs.core.api.annex import ANNEX
from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError
from cfs.core.meta import acl
from cfs.fs.client import bucket_settings
from cfs.fs.client.annexes import S3_METADATA_XATTR, rebind_etag
from cfs.fs.client.files import Files
from cfs.fs.client.listing import Listed
from cfs.fs.client.numbers import SNAPSHOT_BIT, identity, live_ino
from cfs.fs.client.ranges import KEEP_SIZE, PUNCH_HOLE

PAGE = 256
_IGNORED_ERRNOS = frozenset({errno.EPERM, errno.EOPNOTSUPP, errno.EACCES})


def untouched(attr: Attr, other: Attr) -> bool:
    """Return whether two sets of attributes show the same inode with no change in between."""
    return identity(attr.ino) == identity(other.ino) and (
        attr.ctime_ns,
        attr.mtime_ns,
        attr.size,
        attr.nlink,
    ) == (other.ctime_ns, other.mtime_ns, other.size, other.nlink)


def flagged(attr: Attr) -> bool:
    """Return whether an inode is immutable or append-only."""
    return attr.protection is not None and attr.protection.flagged


def alike(wanted: Attr, existing: Attr) -> bool:
    """Return whether two inodes have equal attributes and, judging by those, equal data."""
    if stat.S_ISREG(wanted.mode) and identity(wanted.ino) == identity(existing.ino):
        return _state(wanted) == _state(existing)
    return _state(wanted)[:-1] == _state(existing)[:-1]


def contents_of(attr: Attr) -> tuple[object, ...]:
    """Return the attributes that a file's copy shares with it until either is written to."""
    return stat.S_IFMT(attr.mode), attr.size, attr.mtime_ns, attr.target, attr.rdev


async def carry_etag(files: Files, xattrs: dict[bytes, bytes], original: Attr, copy: int) -> None:
    """Update an original's `xattrs` so that their S3 ETag is valid for its completed copy."""
    if (metadata := xattrs.get(S3_METADATA_XATTR)) is not None:
        await files.client.commit(copy)
        xattrs[S3_METADATA_XATTR] = rebind_etag(metadata, original, await files.getattr(copy))


def _rights(attr: Attr) -> tuple[object, ...]:
    return attr.mode, attr.uid, attr.gid, attr.acl


def _state(attr: Attr) -> tuple[object, ...]:
    return *_rights(attr), attr.size, attr.mtime_ns, attr.data_version


class EntryCopier:
    """Copies and removes files and directories with one user's credentials."""

    def __init__(self, files: Files, caller: Caller | None) -> None:
        self._files = files
        self._caller = caller

    async def contents(self, wanted: Attr, target: Attr) -> None:
        """Copy a file's data and holes into another file, by reference.

        The size is set first, so a quota refuses the change before any byte is overwritten.
        """
        files, offset = self._files, 0
        writer = None if self.owns(target) else self._caller  # an owner could change the mode
        async with (
            self.opened(wanted.ino, os.O_RDONLY, self._caller) as from_,
            self.opened(target.ino, os.O_WRONLY, writer) as to,
        ):
            if target.size != wanted.size:
                await files.setattr(target.ino, size=wanted.size, caller=writer)
            if target.nlink and target.mode & 0o077 and _rights(target) != _rights(wanted):
                await files.setattr(target.ino, mode=0o600, caller=self._caller)
            while offset < wanted.size:
                length = wanted.size - offset
                count = await files.copy_file_range(from_, offset, to, offset, length)
                if not count:
                    break
                offset += count
            if (await files.getattr(target.ino)).allocated > wanted.allocated:
                await self._punch_holes(from_, to, wanted.size)

    @asynccontextmanager
    async def opened(self, ino: int, flags: int, caller: Caller | None) -> AsyncIterator[int]:
        """Open a file for the duration of a `with` block."""
        handle = await self._files.open(ino, flags, caller=caller)
        try:
            yield handle
        finally:
            await self._files.release(handle)

    async def _punch_holes(self, from_: int, to: int, size: int) -> None:
        """Recreate a sparse file's holes in its copy.

        This is needed because short ranges are copied as bytes.
        """
        data = 0
        while (hole := await self._seek(from_, data, os.SEEK_HOLE, size)) < size:
            data = await self._seek(from_, hole, os.SEEK_DATA, size)
            if data > hole:
                await self._files.fallocate(to, PUNCH_HOLE | KEEP_SIZE, hole, data - hole)

    async def _seek(self, handle: int, offset: int, whence: int, size: int) -> int:
        try:
            return await self._files.lseek(handle, offset, whence)
        except FsError as error:
            if error.errno != errno.ENXIO:
                raise
            return size

    def owns(self, attr: Attr) -> bool:
        """Return whether the caller is root or the owner of an inode."""
        return self._caller is None or self._caller.is_root or self._caller.uid == attr.uid

    async def attributes(self, wanted: Attr, ino: int) -> None:
        """Copy the owner, extended attributes, ACLs, mode and times to another inode.

        The order matters: changing the owner clears the set-id bits, and the mode's group bits act
        as a mask only once the ACL is set. A directory's S3 settings stay as they are.
        """
        files, caller = self._files, self._caller
        existing = await files.getattr(ino)
        keeps_acl = stat.S_ISDIR(wanted.mode) and await self._keeps_s3_acl(wanted.ino, ino)
        if keeps_acl:
            wanted = replace(wanted, mode=existing.mode, uid=existing.uid, gid=existing.gid)
        if existing.uid != wanted.uid:
            await self._try(files.setattr(ino, uid=wanted.uid, caller=caller))
        if existing.gid != wanted.gid:
            await self._try(files.setattr(ino, gid=wanted.gid, caller=caller))
        await self._copy_xattrs(wanted, ino, keeps_acl=keeps_acl)
        existing = await files.getattr(ino)
        mode = wanted.mode
        if existing.uid != wanted.uid:  # it would run with the rights of the caller
            mode &= ~stat.S_ISUID
        if existing.gid != wanted.gid:
            mode &= ~stat.S_ISGID
        if self.owns(existing) or (existing.mode, existing.mtime_ns) != (mode, wanted.mtime_ns):
            await files.setattr(
                ino,
                mode=None if stat.S_ISLNK(mode) else stat.S_IMODE(mode),
                atime_ns=wanted.atime_ns,
                mtime_ns=wanted.mtime_ns,
                caller=caller,
            )

    async def _copy_xattrs(self, wanted: Attr, ino: int, *, keeps_acl: bool) -> None:
        files, caller = self._files, self._caller
        before, after = await self.xattrs(wanted.ino), await self.xattrs(ino)
        if stat.S_ISDIR(wanted.mode):
            before, after = bucket_settings.without(before), bucket_settings.without(after)
        if keeps_acl:
            before.pop(acl.ACCESS, None)
            after.pop(acl.ACCESS, None)
        await carry_etag(files, before, wanted, ino)
        for name in after.keys() - before.keys():
            await self._try(files.removexattr(ino, name, caller=caller))
        for name in sorted(before, key=lambda name: name == acl.ACCESS):
            if after.get(name) != before[name]:
                await self._try(files.setxattr(ino, name, before[name], caller=caller))

    async def _keeps_s3_acl(self, source: int, target: int) -> bool:
        """Return whether a directory's permissions must stay because S3 manages them.

        That is so if its S3 ACL was replaced, or is a public one that `chmod` may have closed.
        """
        record = await self._files.find_xattr(target, bucket_settings.ACL)
        if record is None:
            return False
        if record != await self._files.find_xattr(source, bucket_settings.ACL):
            return True
        return identity(source) == identity(target) and bucket_settings.is_public(record)

    async def settings(self, directory: int) -> dict[bytes, bytes]:
        """Return a directory's S3 bucket settings, for any caller."""
        files = self._files
        names = sorted(await files.listxattr(directory))
        return {
            name: await files.getxattr(directory, name)
            for name in names
            if name.startswith(bucket_settings.PREFIX)
        }

    async def flags(self, wanted: Attr, ino: int) -> None:
        """Copy the immutable and append-only flags to an inode; no flag is ever cleared."""
        if wanted.protection is not None and wanted.protection.flagged:
            await self._try(
                self._files.retention.set_flags(
                    ino,
                    immutable=wanted.protection.immutable or None,
                    append_only=wanted.protection.append_only or None,
                    caller=self._caller,
                )
            )

    @asynccontextmanager
    async def naming(self, directory: int, name: bytes = b"") -> AsyncIterator[None]:
        """Add the file's path to any write-protection error raised inside a `with` block."""
        try:
            yield
        except FsError as error:
            if not error.detail.get("protected"):
                raise
            path = (await self._files.path_of(directory)).rstrip(b"/") + b"/" + name
            raise FsError(error.errno, f"{path.decode(errors='replace')}: {error}") from error

    async def xattrs(self, ino: int) -> dict[bytes, bytes]:
        """Return the extended attributes that the caller may see, ACLs included."""
        files, caller = self._files, self._caller
        names = await files.listxattr(ino, caller=caller)
        return {name: await files.getxattr(ino, name, caller=caller) for name in sorted(names)}

    async def original(self, wanted: Attr) -> Attr | None:
        """Return a snapshot file's current inode if at most its hard links have changed since."""
        if wanted.ino < SNAPSHOT_BIT:
            return None
        now = await self.attr(live_ino(wanted.ino, self._files.client.router.site()))
        if now is None or not now.nlink or not self.owns(now) or _state(now) != _state(wanted):
            return None
        return now if await self.xattrs(now.ino) == await self.xattrs(wanted.ino) else None

    async def _try(self, change: Awaitable[object]) -> None:
        """Attempt an inode change that needs root, ignoring a refusal for an ordinary user."""
        try:
            await change
        except FsError as error:
            if self._caller is None or error.errno not in _IGNORED_ERRNOS:
                raise

    async def page(self, directory: int, cookie: int) -> list[Listed]:
        """List the next entries of a directory; empty at its end."""
        handle = await self._files.opendir(directory, caller=self._caller)
        try:
            return await self._files.readdir(handle, cookie, PAGE)
        finally:
            await self._files.releasedir(handle)

    async def find(self, parent: int, name: bytes) -> Attr | None:
        """Look up a name; return None if it does not exist."""
        try:
            return await self._files.lookup(parent, name, caller=self._caller)
        except FsError as error:
            if error.errno != errno.ENOENT:
                raise
            return None

    async def attr(self, ino: int) -> Attr | None:
        """Return an inode's attributes, or None if it does not exist."""
        try:
            return await self._files.getattr(ino)
        except FsError as error:
            if error.errno != errno.ENOENT:
                raise
            return None

    async def entry_attr(self, listed: Listed) -> Attr | None:
        """Return a listed directory entry's attributes, or None if it no longer exists."""
        return listed.attr or await self.attr(listed.ino)

    async def name_in(self, directory: int, ino: int) -> bytes | None:
        """Return the name of an inode in a directory."""
        cookie = 0
        while page := await self.page(directory, cookie):
            cookie = page[-1].cookie
            for listed in page:
                if listed.ino == ino:
                    return listed.name
        return None

    async def remove(self, parent: int, name: bytes, attr: Attr | None) -> int:
        """Remove a directory entry recursively; return the number of entries removed."""
        removed = 0
        if attr is None:
            return removed
        stack = [(parent, name, attr.ino if stat.S_ISDIR(attr.mode) else 0)]
        while stack:
            parent, name, directory = stack[-1]
            page = await self.page(directory, 0) if directory else []
            if len(page) == 1 and page[0].name == ANNEX:
                await self._files.annexes.remove(directory, self._caller)
            if page := [listed for listed in page if listed.name != ANNEX]:
                stack += [(directory, x.name, x.ino * (x.kind == stat.S_IFDIR)) for x in page]
                continue
            stack.pop()
            change = self._files.rmdir if directory else self._files.unlink
            try:
                async with self.naming(parent, name):
                    await change(parent, name, caller=self._caller)
            except FsError as error:
                if error.errno != errno.ENOENT:
                    raise
            else:
                removed += 1
        return removed
