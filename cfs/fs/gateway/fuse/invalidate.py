"""Invalidates and fills the kernel's inode caches.

A notification about pages waits for locked ones, and the process that locked them waits for the
event loop, so notifying from the loop would deadlock. It therefore runs in a thread, a few at a
time, and a lease is released only after it returns. Attributes are dropped from the loop, and an
inode that was never opened needs no more. `entries` describes how directory entries are expired.

One case must not wait. A partial-page write keeps its page locked until it is answered, which
requires the WRITE lease that the other client gets first. In that case, invalidating the
attributes, which never blocks, is enough to release the lease: the kernel refreshes attributes
before it reads from its pages, and `settled` withholds them until the pages are gone.

A last page that the kernel padded with zeroes is invalidated before the kernel learns that the file
has grown (`Inodes.ends`, `before_size`).

An invalidation writes modified pages back first, but a store overwrites them. Data is therefore
stored only into files that are not open for writing (`kernel.prefetch`).
"""

from __future__ import annotations

import contextlib
import functools
import math
import mmap
import re
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

import trio

from cfs.fs.gateway.fuse.known_inodes import Inodes
from cfs.net.log import LOG

THREADS = 8
PAGE = mmap.PAGESIZE
"""The kernel's page size: 4 KiB, or up to 64 KiB on ARM64."""
TAINTED_S = 0.02
"""How long pages that no lease covers stay cached, so that their reader can make progress."""
MISS_PAUSE_S, MISS_PAUSE_MAX_S = 0.001, 0.016
"""The pause between notifications that miss an inode which the kernel should have; it doubles."""
ARRIVAL_S = 10.0
"""Ends the wait for an inode whose entry was never delivered, because its caller was killed."""
STOP_S = 1.0
"""How long in-flight notifications may take at shutdown before the connection is aborted."""
_SLEEP = re.compile(rb"\nState:\s+D.*\nvoluntary_ctxt_switches:\s+(\d+)", re.DOTALL)

Notify = Callable[[int, bool], None]
"""Callback that invalidates an inode in the kernel; True means attributes only."""


Store = Callable[[int, int, bytes], None]
"""Callback that inserts file data into the page cache: inode, offset, data."""

Extend = Callable[[int, int], None]
"""Callback that raises the kernel's size of a file and changes no page: inode, size."""

NotifyRange = Callable[[int, int, int], None]
"""Callback that invalidates some pages of a file: inode, offset, length."""

ExpireEntries = Callable[[int], Awaitable[None]]
"""Callback that expires the kernel's cached entries of a directory."""


class _Pending:
    """An in-flight invalidation of an inode's pages."""

    __slots__ = ("again", "attributes_dropped", "done", "drop_began", "releasable")

    def __init__(self) -> None:
        self.again = False
        self.done = trio.Event()
        self.releasable = trio.Event()
        """Event set once kernel cache invalidation allows the inode's lease to be released."""
        self.attributes_dropped = False
        """Whether the kernel's cached attributes of the inode have been invalidated yet."""
        self.drop_began = math.inf
        """When the kernel was last told to drop the pages."""


class _Drop:
    """An in-flight invalidation of the cached page that the kernel zero-padded at end of file."""

    __slots__ = ("done", "end")

    def __init__(self, end: int) -> None:
        self.end = end
        self.done = trio.Event()


class RangeDrop:
    """An in-flight invalidation of some pages of a file."""

    def __init__(self) -> None:
        self.done = trio.Event()
        self._has_begun = False
        self._thread: Path | None = None

    def run(self, notify: Callable[[], None]) -> None:
        """Notify the kernel; call in a thread."""
        with contextlib.suppress(OSError):
            self._thread = Path("/proc/thread-self").resolve(strict=True)
        self._has_begun = True
        notify()

    def current_sleep(self) -> int | None:
        """Return a number that identifies the thread's wait for a page, or None if it is running.

        If /proc cannot tell, the whole invalidation counts as one wait.
        """
        with contextlib.suppress(OSError):
            if self._thread is not None:
                found = _SLEEP.search((self._thread / "status").read_bytes())
                return int(found[1]) if found else None
        return 0 if self._has_begun else None


