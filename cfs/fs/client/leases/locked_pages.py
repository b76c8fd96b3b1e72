"""Keeps the changes of shared mappings ahead of the unlock that follows them.

A store into a mapping needs no lease, and the kernel writes its whole page back much later. That
would overwrite what the next holder of the lock has written. So before the shard releases a write
lock, the client collects the dirty pages, which `ordering` then stores like any other data.

A lock that is granted locally is released without that, because its blanket lock still excludes
other clients (`lock_table`). If that blanket lock is lost, the pages are refused.
"""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Collection
from typing import NamedTuple, Protocol

import trio

from cfs.core.errors import FsError
from cfs.fs.client.inodes.owner_locks import OwnerLocks
from cfs.fs.client.programs import Program
from cfs.net.tasks import run_all, try_start


class Unlocker(NamedTuple):
    """A process that has given up a write lock; its pid is 0 if that is unknown."""

    program: Program
    pid: int


ANYONE = Unlocker(None, 0)
"""Stands for all programs, if they are too many to list."""


def unlockers_of(record: OwnerLocks) -> set[Unlocker]:
    """Return the processes that hold an owner's locks, if one of those is a write lock."""
    return (
        {Unlocker(record.program, r.pid) for r in record.ranges} if record.is_exclusive else set()
    )


class Mappings(Protocol):
    """The interface of `cfs.fs.gateway.fuse.mappings`, which documents it."""

    def are_possible(self) -> bool: ...
    def opened_by(self, locked: int, unlockers: Collection[Unlocker]) -> set[int]: ...
    async def mapped_by(self, locked: int, unlockers: Collection[Unlocker]) -> set[int]: ...
    async def collect(self, ino: int) -> None: ...


class LockedPages:
    """The kernel's dirty pages, as far as one client's locks protect them."""

    def __init__(self) -> None:
        self.mappings: Mappings | None = None
        """Set by a mount whose locks exclude other clients."""
        self._forfeited: Counter[int] = Counter()
        """The files whose pages are being dropped after the loss of a lock."""

    def may_exist(self, unlockers: Collection[Unlocker]) -> bool:
        """Return False if it is certain, without a wait, that processes have left no pages."""
        return bool(unlockers) and self.mappings is not None and self.mappings.are_possible()

    async def find(self, locked: int, unlockers: Collection[Unlocker]) -> set[int]:
        """Return the files whose pages may have been changed under a lock."""
        if self.mappings is None or not self.may_exist(unlockers):
            return set()
        return await self.mappings.mapped_by(locked, unlockers)

    async def collect(self, locked: int, unlockers: Collection[Unlocker]) -> set[int]:
        """Make those pages dirty data, and return their files. This may wait for their leases."""
        inos = await self.find(locked, unlockers)
        if inos and self.mappings is not None:
            await run_all(self.mappings.collect, inos)
        return inos

    def forfeit(self, locked: int, unlockers: Collection[Unlocker], nursery: trio.Nursery) -> None:
        """Drop the pages that may have been changed under a lock which has passed on."""

        async def drop(mappings: Mappings, ino: int) -> None:
            await mappings.collect(ino)
            self._forfeited -= Counter((ino,))

        if self.mappings is not None and unlockers:
            for ino in self.mappings.opened_by(locked, unlockers):
                self._forfeited[ino] += 1
                try_start(nursery, drop, self.mappings, ino)

    def check(self, ino: int) -> None:
        """Raise EIO if the write-back of a file's pages must be refused."""
        if ino in self._forfeited:
            raise FsError(errno.EIO, f"inode {ino}: its pages were changed under a lost lock")
