"""Delegations: directories and other inodes that only this client may currently change.

A delegation is the WRITE lease on a directory. It is granted with a directory that this client
creates, and requested on the second change to a directory held under a READ lease. After a recall
the client backs off exponentially, so that two clients working in one directory do not keep taking
it from each other.

Entries are changed locally only while the directory is `complete` in the cache. A newly delegated
directory is therefore listed first, unless that would cost more than its use so far justifies. For
a large directory only a Bloom filter of its names is kept (`Inode.folded`).

Inode numbers for local creates are reserved from the shard about a thousand at a time.
"""

from __future__ import annotations

import stat
from collections import OrderedDict
from collections.abc import Callable

import trio

from cfs.core.api import meta
from cfs.core.api.meta import Attr, Lease
from cfs.core.errors import CfsError, FsError
from cfs.core.ids import Ino, shard_of
from cfs.fs.client.buffers.fifo_lock import FifoLock
from cfs.fs.client.buffers.ownership import Ownership
from cfs.fs.client.inodes.cache import Cache
from cfs.fs.client.inodes.directory_reader import DirectoryReader
from cfs.fs.client.inodes.inode import Inode
from cfs.fs.client.leases.backoff import in_backoff, start_backoff
from cfs.fs.client.leases.entry_leases import EntryLeases
from cfs.fs.client.leases.fences import Fences
from cfs.fs.client.leases.states import Leases
from cfs.fs.client.limits import Limits
from cfs.fs.client.shards.session import Session
from cfs.net.log import LOG

FAILED_MAX = 65_536
"""Maximum number of directories with an unreported error."""
ENTRIES_PER_USE = 128
"""A large directory is cached and leased exclusively once its changes reach 1/N of its entries."""


