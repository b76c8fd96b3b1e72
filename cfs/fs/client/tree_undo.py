"""Removes the work of an unfinished clone or snapshot restore, for `cfs admin job abort`.

That work is the job's temporary entries, and the directories that it has created with the copies in
them. Those directories stay private until the job finishes them, and they count against quotas.

Only entries that still equal their source are removed, so an abort destroys no data. Whatever a
user has written meanwhile stays, with the directories above it. An undo snapshot tells which
names are new, and `put_back` then restores the others from it. Without one, the files that the job
has put into existing directories stay, because they may have replaced others. Nothing is saved
between steps: a repeated run starts at the top.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TypeVar

from cfs.core.api.annex import ANNEX
from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError
from cfs.fs.client.entry_copier import EntryCopier, contents_of
from cfs.fs.client.files import Files
from cfs.fs.client.tree_copy import PARTIAL, RECORD_BYTES

_T = TypeVar("_T")
_GONE = frozenset({errno.ENOENT, errno.ESTALE})
_STAYS = frozenset({errno.ENOTEMPTY, errno.EPERM, errno.EACCES})


@dataclass(slots=True)
class _Directory:
    """A directory of the target, with its counterpart in the source if that still exists."""

    parent: int
    name: bytes
    ino: int
    source: int
    is_new: bool
    before: int = 0
    """Its counterpart in the undo snapshot, if there is one."""
    cookie: int = 0
    is_listed: bool = False


class TreeUndo:
    """One abort of a tree copy that ran as job `number` during the times `born_ns`."""

    def __init__(
        self,
        files: Files,
        *,
        caller: Caller | None,
        number: int,
        born_ns: range,
        pace: Callable[[int], Awaitable[None]],
    ) -> None:
        self._files = files
        files.annexes.privileged = True  # otherwise rmdir would take hidden objects with it
        self._entries = EntryCopier(files, caller)
        self._caller = caller
        self._temporary = PARTIAL + b"%d-" % number
        self._born_ns = born_ns
        self._pace = pace
        self.removed = 0
        self.kept = 0
        """The entries of new directories that were changed, or are protected or inaccessible."""

    async def run(self, source: int, parent: int, name: bytes, before: Attr | None = None) -> None:
        """Undo the copy of `source` to `name` in `parent`, or without a name into `parent`.

        `before` is the target in the undo snapshot.
        """
        wanted = await _found(self._files.getattr(source))
        top = _Directory(0, b"", parent, source if wanted and not name else 0, is_new=False)
        top.before = before.ino if before and not name else 0
        stack = [top]
        while stack:
            directory = stack[-1]
            if directory.is_listed:
                await self._leave(stack.pop())
                continue
            page = await _found(self._entries.page(directory.ino, directory.cookie)) or []
            directory.is_listed = not page
            for listed in page:
                directory.cookie = listed.cookie
                if directory is top and name and listed.name != name:
                    await self._remove_temporary(parent, listed.name)
                    continue
                known = (wanted, before) if directory is top and name else (None, None)
                if below := await self._visit(directory, listed.name, *known):
                    stack.append(below)

    async def _visit(
        self, directory: _Directory, name: bytes, wanted: Attr | None, before: Attr | None
    ) -> _Directory | None:
        """Remove an entry if it is the job's; return it if it is a directory to descend into."""
        if await self._remove_temporary(directory.ino, name):
            return None
        await self._pace(RECORD_BYTES)
        if wanted is None and directory.source:
            wanted = await _found(self._entries.find(directory.source, name))
        existing = await _found(self._entries.find(directory.ino, name))
        if existing is None:
            return None
        if directory.before:
            before = await EntryCopier(self._files, None).find(directory.before, name)
        is_known = before is not None or bool(directory.before)
        existed = before is not None and stat.S_IFMT(before.mode) == stat.S_IFMT(existing.mode)
        is_new = wanted is not None and existing.btime_ns in self._born_ns and not existed
        if stat.S_ISDIR(existing.mode):
            source = wanted.ino if wanted is not None and stat.S_ISDIR(wanted.mode) else 0
            below = _Directory(directory.ino, name, existing.ino, source, is_new and bool(source))
            below.before = before.ino if before and existed else 0
            return below
        if existed or not (directory.is_new or is_known):
            return None
        # The job also links to unchanged originals, which keep their other names.
        is_copy = wanted is not None and contents_of(wanted) == contents_of(existing)
        if is_copy and (is_new or existing.nlink > 1 or is_known):
            await self._remove(self._files.unlink(directory.ino, name, caller=self._caller))
        else:
            self.kept += directory.is_new
        return None

    async def _leave(self, directory: _Directory) -> None:
        files = self._files
        if not directory.is_new:
            return
        if directory.name != ANNEX:
            await self._remove(files.rmdir(directory.parent, directory.name, caller=self._caller))
        elif await _found(self._entries.page(directory.ino, 0)) == []:
            await self._remove(files.annexes.remove(directory.parent, self._caller))

    async def _remove_temporary(self, parent: int, name: bytes) -> bool:
        if is_temporary := name.startswith(self._temporary):
            attr = await self._entries.find(parent, name)
            await self._remove(self._entries.remove(parent, name, attr))
        return is_temporary

    async def _remove(self, removal: Awaitable[object]) -> None:
        try:
            await removal
        except FsError as error:
            if error.errno not in _GONE | _STAYS:
                raise
            self.kept += error.errno in _STAYS
        else:
            self.removed += 1


async def _found(lookup: Awaitable[_T]) -> _T | None:
    """Return the result of a lookup, or None if it is deleted or closed to the caller."""
    try:
        return await lookup
    except FsError as error:
        if error.errno not in _GONE | _STAYS:
            raise
        return None
