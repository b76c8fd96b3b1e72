"""Delegations: the directories, and other inodes, that this client alone may change for now.

A delegation is the WRITE lease on a directory: it comes with a directory made here, and is taken
when a client changes a directory for the second time that it has a READ lease on. A directory that
was recalled is left alone for a while, longer each time, so that two clients at work in one do not
take it from each other all the time. Entries are changed here only while all of them are known
(`complete`): a directory taken is listed first, unless that would cost more than its use so far; of
a large one only a filter of its names is kept (`Inode.folded`).

Inode numbers for what is made here are reserved in the shard by the thousand.
"""

from __future__ import annotations

import stat
from collections import OrderedDict
from collections.abc import Callable

import structlog
import trio

from cfs.core.api import meta
from cfs.core.api.meta import Attr, Lease
from cfs.core.errors import CfsError, FsError
from cfs.core.ids import Ino, shard_of
from cfs.fs.client.buffers.ownership import Ownership
from cfs.fs.client.buffers.turn import Turn
from cfs.fs.client.inodes.cache import Cache
from cfs.fs.client.inodes.directory_reader import DirectoryReader
from cfs.fs.client.inodes.inode import Inode
from cfs.fs.client.leases.entry_leases import EntryLeases
from cfs.fs.client.leases.fences import Fences
from cfs.fs.client.leases.pauses import begin_pause, is_paused
from cfs.fs.client.leases.states import Leases
from cfs.fs.client.limits import Limits
from cfs.fs.client.shards.session import Session

_LOG = structlog.get_logger()

FAILED_MAX = 65_536
"""Directories whose losses are remembered."""
ENTRIES_A_USE = 128
"""A directory too large to be listed at once is when it has been changed this much."""


