"""Finds the files that may have been changed through a shared mapping under a lock.

The kernel announces neither a mapping nor a store. Collecting a file's dirty pages drops all its
cached ones, which a database that only reads and writes must not pay for at each unlock. So the
daemon looks for the mappings in /proc. A file counts as mapped where /proc does not tell.

`munmap` and the end of a process write the pages back, so only present mappings matter.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from pathlib import Path

import trio

from cfs.core.meta.files import SIZE_MAX
from cfs.fs.client.handles import Handle, Handles
from cfs.fs.client.leases.locked_pages import ANYONE, Unlocker
from cfs.fs.client.numbers import inode_of
from cfs.fs.gateway.fuse.callers import shows_own_pids
from cfs.fs.gateway.fuse.page_writes import PageWrites

_SHARED_AND_WRITABLE = re.compile(rb" .w.s \w+ \w+:\w+ (\d+)")
"""A line of /proc/PID/maps. The device is ignored, because an overlay shows its own."""


class Mappings:
    """The shared, writable mappings of one mount's files."""

    def __init__(self, handles: Handles, page_writes: PageWrites) -> None:
        self._handles = handles
        self._page_writes = page_writes
        self._limiter = trio.CapacityLimiter(2)

    def are_possible(self) -> bool:
        """Return whether any file is open for reading and writing."""
        return next(self._handles.mappable(), None) is not None

    def opened_by(self, locked: int, unlockers: Collection[Unlocker]) -> set[int]:
        """Return the locked file and those of the unlockers' programs, if they can be mapped."""
        return {handle.file.ino for handle in self._related(locked, unlockers)}

    async def mapped_by(self, locked: int, unlockers: Collection[Unlocker]) -> set[int]:
        """Return the files that the unlockers have mapped, or the openers of `opened_by`."""
        related = self._related(locked, unlockers)
        pids = {unlocker.pid for unlocker in unlockers}
        # A page fault that waits for this daemon can keep the list of mappings locked.
        found = await trio.to_thread.run_sync(
            _mapped,
            pids.union(handle.opener for handle in related),
            limiter=self._limiter,
            abandon_on_cancel=True,
        )
        inos = {ino for own in found.values() for ino in own if self._handles.may_be_mapped(ino)}
        return inos | {h.file.ino for h in related if 0 in pids or h.opener not in found}

    async def collect(self, ino: int) -> None:
        """Return when the client has the pages of a file that were changed before this call."""
        await self._page_writes.collect_range(ino, 0, SIZE_MAX)

    def _related(self, locked: int, unlockers: Collection[Unlocker]) -> list[Handle]:
        programs = {unlocker.program for unlocker in unlockers}
        return [
            handle
            for handle in self._handles.mappable()
            if handle.program in programs or handle.file.ino == locked or ANYONE in unlockers
        ]


def _mapped(threads: Iterable[int]) -> dict[int, set[int]]:
    """Return the inodes that each thread's process has mapped, unless it is hidden or gone."""
    found = {}
    for thread in threads if shows_own_pids() else ():
        try:
            lines = Path(f"/proc/{thread}/maps").read_bytes()
        except OSError:
            continue
        if lines:  # an exiting thread shows none
            found[thread] = {inode_of(int(n)) for n in _SHARED_AND_WRITABLE.findall(lines)}
    return found
