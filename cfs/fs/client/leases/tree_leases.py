"""Takes the idle leases of a tree back in bulk while a program removes that tree.

A client suspends or downgrades the WRITE leases of what it has written (`idle_writes`), but keeps
it cached. So it knows the rest of a tree, and one request can cover many directories with their
files, whereas `entry_leases` needs several requests for each directory.

`rm -r` lists a directory before it empties it, so the tree ends below the first directory that was
not just listed. A wrong guess is cheap: a lease is taken back at most once after each change.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable, Iterator
from itertools import chain, islice

import trio

from cfs.core.api.meta import Attr, Lease
from cfs.core.errors import CfsError
from cfs.fs.client.buffers.ownership import Ownership
from cfs.fs.client.inodes.cache import Cache
from cfs.fs.client.inodes.inode import Inode
from cfs.fs.client.leases.entry_leases import SEARCH_ENTRIES_MAX
from cfs.fs.client.leases.states import Leases
from cfs.fs.client.leases.turns import Turns
from cfs.net.caches import cache_limit
from cfs.net.log import LOG
from cfs.net.tasks import open_tasks

BATCH_MAX = 1024
"""Maximum entries that one request covers, which is as many leases as a tenant may ask for."""
ENTRIES_PER_REMOVAL = 32
"""The entries that a request covers for each removal since the previous request."""
REMEMBERED_MAX = cache_limit(16_384)
"""Maximum inodes in each table; the cache holds no more."""
KEPT_S = 10.0
"""How long the leases that a request covers do not count as idle, while removals go on."""
PAUSE_S = 1.0
"""The longest pause within the removal of one tree."""


class TreeLeases:
    """Watches one client's removals, and acquires the leases that the next ones need."""

    def __init__(
        self,
        cache: Cache,
        leases: Leases,
        ownership: Ownership,
        turns: Turns,
        adopt: Callable[[Attr, int], None],
    ) -> None:
        self._cache = cache
        self._inodes = cache.inodes
        self._leases = leases
        self._ownership = ownership
        self._turns = turns
        self._adopt = adopt
        self._began_at = self._removed_at = -math.inf
        self._removals = 0
        self._listed_at: OrderedDict[int, float] = OrderedDict()
        self._covered_at: OrderedDict[int, float] = OrderedDict()
        self._idle: OrderedDict[int, float] = OrderedDict()
        """The `Inode.epoch` of each downgraded lease, which a recall changes."""
        self._retaken: OrderedDict[int, float] = OrderedDict()
        """The version of each inode when its lease was taken back."""

    def expected(self) -> set[int]:
        """Return the inodes whose leases a removal in progress is about to need."""
        now = trio.current_time()
        if now >= self._removed_at + PAUSE_S:
            return set()
        return {ino for ino, at in self._covered_at.items() if now < at + KEPT_S}

    def downgraded(self, inode: Inode) -> None:
        """Note that an idle WRITE lease was given up."""
        if inode.attr is not None and self._retaken.pop(inode.ino, None) != inode.attr.version:
            _remember(self._idle, inode.ino, inode.epoch)

    def opened(self, ino: int) -> None:
        """Note that a program is about to list a directory."""
        _remember(self._listed_at, ino, trio.current_time())

    def note_removal(self) -> None:
        """Count an attempt to remove a name."""
        now = trio.current_time()
        if now > self._removed_at + PAUSE_S:
            self._began_at, self._removals = now, 0
        self._removed_at = now
        self._removals += 1

    async def take(self, parent: int, name: bytes, deadline: float) -> None:
        """If a removal within a tree lacks an idle lease, acquire those of the tree's next part."""
        self.note_removal()
        entry = self._cache.lookup(parent, name)
        target = None if entry is None else self._inodes.get(entry.ino)
        if target is None or self._removals < 2:
            return
        directory = self._inodes[parent]
        needed = [
            i
            for i in (target, directory)
            if i.shard == directory.shard and (i.lease.is_resumable or self._is_idle(i))
        ]
        is_emptied_top = target.writable and self._is_in_tree(target)
        if not needed or not (is_emptied_top or self._is_in_tree(directory)):
            return
        count = min(BATCH_MAX, ENTRIES_PER_REMOVAL * self._removals)
        ahead = [inode for inode in islice(self._walk(directory), count) if inode is not None]
        for inode in ahead:
            _remember(self._covered_at, inode.ino, self._removed_at)
        wanted = [i for i in dict.fromkeys(chain(needed, ahead)) if i.shard == directory.shard]
        async with open_tasks() as nursery:  # the two operations share a request
            nursery.start_soon(self._resume, wanted, needed, deadline)
            nursery.start_soon(self._acquire, wanted, deadline)
        self._removed_at, self._removals = trio.current_time(), 0

    async def _resume(self, wanted: list[Inode], needed: list[Inode], deadline: float) -> None:
        batch = [i for i in wanted if i in needed or self._retaken.get(i.ino) != _version(i)]
        for inode in batch:
            if inode.lease.is_resumable:
                _remember(self._retaken, inode.ino, _version(inode))
        await self._leases.resume(batch, deadline)

    async def _acquire(self, wanted: list[Inode], deadline: float) -> None:
        batch = [inode for inode in wanted if self._is_idle(inode)]
        if not batch:
            return
        first, *more = batch
        for inode in batch:
            del self._idle[inode.ino]
            _remember(self._retaken, inode.ino, _version(inode))
        try:
            inos = tuple(inode.ino for inode in more)
            await self._ownership.request_write(first, self._adopt, deadline, inos)
        except CfsError as error:
            LOG.debug("lease_not_taken", ino=first.ino, error=str(error))

    def _is_in_tree(self, directory: Inode) -> bool:
        return (
            self._listed_at.get(directory.ino, -math.inf) >= self._began_at - PAUSE_S
            and len(directory.entries) <= SEARCH_ENTRIES_MAX
            and directory.ino not in self._turns.shared
        )

    def _is_idle(self, inode: Inode) -> bool:
        """Return whether an inode's lease was downgraded, and it is still cached and unused."""
        return (
            inode.modes == Lease.READ
            and self._idle.get(inode.ino) == inode.epoch
            and inode.file is None
            and inode.recall is None
            and inode.ino not in self._turns.shared
        )

    def _walk(self, start: Inode) -> Iterator[Inode | None]:
        """Yield the rest of the tree in the order of `rm -r`; None stands for an uncached inode."""
        top: Inode | None = start
        seen: set[int] = set()
        while top is not None and top.ino not in seen and self._is_in_tree(top):
            stack: list[Iterator[int]] = [iter((top.ino,))]
            while stack:
                if not (ino := next(stack[-1], 0)):
                    stack.pop()
                elif ino not in seen:
                    seen.add(ino)
                    yield (inode := self._inodes.get(ino))
                    if inode is not None and 0 < len(inode.entries) <= SEARCH_ENTRIES_MAX:
                        stack.append(entry.ino for entry in self._cache.listing(ino) or ())
            top = self._inodes.get(top.attr.parent) if top.attr is not None else None


def _version(inode: Inode) -> int:
    return inode.attr.version if inode.attr else 0


def _remember(table: OrderedDict[int, float], ino: int, value: float) -> None:
    table[ino] = value
    table.move_to_end(ino)
    if len(table) > REMEMBERED_MAX:
        table.popitem(last=False)
