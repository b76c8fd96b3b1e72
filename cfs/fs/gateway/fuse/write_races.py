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
cannot be old. So the write is answered if the invalidation stays in one sleep, and no other request
locks a page in its way. The cause could still be a process that waits for a CPU, or a request that
the kernel holds back, so the cached pages must also agree with the write.

pyfuse3 cannot retrieve pages, and any of its writes of whole pages may be a write-back. Such a
write does not show that the inode is locked, so it neither clears the log nor overlays others.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field

import trio

from cfs.fs.client.receive_buffer import SlabSlice
from cfs.fs.gateway.fuse.invalidate import PAGE, Invalidator, RangeDrop
from cfs.fs.gateway.fuse.read_log import ReadLog

POLL_S = 0.001
"""How often an invalidation that has not ended is checked for sleeping."""
OLD_PAGE_S = 10.0
"""The longest wait for a page that contradicts a write. A store to the same bytes looks alike."""

CachedPages = Callable[[int, int, int], Awaitable[dict[int, bytes]]]
"""Callback that returns the kernel's pages of an inode between two offsets, by offset."""


@dataclass(eq=False, slots=True)
class _Request:
    """A request that the daemon has yet to answer."""

    start: int
    size: int
    data: bytes | SlabSlice | None = None
    """The data of a program's write. Without it, the request is a READ or a write-back."""
    overlays: bool = False
    is_write_back: bool = False
    may_be_write_back: bool = False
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
        self.cached_pages: CachedPages | None = None
        self._reads = reads
        self._invalidator = invalidator
        self._catch_up = catch_up
        self._requests: dict[int, list[_Request]] = {}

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
        for write in self._within(ino, offset, offset + len(pages)):
            if write.overlays and (changed := _overlaid(pages, offset, write)) is not None:
                pages, write.is_stale = changed, True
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
        may_be_write_back: bool = False,
    ) -> int:
        """Apply a program's write, and return its count once no cached page contradicts it.

        A write that `appends` may land at another offset, so it overlays nothing.
        """
        start, stop = _pages(offset, len(data))
        overlays = not (appends or may_be_write_back)
        write = _Request(offset, len(data), data, overlays, may_be_write_back=may_be_write_back)
        with self._track(ino, write):
            for earlier in self._within(ino, start, stop):
                if earlier.is_write_back:
                    await earlier.ended.wait()
            written = await apply()
            write.is_stale |= self._reads.was_read(ino, start, stop, writer)
            if not may_be_write_back:
                self._reads.clear(ino)
            while write.is_stale:
                write.is_stale = False
                await self._wait(self._invalidator.drop_range(ino, start, stop - start), ino, write)
        return written

    async def _wait(self, drop: RangeDrop, ino: int, write: _Request) -> None:
        """Wait until an invalidation has ended, or has come to a page that the write locks."""
        earlier_sleep, give_up_at = None, math.inf
        while True:
            with trio.move_on_after(POLL_S):
                await drop.done.wait()
                return
            sleep = drop.current_sleep()
            if sleep is None or self._is_another_in_the_way(ino, write):
                earlier_sleep = None
            elif sleep != earlier_sleep:
                earlier_sleep, give_up_at = sleep, trio.current_time() + OLD_PAGE_S
                await self._catch_up()
            elif trio.current_time() >= give_up_at or not await self._is_contradicted(ino, write):
                return

    async def _is_contradicted(self, ino: int, write: _Request) -> bool:
        """Return whether the kernel shows a cached page with other data than the write's."""
        if self.cached_pages is None:
            return False
        pages = await self.cached_pages(ino, *_pages(write.start, write.size))
        return any(_overlaid(page, at, write) is not None for at, page in pages.items())

    def _is_another_in_the_way(self, ino: int, write: _Request) -> bool:
        """Return whether another request may lock a page that an invalidation must pass.

        Of two writes that may both be write-backs, the later is answered first: Linux sends a
        program's write only after the write-back of its pages.
        """
        requests = self._within(ino, *_pages(write.start, write.size))
        first = requests.index(write) + 1 if write.may_be_write_back else 0
        return any(other.data is None for other in requests) or any(
            other.may_be_write_back for other in requests[first:]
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


def _overlaid(pages: bytes | SlabSlice, offset: int, write: _Request) -> bytes | None:
    """Return the pages at an offset with a write on top, or None if that changes nothing."""
    start, stop = max(offset, write.start), min(offset + len(pages), write.stop)
    if write.data is None or start >= stop:
        return None
    old, new = _view(pages), _view(write.data)[start - write.start : stop - write.start]
    if old[start - offset : stop - offset] == new:
        return None
    return b"".join((old[: start - offset], new, old[stop - offset :]))


def _view(data: bytes | SlabSlice) -> memoryview:
    return memoryview(data.view if isinstance(data, SlabSlice) else data)
