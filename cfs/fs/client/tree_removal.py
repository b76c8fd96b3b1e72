"""Deletes the contents of a directory with root's rights, for jobs that discard a whole tree.

Nothing is saved between steps: what is deleted is gone, so a repeated run starts at the top.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

from cfs.core.errors import FsError, Unavailable
from cfs.fs.client.entry_copier import EntryCopier, flagged
from cfs.fs.client.files import Files
from cfs.fs.client.listing import Listed
from cfs.net.tasks import run_all

CONCURRENCY = 16
PENDING_MAX = 10_000
"""Beyond this many directories in memory, each further level adds only one."""
CONFLICTS_MAX = 1000
_CHANGED = frozenset({errno.ENOENT, errno.ENOTEMPTY, errno.ENOTDIR, errno.EISDIR})
"""The errors after a concurrent change. The next listing shows the new state."""

Advance = Callable[[int], Awaitable[object]]


class _Directory(NamedTuple):
    parent: int
    name: bytes
    ino: int


async def empty_tree(files: Files, top: int, advance: Advance) -> None:
    """Remove everything below a directory, including annexes and immutable or append-only files.

    `advance` is called with the number of entries after each batch, and may wait. The result is
    durable after `Files.sync`. Raises EPERM, with the path, at a file under Object Lock, and
    Unavailable if another client keeps changing the tree.
    """
    files.annexes.privileged = True
    await _Removal(files).run(top, advance)


class _Removal:
    def __init__(self, files: Files) -> None:
        self._files = files
        self._entries = EntryCopier(files, None)
        self._conflicts = 0

    async def run(self, top: int, advance: Advance) -> None:
        stack = [_Directory(0, b"", top)]
        while stack:
            directory = stack[-1]
            await self._clear_flags(directory.ino)
            if page := await self._page(directory.ino):
                others = [x for x in page if x.kind != stat.S_IFDIR]
                await run_all(partial(self._unlink, directory.ino), others, at_once=CONCURRENCY)
                below = [x for x in page if x.kind == stat.S_IFDIR]
                room = max(1, PENDING_MAX - len(stack))
                stack += [_Directory(directory.ino, x.name, x.ino) for x in below[:room]]
                await advance(len(others))
            elif stack.pop().parent:
                await self._remove(self._files.rmdir, directory.parent, directory.name)
                await advance(1)

    async def _page(self, directory: int) -> list[Listed]:
        try:
            return await self._entries.page(directory, 0)
        except FsError as error:
            if error.errno != errno.ENOENT:
                raise
            return []

    async def _unlink(self, parent: int, listed: Listed) -> None:
        if listed.attr is None or flagged(listed.attr):
            await self._clear_flags(listed.ino)
        await self._remove(self._files.unlink, parent, listed.name)

    async def _remove(
        self, remove: Callable[[int, bytes], Awaitable[None]], parent: int, name: bytes
    ) -> None:
        try:
            async with self._entries.naming(parent, name):
                await remove(parent, name)
        except FsError as error:
            if error.errno not in _CHANGED:
                raise
            self._conflicts += 1
            if self._conflicts > CONFLICTS_MAX:
                raise Unavailable("another client keeps changing the tree: stop it") from error

    async def _clear_flags(self, ino: int) -> None:
        attr = await self._entries.attr(ino)
        if attr is not None and flagged(attr):
            await self._files.retention.set_flags(ino, immutable=False, append_only=False)
