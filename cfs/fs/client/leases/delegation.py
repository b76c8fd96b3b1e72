"""Delegations: directories and other inodes that only this client may currently change.

A delegation is the WRITE lease on a directory. It is granted with a directory that this client
creates, and requested on the second change to a directory held under a READ lease. After a recall
the clients take turns (`turns`). Below level 7 they back off exponentially instead, so that they
do not keep taking the lease from each other.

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

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.meta import Attr, Lease
from cfs.core.errors import CfsError, FsError
from cfs.core.ids import Ino, shard_of
from cfs.core.ledger import How
from cfs.fs.client.buffers.fifo_lock import FifoLock
from cfs.fs.client.buffers.ownership import Ownership
from cfs.fs.client.inodes.cache import Cache
from cfs.fs.client.inodes.directory_reader import DirectoryReader
from cfs.fs.client.inodes.inode import Inode
from cfs.fs.client.inodes.name import CachedEntry
from cfs.fs.client.leases.backoff import in_backoff, start_backoff
from cfs.fs.client.leases.directory_leases import DirectoryLeases
from cfs.fs.client.leases.entry_leases import EntryLeases
from cfs.fs.client.leases.kept_entries import KeptEntries
from cfs.fs.client.leases.replies import Replies
from cfs.fs.client.leases.states import Leases
from cfs.fs.client.leases.tree_leases import TreeLeases
from cfs.fs.client.leases.turns import Shared
from cfs.fs.client.limits import Limits
from cfs.fs.client.shards.session import Session
from cfs.net.log import LOG

ENTRIES_PER_USE = 128
"""A large directory is cached and leased exclusively once its changes reach 1/N of its entries."""
HANDING_OVER_S = 0.05
"""How long a change waits for the kernel's part of a recall, which its directory lock may block."""


