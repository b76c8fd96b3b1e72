"""Tells the kernel what to drop or take in of an inode, from threads of their own.

The call waits for pages that are locked, and whoever locks them waits for the event loop: made
from the loop it would wait for itself. So each runs in a thread, a few at a time, and a lease is
given back only when it has returned. Names of a directory are ended as `entries` says.

One case may not wait: a write of part of a page holds that page locked until it is answered, and
it is answered when the WRITE lease is back, which the other client gets first. Then attributes,
whose dropping never waits, are enough to give the lease back: the kernel asks for them before it
reads from its pages, and `settled` lets nobody have them until the pages are gone.

A page that the kernel filled up with zeroes goes before anything tells it that the file is longer
(`Inodes.ends`, `grown`).
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Awaitable, Callable, Sequence

import structlog
import trio

from cfs.fs.gateway.fuse.known_inodes import Inodes

_LOG = structlog.get_logger()

THREADS = 8
PAGE = 4096
STOP_S = 1.0
"""How long notifications under way may take before the connection is aborted."""

Notify = Callable[[int, bool], None]
"""Drop what is cached of an inode; True: attributes only."""


Store = Callable[[int, int, bytes], None]
"""Put bytes of an inode, from an offset on, into the page cache."""

EndNames = Callable[[int], Awaitable[None]]
"""End what the kernel may do with the names of a directory without asking."""


class _Pending:
    """An invalidation of pages under way."""

    __slots__ = ("again", "done", "enough", "told")

    def __init__(self) -> None:
        self.again = False
        self.done = trio.Event()
        self.enough = trio.Event()
        """Set when the lease may be given back."""
        self.told = False
        """Attributes are dropped."""


class _Drop:
    """Pages that end in zeroes, on their way out of the kernel."""

    __slots__ = ("done", "end")

    def __init__(self, end: int) -> None:
        self.end = end
        self.done = trio.Event()


class Invalidator:
    """The `Kernel` of a mount."""

    def __init__(
        self,
        inodes: Inodes,
        notify: Notify,
        end_names: EndNames | None = None,
        store: Store | None = None,
    ) -> None:
        self._inodes = inodes
        self._notify = notify
        self._end_names = end_names
        self._store = store
        self._ends: dict[int, _Drop] = {}
        """Of pages that end in zeroes, under way."""
        self._stores: dict[int, trio.Event] = {}
        """Of pages, under way."""
        self._limiter = trio.CapacityLimiter(THREADS)
        self._attributes_limiter = trio.CapacityLimiter(2)  # never behind what waits for a page
        self._ends_limiter = trio.CapacityLimiter(THREADS)  # an append waits for these
        self._stopped = False
        self._pending: dict[int, _Pending] = {}
        self._drops: set[trio.Event] = set()
        """Of attributes alone, under way."""
        self._writes: dict[int, int] = {}
        self._nursery: trio.Nursery | None = None

    def start(self, nursery: trio.Nursery) -> None:
        """Run what outlasts a recall in `nursery`."""
        self._nursery = nursery

    async def invalidate(self, ino: int) -> None:
        """Drop attributes and pages of `ino`; return when a lease on it may be given back."""
        if self._stopped or not self._inodes.known(ino):
            return
        pending = self._pending.get(ino)
        if pending is None:
            pending = self._begin(ino)
        else:  # of an earlier recall: pages may have come since it began, so once more after it
            pending.again = True
        await pending.enough.wait()

    async def drop_attributes(self, inos: Sequence[int]) -> None:
        """Drop attributes of these alone; waits for no page and no lock."""
        known = [ino for ino in inos if self._inodes.known(ino)]
        if known and not self._stopped:
            await self._drop_attributes(known)

    async def let_go(self, inos: Sequence[int]) -> None:
        """Drop attributes and names of inodes that nobody has open; pages stay, and do not count.

        Whoever opens one finds another lease than they were read under (`Inodes.may_keep`), at
        which the kernel drops them. Two threads for each of thousands of files halved the rate at
        which a client makes them.
        """
        under_way = [self._pending[ino] for ino in inos if ino in self._pending]
        known = [ino for ino in inos if self._inodes.known(ino) and ino not in self._pending]
        if known and not self._stopped:
            await self._drop_attributes(known)
            if self._end_names is not None:
                for ino in known:
                    await self._end_names(ino)
        for pending in under_way:
            await pending.enough.wait()

    async def _drop_attributes(self, inos: Sequence[int]) -> None:
        done = trio.Event()
        self._drops.add(done)
        try:
            await trio.to_thread.run_sync(self._drop, inos, limiter=self._attributes_limiter)
        finally:
            self._drops.remove(done)
            done.set()

    def _drop(self, inos: Sequence[int]) -> None:
        try:
            for ino in inos:
                with contextlib.suppress(FileNotFoundError):
                    self._notify(ino, True)
        except OSError as error:
            _LOG.warning("invalidate_failed", inos=len(inos), error=str(error))

    async def store(self, ino: int, offset: int, data: bytes) -> None:
        """Put bytes into the page cache.

        They must be true now. A lease that is recalled is given back when they are dropped again.
        """
        while (earlier := self._stores.get(ino)) is not None:
            await earlier.wait()
        if self._stopped or self._store is None or not self._inodes.known(ino):
            return
        if len(data) % PAGE:
            self._inodes.ended(ino, offset + len(data))
        done = self._stores[ino] = trio.Event()
        try:
            await trio.to_thread.run_sync(self._store, ino, offset, data, limiter=self._limiter)
        except FileNotFoundError:
            pass  # the kernel has let go of it
        except OSError as error:
            _LOG.warning("store_failed", ino=ino, error=str(error))
        finally:
            del self._stores[ino]
            done.set()

    def pending(self, ino: int) -> bool:
        """Tell whether the kernel may still have pages of before the last recall."""
        return ino in self._pending or ino in self._inodes.tainted

    async def settled(self, ino: int) -> None:
        """Return when the kernel has no pages of before the last recall."""
        if ino in self._inodes.tainted and ino not in self._pending and not self._stopped:
            self._begin(ino)
        while (pending := self._pending.get(ino)) is not None:
            await pending.done.wait()

    def hides(self, ino: int, size: int) -> bool:
        """Tell whether the kernel may take zeroes of its own for bytes of a file that long."""
        if self._inodes.ends.get(ino, size) < size:
            return True
        drop = self._ends.get(ino)
        return drop is not None and drop.end < size

    async def grown(self, ino: int, size: int) -> None:
        """Return when the kernel may hear that a file is `size` long.

        What is read meanwhile reaches as far: each further turn takes somebody who cuts the file.
        """
        while self.hides(ino, size) and not self._stopped:
            drop = self._ends.get(ino)
            if drop is None:
                assert self._nursery is not None, "start the invalidator first"
                drop = self._end_begins(ino)
                self._nursery.start_soon(self._drop_end, ino, drop)
            await drop.done.wait()

    def _end_begins(self, ino: int) -> _Drop:
        """Note that the page goes; one that comes from now on is another."""
        end = self._inodes.ends.pop(ino)
        drop = self._ends[ino] = _Drop(end)
        return drop

    def _end_gone(self, ino: int, drop: _Drop) -> None:
        if self._ends.get(ino) is drop:
            del self._ends[ino]
        drop.done.set()

    async def _drop_end(self, ino: int, drop: _Drop) -> None:
        with trio.CancelScope(shield=True):
            try:
                if (storing := self._stores.get(ino)) is not None:
                    await storing.wait()  # else that page would come after it
                call = functools.partial(self._notify, ino, False)
                await self._in_thread(ino, call, self._ends_limiter)
            finally:
                self._end_gone(ino, drop)

    def write_begins(self, ino: int) -> None:
        """Note a write that the kernel may hold a page locked for."""
        self._writes[ino] = self._writes.get(ino, 0) + 1
        pending = self._pending.get(ino)
        if pending is not None and pending.told:
            pending.enough.set()

    def write_ends(self, ino: int) -> None:
        """End `write_begins`."""
        left = self._writes[ino] - 1
        if left:
            self._writes[ino] = left
        else:
            del self._writes[ino]

    async def stop(self, abort: Callable[[], None]) -> None:
        """Start no more; return when none runs. `abort` breaks the connection for stuck ones."""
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
                    pending.again = False
                    await self._tell(ino, attributes_only=True)
                    pending.told = True
                    if self._writes.get(ino):
                        pending.enough.set()
                    if (storing := self._stores.get(ino)) is not None:
                        await storing.wait()
                    await self._drop_pages(ino)
                    if self._end_names is not None:
                        await self._end_names(ino)
                    if not pending.again:
                        break
            finally:
                self._inodes.tainted.discard(ino)
                del self._pending[ino]
                pending.done.set()
                pending.enough.set()

    async def _drop_pages(self, ino: int) -> None:
        if ino not in self._inodes.ends or ino in self._ends:
            await self._tell(ino, attributes_only=False)
            return
        drop = self._end_begins(ino)
        try:
            await self._tell(ino, attributes_only=False)
        finally:
            self._end_gone(ino, drop)

    async def _tell(self, ino: int, *, attributes_only: bool) -> None:
        call = functools.partial(self._notify, ino, attributes_only)
        await self._in_thread(ino, call, self._limiter)

    @staticmethod
    async def _in_thread(ino: int, call: Callable[[], None], limiter: trio.CapacityLimiter) -> None:
        try:
            await trio.to_thread.run_sync(call, limiter=limiter)
        except FileNotFoundError:
            pass  # the kernel has let go of it
        except OSError as error:
            _LOG.warning("invalidate_failed", ino=ino, error=str(error))
