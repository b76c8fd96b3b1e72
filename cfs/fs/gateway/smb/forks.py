"""Moves the resource forks that were stored before feature level 7 to where `fruit` reads them.

Without that Samba module, a Mac's fork was a stream in an extended attribute, and so below 64 KiB.
With it, the fork of `NAME` is in the AppleDouble file `._NAME` (RFC 1740), big-endian:

    0   4   magic number
    4   4   version 2
    8   16  filler
    24  2   number of entries, 2
    26  24  id, offset and length of the Finder information, then of the fork
    50  32  Finder information, unused: it stays in its own stream
    82      the fork

A fork is converted when Samba first looks for that file, which also covers files that come back
from a snapshot or a backup. The attribute is removed only when the file is durable.
"""

from __future__ import annotations

import errno
import os
import stat
from contextlib import suppress
from struct import Struct

from cfs.core.api.meta import Attr
from cfs.core.errors import FsError
from cfs.core.meta import acl
from cfs.core.meta.entries import DOTS
from cfs.fs.client.files import Files
from cfs.fs.client.numbers import SNAPSHOT_BIT
from cfs.fs.gateway.fuse.kernel.adapter import Table, result_of
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.replies import HandlerResult
from cfs.net.log import LOG

STREAM = b"user.DosStream.AFP_Resource:$DATA"
"""The attribute in which `streams_xattr` keeps the fork, followed by one zero byte."""
_PREFIX = b"._"
_HEADER = Struct(">II16sH6I32x")
_FORK_ENTRY = Struct(">38x3I")
_MAGIC, _VERSION, _FINDER_INFO, _FORK = 0x00051607, 0x00020000, 9, 2
_BLANK = b"This resource fork intentionally left blank"
"""The text in the placeholder fork of an AppleDouble file that holds only attributes."""
_EXISTING_BYTES_MAX = 1 << 20


def converting(table: Table, files: Files) -> Table:
    """Wrap a dispatch table so that the lookup of `._NAME` converts an old fork of `NAME`."""
    lookup = table[Opcode.LOOKUP]

    def handle(request: Request) -> HandlerResult:
        name = request.names[0]
        if name.startswith(_PREFIX) and name[2:] and name[2:] not in DOTS:
            return convert_first(request)
        return lookup(request)

    async def convert_first(request: Request) -> bytes:
        if request.node < SNAPSHOT_BIT and not files.client.router.is_secondary():
            try:
                await _convert(files, request.node, request.names[0])
            except FsError as error:  # the file must stay usable without its fork
                if error.errno != errno.ENOENT:
                    LOG.warning("resource_fork_not_converted", ino=request.node, error=str(error))
        return await result_of(lookup(request))

    return {**table, Opcode.LOOKUP: handle}


def with_fork(existing: bytes, fork: bytes) -> bytes | None:
    """Return an AppleDouble file with a fork, or None if `existing` has no room for it."""
    if not existing:
        entries = _FINDER_INFO, 50, 32, _FORK, _HEADER.size, len(fork)
        return _HEADER.pack(_MAGIC, _VERSION, b"Netatalk".ljust(16), 2, *entries) + fork
    if len(existing) < _HEADER.size:
        return None
    magic, _, _, count, *_ = _HEADER.unpack_from(existing)
    kind, offset, length = _FORK_ENTRY.unpack_from(existing)
    old = existing[offset:]
    if (magic, count, kind, offset + length) != (_MAGIC, 2, _FORK, len(existing)):
        return None
    if offset < _HEADER.size or (old not in {b"", fork} and not old.startswith(_BLANK, 16)):
        return None
    return existing[:46] + len(fork).to_bytes(4, "big") + existing[50:offset] + fork


async def _convert(files: Files, parent: int, name: bytes) -> None:
    owner = await files.lookup(parent, name[len(_PREFIX) :])
    if not stat.S_ISREG(owner.mode):
        return
    fork = (await files.attributes.find_xattr(owner.ino, STREAM) or b"")[:-1]
    if not fork:
        return
    old, existing = await _read(files, parent, name)
    if old is not None and (old.uid != owner.uid or not stat.S_ISREG(old.mode)):
        return  # another user's file is not replaced
    contents = with_fork(existing, fork)
    if contents is None:
        return
    if contents != existing:
        await _store(files, parent, name, contents, owner, replaces=old)
    if owner.nlink == 1:  # the file's other names need their own copy
        with suppress(FsError):
            await files.removexattr(owner.ino, STREAM)


async def _read(files: Files, parent: int, name: bytes) -> tuple[Attr | None, bytes]:
    try:
        attr = await files.lookup(parent, name)
    except FsError as error:
        if error.errno != errno.ENOENT:
            raise
        return None, b""
    if not stat.S_ISREG(attr.mode):
        return attr, b""
    fh = await files.open(attr.ino, os.O_RDONLY)
    try:
        return attr, await files.read(fh, 0, _EXISTING_BYTES_MAX)
    finally:
        await files.release(fh)


async def _store(
    files: Files, parent: int, name: bytes, contents: bytes, like: Attr, *, replaces: Attr | None
) -> None:
    """Create a file atomically, with the owner and permissions of `like`."""
    fh, attr = await files.create_unnamed(parent, 0o600, os.O_RDWR, uid=like.uid, gid=like.gid)
    try:
        await files.write(fh, 0, contents)
        await files.setattr(attr.ino, gid=like.gid)  # the directory may have imposed its own
        await files.setxattr(attr.ino, acl.ACCESS, acl.to_xattr(acl.of_mode(like.mode, like.acl)))
        await files.fsync(fh)
        if replaces is None:
            await files.link(attr.ino, parent, name)
        else:
            draft = b".fork-%d" % attr.ino
            await files.link(attr.ino, parent, draft)
            try:
                await files.rename(parent, draft, parent, name, replaces=replaces.ino)
            except FsError:
                await files.unlink(parent, draft)
                raise
    finally:
        await files.release(fh)
