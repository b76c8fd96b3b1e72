"""Keeps the promoted site's S3 object versions when `cfs site apply` replaces files.

The old primary has never seen those versions, so their absence there is no deletion. The layout is
that of `cfs.fs.gateway.s3.objects.versions`.
"""

from __future__ import annotations

import re
import stat

import msgspec

from cfs.core.api.meta import Attr
from cfs.core.errors import FsError
from cfs.core.formats import UNREADABLE
from cfs.core.object_names import KEYS, METADATA_XATTR, NONCURRENT, encode_hidden, part_of
from cfs.fs.client.names import RENAME_NOREPLACE
from cfs.fs.root.sites import copying
from cfs.fs.root.sites.differences import (
    ANNEX_PART,
    Change,
    Tree,
    is_directory,
    name_of,
    parent_of,
    spelled,
)
from cfs.fs.root.sites.install import REFUSALS
from cfs.net.log import LOG

_ID = re.compile(r"[0-9A-Za-z]{1,255}")


class _Metadata(msgspec.Struct):
    id: str = ""


def is_history(path: bytes) -> bool:
    """Return whether a path is a directory of noncurrent versions, or such a version."""
    return b"/%b/%b/" % (ANNEX_PART, NONCURRENT) in path + b"/"


async def keep_replaced(change: Change, *, base: Tree, source: Tree, live: Tree) -> None:
    """Store the object that an installed change has replaced or removed as a noncurrent version.

    Nothing happens unless it has a version id, and its directory still exists. If the copy is
    refused, as by a quota, the version stays in the snapshot `base` alone.
    """
    place, files = _place(change.path), live.files
    if place is None or not files.annexes.available:
        return
    version = await _version(base, change.old)
    if change.old is None or not version or version == await _version(source, change.new):
        return
    home, names = place
    directory = await live.find(home)
    if directory is None or not is_directory(directory):
        return
    if await live.find(b"/".join([home, ANNEX_PART, NONCURRENT, *names, version])) is not None:
        return
    temporary = copying.temporary_name(change.path)
    annex = await live.child(directory, ANNEX_PART) or await files.annexes.make(directory.ino)
    try:
        parent = annex.ino
        for name in (NONCURRENT, *names):
            parent = await copying.directory(files, parent, name)
        await copying.remove(files, annex.ino, temporary)
        await copying.Cloner(base).clone(change.path, change.old, annex.ino, temporary)
        await files.rename(annex.ino, temporary, parent, version, RENAME_NOREPLACE)
    except FsError as error:
        if error.errno not in REFUSALS:
            raise
        LOG.warning("failback_version_not_kept", path=spelled(change.path), error=str(error))
        await copying.remove(files, annex.ino, temporary)


def _place(path: bytes) -> tuple[bytes, list[bytes]] | None:
    """Return the directory whose annex has an object's versions, and the names of its key there."""
    home, is_hidden, rest = path.partition(b"/" + ANNEX_PART)
    if not is_hidden:
        return parent_of(path), encode_hidden(part_of(name_of(path)))
    area, _, key = rest[1:].partition(b"/")
    return (home, key.split(b"/")) if area == KEYS else None


async def _version(tree: Tree, file: Attr | None) -> bytes:
    """Return the version id that a file was stored with; empty if it has none."""
    if file is None or not stat.S_ISREG(file.mode):
        return b""
    value = (await tree.permissions(file)).xattrs.get(METADATA_XATTR, b"{}")
    try:
        version = msgspec.json.decode(value, type=_Metadata).id
    except UNREADABLE:
        return b""
    return version.encode() if _ID.fullmatch(version) else b""
