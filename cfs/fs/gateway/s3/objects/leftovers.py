"""What keeps a bucket's directory from being empty although S3 lists nothing in it.

These are names of `unfinished` that a dead gateway left, empty areas, and directories that are only
prefixes (`folders`). None is an object, so none keeps a bucket from being removed.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Container
from contextlib import aclosing, suppress
from typing import NamedTuple

from cfs.core.api.annex import ANNEX
from cfs.core.api.meta import Caller
from cfs.core.errors import FsError
from cfs.core.meta import access
from cfs.fs.gateway.s3.objects import folders, keys
from cfs.fs.gateway.s3.objects.tree import Bucket, Place, Tree, unless


class Leftover(NamedTuple):
    """A name that stands for no object."""

    place: Place
    is_directory: bool
    caller: Caller | None
    """On whose behalf it is removed."""


class _Directory(NamedTuple):
    ino: int
    caller: Caller | None
    is_ours: bool
    """It is no object even when it is empty."""


async def find(
    tree: Tree, bucket: Bucket, *, but: Container[int | None] = ()
) -> list[Leftover] | None:
    """List all in a bucket, outermost first; None as soon as something is no leftover.

    `but`: directories that are not looked into. One that the visitor may not list is no leftover.
    """
    found: list[Leftover] = []
    legacy = await tree.areas.legacy(bucket)
    directories = [_Directory(bucket.ino, bucket.visitor.caller, is_ours=True)]
    while directories:
        parent, caller, is_ours = directories.pop()
        with unless(errno.ENOENT):
            attr = await tree.files.getattr(parent)
            if attr.size and caller is not None and not access.permits(attr, caller, access.READ):
                return None
            is_object = not is_ours and not attr.size
            if is_object and not await folders.is_prefix(tree.files, parent):
                return None
            async with aclosing(tree.files.pages(parent, plain=True)) as pages:
                async for entry in (entry async for page in pages for entry in page):
                    is_directory, ours = stat.S_ISDIR(entry.kind), keys.is_ours(entry.name)
                    if not is_directory and not entry.name.startswith(keys.UNFINISHED):
                        return None
                    inner = None if entry.name == ANNEX else caller
                    if legacy is not None and entry.ino == legacy.attr.ino:
                        inner = legacy.visitor.caller
                    found.append(Leftover(Place(parent, entry.name), is_directory, inner))
                    if is_directory and entry.ino not in but:
                        inherited = is_ours and parent != bucket.ino
                        directories.append(_Directory(entry.ino, inner, ours or inherited))
    return found


async def remove(tree: Tree, bucket: Bucket) -> None:
    """Empty a bucket if it has nothing but leftovers. A request at work there begins anew."""
    for place, is_directory, caller in reversed(await find(tree, bucket) or ()):
        take = tree.files.rmdir if is_directory else tree.files.unlink
        with suppress(FsError):  # somebody uses it, or was quicker
            await take(*place, caller=caller)
