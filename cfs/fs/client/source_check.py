"""Keeps a snapshot restore from replacing a live file with one that cannot be read.

It also keeps private files out of a directory that another user has put in the place of theirs.

A restore copies references, which does not reveal lost data. Reading everything would make a large
restore take hours, so only data that the live file does not share is read: all of the first
`FULL_BYTES`, and after that one byte of each segment, which finds lost fragments and objects.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Sequence
from contextlib import suppress

from cfs.core.api.meta import Attr, Caller, Extent, ExtentKind
from cfs.core.errors import Corrupt, FsError, NotFound
from cfs.core.meta.access import check_successor
from cfs.fs.client.entry_copier import EntryCopier
from cfs.fs.client.files import Files
from cfs.fs.client.numbers import identity
from cfs.fs.client.tree_copy import Guard
from cfs.net.tasks import run_until_error

FULL_BYTES = 256 << 20
WINDOW_BYTES = 64 << 20
SEGMENTS_MAX = 65_536
"""The most segments that are remembered as readable."""
READS_AT_ONCE = 4


class SourceCheck(Guard):
    """Lets a file replace an entry only if its data can be read.

    If the data is only unreachable, the read raises Retryable, which stops the copy.
    """

    def __init__(self, files: Files, caller: Caller | None) -> None:
        self._files = files
        self._uid = caller.uid if caller else 0
        self._entries = EntryCopier(files, None)
        self._budget = FULL_BYTES
        self._readable: set[bytes] = set()

    async def may_enter(self, wanted: Attr, _parent: int, _name: bytes, existing: Attr) -> bool:
        """Raise Refused at a stranger's directory, which would change its owner only at the end."""
        is_other = identity(wanted.ino) != identity(existing.ino)
        if is_other and existing.uid not in {0, wanted.uid, self._uid}:
            path = await self._files.path_of(existing.ino)
            check_successor(path.decode(errors="replace"), wanted, existing)
        return True

    async def may_replace(self, wanted: Attr, _parent: int, _name: bytes, existing: Attr) -> bool:
        if not stat.S_ISREG(wanted.mode) or not wanted.size:
            return True
        async with self._entries.opened(wanted.ino, os.O_RDONLY, None) as handle:
            offset = 0
            while offset < wanted.size:
                extents = await self._files.extents(handle, offset, WINDOW_BYTES)
                end = _end(extents, wanted.size)
                stored = [extent for extent in extents if extent.kind is ExtentKind.CHUNK]
                shared = await self._extents_of(existing, offset, end) if stored else set()
                if not await self._can_read(handle, [e for e in stored if e not in shared]):
                    return False
                offset = end
        return True

    async def _extents_of(self, file: Attr, offset: int, stop: int) -> set[Extent]:
        """Return the extents in a range of a live file."""
        found: set[Extent] = set()
        stop = min(stop, file.size, offset + WINDOW_BYTES)
        if stat.S_ISREG(file.mode) and offset < stop:
            with suppress(FsError):  # it was deleted meanwhile
                async with self._entries.opened(file.ino, os.O_RDONLY, None) as handle:
                    while offset < stop:
                        extents = await self._files.extents(handle, offset, stop - offset)
                        found.update(extents)
                        offset = _end(extents, stop)
        return found

    async def _can_read(self, handle: int, extents: list[Extent]) -> bool:
        async def read(extent: Extent) -> None:
            if self._budget > 0:
                self._budget -= extent.length
                await self._files.read(handle, extent.offset, extent.length)
            elif extent.segment not in self._readable:
                await self._files.read(handle, extent.offset + extent.length - 1, 1)
            if len(self._readable) >= SEGMENTS_MAX:
                self._readable.clear()
            self._readable.add(extent.segment)

        try:
            await run_until_error(read, extents, at_once=READS_AT_ONCE)
        except (Corrupt, NotFound):
            return False
        return True


def _end(extents: Sequence[Extent], size: int) -> int:
    return extents[-1].offset + extents[-1].length if extents else size
