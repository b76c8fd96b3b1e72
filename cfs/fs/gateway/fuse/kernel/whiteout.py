"""RENAME_WHITEOUT: a name moves, and a device 0, 0 stays, which an overlay takes for "absent".

The whiteout is made first and then exchanged with what moves, so that neither name is ever absent.
What was under the new name stands under the old one for a moment. Nobody on this mount sees that:
the kernel holds both directories until it is answered. A client that dies in between may leave it
so, or the whiteout under its first name.
"""

from __future__ import annotations

import errno
import stat

from cfs.core.api.meta import Caller
from cfs.core.errors import CfsError, FsError
from cfs.fs.client.files import Files
from cfs.fs.client.names import RENAME_EXCHANGE, RENAME_NOREPLACE
from cfs.fs.gateway.fuse.callers import Maker

WHITEOUT = 4
"""The flag of renameat2."""
_KIND = stat.S_IFCHR

Move = tuple[int, bytes, int, bytes]
"""Directory and name, and where they go."""


async def move(
    files: Files, move: Move, flags: int, *, aside: bytes, caller: Caller | None, maker: Maker
) -> None:
    """Move a name and leave a whiteout. `aside`: a free name for it, where the new one is taken.

    Raises EEXIST with RENAME_NOREPLACE, ENOTEMPTY, and as `Files.rename`.
    """
    parent, name, new_parent, new_name = move
    try:
        await files.mknod(new_parent, new_name, _KIND, 0, **maker)
    except FsError as error:
        if error.errno != errno.EEXIST or flags & RENAME_NOREPLACE:
            raise
    else:
        await _exchange(files, move, (new_parent, new_name), caller)
        return
    replaced = await files.lookup(new_parent, new_name)
    if stat.S_ISDIR(replaced.mode) and replaced.size:
        raise FsError(errno.ENOTEMPTY)
    await files.mknod(parent, aside, _KIND, 0, **maker)
    await _exchange(files, move, (parent, aside), caller)
    if stat.S_ISDIR(replaced.mode):
        await files.rmdir(parent, name, caller=caller)
    await files.rename(parent, aside, parent, name, caller=caller)


async def _exchange(
    files: Files, move: Move, made: tuple[int, bytes], caller: Caller | None
) -> None:
    try:
        await files.rename(*move, RENAME_EXCHANGE, caller=caller)
    except CfsError:
        await files.unlink(*made)
        raise
