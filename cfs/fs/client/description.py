"""Fetches the attributes and one xattr of many files at once, for S3 object listings.

This avoids one round trip per file. Cached files are not requested. Files that the shard omits from
the batch reply are fetched individually.
"""

from __future__ import annotations

import errno
from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from cfs.core.api.layout import Layouts, LayoutsReply
from cfs.core.api.meta import Attr, Lease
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
        if ino >= SNAPSHOT_BIT or _is_local(files, ino, name):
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


def _is_local(files: Files, ino: int, name: bytes) -> bool:
    """Return whether a file's attributes and an xattr should come from the client's own state.

    That is so if the file has local state, or if both are cached.
    """
    client = files.client
    inode = client.inodes.get(ino)
    if inode is None:
        return False
    if inode.pending is not None or inode.file is not None:
        return True
    if inode.xattr_names is None or not client.cache.leased(inode):
        return False
    return name not in inode.xattr_names or name in inode.xattrs


async def _fetch(
    files: Files, shard: int, inos: list[int], name: bytes
) -> dict[int, FileDescription]:
    client = files.client
    results: dict[int, FileDescription] = {}
    with client.replies.request() as token:
        request = Layouts(
            shard=shard, session=client.session.id, inos=tuple(inos), length=0, xattr=name
        )
        reply: LayoutsReply = await client.session.read(
            shard, META_LAYOUTS, request, deadline=client.deadline()
        )
        for layout, value in zip(reply.layouts, reply.xattrs or (), strict=False):
            client.cache.store_attr(layout.attr, layout.lease & Lease.READ, token)
            if not files.outdated(layout.attr):
                results[layout.attr.ino] = FileDescription(files.view(layout.attr), value)
    return results
