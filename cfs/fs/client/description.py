"""Fetches the attributes and one xattr of many files at once, for S3 object listings.

This avoids one round trip per file. Cached files are not requested. Files that the shard omits from
the batch reply are fetched individually. No leases are taken, because few listed files are used.

A file that a silent client was changing would delay a whole listing for the grace period. A
*prompt* listing shows such a file as it is stored.
"""

from __future__ import annotations

import errno
import stat
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from typing import NamedTuple

import trio

from cfs.core import levels
from cfs.core.api.layout import Layouts, LayoutsReply
from cfs.core.api.meta import Attr, GetAttr, Lookup
from cfs.core.api.methods import META_GETATTR, META_LAYOUTS, META_LOOKUP
from cfs.core.errors import suppress_errno
from cfs.core.ids import Ino, shard_of
from cfs.fs.client.files import Files
from cfs.fs.client.numbers import SNAPSHOT_BIT
from cfs.net.tasks import open_tasks, run_all

FILES_MAX = 256
"""Maximum number of files in one request."""
CONCURRENCY = 64
SILENT_POLL_S = 1.0
"""How often a prompt listing that waits asks whether that is for a silent client."""


class FileDescription(NamedTuple):
    """A file's attributes and the value of one extended attribute."""

    attr: Attr
    value: bytes | None
    """The xattr's value, or None if the file does not have it."""


async def describe(
    files: Files, inos: Iterable[int], name: bytes, *, prompt: bool = False
) -> dict[int, FileDescription]:
    """Return the attributes and the xattr `name` of each file; deleted files are omitted."""
    results: dict[int, FileDescription] = {}
    batched: list[int] = []
    singles: list[int] = []
    for ino in inos:
        if (cached := _cached(files, ino, name)) is not None:
            results[ino] = cached
        elif ino >= SNAPSHOT_BIT or _has_local_changes(files, ino):
            singles.append(ino)
        else:
            batched.append(ino)

    async def fetch_single(ino: int) -> None:
        with suppress_errno(errno.ENOENT):
            attr = await files.getattr(ino)
            results[ino] = FileDescription(attr, await files.find_xattr(ino, name))

    results |= await _fetch_all(files, batched, name)
    singles += (ino for ino in batched if ino not in results)
    if prompt:
        return await unless_silent(files, singles, fetch_single, name) | results
    await run_all(fetch_single, singles, at_once=CONCURRENCY)
    return results


async def unless_silent(
    files: Files, inos: Iterable[int], work: Callable[[int], Awaitable[None]], name: bytes = b""
) -> dict[int, FileDescription]:
    """Do some work for each inode, except those that a silent client keeps; describe these.

    The work may be cancelled and repeated.
    """
    left, silent = dict.fromkeys(inos), dict[int, FileDescription]()

    async def work_on(ino: int) -> None:
        await work(ino)
        left.pop(ino, None)

    async def watch(scope: trio.CancelScope) -> None:
        found: dict[int, FileDescription] = {}
        while not found:
            await trio.sleep(SILENT_POLL_S)
            live = [ino for ino in left if ino < SNAPSHOT_BIT and ino not in silent]
            found = await _fetch_all(files, live, name, of_silent=True)
        silent.update(found)
        scope.cancel()

    while wanted := [ino for ino in left if ino not in silent]:
        async with open_tasks() as nursery:
            if files.client.router.level() >= levels.SILENT_WRITERS:
                nursery.start_soon(watch, nursery.cancel_scope)
            await run_all(work_on, wanted, at_once=CONCURRENCY)
            nursery.cancel_scope.cancel()
    return {ino: one for ino, one in silent.items() if ino in left}


async def stored_non_directory(files: Files, parent: int, name: bytes) -> Attr | None:
    """Return the stored attributes of a directory entry, without waiting for its writer.

    The caller must have read the parent's attributes, so that its entries are all stored.
    Returns None for a directory, and if the entry is missing or the shard cannot tell.
    """
    if parent >= SNAPSHOT_BIT or _has_local_changes(files, parent):
        return None
    session, deadline = files.client.session, files.client.deadline()
    with suppress_errno(errno.ENOENT):
        shard = shard_of(Ino(parent))
        lookup = Lookup(shard=shard, session=session.id, parent=parent, name=name, committed=True)
        entry = (await session.read(shard, META_LOOKUP, lookup, deadline=deadline)).entry
        if entry is not None and not stat.S_ISDIR(entry.kind):
            shard = shard_of(Ino(entry.ino))
            request = GetAttr(shard=shard, session=session.id, ino=entry.ino, committed=True)
            return (await session.read(shard, META_GETATTR, request, deadline=deadline)).attr
    return None


def _cached(files: Files, ino: int, name: bytes) -> FileDescription | None:
    inode = files.client.inodes.get(ino)
    if inode is None or inode.xattr_names is None or (attr := files.try_getattr(ino)) is None:
        return None
    is_known = name in inode.xattrs or name not in inode.xattr_names
    return FileDescription(attr, inode.xattrs.get(name)) if is_known else None


def _has_local_changes(files: Files, ino: int) -> bool:
    inode = files.client.inodes.get(ino)
    return inode is not None and (inode.pending is not None or inode.file is not None)


async def _fetch_all(
    files: Files, inos: list[int], name: bytes, *, of_silent: bool = False
) -> dict[int, FileDescription]:
    results: dict[int, FileDescription] = {}
    by_shard: defaultdict[int, list[int]] = defaultdict(list)
    for ino in inos:
        by_shard[shard_of(Ino(ino))].append(ino)

    async def fetch_batch(batch: tuple[int, list[int]]) -> None:
        results.update(await _fetch(files, *batch, name, of_silent=of_silent))

    batches = [
        (shard, wanted[at : at + FILES_MAX])
        for shard, wanted in by_shard.items()
        for at in range(0, len(wanted), FILES_MAX)
    ]
    await run_all(fetch_batch, batches, at_once=CONCURRENCY)
    return results


async def _fetch(
    files: Files, shard: int, inos: list[int], name: bytes, *, of_silent: bool
) -> dict[int, FileDescription]:
    client = files.client
    request = Layouts(
        shard=shard,
        session=client.session.id,
        inos=tuple(inos),
        length=0,
        xattr=name,
        lease=False,
        of_silent=of_silent,
    )
    reply: LayoutsReply = await client.session.read(
        shard, META_LAYOUTS, request, deadline=client.deadline()
    )
    return {
        layout.attr.ino: FileDescription(files.view(layout.attr), value)
        for layout, value in zip(reply.layouts, reply.xattrs or (), strict=False)
        if not files.outdated(layout.attr)
    }
