"""A file's content as this client sees it: dirty data on top of committed extents.

    dirty      written locally, not yet being flushed
    flushing   in flight: being uploaded, in a journal, or being committed
    tiles      the cached committed extents, which tile `[tiles_start, tiles_end)`

A read searches these layers in that order. `tiles` is valid under the lease it was fetched under
(the inode's epoch) and is updated by this client's commits. With the WRITE lease, the local `size`
and `mtime_ns` are authoritative and the shard's attributes lag. Without that lease there is no
dirty data, unless the lease was lost. The file is then *suspect*. Its `Fate` decides whether the
data may be stored.

Invariant: `flushing` changes only while `flush_lock` is held.
"""

from __future__ import annotations

import enum
import stat
from bisect import bisect_right
from collections.abc import Callable
from contextlib import suppress
from operator import attrgetter
from typing import Protocol

import msgspec
import trio

from cfs.core.api.meta import Attr, Extent, ExtentKind, Lease
from cfs.core.api.protection import Protection
from cfs.core.errors import FsError
from cfs.core.leases.fate import Fate, Grant, Verdict
from cfs.core.meta import access, extents, protection
from cfs.fs.client.buffers.dirty import Dirty
from cfs.fs.client.buffers.fifo_lock import FifoLock
from cfs.fs.client.buffers.journal import Journal
from cfs.fs.client.inodes.inode import Inode
from cfs.fs.client.programs import Program
from cfs.fs.client.receive_buffer import SlabSlice
from cfs.fs.client.shards.lane import Lane, PendingOp
from cfs.net.mandate import Mandate

TILES_MAX = 16_384
"""Maximum extents cached per file (about 1 GiB of chunks, 8 MiB of memory)."""
GAP_TILES_MAX = 5_000
"""Number of extents that are guaranteed to fit into one reply to a file layout request."""
RANDOM_READ_DIVISOR = 16
"""Divisor of the extent prefetch size for random reads of a file with too many extents to cache."""
_OFFSET = attrgetter("offset")
_INLINE = ExtentKind.INLINE


class CommitState(enum.Enum):
    """How far the commit of the data that is being flushed has come."""

    UNQUEUED = enum.auto()
    QUEUED = enum.auto()
    """It is in its lane, and so ahead of any new operation."""
    CHAINED = enum.auto()
    """It is queued, and its failure stops the operations that depend on it."""


class Streaming(Protocol):
    """The interface of a file flush that also uploads data written while it runs.

    See `stream`.
    """

    def wrote(self) -> None:
        """Notify the running flush that the file has more dirty data."""


class LentExtents(Protocol):
    """The interface of `loans.Loan`, which documents it."""

    reads_ahead: bool
    fetching: bool
    includes_end: bool

    def cover(self, start: int, stop: int) -> None: ...
    def withdraw_range(self, start: int, stop: int) -> None: ...
    def withdraw(self) -> None: ...