class Delegations:
    """Which inodes may be changed here, and what is to be known of them for that."""

    def __init__(
        self, *, session: Session, leases: Leases, fences: Fences, cache: Cache,
        ownership: Ownership, limits: Limits, tell_kernel: Callable[[int], None],
    ) -> None:  # fmt: skip
        self.failed: dict[int, FsError] = {}
        """By directory, a loss with the session, which the next operation there reports."""
        self.unsynced: dict[int, FsError] = {}
        """By directory, a single refused operation, which only the next fsync reports."""
        self._session = session
        self._leases = leases
        self._fences = fences
        self._cache = cache
        self._inodes = cache.inodes
        self._ownership = ownership
        self._limits = limits
        self._tell_kernel = tell_kernel
        self._kept: OrderedDict[int, None] = OrderedDict()
        self.reader = DirectoryReader(session, fences, cache, limits)
        self.entries = EntryLeases(
            session=session, fences=fences, cache=cache, ownership=ownership, reader=self.reader,
            mine=self.mine, keep=self.keep,
        )  # fmt: skip
        self._numbers: dict[int, tuple[int, int]] = {}
        self._reserving: dict[int, trio.Lock] = {}

    @property
    def wanted(self) -> bool:
        """Tell whether this client takes leases to work ahead under."""
        return self._limits.delegate

    # --- what is held

    def mine(self, ino: int) -> Inode | None:
        """Give an inode that only this client may change now (trust apart)."""
        inode = self._cache.use(ino)
        if inode is None or not inode.writable or inode.attr is None:
            return None
        return inode

    def here(self, ino: int) -> Inode | None:
        """Give a directory whose entries may be changed here (trust apart)."""
        inode = self.mine(ino)
        if inode is None or not inode.complete or inode.attr is None or not inode.attr.nlink:
            return None
        return inode

    def keep(self, ino: int) -> None:
        """Note a WRITE lease on what is not a file; the oldest are given back beyond a bound."""
        self._kept[ino] = None
        if len(self._kept) <= self._limits.delegated:
            return
        for old in list(self._kept)[: self._limits.delegated // 8]:
            inode = self._inodes.get(old)
            if inode is not None and inode.pins:
                continue
            del self._kept[old]
            if inode is not None and inode.modes & Lease.WRITE:
                self._leases.release(old)
                self._cache.forget(old)
                self._tell_kernel(old)

    def recalled(self, ino: int) -> None:
        """Note that somebody else looked into a directory delegated to this client."""
        begin_pause(self._inodes[ino], self._limits)
        self._kept.pop(ino, None)

    def made(self, ino: int) -> None:
        """Note a directory that this client made without getting a lease on it."""
        self._inodes[ino].uses = 1

    # --- taking

    async def directory(self, ino: int, deadline: float) -> Inode | None:
        """Give `here(ino)`, taking the delegation first where that pays."""
        inode = self.here(ino)
        return inode if inode is not None else await self._take(ino, deadline)

    def _worth(self, ino: int) -> Inode | None:
        inode = self._inodes.get(ino)
        if (
            not self._limits.delegate
            or inode is None
            or inode.attr is None
            or not stat.S_ISDIR(inode.attr.mode)
            or not inode.attr.nlink
            or not self._cache.leased(inode)
            or inode.recall is not None
            or is_paused(inode)
        ):
            return None
        uses = inode.uses = inode.uses + 1
        if not inode.modes & Lease.WRITE and not inode.complete and uses < 2:
            return None  # who has listed it will most likely do more there
        if not inode.complete and inode.attr.size > self._limits.delegate_entries:
            return inode if inode.attr.size < uses * ENTRIES_A_USE else None
        return inode

    async def _take(self, ino: int, deadline: float) -> Inode | None:
        inode = self._worth(ino)
        if inode is None:
            return None
        if inode.taking is None:
            inode.taking = Turn()
        async with inode.taking:
            try:
                if self.mine(ino) is None:
                    await self._acquire(inode, deadline)
                if self.mine(ino) is not None and not inode.complete:
                    await self.reader.list(inode, deadline)
            except CfsError as error:
                _LOG.debug("delegation_not_taken", ino=ino, error=str(error))
        return self.here(ino)

    async def _acquire(self, inode: Inode, deadline: float) -> None:
        if await self.entries.take_known(inode.ino, deadline):
            return
        await self._ownership.taken_back(inode, deadline)
        with self._fences.request() as token:
            _, result = await self._session.mutate(
                inode.shard, meta.Acquire(ino=inode.ino), deadline=deadline
            )
            if self._cache.learn_attr(result.attrs[0], Lease.WRITE, token) is not None:
                self.keep(inode.ino)

    # --- inode numbers

    def take_number(self, shard: int) -> int:
        """Give a number for a new inode; 0: `reserve` first."""
        first, stop = self._numbers.get(shard, (0, 0))
        if first >= stop:
            return 0
        self._numbers[shard] = first + 1, stop
        return first

    async def reserve(self, shard: int, deadline: float) -> None:
        """Reserve more inode numbers in a shard."""
        async with self._reserving.setdefault(shard, trio.Lock()):
            first, stop = self._numbers.get(shard, (0, 0))
            if first < stop:
                return
            count = self._limits.inos
            _, result = await self._session.mutate(
                shard, meta.ReserveInos(count=count), deadline=deadline
            )
            assert shard_of(Ino(result.ino)) == shard
            self._numbers[shard] = result.ino, result.ino + count

    # --- the queue's keeper

    def answered(self, inode: Inode, attr: Attr) -> None:
        """See `Keeper.answered`."""
        newer, inode.newer = inode.newer, None
        if not inode.modes:
            return
        if newer is not None and newer.version >= attr.version:
            attr = newer
        inode.attr = attr
        ino, file = inode.ino, inode.file
        if file is not None:
            file.changed(attr)
            file.base_version = attr.data_version
            if file.flushing is None or not file.in_line:  # else `committed` has yet to look at it
                file.base_size = attr.size
        if not attr.nlink and (file is None or not (file.opens or file.dirty)):
            self._cache.forget(ino)
            self._kept.pop(ino, None)
            if file is not None:
                self._ownership.settle(file)

    def lost(self, ino: int, error: FsError, *, expired: bool) -> None:
        """See `Keeper.lost`."""
        self._ownership.losses.add(ino)
        inode = self._inodes[ino]
        inode.newer = None
        file = inode.file
        if file is not None:
            file.fail(error)
        else:
            reports = self.failed if expired else self.unsynced
            reports[ino] = error
            if len(reports) > FAILED_MAX:
                del reports[next(iter(reports))]
        if inode.modes & Lease.WRITE:
            self._leases.release(ino)
        self._cache.forget(ino)
        self._tell_kernel(ino)
