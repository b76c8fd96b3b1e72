"""The client's in-memory inode, and the inode table.

An inode stays in the table while it has references; `cache` evicts the others in LRU order. State
that must outlive an inode is kept elsewhere, with limits: a lease that is being acquired or
released (`Inodes.detached`), and unreported losses (`ownership`, `delegation`).
"""

from __future__ import annotations

import itertools
import math
import stat
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Callable
from typing import TYPE_CHECKING

import trio

from cfs.core.api.meta import Attr
from cfs.core.ids import Ino, shard_of
from cfs.core.leases.client import ClientLease
from cfs.core.meta.name_filter import NameFilter
from cfs.fs.client.buffers.fifo_lock import FifoLock
from cfs.fs.client.inodes.name import COOKIE, CachedEntry
from cfs.fs.client.inodes.owner_locks import Owner, OwnerLocks
from cfs.fs.client.leases.predictor import EntryPredictor
from cfs.fs.client.shards.lane import PendingOp

if TYPE_CHECKING:
    from cfs.fs.client.buffers.file import File

UNREAD_NS = -(1 << 63)
"""The sentinel access time of an inode that this client has not read.

It is below any settable time.
"""

NO_BACKOFF = -math.inf, 0.0
XATTR_CACHED_MAX = 4096
"""Longest extended attribute value that is cached."""


class Inode:
    """The client's cached state for one inode."""

    __slots__ = (
        "atime_ns",
        "attr",
        "backoff",
        "barred",
        "changing",
        "complete",
        "entries",
        "epoch",
        "file",
        "folded",
        "ino",
        "last_attr",
        "last_route",
        "lease",
        "lease_batch",
        "listing",
        "local_only",
        "locks",
        "newer",
        "parent",
        "pending",
        "predictor",
        "prefetch",
        "recall",
        "refs",
        "shard",
        "storing",
        "strides",
        "taking",
        "uses",
        "xattr_names",
        "xattrs",
    )
    last_attr: Attr | None
    last_route: tuple[tuple[int, bytes], ...]
    """The attributes and the path that were dropped while it `has_unstored`; see `salvage`."""

    def __init__(self, ino: int, lease: ClientLease | None = None) -> None:
        self.ino, self.shard = ino, shard_of(Ino(ino))
        self.attr: Attr | None = None
        self.last_attr, self.last_route = None, ()
        self.atime_ns = UNREAD_NS
        """Time of the last local read, if later than the atime in the cached attributes."""
        self.lease = lease or ClientLease()
        """The state machine of this client's lease on the inode; see `leases`."""
        self.recall: trio.Event | None = None
        """An event that exists during a lease recall and is set once the recall is answered."""
        self.epoch = 0
        """A generation number that changes whenever the cached inode is invalidated.

        An unchanged value means one continuous lease.
        """
        self.refs = 0
        """Reference count that prevents eviction, held by file state or in-flight operations."""
        self.file: File | None = None
        """The file's data state while it is open, dirty or write-leased."""
        self.pending: PendingOp | None = None
        """The inode's last queued operation.

        While set, the cached attributes are newer than any reply.
        """
        self.newer: Attr | None = None
        """The newest attributes received while operations were queued; applied afterwards."""
        self.local_only = False
        """Whether the inode was created locally and does not exist in its metadata shard yet."""
        self.changing = self.storing = 0
        """The in-flight mutations that may have changed the inode, and the `Store`s among them."""
        self.barred = 0
        """Number of in-flight operations that block queueing new operations on the inode."""
        self.prefetch: trio.Event | None = None
        """An event that exists while the inode is prefetched and is set on success or failure."""
        self.locks: dict[Owner, OwnerLocks] | None = None
        """Locks that local applications hold on the file, by owner.

        See `lock_table`.
        """
        self.uses = 0
        """Counts the inode's directory changes or lock requests, to decide on a lease request.

        It restarts after lease contention.
        """
        self.backoff = NO_BACKOFF
        """End time and length of the delay before the inode's recalled lease is requested again.

        See `backoff`.
        """
        self.parent = 0
        """A hint: the directory in which the inode was last looked up or given a name, or 0."""
        self.entries: dict[bytes, CachedEntry] = {}
        self.complete = False
        self.folded: NameFilter | None = None
        """Bloom filter of the names evicted from an otherwise fully cached directory.

        None of them has a queued operation.
        """
        self.listing: list[CachedEntry] | None = None
        """The directory's positive entries in cookie order."""
        self.taking: FifoLock | None = None
        """Lock held by the task that is acquiring the directory's exclusive lease."""
        self.strides: dict[bool, Stride] | None = None
        """Access patterns for batching lease requests on a directory's children.

        The key is True for subdirectories and False for other entries.
        """
        self.lease_batch: tuple[int, ...] = ()
        """The directories whose leases were acquired in one batch with this one, in order."""
        self.predictor: EntryPredictor | None = None
        self.xattr_names: frozenset[bytes] | None = None
        self.xattrs: dict[bytes, bytes] = {}

    @property
    def modes(self) -> int:
        """The READ and WRITE leases that this client holds; ignores session expiry."""
        return self.lease.modes

    @property
    def writable(self) -> bool:
        """Whether the WRITE lease is held, and neither recalled nor suspended; ignores expiry."""
        return self.lease.is_writable

    @property
    def has_unstored(self) -> bool:
        """Whether the inode has queued operations or uncommitted data."""
        return self.pending is not None or (self.file is not None and self.file.unclean)

    @property
    def own_attr(self) -> Attr | None:
        """The attributes that go with its unstored changes; a rival may have changed them since."""
        last = self.last_attr
        return last if last is not None and last.nlink else self.attr or last  # it may be relinked

    @property
    def linked(self) -> bool:
        """Whether the inode is known to be a file with more than one hard link."""
        return self.attr is not None and self.attr.nlink > 1 and not stat.S_ISDIR(self.attr.mode)

    def begin_prefetch(self) -> None:
        """Mark a prefetch of this inode as in flight; `end_prefetch` must follow."""
        self.refs += 1
        self.prefetch = trio.Event()

    def end_prefetch(self) -> None:
        """Mark the prefetch as completed or failed, and wake its waiters."""
        assert self.prefetch is not None
        self.prefetch.set()
        self.prefetch = None
        self.refs -= 1

    async def wait_for_prefetch(self) -> bool:
        """Wait for an in-flight prefetch; return False if there is none."""
        if self.prefetch is None:
            return False
        await self.prefetch.wait()
        return True

    def decides(self, name: bytes) -> bool:
        """Return whether a fully listed directory's cache can decide if `name` exists."""
        return self.folded is None or name in self.entries or name not in self.folded

    def fold(self, name: bytes) -> None:
        """Evict a cached directory entry, remembering its name only in a Bloom filter."""
        if self.folded is None:
            self.folded = NameFilter()
        del self.entries[name]
        self.folded.add(name)
        self.listing = None

    def relist(self, old: CachedEntry | None, new: CachedEntry) -> None:
        """Update a directory's cached sorted listing in place after a change, or invalidate it.

        It is updated only if that is cheap.

        Removals are applied in place, so alternating readdir and unlink does not sort repeatedly.
        """
        listing = self.listing
        if listing is None:
            return
        if old is None or not old.ino:
            self.listing = None if new.ino else listing
        elif old.ino != new.ino or old.cookie != new.cookie:
            index = bisect_left(listing, old.cookie, key=COOKIE)
            if new.ino or index == len(listing) or listing[index].name != old.name:
                self.listing = None
            else:
                del listing[index]


