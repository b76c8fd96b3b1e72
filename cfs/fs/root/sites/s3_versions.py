"""Keeps the promoted site's S3 object versions when `cfs site apply` replaces files.

The old primary has never seen those versions, so their absence there is no deletion. The layout is
that of `cfs.fs.gateway.s3.objects.versions`.
"""

from __future__ import annotations

import re
import stat
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import msgspec

from cfs.core.api.meta import Attr
from cfs.core.errors import FsError
from cfs.core.formats import UNREADABLE
from cfs.core.object_names import (
    ID_TIME_MAX,
    KEYS,
    METADATA_XATTR,
    NONCURRENT,
    encode_hidden,
    newest_first,
    part_of,
)
from cfs.fs.client.files import Files
from cfs.fs.client.names import RENAME_NOREPLACE
from cfs.fs.root.sites import copying
from cfs.fs.root.sites.differences import (
    ANNEX_PART,
    Change,
    Tree,
    is_directory,
    lineage,
    name_of,
    parent_of,
    spelled,
)
from cfs.fs.root.sites.install import REFUSALS
from cfs.net.log import LOG

_ID = re.compile(r"[0-9A-Za-z]{1,255}")
_POSITION = re.compile(rb"[0-9a-f]{16}")
_EMPTY = "d41d8cd98f00b204e9800998ecf8427e"
"""The ETag of a delete marker."""


class _Metadata(msgspec.Struct):
    id: str = ""
    deleted: bool = False
    etag: str = ""
    version: int = 0


def is_history(path: bytes) -> bool:
    """Return whether a path is a directory of noncurrent versions, or such a version."""
    return b"/%b/%b/" % (ANNEX_PART, NONCURRENT) in path + b"/"


async def without_lost_history(changes: Sequence[Change], promoted: Tree) -> list[Change]:
    """Drop the removals that would delete versions, for an old primary that has gone back.

    It may never have seen those versions. A directory that holds any stays, so its objects are
    removed one by one, each into its history.
    """
    removed = {change.path for change in changes if change.new is None}
    spared = {path for path in removed if is_history(path)}
    for path in sorted(removed):
        top = None if parent_of(path) in removed else await promoted.find(path)
        if top is not None and is_directory(top):
            async for below, attr in promoted.walk(top, path):
                if is_history(below) or await _version(promoted, attr):
                    spared.update(lineage(parent_of(below)))
    return [change for change in changes if change.new or change.path not in spared]


async def keep_replaced(change: Change, *, base: Tree, source: Tree, live: Tree) -> None:
    """Store the object that an installed change has replaced or removed as a noncurrent version.

    It is kept only if it has a version id, and its directory still exists. If the copy is refused,
    as by a quota, the version stays in the snapshot `base` alone. The history of a removed object
    then ends with a delete marker: the old primary's may be older than this site's versions.
    """
    place, old = _place(change.path), change.old
    if place is None or old is None or not _is_file(old) or not live.files.annexes.available:
        return
    home, names = place
    directory = await live.find(home)
    if directory is None or not is_directory(directory):
        return
    store = partial(_store, live, directory, names, change.path)
    history = b"/".join([home, ANNEX_PART, NONCURRENT, *names])
    version = await _version(base, old)
    is_replaced = version and version != await _version(source, change.new)
    if is_replaced and await live.find(history + b"/" + version) is None:
        await store(version, partial(copying.Cloner(base).clone, change.path, old))
    if not _is_file(change.new) and (marker := await _missing_marker(live, history)):
        await store(marker, partial(_create_marker, live.files, old, marker))


async def _store(
    live: Tree,
    directory: Attr,
    names: Sequence[bytes],
    path: bytes,
    version: bytes,
    create: Callable[[int, bytes], Awaitable[None]],
) -> None:
    """Add a version atomically. `create` makes its file, given a directory and a name."""
    files, temporary = live.files, copying.temporary_name(path)
    annex = await live.child(directory, ANNEX_PART) or await files.annexes.make(directory.ino)
    try:
        parent = annex.ino
        for name in (NONCURRENT, *names):
            parent = await copying.directory(files, parent, name)
        await copying.remove(files, annex.ino, temporary)
        await create(annex.ino, temporary)
        await files.rename(annex.ino, temporary, parent, version, RENAME_NOREPLACE)
    except FsError as error:
        if error.errno not in REFUSALS:
            raise
        LOG.warning("failback_version_not_kept", path=spelled(path), error=str(error))
        await copying.remove(files, annex.ino, temporary)


async def _missing_marker(live: Tree, history: bytes) -> bytes:
    """Return an id that sorts before all of a key's versions, unless the newest is a marker."""
    kept = await live.entries(await live.find(history), history)
    newest = min(filter(_POSITION.match, kept), default=None)
    if newest is None or (await _metadata(live, kept[newest])).deleted:
        return b""
    time_ns = ID_TIME_MAX - int(newest[:16], 16)
    return newest_first(min(time_ns + 1, ID_TIME_MAX)).encode() + b"0" * 8


async def _create_marker(
    files: Files, deleted: Attr, version: bytes, parent: int, name: bytes
) -> None:
    ino = await copying.create_like(files, deleted, parent, name)
    attr = await files.setattr(ino, mode=deleted.mode & 0o666)
    marker = _Metadata(id=version.decode(), deleted=True, etag=_EMPTY, version=attr.data_version)
    await files.setxattr(ino, METADATA_XATTR, msgspec.json.encode(marker))


def _is_file(attr: Attr | None) -> bool:
    return attr is not None and stat.S_ISREG(attr.mode)


def _place(path: bytes) -> tuple[bytes, list[bytes]] | None:
    """Return the directory whose annex has an object's versions, and the names of its key there."""
    home, is_hidden, rest = path.partition(b"/" + ANNEX_PART)
    if not is_hidden:
        return parent_of(path), encode_hidden(part_of(name_of(path)))
    area, _, key = rest[1:].partition(b"/")
    return (home, key.split(b"/")) if area == KEYS else None


async def _version(tree: Tree, file: Attr | None) -> bytes:
    """Return the version id that a file was stored with; empty if it has none."""
    version = (await _metadata(tree, file)).id
    return version.encode() if _ID.fullmatch(version) else b""


async def _metadata(tree: Tree, file: Attr | None) -> _Metadata:
    if file is None or not _is_file(file):
        return _Metadata()
    value = (await tree.permissions(file)).xattrs.get(METADATA_XATTR, b"{}")
    try:
        return msgspec.json.decode(value, type=_Metadata)
    except UNREADABLE:
        return _Metadata()
