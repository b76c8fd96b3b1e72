"""Keeps a page that was read during a write from hiding that write.

Linux copies a write into the page cache and unlocks the pages before it sends WRITE. They are
clean, so a lease recall, a new mtime or a lack of memory can drop them. A READ that is served
before the WRITE then caches the old data, which a mapping would show permanently.

The kernel locks the inode for a write, so such a READ comes after the reply to the previous one,
and from another thread. If the `ReadLog` has one in the write's range, the range is invalidated
before the reply. Until then the write also overlays the write-back of pages, because a mapping may
have changed another part of an old page.

The invalidation must not wait for the write itself. Linux keeps the last page locked if it was
written partly and not cached before, and kernels before 5.13 keep all pages locked. Such a page
cannot be old. So the write is answered if the invalidation sleeps, and no other request locks a
page in its way.

pyfuse3 invalidates only whole files, from their start, and any of its writes may be a write-back.
There only an invalidation clears the log, and other writes can be in its way too.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field

import trio

from cfs.fs.client.receive_buffer import SlabSlice
from cfs.fs.gateway.fuse.invalidate import PAGE, Invalidator, RangeDrop
from cfs.fs.gateway.fuse.read_log import ReadLog

POLL_S = 0.001
"""How often an invalidation that has not ended is checked for sleeping."""


@dataclass(eq=False, slots=True)
class _Request:
    """A request that the daemon has yet to answer."""

    start: int
    size: int
    data: bytes | SlabSlice | None = None
    """The data of a program's write. Without it, the request is a READ or a write-back."""
    overlays: bool = False
    is_write_back: bool = False
    is_stale: bool = False
    """Whether a cached page may contradict this write."""
    ended: trio.Event = field(default_factory=trio.Event)

    @property
    def stop(self) -> int:
        return self.start + self.size


class WriteRaces:
    """The unanswered reads and writes of a mount's page cache.

    `catch_up` waits until the daemon has seen the requests that lock pages.
    """

    def __init__(
        self, reads: ReadLog, invalidator: Invalidator, catch_up: Callable[[], Awaitable[None]]
    ) -> None:
        self._reads = reads
        self._invalidator = invalidator
        self._catch_up = catch_up
        self._requests: dict[int, list[_Request]] = {}
        self._whole_drops: dict[int, RangeDrop] = {}
        """With pyfuse3, the invalidations that have cleared the log and may still be running."""

    def is_quiet(self, ino: int, offset: int, size: int, writer: int) -> bool:
        """Return whether a program's write can be answered at once; call `wrote` if it is."""
        start, stop = _pages(offset, size)
        return not self._reads.was_read(ino, start, stop, writer) and not (
            ino in self._requests and any(r.is_write_back for r in self._within(ino, start, stop))
        )

    def wrote(self, ino: int) -> None:
        """Note that a write is complete, and that the page cache has it."""
        self._reads.clear(ino)

    def is_writing(self, ino: int) -> bool:
        """Return whether a write-back must go through `write_back`."""
        return any(request.data is not None for request in self._requests.get(ino, ()))

    def reading(self, ino: int, offset: int, size: int) -> contextlib.AbstractContextManager[None]:
        """Enclose a READ that has to wait, and so keeps its pages locked."""
        return self._track(ino, _Request(offset, size))

    @contextlib.contextmanager
    def write_back(
        self, ino: int, offset: int, pages: bytes | SlabSlice
    ) -> Iterator[bytes | SlabSlice]:
        """Enclose the write-back of pages; yield them with the unanswered writes on top."""
        stop = offset + len(pages)
        for write in self._within(ino, offset, stop):
            if write.data is not None and write.overlays:
                start, end = max(offset, write.start), min(stop, write.stop)
                new = _view(write.data)[start - write.start : end - write.start]
                old = _view(pages)
                if old[start - offset : end - offset] != new:
                    pages = b"".join((old[: start - offset], new, old[end - offset :]))
                    write.is_stale = True
        with self._track(ino, _Request(offset, len(pages), is_write_back=True)):
            yield pages

    async def write(
        self,
        ino: int,
        offset: int,
        data: bytes | SlabSlice,
        writer: int,
        apply: Callable[[], Awaitable[int]],
        *,
        appends: bool = False,
    ) -> int:
        """Apply a program's write, and return its count once no cached page contradicts it.

        A write that `appends` may land at another offset, so it overlays nothing.
        """
        start, stop = _pages(offset, len(data))
        write = _Request(offset, len(data), data, overlays=not appends)
        with self._track(ino, write):
            for earlier in self._within(ino, start, stop):
                if earlier.is_write_back:
                    await earlier.ended.wait()
            written = await apply()
            write.is_stale |= self._reads.was_read(ino, start, stop, writer)
            if write.is_stale or self._invalidator.drops_ranges:
                self._reads.clear(ino)
            elif (drop := self._whole_drops.get(ino)) is not None:
                await self._wait(drop, ino, write)
            while write.is_stale:
                write.is_stale = False
                await self._wait(self._begin_drop(ino, start, stop), ino, write)
        return written

    def _begin_drop(self, ino: int, start: int, stop: int) -> RangeDrop:
        drop = self._invalidator.drop_range(ino, start, stop - start)
        if not self._invalidator.drops_ranges:
            running = {
                i: other for i, other in self._whole_drops.items() if not other.done.is_set()
            }
            self._whole_drops = running | {ino: drop}
        return drop

    async def _wait(self, drop: RangeDrop, ino: int, write: _Request) -> None:
        """Wait until an invalidation has ended, or has come to a page that the write locks."""
        was_sleeping = False
        while True:
            with trio.move_on_after(POLL_S):
                await drop.done.wait()
                return
            if not drop.is_sleeping() or self._is_another_in_the_way(ino, write):
                was_sleeping = False
            elif was_sleeping:
                return
            else:
                was_sleeping = True
                await self._catch_up()

    def _is_another_in_the_way(self, ino: int, write: _Request) -> bool:
        """Return whether another request may lock a page that an invalidation must pass."""
        start, stop = _pages(write.start, write.size)
        if self._invalidator.drops_ranges:
            return any(request.data is None for request in self._within(ino, start, stop))
        requests = self._requests[ino]
        later = requests[requests.index(write) + 1 :]
        return any(
            other.stop <= start or (other.start < stop and (other.data is None or other in later))
            for other in requests
            if other is not write
        )

    def _within(self, ino: int, start: int, stop: int) -> list[_Request]:
        requests = self._requests.get(ino, ())
        return [r for r in requests if max(start, r.start) < min(stop, r.stop)]

    @contextlib.contextmanager
    def _track(self, ino: int, request: _Request) -> Iterator[None]:
        requests = self._requests.setdefault(ino, [])
        requests.append(request)
        try:
            yield
        finally:
            request.ended.set()
            requests.remove(request)
            if not requests:
                del self._requests[ino]


def _pages(offset: int, size: int) -> tuple[int, int]:
    """Return the range of the pages that a write touches."""
    return offset - offset % PAGE, -(-(offset + size) // PAGE) * PAGE


def _view(data: bytes | SlabSlice) -> memoryview:
    return memoryview(data.view if isinstance(data, SlabSlice) else data)