class File:
    """State of an inode that is open, dirty, or write-leased."""

    __slots__ = (
        "abandoned_changes",
        "acquirers",
        "acquiring",
        "ahead_until",
        "base_size",
        "base_version",
        "changes",
        "charged",
        "commit",
        "cut_to",
        "dirty",
        "dirty_since",
        "error_count",
        "fate",
        "flush_after",
        "flush_lock",
        "flushing",
        "handle_count",
        "has_first_lease",
        "ino",
        "inode",
        "intake",
        "journal",
        "lend_after",
        "loan",
        "local_locks_epoch",
        "mandates",
        "mtime_ns",
        "next_offset",
        "opens",
        "pinned",
        "protection",
        "salvaged_ns",
        "set_ids",
        "size",
        "storage_class",
        "stream",
        "synced_epoch",
        "tiles",
        "tiles_end",
        "tiles_epoch",
        "tiles_start",
        "version",
        "volume",
        "was_closed",
        "window",
        "written_ns",
    )

    def __init__(self, inode: Inode) -> None:
        self.ino, self.inode = inode.ino, inode
        # `opens` also counts opens and truncations in progress. `acquirers` counts the tasks that
        # wait for the WRITE lease, whose grant sets the size in this very object.
        self.opens = self.handle_count = self.acquirers = 0
        self.has_first_lease, self.local_locks_epoch = False, -1
        """The lease generation under which locks are granted locally; see `lock_table`."""
        self.pinned = False
        """Whether the client holds the shard's OPEN pin, which keeps an unlinked file alive.

        Without the pin, a READ or WRITE lease protects an open file, because an unlink recalls the
        lease.
        """
        self.dirty = Dirty()
        self.flushing: Dirty | None = None
        self.fate = Fate()
        self.mandates: tuple[Mandate, ...] = ()
        """The mandates under which a gateway has written the uncommitted data."""
        self.set_ids: tuple[int, ...] = ()
        """The privileges that running the file gave, when this client last had its lease."""
        self.size = self.mtime_ns = self.written_ns = self.salvaged_ns = 0
        """`written_ns` is the time of the last local write; `mtime_ns` may have been set since.

        `salvaged_ns` is its value when `salvage` last copied the data.
        """
        self.base_version = self.base_size = 0
        """The file's committed data version and size, valid under the WRITE lease."""
        self.charged = 0
        """The size up to which the file may grow on quota reserved under its WRITE lease.

        See `quotas`.
        """
        self.protection: Protection | None = None
        """The file's retention and flags; they cannot change while the WRITE lease is held."""
        self.storage_class, self.volume = "", 0  # nor can these
        self.version = 0
        """The newest attribute version returned for a commit or resize by this client."""
        self.changes = 0
        """Counts this client's commits and resizes of the file, to detect outdated replies."""
        self.cut_to: int | None = None
        """Target size of a truncate in progress; committed data beyond it must not be read."""
        self.dirty_since = self.flush_after = self.lend_after = 0.0
        self.flush_lock = FifoLock()
        self.commit = CommitState.UNQUEUED
        self.abandoned_changes: tuple[PendingOp, ...] = ()
        """The changes of data or size that were sent, and whose callers left before the reply."""
        self.stream: Streaming | None = None
        """The streaming flush in progress, if any."""
        self.journal: Journal | None = None
        self.synced_epoch = -1
        """Identifies the lease held at the file's last successful `fsync`.

        The value is a lease generation, or -1 after a failed commit.
        """
        self.acquiring = FifoLock()
        self.error_count = 0
        """How often changes of the file were lost."""
        self.was_closed = False
        """Whether a writer has closed the file with its uncommitted data; see `ordering`."""
        self.tiles: list[Extent] = []
        self.tiles_start, self.tiles_end, self.tiles_epoch = 0, 0, -1
        self.next_offset = self.window = self.ahead_until = 0
        self.loan: LentExtents | None = None
        """The extents that the native engine may read; see `loans`."""
        self.intake: Callable[[], None] | None = None
        """While the native engine acknowledges writes, the function that ends it; see `intake`."""

    # --- leases

    @property
    def unclean(self) -> bool:
        """Whether the file has uncommitted data."""
        return bool(self.dirty) or self.flushing is not None

    @property
    def held(self) -> int:
        """The number of uncommitted bytes."""
        return self.dirty.size + (0 if self.flushing is None else self.flushing.size)

    @property
    def suspect(self) -> bool:
        """Whether the file has uncommitted data but has lost its WRITE lease.

        Another client may have written since. Acquiring the lease again decides whether the data is
        still valid.
        """
        return self.unclean and not self.inode.modes & Lease.WRITE

    @property
    def verdict(self) -> Verdict:
        """Whether the uncommitted data may be stored now."""
        return self.fate.verdict(is_leased=bool(self.inode.modes & Lease.WRITE))

    @property
    def is_mandated(self) -> bool:
        """Whether the data's senders cannot have gone on at another gateway."""
        return all(mandate.is_valid for mandate in self.mandates)

    async def renew_mandates(self, deadline: float) -> None:
        """Make `is_mandated` rest on new renewals, because the local clock may have stood still."""
        now = trio.current_time()
        for mandate in self.mandates:
            with trio.move_on_at(min(deadline, mandate.until)), suppress(FsError):
                await mandate.confirm(since=now)

    @property
    def writers(self) -> tuple[Program, ...]:
        """The programs that have written the uncommitted data."""
        return self.fate.writers

    @property
    def commit_queued(self) -> bool:
        """Whether the commit of the data that is being flushed is in its lane."""
        return self.commit is not CommitState.UNQUEUED

    @property
    def attrs_predictable(self) -> bool:
        """Whether the client can predict a file's attributes after its dirty data is flushed.

        The allocated size cannot be predicted when data is overwritten, unless the file keeps its
        size and has no holes before or after.
        """
        if not self.unclean:
            return True
        if self.suspect:
            return False
        attr, flushing = self.inode.attr, self.flushing
        if not self.base_size:
            return flushing is None or not self.dirty
        punches = self.dirty.holes or (flushing is not None and flushing.holes)
        return attr is not None and attr.allocated == attr.size == self.size and not punches

    @property
    def has_name(self) -> bool:
        """Whether the file may still be in a directory."""
        return self.inode.attr is None or self.inode.attr.nlink > 0

    @property
    def was_named(self) -> bool:
        """Whether the file had a name when its uncommitted data lost the WRITE lease."""
        return self.inode.last_attr is not None and self.inode.last_attr.nlink > 0

    @property
    def idle(self) -> bool:
        """Whether the file is closed, has no uncommitted data, and awaits no lease."""
        return not (self.opens or self.unclean or self.acquirers)

    def begin(self, attr: Attr) -> None:
        """Initialize the state of a newly created file, which comes with a WRITE lease."""
        self.take_write(attr)
        self.store_tiles([], 0, 0)
        self.local_locks_epoch = self.inode.epoch
        self.has_first_lease = True  # until a WRITE lease is granted again

    def judge(self, attr: Attr, own_since: int, *, knows_locks: bool) -> Verdict:
        """Decide on a suspect file's data, given the attributes of a new WRITE lease."""
        appends = self.dirty.start >= self.base_size
        grant = Grant(
            base_version=self.base_version,
            data_version=attr.data_version,
            own_since=own_since,
            is_permitted=(
                protection.permits_write(attr.protection, appends=appends)
                and self.is_mandated
                and _set_ids(attr) in ((), self.set_ids)
            ),
            knows_locks=knows_locks,
        )
        return self.fate.granted(grant)

    def take_write(self, attr: Attr) -> None:
        """Record a file's new WRITE lease, once any data that may not be stored is discarded."""
        self.has_first_lease, self.inode.last_attr = False, None
        self.protection, self.set_ids = attr.protection, _set_ids(attr)
        self.storage_class = attr.storage_class
        self.volume = attr.volume
        if not self.unclean:
            self.size = attr.size
            self.mtime_ns = attr.mtime_ns
        elif self.inode.pending is None and self.cut_to is None:
            self.size = max(self.size, attr.size)  # an abandoned change may have extended the file
        self.base_version, self.base_size = attr.data_version, attr.size
        self.charged = attr.charged
        self.version = max(self.version, attr.version)

    def end_intake(self) -> None:
        """Stop the native engine from acknowledging writes, and make its writes dirty data."""
        finish, self.intake = self.intake, None
        if finish is not None:
            finish()

    def end_loan(self) -> None:
        """Withdraw all extents from the native engine, and its right to acknowledge writes."""
        self.end_intake()
        if self.loan is not None:
            self.loan.withdraw()
            self.loan = None

    def check_write(self, *, appends: bool) -> None:
        """Raise EPERM where the file's protection forbids a write; call under the WRITE lease."""
        protection.check_write(self.ino, self.protection, appends=appends)

    def changed(self, attr: Attr) -> None:
        """Record a file's new attribute version after this client changed data or attributes."""
        self.changes += 1
        self.version = max(self.version, attr.version)
        if self.inode.modes & Lease.WRITE:
            self.set_ids = _set_ids(attr)

    # --- attributes

    def view(self, attr: Attr) -> Attr:
        """Return `attr` updated with uncommitted local changes."""
        is_resized = attr.size != self.size and self.inode.modes & Lease.WRITE
        if self.unclean or (is_resized and stat.S_ISREG(attr.mode)):  # a directory can be open too
            return msgspec.structs.replace(
                attr,
                size=self.size,
                mtime_ns=self.mtime_ns,
                ctime_ns=max(attr.ctime_ns, self.written_ns),
                atime_ns=max(attr.atime_ns, self.inode.atime_ns),
                allocated=min(self.size, max(0, attr.allocated + self._allocation_delta())),
            )
        if self.inode.atime_ns > attr.atime_ns:
            return msgspec.structs.replace(attr, atime_ns=self.inode.atime_ns)
        return attr

    def _allocation_delta(self) -> int:
        """Return the change in allocated bytes that the uncommitted data will cause."""
        gained = 0
        for layer in (self.flushing, self.dirty):
            if layer is None:
                continue
            gained += layer.size - layer.holes
            if layer.holes:
                holes = [(at, at + length) for at, length, hole in layer.spans() if hole]
                gained -= sum(self._allocated(start, stop) for start, stop in holes)
        return gained

    def _allocated(self, start: int, stop: int) -> int:
        """Return the committed non-hole bytes in a range; 0 if its extents are not cached."""
        tiles = self.cached_tiles(start, min(stop, self.tiles_end)) or []
        return sum(
            min(stop, t.offset + t.length) - max(start, t.offset)
            for t in tiles
            if t.kind is not ExtentKind.HOLE
        )

    # --- dirty bytes

    def write(self, offset: int, data: bytes | SlabSlice, now_ns: int) -> int:
        """Add a write to a file's dirty data.

        The data is copied unless it is a slice of a receive buffer.

        Return the change in memory use.
        """
        if self.loan is not None:
            self.loan.withdraw_range(offset, offset + len(data))
        before = self.dirty.cost
        if isinstance(data, SlabSlice):
            self.dirty.keep(offset, data)
        else:
            self.dirty.write(offset, data)
        self.size = max(self.size, offset + len(data))
        self.mtime_ns = self.written_ns = now_ns
        return self.dirty.cost - before

    def punch(self, offset: int, length: int, now_ns: int) -> int:
        """Buffer a punched file hole; return the change in memory use."""
        if self.loan is not None:
            self.loan.withdraw_range(offset, offset + length)
        before = self.dirty.cost
        self.dirty.punch(offset, length)
        self.size = max(self.size, offset + length)
        self.mtime_ns = self.written_ns = now_ns
        return self.dirty.cost - before

    def truncate(self, size: int) -> int:
        """Discard dirty data from `size` onward; return the change in memory use."""
        self.end_loan()
        before = self.dirty.cost
        if self.dirty.end > size:
            self.dirty.cut(size, self.dirty.end)
        self.size = size
        self.tiles_epoch = -1
        return self.dirty.cost - before

    def resize(self, size: int) -> int:
        """Apply a queued truncate to a file's cached state; return the change in memory use.

        No data below `size` may be dirty. The cached extents are set to the state that the shard
        will have after the queued operation.
        """
        tiles = self.whole(size)
        change = self.truncate(size)
        self.changes += 1
        self.base_size = size
        if tiles is not None:
            self.store_tiles(tiles, 0, size)
        return change

    def begin_flush(self, taken: Dirty) -> None:
        """Begin a flush, whose data is or will be in `taken`."""
        self.flushing, self.commit = taken, CommitState.UNQUEUED
        self.fate.send()

    def flush_more(self) -> int:
        """Add a file's new dirty data to its running flush; return the change in memory use."""
        assert self.flushing is not None
        before = self.flushing.cost + self.dirty.cost
        self.flushing.take_over(self.dirty)
        self.fate.send()
        self.dirty = Dirty()
        return self.flushing.cost - before

    def put_back(self) -> int:
        """Mark the data being flushed dirty again; return the change in memory use."""
        change = self.flush_more()
        assert self.flushing is not None
        self.dirty, self.flushing = self.flushing, None
        return change

    def discard(self) -> int:
        """Discard the dirty data that is not being flushed; return the change in memory use."""
        self.end_intake()
        before = self.dirty.cost
        self.dirty = Dirty()
        self.size = max(self.base_size, self.flushing.end if self.flushing else 0)
        return -before

    def is_dirty(self, offset: int, length: int) -> bool:
        """Return whether any byte of a range has uncommitted data."""
        flushing = self.flushing is not None and self.flushing.overlaps(offset, length)
        return flushing or self.dirty.overlaps(offset, length)

    def overlay_pieces(self, offset: int, length: int) -> list[tuple[int, bytes]]:
        """Return copies of a file's uncommitted writes within a byte range, older ones first."""
        pieces: list[tuple[int, bytes]] = []
        for layer in (self.flushing, self.dirty):
            if layer is None or not layer.overlaps(offset, length):
                continue
            for start, run in layer.runs():
                low, high = max(start, offset), min(start + len(run), offset + length)
                if low < high:
                    pieces.append((low, bytes(memoryview(run)[low - start : high - start])))
        return pieces

    # --- committed extents

    def cached_tiles(self, offset: int, stop: int) -> list[Extent] | None:
        """Return the extents covering `[offset, stop)` if cached under the current lease."""
        if (
            self.tiles_epoch != self.inode.epoch
            or offset < self.tiles_start
            or stop > self.tiles_end
        ):
            return None
        return clip(self.tiles, offset, stop)

    def whole(self, size: int) -> list[Extent] | None:
        """Return a file's committed extents as if it were resized to `size`; None if uncached."""
        if not size:
            return []
        if self.tiles_epoch != self.inode.epoch or self.tiles_start:
            return None
        if self.tiles_end < min(size, self.base_size):
            return None
        tiles = extents.extend(extents.truncate(self.tiles, size), size)
        return None if _lacks_bytes(tiles) else tiles

    def missing_range(self, offset: int, stop: int, ahead: int) -> tuple[int, int]:
        """Return the file range whose extent list must be fetched to serve a read.

        The read covers `[offset, stop)`, and the result is `(offset, length)`.

        The request adjoins the cached range, so random reads cache a whole file's layout in a few
        requests. If the gap is too large, the request covers only the area about to be read.
        """
        default = offset, max(stop - offset, ahead)
        if self.tiles_epoch != self.inode.epoch or not self.tiles:
            return default
        bytes_per_tile = max(1, (self.tiles_end - self.tiles_start) // len(self.tiles))
        reach_max = min(TILES_MAX - len(self.tiles), GAP_TILES_MAX) * bytes_per_tile
        if offset >= self.tiles_end:
            reach = max(stop, offset + ahead) - self.tiles_end
            return (
                (self.tiles_end, reach)
                if reach <= reach_max
                else (offset, ahead // RANDOM_READ_DIVISOR)
            )
        begin = max(0, min(offset, self.tiles_start - ahead))
        reach = self.tiles_start - begin
        if stop <= self.tiles_start:
            return (begin, reach) if reach <= reach_max else (offset, ahead // RANDOM_READ_DIVISOR)
        return default

    def store_tiles(self, tiles: list[Extent], start: int, end: int) -> None:
        """Cache extents, extending the cached range if they adjoin it, else replacing it."""
        cached = self.tiles_epoch == self.inode.epoch and self.tiles
        fits = len(self.tiles) + len(tiles) <= TILES_MAX
        if cached and fits and start == self.tiles_end:
            self.tiles = [*self.tiles, *tiles]
            self.tiles_end = end
        elif cached and fits and end == self.tiles_start:
            self.tiles = [*tiles, *self.tiles]
            self.tiles_start = start
        else:
            self.tiles = tiles
            self.tiles_start = start
            self.tiles_end = end
        self.tiles_epoch = self.inode.epoch

    def take_tiles(self, tiles: list[Extent], start: int, end: int, attr: Attr) -> None:
        """Cache a file's fetched extents, unless a local commit or resize raced with the fetch."""
        journal_open = self.journal is not None and self.journal.closing is None
        if not journal_open and (self.flushing is not None or self.flush_lock.taken):
            return
        if self.inode.modes & Lease.WRITE and attr.data_version != self.base_version:
            return
        if tiles and tiles[0].offset < start:
            start = tiles[0].offset
        self.store_tiles(tiles, start, end)

    async def await_change(self, lane: Lane, sent: PendingOp, deadline: float) -> tuple[Attr, ...]:
        """Return the attributes after a change of data or size. Raises as `Lane.result`."""
        try:
            _, result = await lane.result(sent, deadline=deadline)
        except BaseException:
            if not sent.withdrawn and sent.failure is None:
                self.abandoned_changes += (sent,)
            raise
        return result.attrs

    def committed(self, new: list[Extent], attr: Attr) -> None:
        """Update the cached extents and attributes after a successful commit."""
        if not self.base_size and self.tiles_epoch != self.inode.epoch:
            self.store_tiles([], 0, 0)  # the file was empty, so these are all its extents
        complete = self.tiles_end >= self.base_size  # otherwise the last extents are not cached
        self.base_version, self.base_size = attr.data_version, attr.size
        self.abandoned_changes = ()  # they were ahead of this one
        self.changed(attr)
        cached = self.inode.attr
        if cached is not None and cached.data_version <= attr.data_version:
            # A queued operation defers the rest of the reply, but reads need these fields now.
            self.inode.attr = msgspec.structs.replace(
                cached,
                size=attr.size,
                allocated=attr.allocated,
                data_version=attr.data_version,
                ctime_ns=max(cached.ctime_ns, attr.ctime_ns),
                mtime_ns=self.mtime_ns if self.inode.modes & Lease.WRITE else cached.mtime_ns,
            )
        if self.tiles_epoch != self.inode.epoch:
            return
        cut = self.tiles_end < extents.end_of(self.tiles)
        if not complete or self.tiles_start or cut:
            self.tiles_epoch = -1
            return
        joins = new and self.tiles and new[0].offset == extents.end_of(self.tiles)
        if joins and sum(e.length for e in new) == extents.end_of(new) - new[0].offset:
            self.tiles.extend(new)  # a contiguous append overlaps nothing
            self.tiles_end = extents.end_of(self.tiles)
            if len(self.tiles) > TILES_MAX or self.tiles_end != attr.size:
                self.tiles_epoch = -1
            return
        tiles = extents.extend(extents.overlay(self.tiles, new), attr.size)
        if len(tiles) > TILES_MAX or _lacks_bytes(tiles):
            self.tiles_epoch = -1
            return
        self.tiles = tiles
        self.tiles_end = max(self.tiles_end, attr.size)


def _lacks_bytes(tiles: list[Extent]) -> bool:
    """Return whether any inline extent lacks its data, which must then be fetched again.

    That happens when the extent was split.
    """
    return any(tile.kind is _INLINE and not tile.inline for tile in tiles)


def clip(tiles: list[Extent], offset: int, stop: int) -> list[Extent]:
    """Return the extents that overlap `[offset, stop)`, without trimming them."""
    first = max(0, bisect_right(tiles, offset, key=_OFFSET) - 1)
    last = first
    while last < len(tiles) and tiles[last].offset < stop:
        last += 1
    if first < last and tiles[first].offset + tiles[first].length <= offset:
        first += 1
    return tiles[first:last]


def _set_ids(attr: Attr) -> tuple[int, ...]:
    bits = attr.mode ^ access.without_ids(attr.mode)
    return (bits, attr.uid, attr.gid) if bits else ()
