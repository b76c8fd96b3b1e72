"""Receives the kernel's dirty pages, which shared mappings and exclusive mounts have.

The kernel discards them if their write-back fails or the connection closes. A write-back therefore
waits for the cluster without a time limit.

On FUSE, syncfs(2) only starts the write-back. An invalidation waits for it, so `collect` uses that,
at the price of the files' cached pages. Before Linux 6.16, a page counts as clean once a copy of it
is in the kernel's queue of background requests, so `collect` also drains that queue.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Awaitable, Callable, Iterator
from typing import TypeVar

import trio

from cfs.core.errors import CfsError, FsError
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.invalidate import PAGE, Invalidator
from cfs.fs.gateway.fuse.known_inodes import Inodes
from cfs.net.log import LOG
from cfs.net.retry import is_transient, retry
from cfs.net.tasks import open_tasks

_T = TypeVar("_T")

RETRY_S = 0.2
DIRTY_BYTES_MAX = os.sysconf("SC_PHYS_PAGES") // 100 * PAGE
"""Linux gives a FUSE mount 1 % of its limit for dirty pages, which is a part of the memory."""
BACKLOG_MIN = 8
"""With fewer outstanding requests, the kernel holds none back: its default limit is 12."""
TRANSFERS_MAX = 12 - BACKLOG_MIN
"""More reads and writes than this may leave too little room for a backlog to show."""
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
        self._files = files
        self._inodes = inodes
        self._invalidator = invalidator
        self._requests = self._bytes = 0
        self._possible_loss = ""

    def count(self, size: int) -> None:
        """Note the arrival of a write-back."""
        self._requests += 1
        self._bytes += size

    def note_loss(self, ino: int, error: CfsError) -> None:
        """Record a failed write-back. The kernel reports it on the open descriptors."""
        losses = self._files.client.ownership.losses
        if ino not in losses.unreported:
            LOG.error("data_lost", ino=ino, error=str(error))
        losses.note(ino, error)

    def note_possible_loss(self, ino: int, error: CfsError) -> None:
        """Record, only for the next `sync`, a failed write that may have been a write-back."""
        self._possible_loss = f"inode {ino}: dirty pages may have been lost: {error}"

    async def write(self, fh: int, write: Callable[[], Awaitable[_T]]) -> _T:
        """Repeat a write-back until the cluster answers; record a loss if it is cancelled."""
        file = self._files.handle(fh).file
        try:
            return await retry(write, pause_s=RETRY_S, when=_is_outage)
        except trio.Cancelled:
            reason = f"inode {file.ino}: the mount ended before its pages were stored"
            self._files.client.ownership.fail(file, FsError(errno.EIO, reason))
            raise

    async def sync(self) -> None:
        """Make all changes on the mount durable. Raises EIO if any were lost."""
        await self.collect()
        await self._files.sync()
        loss, self._possible_loss = self._possible_loss, ""
        if loss:
            raise FsError(errno.EIO, loss)

    async def collect(self) -> None:
        """Return when the client has the pages that were changed before this call."""
        inos = {
            handle.file.ino
            for handle in self._files.handles.files.values()
            if (handle.writes if self._inodes.writes_back else handle.may_be_mapped)
        }
        async with open_tasks() as nursery:
            for ino in inos:
                self._inodes.tainted.add(ino)
                nursery.start_soon(self._invalidator.settled, ino)
        if inos:
            await self._drain()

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


def _is_outage(error: CfsError) -> bool:
    return is_transient(error) or error.errno == errno.ETIMEDOUT
