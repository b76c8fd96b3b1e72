"""RENAME_WHITEOUT: a rename that leaves a 0:0 device, which overlayfs treats as deleted.

The whiteout is created first and then exchanged with the source, so neither name is ever absent. A
replaced target briefly appears under the old name. This mount cannot observe that, because the
kernel locks both directories until the reply. A client crash in between may leave that state, or
leave the whiteout under its initial name.
"""

from __future__ import annotations

import errno
import stat

from cfs.core.api.meta import Caller
from cfs.core.errors import CfsError, FsError
from cfs.fs.client.files import Files
from cfs.fs.client.names import RENAME_EXCHANGE, RENAME_NOREPLACE
from cfs.fs.gateway.fuse.callers import Creator

WHITEOUT = 4
"""The RENAME_WHITEOUT flag of renameat2(2)."""
_KIND = stat.S_IFCHR

Move = tuple[int, bytes, int, bytes]
"""A rename: source directory and name, then target directory and name."""


async def move(
    files: Files,
    move: Move,
    flags: int,
    *,
    temporary: bytes,
    caller: Caller | None,
    creator: Creator,
) -> None:
    """Rename a directory entry and leave a whiteout in its place.

    `temporary` is an unused name for the whiteout, needed if the target exists. Raises EEXIST with
    RENAME_NOREPLACE, ENOTEMPTY, and the errors of `Files.rename`.
    """
    parent, name, new_parent, new_name = move
    try:
        await files.mknod(new_parent, new_name, _KIND, 0, **creator)
    except FsError as error:
        if error.errno != errno.EEXIST or flags & RENAME_NOREPLACE:
            raise
    else:
        await _exchange(files, move, (new_parent, new_name), caller)
        return
    replaced = await files.lookup(new_parent, new_name)
    if stat.S_ISDIR(replaced.mode) and replaced.size:
        raise FsError(errno.ENOTEMPTY)
    await files.mknod(parent, temporary, _KIND, 0, **creator)
    await _exchange(files, move, (parent, temporary), caller)
    if stat.S_ISDIR(replaced.mode):
        await files.rmdir(parent, name, caller=caller)
    await files.rename(parent, temporary, parent, name, caller=caller)


async def _exchange(
    files: Files, move: Move, whiteout: tuple[int, bytes], caller: Caller | None
) -> None:
    try:
        await files.rename(*move, RENAME_EXCHANGE, caller=caller)
    except CfsError:
        await files.unlink(*whiteout)
        raise