class Delegations:
    """Acquires and tracks the exclusive leases that allow operations to be applied locally."""

    def __init__(
        self,
        *,
        session: Session,
        leases: Leases,
        replies: Replies,
        cache: Cache,
        ownership: Ownership,
        limits: Limits,
        invalidate_kernel: Callable[[int], None],
    ) -> None:
        self._session = session
        self._leases = leases
        self._replies = replies
        self._cache = cache
        self._inodes = cache.inodes
        self._ownership = ownership
        self._limits = limits
        self._invalidate_kernel = invalidate_kernel
        self.retained: OrderedDict[int, None] = OrderedDict()
        """The write-leased inodes other than regular files, oldest first."""
        self.reader = DirectoryReader(session, replies, cache, limits)
        self._turns = session.turns
        self.kept = KeptEntries(session, replies, cache, limits)
        self.entries = EntryLeases(
            session=session,
            replies=replies,
            cache=cache,
            ownership=ownership,
            reader=self.reader,
            owned=self.owned,
            keep=self.keep,
        )
        self.trees = TreeLeases(cache, leases, ownership, self._turns, self.entries.granted)
        self.directories = DirectoryLeases(
            leases, ownership, self._turns, limits, self.entries.granted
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
        if inode is None or not inode.lease.is_writable or inode.attr is None:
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

    def is_delegated(self, ino: int) -> bool:
        """Return whether changes of a directory need not wait for its shard."""
        return self.local_directory(ino) is not None

    def has_turn(self, ino: int) -> bool:
        """Return whether a directory is delegated, and was recalled a short time ago."""
        shared = self._turns.shared.get(ino)
        return shared is not None and shared.is_recent and self.owned(ino) is not None

    def keep(self, ino: int) -> None:
        """Retain the WRITE lease on a directory or other non-regular inode for later use.

        Above the limit, the oldest leases are released.
        """
        self.retained[ino] = None
        if len(self.retained) <= self._limits.delegated:
            return
        for old in list(self.retained)[: max(1, self._limits.delegated // 8)]:
            inode = self._inodes.get(old)
            if inode is not None and inode.refs:
                continue
            del self.retained[old]
            if inode is not None and inode.modes & Lease.WRITE:
                self._leases.release(old)
                self._cache.forget(old)
                self._invalidate_kernel(old)

    def recalled(self, inode: Inode) -> None:
        """Decide when to request a directory's delegation again, before its cache is dropped."""
        attr, was_delegated = inode.attr, bool(inode.modes & Lease.WRITE)
        if was_delegated:
            self.retained.pop(inode.ino, None)
        if inode.entries or (attr is not None and stat.S_ISDIR(attr.mode)):
            self._cache.contended.lost(inode.ino, was_delegated=was_delegated)
        if attr is not None and stat.S_ISDIR(attr.mode) and self._session.level() >= levels.TURNS:
            self._turns.share(inode.ino).size = attr.size
            if was_delegated:
                inode.uses = 0
                self.kept.keep(inode)
        elif was_delegated:
            start_backoff(inode, self._limits)

    def downgraded(self, inode: Inode) -> None:
        """Note that an idle WRITE lease was given up.

        A directory's next change goes to the shard, which costs no more than acquiring the lease.
        """
        self.trees.downgraded(inode)
        if inode.ino in self.retained:
            del self.retained[inode.ino]
            inode.uses = -1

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

    async def take_entry(self, parent: int, entry: CachedEntry, deadline: float) -> None:
        """Try to get the lease for renaming or removing an entry of a delegated directory."""
        if self.owned(entry.ino) is None:
            await self.directories.take(parent, entry, deadline)
            await self.entries.take(parent, entry, deadline)

    async def take_inode(self, ino: int, deadline: float) -> bool:
        """Try to get the lease for changing an inode, with others; False if nothing was asked."""
        inode = self._inodes.get(ino)
        if inode is not None and inode.lease.is_resumable:
            await self.directories.resume(inode.parent, inode, deadline)
            return True
        return await self.entries.acquire_batch(ino, deadline)

    def _candidate(self, ino: int) -> Inode | None:
        if not self._limits.delegate or self._cache.contended.has(ino):
            return None
        if (shared := self._turns.shared.get(ino)) is not None and shared.size >= 0:
            return self._shared_candidate(self._inodes[ino], shared)
        inode = self._inodes.get(ino)
        if (
            inode is None
            or inode.attr is None
            or not stat.S_ISDIR(inode.attr.mode)
            or not inode.attr.nlink
            or not self._cache.leased(inode)
            or inode.recall is not None
            or in_backoff(inode)
        ):
            return None
        uses = inode.uses = inode.uses + 1
        if not inode.modes & Lease.WRITE and uses < (1 if inode.complete else 2):
            return None  # only a directory that was listed is delegated on its first change
        if not inode.complete and inode.attr.size > self._limits.delegate_entries:
            return inode if inode.attr.size < uses * ENTRIES_PER_USE else None
        return inode

    def _shared_candidate(self, inode: Inode, shared: Shared) -> Inode | None:
        """Decide on a directory that other clients use too, whose lease is rarely held."""
        if shared.is_paused and not inode.writable:
            return None
        inode.uses += 1
        size = shared.size if inode.attr is None else inode.attr.size
        affordable = max(self._limits.delegate_entries, inode.uses * ENTRIES_PER_USE)
        if size > affordable and not inode.complete and inode.ino not in self.kept:
            return None
        return inode if shared.paid or inode.uses >= 2 else None

    async def _take(self, ino: int, deadline: float) -> Inode | None:
        inode = self._candidate(ino)
        if inode is None:
            return None
        if inode.taking is None:
            inode.taking = FifoLock()
        # Waiting tasks share one attempt. Each further attempt would take the lease back from
        # the next client for a single operation.
        is_first = not inode.taking.taken
        inode.refs += 1
        try:
            await inode.taking.acquire()
            try:
                if is_first:
                    await self._attempt(inode, deadline)
            finally:
                inode.taking.release()
        except CfsError as error:
            LOG.debug("delegation_not_taken", ino=ino, error=str(error))
        finally:
            inode.refs -= 1
        return self.local_directory(ino)

    async def _attempt(self, inode: Inode, deadline: float) -> None:
        await trio.lowlevel.checkpoint()
        ino = inode.ino
        if (shared := self._turns.shared.get(ino)) is not None:
            await self._take_turn(inode, shared, deadline)
            return
        if self.owned(ino) is None and not await self.entries.acquire_batch(ino, deadline):
            await self._ownership.request_write(inode, self._adopt, deadline)
        await self._complete(inode, deadline)

    async def _take_turn(self, inode: Inode, shared: Shared, deadline: float) -> None:
        if (recall := inode.recall) is not None:
            if inode.pending is not None:
                with trio.move_on_at(deadline):
                    await inode.pending.done.wait()
            with trio.move_on_after(HANDING_OVER_S):
                await recall.wait()
        if inode.recall is not None:
            shared.pause()
            return
        with self._turns.acquiring(inode.ino):
            if self.owned(inode.ino) is None:
                await self._ownership.request_write(inode, self._adopt, deadline)
            await self._complete(inode, deadline)

    async def _complete(self, inode: Inode, deadline: float) -> None:
        """Cache all entries of a directory, if it is delegated."""
        if self.owned(inode.ino) is not None and not inode.complete:
            await self.kept.resume(inode, deadline)
        if self.owned(inode.ino) is not None and not inode.complete:
            await self.reader.list(inode, deadline, plain=inode.ino in self._turns.shared)

    def _adopt(self, attr: Attr, token: int) -> None:
        if (inode := self._cache.store_attr(attr, Lease.WRITE, token)) is not None:
            inode.uses = 0
            self.keep(attr.ino)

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
            self.retained.pop(ino, None)
            if file is not None:
                self._ownership.settle(file)

    def operation_lost(self, op: object) -> None:
        """Salvage the file or the name of a queued operation that has failed."""
        self._ownership.salvage.operation_lost(op)

    def lost(self, ino: int, error: FsError, *, expired: bool) -> None:
        """Invalidate an inode after a queued operation failed, and record the error."""
        inode = self._inodes[ino]
        inode.newer = None
        how = How.BLOCKS if expired and inode.file is None else How.PLAIN
        self._ownership.losses.note(ino, error, how)
        if inode.modes & Lease.WRITE:
            self._leases.release(ino)
        self._cache.forget(ino)
        self._invalidate_kernel(ino)
