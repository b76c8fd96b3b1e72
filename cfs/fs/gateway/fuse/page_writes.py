"""Receives the kernel's dirty pages, which shared mappings and exclusive mounts have.

The kernel discards them if their write-back fails or the connection closes. A write-back therefore
waits for the cluster without a time limit. A process cannot end before the write-back of its pages,
so for an ending one the client keeps them as dirty data instead (`release`).

On FUSE, syncfs(2) only starts the write-back. An invalidation waits for it, so `collect` uses that,
at the price of the files' cached pages. Before Linux 6.16, a page counts as clean once a copy of it
is in the kernel's queue of background requests, so `collect` also drains that queue.

The kernel does not announce that a page has become dirty, and writes none back before it asks for
holes or attributes. So `seek` collects the pages of a hole before it reports one, and stat(2)
those of all holes. In other replies, `shown` counts holes that a mapping may have filled as data.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Awaitable, Callable, Iterator
from typing import TypeVar

import msgspec
import trio

from cfs.core.api.meta import Attr
from cfs.core.errors import CfsError, FsError, suppress_errno
from cfs.core.ledger import How
from cfs.core.meta.files import SIZE_MAX
from cfs.fs.client.buffers.salvage import CLOSING_S
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.invalidate import PAGE, Invalidator
from cfs.fs.gateway.fuse.known_inodes import Inodes
from cfs.fs.gateway.fuse.read_log import ReadLog
from cfs.fs.gateway.fuse.write_races import WriteRaces
from cfs.net.log import LOG
from cfs.net.retry import is_transient, retry
from cfs.net.tasks import open_tasks, try_start

_T = TypeVar("_T")

RETRY_S = 0.2
RELEASE_S = 1.0
"""How long a write-back waits for the cluster even if its process is ending."""
ENDING_S = CLOSING_S - 10
"""How long it waits if the mount is ending, so that its pages are in the copy that is saved."""
DIRTY_BYTES_MAX = os.sysconf("SC_PHYS_PAGES") // 100 * PAGE
"""Linux gives a FUSE mount 1 % of its limit for dirty pages, which is a part of the memory."""
BACKLOG_MIN = 8
"""With fewer outstanding requests, the kernel holds none back: its default limit is 12."""
TRANSFERS_MAX = 12 - BACKLOG_MIN
"""More reads and writes than this may leave too little room for a backlog to show."""
HOLES_MAX = 16
"""The invalidations for one stat(2). The last covers the rest of the file, with its data."""
TURNS = 20
"""Enough turns of the event loop to read `BACKLOG_MIN` requests one by one."""


class Requests:
    """Requests of the kernel that await their answers."""

    def __init__(self) -> None:
        self._answers: set[trio.Event] = set()

    def __len__(self) -> int:
        return len(self._answers)

    @contextlib.contextmanager
    def track(self) -> Iterator[None]:
        """Enclose the handling of one request."""
        self._answers.add(answered := trio.Event())
        try:
            yield
        finally:
            self._answers.remove(answered)
            answered.set()

    async def wait(self) -> None:
        """Wait for the present requests, and for no later ones."""
        for answered in tuple(self._answers):
            await answered.wait()


class PageWrites:
    """The write-back of a mount's pages."""

    def __init__(self, files: Files, inodes: Inodes, invalidator: Invalidator) -> None:
        self.catch_up: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        """Callback that waits for the requests which another thread reads from the kernel."""
        self.finish_native_reads: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        """Callback that waits for the reads which the engine has accepted."""
        self.write_backs = Requests()
        self.transfers = Requests()
        """The reads and the programs' writes, which can fill the kernel's queue too."""
        self.reads = ReadLog(files)
        inodes.on_forget.append(self.reads.forget)
        self.races = WriteRaces(self.reads, invalidator, self._see_requests)
        self._files = files
        self._inodes = inodes
        self._invalidator = invalidator
        self._requests = self._bytes = 0
        self._possible_loss = ""
        self._waits: dict[trio.CancelScope, tuple[int, float]] = {}
        """The write-backs that `release` may end, each with its inode and the time of its start."""
        self._released: set[int] = set()
        """The files whose write-backs wait for nothing until the next `release`."""
        self._is_surrendered = False
        files.client.ownership.salvage.pages = self

    def count(self, size: int) -> None:
        """Note the arrival of a write-back."""
        self._requests += 1
        self._bytes += size

    def note_loss(self, ino: int, error: CfsError) -> None:
        """Record a failed write-back. The kernel reports it on the open descriptors."""
        losses = self._files.client.ownership.losses
        if ino not in losses.ledger.unreported:
            LOG.error("data_lost", ino=ino, error=str(error))
        losses.note(ino, error, How.IN_KERNEL)

    def note_possible_loss(self, ino: int, error: CfsError) -> None:
        """Record, only for the next `sync`, a failed write that may have been a write-back."""
        self._possible_loss = f"inode {ino}: dirty pages may have been lost: {error}"

    async def write(
        self,
        fh: int,
        write: Callable[[], Awaitable[_T]],
        keep: Callable[[], _T | None] = lambda: None,
    ) -> _T:
        """Repeat a write-back until the cluster answers; record a loss if it is cancelled.

        After a `release`, `keep` takes the pages without the cluster, or returns None.
        """
        file = self._files.handle(fh).file
        try:
            with self.releasable(file.ino):
                return await retry(write, pause_s=RETRY_S, when=_is_outage)
            if (kept := keep()) is not None:
                return kept
            return await retry(write, pause_s=RETRY_S, when=_is_outage)
        except trio.Cancelled:
            reason = f"inode {file.ino}: the mount ended before its pages were stored"
            self._files.client.ownership.fail(file, FsError(errno.EIO, reason))
            raise

    @contextlib.contextmanager
    def releasable(self, ino: int) -> Iterator[None]:
        """Enclose a write-back's wait for the cluster, which `release` may cut short."""
        with trio.CancelScope() as scope:
            self._waits[scope] = ino, trio.current_time()
            if self._is_surrendered or ino in self._released:
                scope.cancel()
            try:
                yield
            finally:
                del self._waits[scope]

    def release(self, is_ending: Callable[[int], bool]) -> None:
        """End the long waits of the write-backs of files that an ending process has in use."""
        files, horizon = self._files, trio.current_time() - RELEASE_S
        waiting = {ino for ino, began in self._waits.values() if began <= horizon} | self._released
        self._released = {ino for ino in waiting if any(map(is_ending, _users(files, ino)))}
        for scope, (ino, _) in self._waits.items():
            if ino in self._released:
                scope.cancel()

    async def sync(self) -> None:
        """Make all changes on the mount durable. Raises EIO if any were lost."""
        await self.collect()
        await self._files.sync()
        loss, self._possible_loss = self._possible_loss, ""
        if loss:
            raise FsError(errno.EIO, loss)

    async def collect(self) -> None:
        """Return when the client has the pages that were changed before this call."""
        inos = self.maybe_dirty()
        async with open_tasks() as nursery:
            for ino in inos:
                self._inodes.tainted.add(ino)
                nursery.start_soon(self._invalidator.settled, ino)
        if inos:
            await self._drain()

    async def end(self) -> None:
        """Do `collect` for a mount that a signal ends, and that may be killed soon."""
        self._files.client.ownership.salvage.expect_end()
        await self.surrender(ENDING_S)

    async def surrender(self, after_s: float = RELEASE_S) -> None:
        """Do `collect` before the connection ends, and after a while without the cluster."""
        async with open_tasks() as nursery:
            nursery.start_soon(self._release_all, after_s)
            await self.collect()
            nursery.cancel_scope.cancel()

    async def _release_all(self, after_s: float) -> None:
        await trio.sleep(after_s)
        self._is_surrendered = True
        for scope in self._waits:
            scope.cancel()

    def maybe_dirty(self) -> list[int]:
        """Return the files that `may_have_dirty_pages`."""
        return list(filter(self.may_have_dirty_pages, self._files.open_inodes()))

    def may_have_dirty_pages(self, ino: int) -> bool:
        """Return whether the kernel may have changes of a file that the client lacks."""
        handles = self._files.handles
        return handles.is_written(ino) if self._inodes.writes_back else handles.may_be_mapped(ino)

    def shown(self, attr: Attr) -> Attr:
        """Return a file's attributes, with the holes that dirty pages may fill as allocated."""
        if attr.allocated >= attr.size > 0 or not self.may_have_dirty_pages(attr.ino):
            return attr
        if self._inodes.writes_back:  # whole pages need no READ, and the kernel has its own size
            return msgspec.structs.replace(attr, allocated=max(attr.size, 1))
        filled = min(self.reads.read_bytes(attr.ino), DIRTY_BYTES_MAX)
        return msgspec.structs.replace(attr, allocated=min(attr.size, attr.allocated + filled))

    def is_estimate(self, attr: Attr) -> bool:
        """Return whether `collect_holes` may lower the allocated size that is `shown`."""
        return not self._inodes.writes_back and self.shown(attr).allocated != attr.allocated

    async def collect_holes(self, ino: int) -> None:
        """Return when the client has the pages that were stored into a file's holes so far."""
        fh = next(iter(self._files.client.ledger.handles_of(ino)), 0)
        with suppress_errno(errno.EBADF, errno.EIO), self.reads.collecting(ino):  # closed or fenced
            start = 0
            for left in reversed(range(HOLES_MAX)):
                start = await self._find(fh, start, os.SEEK_HOLE, start)
                stop = await self._find(fh, start, os.SEEK_DATA, SIZE_MAX) if left else SIZE_MAX
                await self.collect_range(ino, start, stop)
                if (start := stop) == SIZE_MAX:
                    break

    def writers_changed(self, ino: int) -> None:
        """Drop a file's cached attributes if a writer's open or close changes what is `shown`."""
        if self._inodes.writes_back or self.reads.read_bytes(ino):
            attr = self._files.try_getattr(ino)
            if attr is not None and attr.allocated < max(attr.size, self._inodes.writes_back):
                try_start(self._files.client.nursery, self._invalidator.drop_attributes, [ino])

    async def seek(self, fh: int, offset: int, whence: int) -> int:
        """Serve SEEK_DATA or SEEK_HOLE, taking no dirty page for a hole. Raises ENXIO."""
        ino, start, checked = self._files.handle(fh).file.ino, offset, -1
        while 0 <= start < SIZE_MAX and self.may_have_dirty_pages(ino):
            start = await self._find(fh, start, os.SEEK_HOLE, start)
            if start == checked or (whence == os.SEEK_DATA and start > offset):
                break
            checked, stop = start, await self._find(fh, start, os.SEEK_DATA, SIZE_MAX)
            await self.collect_range(ino, start, stop)
            if stop == SIZE_MAX:
                break
        return await self._files.lseek(fh, offset, whence)

    async def _find(self, fh: int, start: int, whence: int, default: int) -> int:
        with suppress_errno(errno.ENXIO):
            return await self._files.lseek(fh, start, whence)
        return default

    async def collect_range(self, ino: int, start: int, stop: int) -> None:
        """Return when the client has the pages of a range that were changed before this call."""
        if start >= stop:
            return
        before = self._requests
        await self._invalidator.drop_range(ino, start, stop - start).done.wait()
        await self.catch_up()
        if self.write_backs or self._requests - before >= BACKLOG_MIN:
            await self._drain()

    async def _see_requests(self) -> None:
        await self.catch_up()
        await self.finish_native_reads()

    async def _drain(self) -> None:
        last_byte = self._bytes + DIRTY_BYTES_MAX  # later ones were changed after the call
        await self._receive()
        await self.finish_native_reads()
        if len(self.transfers) > TRANSFERS_MAX:  # later ones queue behind the pages
            await self.transfers.wait()
        has_backlog = True
        while has_backlog:
            before = self._requests
            await self._receive()
            outstanding = max(self._requests - before, len(self.write_backs))
            has_backlog = outstanding >= BACKLOG_MIN and self._bytes < last_byte
            await self.write_backs.wait()

    async def _receive(self) -> None:
        await self.catch_up()
        for _ in range(TURNS):
            await trio.sleep(0.001)


def _users(files: Files, ino: int) -> set[int]:
    """Return the threads and processes that have opened a file for writing, or locked it."""
    handles = map(files.handle, files.client.ledger.handles_of(ino))
    lockers = (held.pid for locks in files.client.locks.of(ino).values() for held in locks.ranges)
    return {*(handle.opener for handle in handles if handle.writes), *lockers} - {0}


def _is_outage(error: CfsError) -> bool:
    return is_transient(error) or error.errno == errno.ETIMEDOUT
