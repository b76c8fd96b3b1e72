"""Takes the leases of all files in a directory at once, for changes in any order.

`entry_leases` needs a request for each file if it cannot predict the order. Taking all leases is
wasteful if only a few files change. So the client counts the *misses*, the changes that lacked a
lease, and takes all leases once the requests for those have cost about as much.

Suspended leases are resumed in any directory, and others are acquired only in a delegated one.
The leases do not count as idle while the directory or these files are being changed, for up to
`KEPT_S`. A dead machine then delays more files, but only in a directory in which it was working.
"""

from __future__ import annotations

import stat
from collections import OrderedDict
from collections.abc import Callable
from itertools import islice

import trio

from cfs.core.api.meta import Attr
from cfs.core.errors import CfsError
from cfs.core.ids import Ino, shard_of
from cfs.fs.client.buffers.ownership import Ownership
from cfs.fs.client.inodes.inode import Inode
from cfs.fs.client.inodes.name import CachedEntry
from cfs.fs.client.leases.states import Leases
from cfs.fs.client.leases.tree_leases import KEPT_S
from cfs.fs.client.leases.turns import Turns
from cfs.fs.client.limits import Limits
from cfs.net.log import LOG

BATCH_MAX = 1024
"""Maximum leases that one request acquires, which is as many as a tenant may ask for."""
ACQUIRED_PER_MISS, RESUMED_PER_MISS, SCANNED_PER_MISS = 32, 1024, 32_768
"""How many leases or directory entries cost about as much as one request."""
MISSES_MIN = 4
"""The misses before the client takes leases that other clients' reads might have to wait for."""
DIRECTORIES_MAX = 64
"""Maximum directories whose misses are counted."""


class _Misses:
    """The recent misses in one directory."""

    __slots__ = ("count", "covered", "is_taking", "last_at")

    def __init__(self) -> None:
        self.count = 0
        self.last_at = 0.0
        self.covered: set[int] = set()
        """The inodes whose leases were asked for."""
        self.is_taking = False


class DirectoryLeases:
    """Resumes or acquires the leases of whole directories, on behalf of `Delegations`."""

    def __init__(
        self,
        leases: Leases,
        ownership: Ownership,
        turns: Turns,
        limits: Limits,
        adopt: Callable[[Attr, int], None],
    ) -> None:
        self._leases = leases
        self._ownership = ownership
        self._inodes = ownership.inodes
        self._turns = turns
        self._limits = limits
        self._adopt = adopt
        self._misses: OrderedDict[int, _Misses] = OrderedDict()

    def kept(self, has_changed: Callable[[int], bool]) -> set[int]:
        """Return the inodes whose leases were taken for a series of changes that goes on."""
        horizon = trio.current_time() - KEPT_S
        for ino, misses in list(self._misses.items()):
            is_delegated = (directory := self._inodes.get(ino)) is not None and directory.writable
            if misses.last_at < horizon:
                del self._misses[ino]
            elif not (is_delegated or any(map(has_changed, misses.covered))):
                misses.covered.clear()
        return set().union(*(misses.covered for misses in self._misses.values()))

    async def take(self, parent: int, entry: CachedEntry, deadline: float) -> None:
        """Count a miss in a delegated directory, and take its files' leases if that pays."""
        directory = self._inodes[parent]
        if not self._limits.serves_programs or not _is_local_file(directory, entry):
            return
        target = self._inodes[entry.ino]
        if target.lease.is_resumable:
            await self.resume(parent, target, deadline)
        elif target.recall is None and parent not in self._turns.shared:
            misses = self._count_miss(parent)
            if not misses.is_taking and self._is_worth_acquiring(directory, misses):
                await self._acquire(directory, target, misses, deadline)

    async def resume(self, parent: int, target: Inode, deadline: float) -> None:
        """Count a miss, and resume a file's lease, with those of its siblings if that pays."""
        directory, batch = self._inodes.get(parent), [target]
        misses = self._count_miss(parent)
        if directory is not None and self._is_worth_resuming(directory, misses):
            siblings = map(self._inodes.get, (entry.ino for entry in directory.entries.values()))
            resumable = (i for i in siblings if i and i.lease.is_resumable and i is not target)
            batch += (inode for inode in resumable if inode.shard == target.shard)
            self._cover(misses, [inode.ino for inode in batch])
            misses.count = 0
        await self._leases.resume(batch, deadline)

    def _count_miss(self, parent: int) -> _Misses:
        misses = self._misses[parent] = self._misses.pop(parent, _Misses())
        misses.count += 1
        misses.last_at = trio.current_time()
        if len(self._misses) > DIRECTORIES_MAX:
            self._misses.popitem(last=False)
        return misses

    def _is_worth_resuming(self, directory: Inode, misses: _Misses) -> bool:
        entries = len(directory.entries)
        cost = min(entries, len(self._ownership.files)) / RESUMED_PER_MISS
        least = 1 if directory.writable else MISSES_MIN
        return misses.count >= max(least, cost + entries / SCANNED_PER_MISS)

    def _is_worth_acquiring(self, directory: Inode, misses: _Misses) -> bool:
        if directory.attr is None or directory.attr.size > self._limits.writable:
            return False
        return misses.count >= max(MISSES_MIN, directory.attr.size / ACQUIRED_PER_MISS)

    async def _acquire(
        self, directory: Inode, target: Inode, misses: _Misses, deadline: float
    ) -> None:
        lacking = (
            entry.ino
            for entry in directory.entries.values()
            if _is_local_file(directory, entry)
            and entry.ino not in misses.covered
            and entry.ino != target.ino
            and self._is_lacking(entry.ino)
        )
        more = tuple(dict.fromkeys(islice(lacking, BATCH_MAX - 1)))
        if not more:
            return
        self._cover(misses, list(more))
        misses.is_taking = True
        try:
            await self._ownership.request_write(target, self._adopt, deadline, more)
        except CfsError as error:
            LOG.debug("lease_not_taken", ino=target.ino, error=str(error))
        finally:
            misses.is_taking = False

    def _is_lacking(self, ino: int) -> bool:
        """Return whether a file has no WRITE lease, and this client is not using it."""
        inode = self._inodes.get(ino)
        return inode is None or (inode.file is None and inode.recall is None and not inode.writable)

    def _cover(self, misses: _Misses, inos: list[int]) -> None:
        if len(misses.covered) > self._limits.writable:
            misses.covered.clear()
        misses.covered.update(inos)


def _is_local_file(directory: Inode, entry: CachedEntry) -> bool:
    """Return whether an entry names anything but a directory, in the directory's own shard."""
    is_file = entry.ino != 0 and entry.kind != stat.S_IFDIR
    return is_file and shard_of(Ino(entry.ino)) == directory.shard
