"""Finds and removes the directory entries of a bucket that stand for no object.

These are temporary names (`unfinished`) left by a crashed gateway, empty hidden areas, and
directories that are only prefixes (`folders`). None is an object, so none may prevent a bucket's
deletion.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Container
from contextlib import aclosing, suppress
from typing import NamedTuple

from cfs.core.api.annex import ANNEX
from cfs.core.api.meta import Caller
from cfs.core.errors import FsError, suppress_errno
from cfs.core.meta import access
from cfs.fs.gateway.s3.objects import folders, keys
from cfs.fs.gateway.s3.objects.tree import Bucket, DirEntry, Tree


class Leftover(NamedTuple):
    """A directory entry in a bucket that represents no S3 object."""

    dentry: DirEntry
    is_directory: bool
    caller: Caller | None
    """The credentials used to remove a leftover file when its S3 bucket is deleted."""


class _Directory(NamedTuple):
    ino: int
    caller: Caller | None
    is_ours: bool
    """Whether the directory is the S3 gateway's own, and so not a folder object when empty."""


async def find(
    tree: Tree, bucket: Bucket, *, exclude: Container[int | None] = ()
) -> list[Leftover] | None:
    """List the files and directories left in a bucket without S3 objects, outermost first.

    Returns None if the bucket holds anything else.

    Directories in `exclude` are not entered. A directory that the requester may not list is not a
    leftover.
    """
    leftovers: list[Leftover] = []
    legacy = await tree.areas.legacy.find(bucket)
    directories = [_Directory(bucket.ino, bucket.principal.caller, is_ours=True)]
    while directories:
        parent, caller, is_ours = directories.pop()
        with suppress_errno(errno.ENOENT):
            attr = await tree.files.getattr(parent)
            if attr.size and caller is not None and not access.permits(attr, caller, access.READ):
                return None
            is_object = not is_ours and not attr.size
            if is_object and not await folders.is_prefix(tree.files, parent):
                return None
            async with aclosing(tree.files.pages(parent, plain=True)) as pages:
                async for entry in (entry async for page in pages for entry in page):
                    is_directory, ours = stat.S_ISDIR(entry.kind), keys.is_reserved(entry.name)
                    if not is_directory and not entry.name.startswith(keys.UNFINISHED):
                        return None
                    inner = None if entry.name == ANNEX else caller
                    if legacy is not None and entry.ino == legacy.attr.ino:
                        inner = legacy.principal.caller
                    leftovers.append(Leftover(DirEntry(parent, entry.name), is_directory, inner))
                    if is_directory and entry.ino not in exclude:
                        inherited = is_ours and parent != bucket.ino
                        directories.append(_Directory(entry.ino, inner, ours or inherited))
    return leftovers


async def sweep(tree: Tree, bucket: Bucket) -> None:
    """Remove the leftovers among a bucket's objects, as root. Concurrent requests will retry."""
    files, pending = tree.files, [(bucket.ino, b"", False)]
    while pending:
        ino, prefix, is_hidden = pending.pop()
        with suppress_errno(errno.ENOENT):
            async with aclosing(files.pages(ino, plain=True)) as pages:
                async for entry in (entry async for page in pages for entry in page):
                    is_directory = stat.S_ISDIR(entry.kind)
                    if entry.name.startswith(keys.UNFINISHED):
                        with suppress(FsError):  # it has just got its name
                            delete = files.rmdir if is_directory else files.unlink
                            await delete(ino, entry.name, ino=entry.ino)
                    elif is_directory and (is_hidden or entry.name == ANNEX):
                        pending.append((entry.ino, prefix, True))
                    elif is_directory:
                        pending.append((entry.ino, prefix + keys.part_of(entry.name) + b"/", False))
            is_empty = not (await files.getattr(ino)).size
            if is_empty and not is_hidden and 0 < len(prefix) <= keys.KEY_BYTES_MAX:
                await tree.clean_up(bucket, prefix)


async def remove(tree: Tree, bucket: Bucket) -> None:
    """Empty a bucket that holds no objects. Concurrent requests in it will retry."""
    for dentry, is_directory, caller in reversed(await find(tree, bucket) or ()):
        with suppress(FsError):  # in use, or already removed
            if is_directory:
                await tree.files.rmdir(*dentry, caller=caller, if_unused=True)
            else:
                await tree.files.unlink(*dentry, caller=caller)
