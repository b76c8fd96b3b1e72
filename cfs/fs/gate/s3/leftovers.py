"""What a gateway leaves when it dies in the middle of a request, and how that goes.

Names of `unfinished`, and directories made for keys with nothing else in them. Neither is an
object, so neither keeps a bucket from being removed. Such a directory shows in listings as a common
prefix until the request is repeated, or any key in it is removed, be it none: `DELETE photos/`.
"""

from __future__ import annotations

import errno
import stat
from contextlib import aclosing, suppress
from typing import NamedTuple

from cfs.core.errors import FsError
from cfs.fs.gate.s3 import keys
from cfs.fs.gate.s3.tree import Place, Tree, unless


class Leftover(NamedTuple):
    """A name that stands for no object."""

    place: Place
    is_directory: bool


async def find(tree: Tree, ino: int, *, but: int | None = None) -> list[Leftover] | None:
    """List all below a directory, outermost first; None as soon as something is no leftover.

    `but`: a directory that is not looked into.
    """
    found: list[Leftover] = []
    directories = [(ino, True)]
    while directories:
        parent, is_ours = directories.pop()
        with unless(errno.ENOENT):
            if not is_ours and not await tree.is_made(parent):
                return None
            async with aclosing(tree.files.pages(parent, plain=True)) as pages:
                async for page in pages:
                    for entry in page:
                        is_directory = stat.S_ISDIR(entry.kind)
                        is_unfinished = entry.name.startswith(keys.UNFINISHED)
                        if not is_directory and not is_unfinished:
                            return None
                        found.append(Leftover(Place(parent, entry.name), is_directory))
                        if is_directory and entry.ino != but:
                            directories.append((entry.ino, is_unfinished))
    return found


async def remove(tree: Tree, ino: int) -> None:
    """Empty a directory if it has nothing but leftovers. A request at work there begins anew."""
    for place, is_directory in reversed(await find(tree, ino) or ()):
        take = tree.files.rmdir if is_directory else tree.files.unlink
        with suppress(FsError):  # somebody uses it, or was quicker
            await take(*place)
