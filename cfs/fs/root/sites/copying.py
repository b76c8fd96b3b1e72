"""Creates exact copies of directory entries for failback: bytes, holes, owners, ACLs and times."""

from __future__ import annotations

import errno
import hashlib
import os
import stat
from collections.abc import Awaitable, Callable
from typing import TypeVar

import msgspec

from cfs.core.api.meta import Attr
from cfs.core.api.protection import Protection
from cfs.core.errors import Corrupt, FsError
from cfs.core.formats import UNREADABLE
from cfs.core.meta.entries import RESERVED
from cfs.fs.client.entry_copier import EntryCopier, carry_etag
from cfs.fs.client.files import Files
from cfs.fs.root.sites.differences import (
    ANNEX_PART,
    Permissions,
    SpendBytes,
    Tree,
    data_ranges,
    is_directory,
    name_of,
    opened,
    parent_of,
    real_name,
)

TEMPORARY = b".cfs-merge-"
"""The name prefix of the temporary files and directories that a failback creates."""

RECORD_BYTES_MAX = 256 << 20
_T = TypeVar("_T")
Reuse = Callable[[bytes, Attr], Awaitable[int]]
"""A function that finds an existing inode to hard-link instead of copying a file, or 0.

It takes the path and its file, and returns a live inode.
"""


def temporary_name(name: bytes) -> bytes:
    """Return the temporary name under which failback builds a file or directory.

    It is the same in every attempt, and never too long.
    """
    return TEMPORARY + hashlib.blake2b(name, digest_size=8).hexdigest().encode()


async def create_like(files: Files, wanted: Attr, parent: int, name: bytes) -> int:
    """Create an empty inode with an original's type and owner, inaccessible to other users.

    `finish` sets its final permissions.
    """
    if name == ANNEX_PART:
        return (await files.annexes.make(parent)).ino
    mode = stat.S_IFMT(wanted.mode) | (0o777 if wanted.target else 0o700)
    created, _ = await files.create(
        parent, name, mode, uid=wanted.uid, gid=wanted.gid, rdev=wanted.rdev, target=wanted.target
    )
    return created.ino


async def transfer(source: Files, wanted: Attr, target: Files, ino: int, pace: SpendBytes) -> None:
    """Copy the data of a regular file from another cluster, leaving its holes."""
    async with opened(source, wanted.ino) as reader, opened(target, ino, os.O_WRONLY) as writer:
        async for offset, length in data_ranges(source, reader, wanted.size):
            await pace(length)
            await target.write(writer, offset, await source.read(reader, offset, length))
        await target.flush(writer)  # reports a quota that was exceeded
    if (await target.getattr(ino)).size != wanted.size:
        await target.setattr(ino, size=wanted.size)


async def finish(source: Tree, wanted: Attr, target: Files, ino: int) -> None:
    """Set a copy's permissions and times to those of its original."""
    await set_permissions(target, ino, await permissions_for(source, wanted, target, ino))
    await target.setattr(ino, atime_ns=wanted.atime_ns, mtime_ns=wanted.mtime_ns)


async def permissions_for(source: Tree, wanted: Attr, target: Files, ino: int) -> Permissions:
    """Return a file's permissions and xattrs for its copy, keeping the S3 ETag valid."""
    permissions = await source.permissions(wanted)
    await carry_etag(target, permissions.xattrs, wanted, ino)
    return permissions


async def set_permissions(files: Files, ino: int, wanted: Permissions) -> None:
    """Make the permissions of an inode exactly `wanted`, dropping any ACL that it inherited."""
    attr = await files.getattr(ino)
    if (attr.uid, attr.gid) != (wanted.uid, wanted.gid):  # first: it clears set-id bits
        attr = await files.setattr(ino, uid=wanted.uid, gid=wanted.gid)
    present = (await Tree(files).permissions(attr)).xattrs
    await replace_xattrs(files, ino, present, wanted.xattrs)
    if not attr.target and stat.S_IMODE((await files.getattr(ino)).mode) != wanted.mode:
        await files.setattr(ino, mode=wanted.mode)


async def replace_xattrs(
    files: Files, ino: int, present: dict[bytes, bytes], wanted: dict[bytes, bytes]
) -> None:
    """Change the extended attributes of an inode from `present` to `wanted`."""
    for name in sorted(present.keys() - wanted.keys()):
        await files.removexattr(ino, name)
    for name, value in wanted.items():
        if present.get(name) != value:
            await files.setxattr(ino, name, value)