class Stride:
    """A directory's observed access order, used to request its children's leases in batches."""

    __slots__ = ("epoch", "fetch_next", "first", "guess", "last", "taken", "version")

    def __init__(self, first: CachedEntry, taken: int) -> None:
        self.taken = taken
        self.first = self.last = first
        self.epoch = -1
        """The ends of the last batch, and the directory's lease at that time."""
        self.guess: CachedEntry | None = None
        """The directory entry that the application is predicted to change next.

        Correct if removed or changed by the next lease request.
        """
        self.version = 0
        """The attribute version of an inode leased in advance, to detect whether it was used."""
        self.fetch_next = False
        """Whether lease prefetching reads the next directory entries from the metadata shard.

        This is tried after a misprediction.
        """


class Inodes(OrderedDict[int, Inode]):
    """A client's inodes by number, with the most recently used last.

    `inodes[ino]` creates a missing inode; `inodes.get(ino)` does not.
    """

    shrink: Callable[[], None]
    """Callback that evicts unused inodes from the client's cache.

    See `Cache`.
    """

    def __init__(self, count_max: int) -> None:
        super().__init__()
        self.count_max = count_max
        """Inode count that triggers eviction; raised while too many inodes are in use."""
        self.epochs = itertools.count(1)
        self.detached: dict[int, ClientLease] = {}
        """The leases of inodes that are not in the table; `Replies.prune` limits them."""

    def lease(self, ino: int) -> ClientLease:
        """Return the state machine of an inode's lease, without adding the inode to the table."""
        inode = self.get(ino)
        if inode is not None:
            return inode.lease
        lease = self.detached.get(ino)
        if lease is None:
            lease = self.detached[ino] = ClientLease()
        return lease

    def file(self, ino: int) -> File | None:
        """Return the data state of an open, dirty or write-leased file; None for other inodes."""
        inode = self.get(ino)
        return None if inode is None else inode.file

    def recalled(self, ino: int) -> bool:
        """Return whether an inode's lease is being recalled and must not be requested."""
        inode = self.get(ino)
        return inode is not None and inode.recall is not None

    def __missing__(self, ino: int) -> Inode:
        if len(self) >= self.count_max:
            self.shrink()  # evict first, so that the new inode survives
        inode = self[ino] = Inode(ino, self.detached.pop(ino, None))
        inode.epoch = next(self.epochs)  # must differ from that of an evicted instance
        return inode