class Delegations:
    """Acquires and tracks the exclusive leases that allow operations to be applied locally."""

    def __init__(
        self,
        *,
        session: Session,
        leases: Leases,
        fences: Fences,
        cache: Cache,
        ownership: Ownership,
        limits: Limits,
        invalidate_kernel: Callable[[int], None],
    ) -> None:
        self.failed: dict[int, FsError] = {}
        """Errors for changes lost when the client's session expired, by directory.

        The directory's next operation fails with the error.
        """
        self._session = session
        self._leases = leases
        self._fences = fences
        self._cache = cache
        self._inodes = cache.inodes
        self._ownership = ownership
        self._limits = limits
        self._invalidate_kernel = invalidate_kernel
        self._retained: OrderedDict[int, None] = OrderedDict()
        self.reader = DirectoryReader(session, fences, cache, limits)
        self.entries = EntryLeases(
            session=session,
            fences=fences,
            cache=cache,
            ownership=ownership,
            reader=self.reader,
            owned=self.owned,
            keep=self.keep,
        )
        self._numbers: dict[int, tuple[int, int]] = {}
        self._reserving: dict[int, trio.Lock] = {}

    @property
    def wanted(self) -> bool:
        """Whether this client requests exclusive directory leases (delegations)."""
        return self._limits.delegate

    # --- held delegations

    def owned(self, ino: int) -> Inode | None:
        """Return the inode if this client holds its WRITE lease; ignores session expiry."""
        inode = self._cache.use(ino)
        if inode is None or not inode.writable or inode.attr is None:
            return None
        return inode

    def local_directory(self, ino: int) -> Inode | None:
        """Return a directory if a lease lets this client change it in its cache.

        Session expiry is ignored.
        """
        inode = self.owned(ino)
        if inode is None or not inode.complete or inode.attr is None or not inode.attr.nlink:
            return None
        return inode

    def keep(self, ino: int) -> None:
        """Retain the WRITE lease on a directory or other non-regular inode for later use.

        Above the limit, the oldest leases are released.
        """
        self._retained[ino] = None
        if len(self._retained) <= self._limits.delegated:
            return
        for old in list(self._retained)[: self._limits.delegated // 8]:
            inode = self._inodes.get(old)
            if inode is not None and inode.pins:
                continue
            del self._retained[old]
            if inode is not None and inode.modes & Lease.WRITE:
                self._leases.release(old)
                self._cache.forget(old)
                self._invalidate_kernel(old)

    def recalled(self, ino: int) -> None:
        """Delay new requests for a directory's exclusive lease after that lease was recalled."""
        start_backoff(self._inodes[ino], self._limits)
        self._retained.pop(ino, None)

    def created(self, ino: int) -> None:
        """Record a directory that this client created without receiving a lease on it."""
        self._inodes[ino].uses = 1

    # --- acquiring

    async def directory(self, ino: int, deadline: float) -> Inode | None:
        """Try to get a directory's exclusive lease; return its cached inode, or None on failure.

        The lease is not requested during a backoff, or for a large directory with few changes.
        """
        inode = self.local_directory(ino)
        return inode if inode is not None else await self._take(ino, deadline)

    def _candidate(self, ino: int) -> Inode | None:
        inode = self._inodes.get(ino)
        if (
            not self._limits.delegate
            or inode is None
            or inode.attr is None
            or not stat.S_ISDIR(inode.attr.mode)
            or not inode.attr.nlink
            or not self._cache.leased(inode)
            or inode.recall is not None
            or in_backoff(inode)
        ):
            return None
        uses = inode.uses = inode.uses + 1
        if not inode.modes & Lease.WRITE and not inode.complete and uses < 2:
            return None  # only a directory that was listed is delegated on its first change
        if not inode.complete and inode.attr.size > self._limits.delegate_entries:
            return inode if inode.attr.size < uses * ENTRIES_PER_USE else None
        return inode

    async def _take(self, ino: int, deadline: float) -> Inode | None:
        inode = self._candidate(ino)
        if inode is None:
            return None
        if inode.taking is None:
            inode.taking = FifoLock()
        async with inode.taking:
            try:
                if self.owned(ino) is None:
                    await self._acquire(inode, deadline)
                if self.owned(ino) is not None and not inode.complete:
                    await self.reader.list(inode, deadline)
            except CfsError as error:
                LOG.debug("delegation_not_taken", ino=ino, error=str(error))
        return self.local_directory(ino)

    async def _acquire(self, inode: Inode, deadline: float) -> None:
        if await self.entries.acquire_batch(inode.ino, deadline):
            return
        await self._ownership.wait_for_return(inode, deadline)
        with self._fences.request() as token:
            _, result = await self._session.mutate(
                inode.shard, meta.Acquire(ino=inode.ino), deadline=deadline
            )
            if self._cache.store_attr(result.attrs[0], Lease.WRITE, token) is not None:
                self.keep(inode.ino)

    # --- inode numbers

    def take_number(self, shard: int) -> int:
        """Return a reserved inode number, or 0 if more must be reserved from the shard first."""
        first, stop = self._numbers.get(shard, (0, 0))
        if first >= stop:
            return 0
        self._numbers[shard] = first + 1, stop
        return first

    async def reserve(self, shard: int, deadline: float) -> None:
        """Reserve more inode numbers in a metadata shard."""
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

    # --- callbacks from the queue

    def completed(self, inode: Inode, attr: Attr) -> None:
        """Cache an inode's attributes after its last queued metadata operation has completed."""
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
            if (
                file.flushing is None or not file.commit_queued
            ):  # else `committed` needs the old size
                file.base_size = attr.size
        if not attr.nlink and (file is None or not (file.opens or file.dirty)):
            self._cache.forget(ino)
            self._retained.pop(ino, None)
            if file is not None:
                self._ownership.settle(file)

    def lost(self, ino: int, error: FsError, *, expired: bool) -> None:
        """Invalidate an inode after a queued operation failed, and record the error."""
        self._ownership.losses.note(ino, error)
        inode = self._inodes[ino]
        inode.newer = None
        file = inode.file
        if file is not None:
            file.fail(error)
        elif expired:
            self.failed[ino] = error
            if len(self.failed) > FAILED_MAX:
                del self.failed[next(iter(self.failed))]
        if inode.modes & Lease.WRITE:
            self._leases.release(ino)
        self._cache.forget(ino)
        self._invalidate_kernel(ino)