async def protect(files: Files, ino: int, wanted: Protection) -> None:
    """Apply an original's chattr flags, retention period and legal hold to its copy.

    Copies get none automatically: a protected copy could be neither moved nor discarded.
    """
    retention, now = files.retention, await files.retention.get(ino)
    if wanted.anchored:
        await retention.anchor(ino, ino)
    if wanted.retention not in (None, now.retention) or wanted.legal_hold > now.legal_hold:
        await retention.set(ino, retention=wanted.retention, legal_hold=wanted.legal_hold or None)
    if wanted.flagged:
        await retention.set_flags(
            ino, immutable=wanted.immutable or None, append_only=wanted.append_only or None
        )


class Cloner:
    """Clones files and directories within one cluster, sharing data and preserving hard links."""

    def __init__(self, source: Tree, reuse: Reuse | None = None) -> None:
        self._source = source
        self._files = source.files
        self._reuse = reuse
        self._copies: dict[int, int] = {}

    async def clone(self, path: bytes, top: Attr, parent: int, name: bytes) -> None:
        """Clone the file or directory tree at `path` of the source to a new name."""
        created: dict[bytes, tuple[Attr, int]] = {}
        async for below, attr in self._source.walk(top, path):
            destination = (
                (parent, name) if below == path else (created[parent_of(below)][1], name_of(below))
            )
            if is_directory(attr):
                created[below] = attr, await create_like(self._files, attr, *destination)
            else:
                await self._file(below, attr, *destination)
        for attr, ino in reversed(created.values()):
            await finish(self._source, attr, self._files, ino)

    async def _file(self, path: bytes, attr: Attr, parent: int, name: bytes) -> None:
        files = self._files
        existing = self._copies.get(attr.ino) or (self._reuse and await self._reuse(path, attr))
        if existing:
            try:
                await files.link(existing, parent, name)
            except FsError as error:
                if error.errno != errno.EXDEV:  # no link crosses the boundary of a quota
                    raise
            else:
                return
        ino = await create_like(files, attr, parent, name)
        if stat.S_ISREG(attr.mode) and attr.size:
            await EntryCopier(files, None).contents(attr, await files.getattr(ino))
        await finish(self._source, attr, files, ino)
        if attr.nlink > 1:
            self._copies[attr.ino] = ino


async def remove(files: Files, parent: int, name: bytes) -> None:
    """Remove a directory entry and everything below it, if it exists."""
    entries, name = EntryCopier(files, None), real_name(name)
    if name not in RESERVED:
        await entries.remove(parent, name, await entries.find(parent, name))


async def directory(files: Files, parent: int, name: bytes, mode: int = 0o700) -> int:
    """Return a root-owned directory, creating it without an inherited ACL if missing."""
    existing = await EntryCopier(files, None).find(parent, name)
    if existing is not None:
        return existing.ino
    partial = temporary_name(name)
    await remove(files, parent, partial)
    created = await files.mkdir(parent, partial, 0o700)
    await set_permissions(files, created.ino, Permissions(mode, 0, 0, {}))
    await files.rename(parent, partial, parent, name)
    return created.ino


async def write_record(files: Files, parent: int, name: bytes, data: bytes) -> None:
    """Atomically create or replace a small file that only root can read."""
    partial = temporary_name(name)
    handle, _ = await files.create_file(parent, partial, 0o600, os.O_WRONLY | os.O_TRUNC)
    try:
        await files.write(handle, 0, data)
        await files.flush(handle)
    finally:
        await files.release(handle)
    await files.rename(parent, partial, parent, name)


async def read_list(files: Files, attr: Attr, kind: type[_T]) -> list[_T]:
    """Read a list that `write_record` has stored as msgpack.

    In a volume, where tenants can replace the file, anything else counts as an empty list.
    """
    if attr.volume and not (stat.S_ISREG(attr.mode) and attr.size <= RECORD_BYTES_MAX):
        return []
    try:
        async with opened(files, attr.ino) as handle:
            data = bytes(await files.read(handle, 0, attr.size))
        return [msgspec.convert(item, kind) for item in msgspec.msgpack.decode(data, type=list)]
    except (Corrupt, *UNREADABLE):
        if not attr.volume:
            raise
        return []