class Invalidator:
    """Invalidates a mount's kernel caches; implements the client's `Kernel` protocol."""

    def __init__(
        self,
        inodes: Inodes,
        notify: Notify,
        end_names: ExpireEntries | None = None,
        store: Store | None = None,
        extend: Extend | None = None,
        has_names: Callable[[int], bool] = lambda _: True,
        notify_range: NotifyRange | None = None,
    ) -> None:
        self._notify_range = notify_range or (lambda ino, _offset, _length: notify(ino, False))
        self._inodes = inodes
        self._notify = notify
        self._end_names = end_names
        self._has_names = has_names
        self._store = store
        self._extend = extend
        self._expiring: set[int] = set()
        """The tainted inodes whose invalidation is scheduled."""
        self._ends: dict[int, _Drop] = {}
        """In-flight invalidations of zero-padded pages, by inode."""
        self._stores: dict[int, trio.Event] = {}
        """In-flight page cache insertions, by inode."""
        self._limiter = trio.CapacityLimiter(THREADS)
        self._attributes_limiter = trio.CapacityLimiter(2)  # never queued behind a wait for a page
        self._ends_limiter = trio.CapacityLimiter(THREADS)  # an append waits for these
        self._ranges_limiter = trio.CapacityLimiter(math.inf)  # one for each request that waits
        self._stopped = False
        self._pending: dict[int, _Pending] = {}
        self._drops: dict[trio.Event, Sequence[int]] = {}
        """The inodes of in-flight invalidations of attributes and ranges, by completion event."""
        self._writes: dict[int, int] = {}
        self._nursery: trio.Nursery | None = None

    def start(self, nursery: trio.Nursery) -> None:
        """Set the nursery for invalidations, which may outlive the lease recall that began them."""
        self._nursery = nursery

    async def invalidate(self, ino: int) -> None:
        """Invalidate an inode's attributes and pages; return when its lease may be released."""
        if self._stopped or not self._inodes.is_cached(ino):
            return
        pending = self._pending.get(ino)
        if pending is None:
            if self._has_only_attributes(ino) and not self._drop((ino,)):
                return
            pending = self._begin(ino)
        else:  # an earlier recall began it and pages may have been read since, so repeat it
            pending.again = True
        await pending.releasable.wait()

    def _has_only_attributes(self, ino: int) -> bool:
        """Return whether one notification from the event loop invalidates all of an inode."""
        inodes = self._inodes
        if inodes.may_have_pages(ino) or ino in self._stores or self._needs_thread((ino,)):
            return False
        return self._end_names is None or not self._has_names(ino)

    async def drop_attributes(self, inos: Sequence[int]) -> None:
        """Invalidate only the attributes of these inodes; never waits for a page or a lock."""
        cached = [ino for ino in inos if self._inodes.is_cached(ino)]
        if cached and not self._stopped:
            await self._drop_attributes(cached)

    async def let_go(self, inos: Sequence[int]) -> None:
        """Invalidate attributes and directory entries of inodes that are not open.

        Their pages stay cached but are never used: the next open sees a different lease than they
        were read under (`Inodes.may_keep`), and the kernel then drops them. A thread call for
        each of thousands of files would lower a client's file creation rate.
        """
        for storing in [self._stores[ino] for ino in inos if ino in self._stores]:
            await storing.wait()  # or its pages could arrive after the next open
        in_flight = [self._pending[ino] for ino in inos if ino in self._pending]
        cached = [ino for ino in inos if self._inodes.is_cached(ino) and ino not in self._pending]
        if cached and not self._stopped:
            await self._drop_attributes(cached)
            if self._end_names is not None:
                for ino in cached:
                    await self._end_names(ino)
        for pending in in_flight:
            await pending.releasable.wait()

    async def _drop_attributes(self, inos: Sequence[int]) -> None:
        """Drop attributes, including those of an entry that its caller has yet to receive.

        The kernel creates an inode when the caller wakes up. So one that it does not find is either
        still to come, with the old attributes, or its FORGET is on the way. The wait ends with
        either event.
        """
        inodes, pause_s, give_up_at = self._inodes, 0.0, trio.current_time() + ARRIVAL_S
        while inos and not self._stopped:
            is_last = trio.current_time() >= give_up_at
            inos = await self._drop_later(inos) if self._needs_thread(inos) else self._drop(inos)
            if inos:
                await trio.sleep(pause_s)
                pause_s = min(2 * pause_s or MISS_PAUSE_S, MISS_PAUSE_MAX_S)
                inos = [ino for ino in inos if inodes.is_counted(ino)]
            if inos and is_last:
                LOG.warning("inodes_not_in_kernel", inos=len(inos), first=inos[0])
                inodes.lose_count(inos)
                return

    def _needs_thread(self, inos: Sequence[int]) -> bool:
        """Return whether even the attributes must not be dropped from the event loop.

        With the write-back cache, the kernel may be evicting an inode and waiting to store its
        times. An older kernel may cache the reply to a SETATTR even after an invalidation, so that
        caller gets a head start.
        """
        return self._inodes.writes_back or not self._inodes.set_here.isdisjoint(inos)

    async def _drop_later(self, inos: Sequence[int]) -> list[int]:
        done = trio.Event()
        self._drops[done] = inos
        self._inodes.set_here.difference_update(inos)
        try:
            return await trio.to_thread.run_sync(self._drop, inos, limiter=self._attributes_limiter)
        finally:
            del self._drops[done]
            done.set()

    def _drop(self, inos: Sequence[int]) -> list[int]:
        """Drop attributes, and return the inodes that the kernel has not found."""
        missing = []
        for ino in inos:
            try:
                self._notify(ino, True)
            except FileNotFoundError:
                missing.append(ino)
            except OSError as error:
                LOG.warning("invalidate_failed", inos=len(inos), error=str(error))
                break
        return missing

    def drop_range(self, ino: int, offset: int, length: int) -> RangeDrop:
        """Start to invalidate some pages of a file. The kernel writes back the dirty ones first."""
        drop = RangeDrop()
        notify = functools.partial(self._notify_range, ino, offset, length)

        async def run() -> None:
            with trio.CancelScope(shield=True):
                try:
                    await self._in_thread(ino, lambda: drop.run(notify), self._ranges_limiter)
                finally:
                    del self._drops[drop.done]
                    drop.done.set()

        if self._stopped:
            drop.done.set()
        else:
            assert self._nursery is not None, "start the invalidator first"
            self._drops[drop.done] = (ino,)
            self._nursery.start_soon(run)
        return drop

    async def store(self, ino: int, offset: int, data: bytes) -> None:
        """Insert file data into the kernel's page cache.

        The data must be current. A recalled lease is released only after the data is invalidated
        again.
        """
        if self._store is not None:
            if len(data) % PAGE and self._inodes.is_cached(ino):
                self._inodes.padded(ino, offset + len(data))
            await self._insert(ino, functools.partial(self._store, ino, offset, data))

    async def extend(self, ino: int, size: int) -> None:
        """Raise the kernel's size of a file, if it is smaller. Call `before_size` first."""
        if self._extend is not None and size:
            await self._insert(ino, functools.partial(self._extend, ino, size))

    async def _insert(self, ino: int, call: Callable[[], None]) -> None:
        while (earlier := self._stores.get(ino)) is not None:
            await earlier.wait()
        if self._stopped or not self._inodes.is_cached(ino):
            return
        done = self._stores[ino] = trio.Event()
        try:
            await self._in_thread(ino, call, self._limiter)
        finally:
            del self._stores[ino]
            done.set()

    def taint(self, ino: int) -> None:
        """Record that a file has pages that no recall will invalidate, and drop them shortly."""
        self._inodes.tainted.add(ino)
        if ino not in self._expiring:
            self._expiring.add(ino)
            assert self._nursery is not None, "start the invalidator first"
            self._nursery.start_soon(self._expire, ino)

    async def _expire(self, ino: int) -> None:
        await trio.sleep(TAINTED_S)
        self._expiring.remove(ino)
        await self.settled(ino)

    def will_drop(self, ino: int, cached_at: float) -> bool:
        """Return whether an invalidation in flight has yet to meet a page locked since a time."""
        pending = self._pending.get(ino)
        return pending is not None and (pending.again or pending.drop_began > cached_at)

    def pending(self, ino: int) -> bool:
        """Return whether the kernel may still cache pages read before the last lease recall."""
        return ino in self._pending or ino in self._inodes.tainted

    async def settled(self, ino: int) -> None:
        """Wait until the kernel has dropped the pages that may have been stale at this call."""
        await self._idle(ino)
        if ino in self._inodes.tainted and not self._stopped:
            self._begin(ino)
            await self._idle(ino)

    async def _idle(self, ino: int) -> None:
        while (pending := self._pending.get(ino)) is not None:
            await pending.done.wait()

    def padding_hides(self, ino: int, size: int) -> bool:
        """Return whether zero padding in a cached page could hide data of a file of this size."""
        if self._inodes.ends.get(ino, size) < size:
            return True
        drop = self._ends.get(ino)
        return drop is not None and drop.end < size

    async def before_size(self, ino: int, size: int) -> None:
        """Wait until a file size can be reported without exposing zero padding in the page cache.

        Pages read in the meantime extend to that size, so the loop repeats only if the file is
        truncated again.
        """
        while self.padding_hides(ino, size) and not self._stopped:
            drop = self._ends.get(ino)
            if drop is None:
                assert self._nursery is not None, "start the invalidator first"
                drop = self._begin_padding_drop(ino)
                self._nursery.start_soon(self._drop_padding, ino, drop)
            await drop.done.wait()

    def _begin_padding_drop(self, ino: int) -> _Drop:
        """Record that the kernel's zero-padded page at the end of a file is being invalidated.

        Later pages are tracked separately.
        """
        end = self._inodes.ends.pop(ino)
        drop = self._ends[ino] = _Drop(end)
        return drop

    def _finish_padding_drop(self, ino: int, drop: _Drop) -> None:
        if self._ends.get(ino) is drop:
            del self._ends[ino]
        drop.done.set()

    async def _drop_padding(self, ino: int, drop: _Drop) -> None:
        with trio.CancelScope(shield=True):
            try:
                if (storing := self._stores.get(ino)) is not None:
                    await storing.wait()  # or that page would arrive after the invalidation
                call = functools.partial(self._notify, ino, False)
                await self._in_thread(ino, call, self._ends_limiter)
            finally:
                self._finish_padding_drop(ino, drop)

    def write_begins(self, ino: int) -> None:
        """Record the start of a write for which the kernel may hold a page locked."""
        self._writes[ino] = self._writes.get(ino, 0) + 1
        pending = self._pending.get(ino)
        if pending is not None and pending.attributes_dropped:
            pending.releasable.set()

    def write_ends(self, ino: int) -> None:
        """Record the end of a write for which the kernel may have held a page locked."""
        left = self._writes[ino] - 1
        if left:
            self._writes[ino] = left
        else:
            del self._writes[ino]

    def busy_inodes(self) -> set[int]:
        """Return the inodes with a notification in flight, which may be waiting for a request."""
        return set(self._pending).union(self._stores, self._ends, *self._drops.values())

    async def stop(self, abort: Callable[[], None]) -> None:
        """Stop notifying the kernel and wait for in-flight calls; call `abort` if they hang."""
        self._stopped = True
        with trio.move_on_after(STOP_S):
            await self._all_done()
        if self._pending or self._drops or self._stores or self._ends:
            abort()
            await self._all_done()

    async def _all_done(self) -> None:
        while self._pending:
            await next(iter(self._pending.values())).done.wait()
        while self._drops or self._stores or self._ends:
            ends = (drop.done for drop in self._ends.values())
            await next(iter((*self._drops, *self._stores.values(), *ends))).wait()

    def _begin(self, ino: int) -> _Pending:
        pending = self._pending[ino] = _Pending()
        assert self._nursery is not None, "start the invalidator first"
        self._nursery.start_soon(self._run, ino, pending)
        return pending

    async def _run(self, ino: int, pending: _Pending) -> None:
        with trio.CancelScope(shield=True):
            try:
                while True:
                    pending.again, pending.drop_began = False, math.inf
                    await self._drop_attributes((ino,))
                    pending.attributes_dropped = True
                    if self._writes.get(ino):
                        pending.releasable.set()
                    if (storing := self._stores.get(ino)) is not None:
                        await storing.wait()
                    self._inodes.tainted.discard(ino)
                    pending.drop_began = trio.current_time()
                    await self._drop_pages(ino)
                    if self._end_names is not None:
                        await self._end_names(ino)
                    if not pending.again:
                        break
            finally:
                del self._pending[ino]
                pending.done.set()
                pending.releasable.set()

    async def _drop_pages(self, ino: int) -> None:
        is_padded = ino in self._inodes.ends and ino not in self._ends
        drop = self._begin_padding_drop(ino) if is_padded else None
        try:
            await self._in_thread(ino, functools.partial(self._notify, ino, False), self._limiter)
        finally:
            if drop is not None:
                self._finish_padding_drop(ino, drop)

    @staticmethod
    async def _in_thread(ino: int, call: Callable[[], None], limiter: trio.CapacityLimiter) -> None:
        try:
            await trio.to_thread.run_sync(call, limiter=limiter)
        except FileNotFoundError:
            pass  # the kernel has evicted the inode
        except OSError as error:
            LOG.warning("invalidate_failed", ino=ino, error=str(error))
