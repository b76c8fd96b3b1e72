"""The persistent read cache on a client's disk, as seen from the event loop.

The cache holds ranges of data segments exactly as the storage nodes do: encrypted. Segments are
immutable, so nothing is ever invalidated. The caller authenticates all that it reads from here, and
stores only what it has authenticated. `cache_directory` owns the files.

No failure of the disk fails a read. Its calls run on threads of their own, which are abandoned if
it hangs. Writes happen in the background, and are dropped when the disk cannot keep up.
"""

from __future__ import annotations

import errno
import math
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeVar

import trio

from cfs.core.errors import Refused
from cfs.fs.data.cache_directory import CacheDirectory, Range
from cfs.net.log import LOG
from cfs.net.periodic import REPEAT_LOG_S

if TYPE_CHECKING:
    import cfs_engine

    from cfs.fs.data.native_reader import NativeReader

QUEUE_BYTES_MAX = 32 << 20
"""Memory for ciphertext that waits to be written: two full readahead windows."""
BATCH_BYTES = 4 << 20
"""Bytes written per turn at the directory's lock."""
READ_THREADS = 16
READ_TIMEOUT_S = 2.0
WRITE_TIMEOUT_S = 120.0
"""A write may first have to scan a large directory, or wait for another process that does."""
PAUSE_S = 10.0
"""How long reads bypass the disk after a timeout, and writes after any failure."""

_HOLE = bytes(8)
"""Ciphertext practically never contains this, and every unwritten part of a chunk does."""
_MISCONFIGURED = frozenset(
    {
        errno.EACCES,
        errno.EPERM,
        errno.ENOENT,
        errno.ENOTDIR,
        errno.EEXIST,
        errno.ELOOP,
        errno.ENAMETOOLONG,
    }
)
_T = TypeVar("_T")


@dataclass(slots=True)
class CacheCounters:
    """Statistics of a process's use of the disk cache; all sizes are of ciphertext."""

    hit_bytes: int = 0
    miss_bytes: int = 0
    written_bytes: int = 0
    dropped_bytes: int = 0
    corrupt: int = 0
    errors: int = 0


class DiskCache:
    """The disk cache that all file system clients of one process share."""

    def __init__(self, directory: CacheDirectory) -> None:
        self.directory = directory
        self.counters = CacheCounters()
        self._queue: deque[Range] = deque()
        self._queued_bytes = 0
        self._more = trio.Event()
        self._readers = trio.CapacityLimiter(READ_THREADS)
        self._writer = trio.CapacityLimiter(1)
        self._bypass_until = -math.inf
        self._logged_at = -math.inf

    async def start(self, nursery: trio.Nursery) -> None:
        """Start the writer. Raises Refused for a wrong path, but not for a full or failed disk."""
        try:
            await self._call(self.directory.create, self._writer, PAUSE_S)
        except OSError as error:
            if error.errno in _MISCONFIGURED:
                raise Refused(
                    f"the cache directory {self.directory.path} cannot be used: {error.strerror}; "
                    "choose a directory that belongs to this user"
                ) from None
        nursery.start_soon(self._write_queued)

    def share_with(self, native: NativeReader) -> None:
        """Let the native engine read the cache, and write what the engine has had to fetch."""

        def collect(_report: cfs_engine.ReadReport) -> None:
            activity, counters = native.engine.disk_activity(), self.counters
            counters.hit_bytes += activity["hit_bytes"]
            counters.miss_bytes += activity["miss_bytes"]
            counters.dropped_bytes += activity["dropped_bytes"]
            counters.corrupt += activity["corrupt"]
            if activity["errors"]:
                self._failed(activity["last_error"], activity["errors"])
            self.offer([Range(*fill) for fill in activity["fills"]])

        native.engine.use_disk_cache(self.directory.prefix)
        native.on_report.append(collect)

    async def read(self, segment_id: bytes, at: int, length: int) -> bytes:
        """Return the unverified bytes of a range; on a miss they are fewer, or zeroes."""
        if trio.current_time() < self._bypass_until:
            return b""
        try:
            return await self._call(
                lambda: self.directory.read(segment_id, at, length), self._readers, READ_TIMEOUT_S
            )
        except TimeoutError:
            self._bypass_until = trio.current_time() + PAUSE_S
        except OSError:
            pass
        return b""

    def count(self, found: bytes | memoryview, length: int, *, authentic: bool) -> None:
        """Count a lookup of `length` bytes as a hit, a miss, or a miss due to damage."""
        if authentic:
            self.counters.hit_bytes += length
        else:
            self.counters.miss_bytes += length
            self.counters.corrupt += len(found) == length and _HOLE not in bytes(found)

    def offer(self, ranges: Sequence[Range]) -> None:
        """Queue ranges for writing, or drop them if the queue is full."""
        for one in ranges:
            if self._queued_bytes + len(one.data) > QUEUE_BYTES_MAX:
                self.counters.dropped_bytes += len(one.data)
            else:
                self._queue.append(one)
                self._queued_bytes += len(one.data)
                self._more.set()

    async def write(self, ranges: Sequence[Range]) -> None:
        """Write ranges, and return when every process can read them. Raises Refused."""
        size = sum(len(one.data) for one in ranges)
        try:
            await self._call(lambda: self.directory.write(ranges), self._writer, WRITE_TIMEOUT_S)
        except OSError as error:
            self.counters.dropped_bytes += size
            raise Refused(
                f"writing to the cache directory {self.directory.path} failed: {error.strerror}; "
                "check its disk"
            ) from None
        self.counters.written_bytes += size

    async def _write_queued(self) -> None:
        with suppress(Refused):
            await self.write([])  # applies a size limit that was lowered
        while True:
            while not self._queue:
                self._more = trio.Event()
                await self._more.wait()
            batch, size = [], 0
            while self._queue and size < BATCH_BYTES:
                batch.append(self._queue.popleft())
                size += len(batch[-1].data)
            try:
                await self.write(batch)
            except Refused:
                await trio.sleep(PAUSE_S)
            self._queued_bytes -= size

    async def _call(
        self, function: Callable[[], _T], threads: trio.CapacityLimiter, timeout_s: float
    ) -> _T:
        """Access the disk on a thread. Raises OSError, after counting and logging it."""
        try:
            with trio.move_on_after(timeout_s):
                return await trio.to_thread.run_sync(
                    function, abandon_on_cancel=True, limiter=threads
                )
            raise TimeoutError(errno.ETIMEDOUT, f"no response within {timeout_s:g} s")
        except OSError as error:
            self._failed(str(error), 1)
            raise

    def _failed(self, error: str, count: int) -> None:
        self.counters.errors += count
        if trio.current_time() >= self._logged_at + REPEAT_LOG_S:
            self._logged_at = trio.current_time()
            LOG.warning("disk_cache_failed", path=str(self.directory.path), error=error)
