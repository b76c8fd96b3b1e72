"""Fetches the attributes and one xattr of many files at once, for S3 object listings.

This avoids one round trip per file. Cached files are not requested. Files that the shard omits from
the batch reply are fetched individually. No leases are taken, because few listed files are used.
"""

from __future__ import annotations

import errno
from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from cfs.core.api.layout import Layouts, LayoutsReply
from cfs.core.api.meta import Attr
from cfs.core.api.methods import META_LAYOUTS
from cfs.core.errors import suppress_errno
from cfs.core.ids import Ino, shard_of
from cfs.fs.client.files import Files
from cfs.fs.client.numbers import SNAPSHOT_BIT
from cfs.net.tasks import run_all

FILES_MAX = 256
"""Maximum number of files in one request."""
CONCURRENCY = 64


class FileDescription(NamedTuple):
    """A file's attributes and the value of one extended attribute."""

    attr: Attr
    value: bytes | None
    """The xattr's value, or None if the file does not have it."""


async def describe(files: Files, inos: Iterable[int], name: bytes) -> dict[int, FileDescription]:
    """Return the attributes and the xattr `name` of each file; deleted files are omitted."""
    results: dict[int, FileDescription] = {}
    by_shard: defaultdict[int, list[int]] = defaultdict(list)
    singles: list[int] = []
    for ino in inos:
        if (cached := _cached(files, ino, name)) is not None:
            results[ino] = cached
        elif ino >= SNAPSHOT_BIT or _has_local_changes(files, ino):
            singles.append(ino)
        else:
            by_shard[shard_of(Ino(ino))].append(ino)

    async def fetch_batch(request: tuple[int, list[int]]) -> None:
        shard, wanted = request
        batch = await _fetch(files, shard, wanted, name)
        results.update(batch)
        singles.extend(ino for ino in wanted if ino not in batch)

    async def fetch_single(ino: int) -> None:
        with suppress_errno(errno.ENOENT):
            attr = await files.getattr(ino)
            results[ino] = FileDescription(attr, await files.find_xattr(ino, name))

    requests = [
        (shard, wanted[at : at + FILES_MAX])
        for shard, wanted in by_shard.items()
        for at in range(0, len(wanted), FILES_MAX)
    ]
    await run_all(fetch_batch, requests, at_once=CONCURRENCY)
    await run_all(fetch_single, singles, at_once=CONCURRENCY)
    return results


def _cached(files: Files, ino: int, name: bytes) -> FileDescription | None:
    inode = files.client.inodes.get(ino)
    if inode is None or inode.xattr_names is None or (attr := files.try_getattr(ino)) is None:
        return None
    is_known = name in inode.xattrs or name not in inode.xattr_names
    return FileDescription(attr, inode.xattrs.get(name)) if is_known else None


def _has_local_changes(files: Files, ino: int) -> bool:
    inode = files.client.inodes.get(ino)
    return inode is not None and (inode.pending is not None or inode.file is not None)


async def _fetch(
    files: Files, shard: int, inos: list[int], name: bytes
) -> dict[int, FileDescription]:
    client = files.client
    request = Layouts(
        shard=shard, session=client.session.id, inos=tuple(inos), length=0, xattr=name, lease=False
    )
    reply: LayoutsReply = await client.session.read(
        shard, META_LAYOUTS, request, deadline=client.deadline()
    )
    return {
        layout.attr.ino: FileDescription(files.view(layout.attr), value)
        for layout, value in zip(reply.layouts, reply.xattrs or (), strict=False)
        if not files.outdated(layout.attr)
    }
