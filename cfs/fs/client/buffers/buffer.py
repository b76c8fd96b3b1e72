"""The limit on dirty data across all files of a client.

A writer checks the limit before buffering, and above it waits until commits free memory. Data
counts from the write until its commit is acknowledged. A small reserve is kept for files with
little dirty data, so that a large copy does not stall other writers on the same mount.

On a slow link, the `Backlog` sets a lower limit. Data that failed to be stored does not count
against that one, because it would stop the writers of all other files.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from cfs.fs.client.buffers.file import File
from cfs.fs.client.shards.backlog import Backlog

SMALL_WRITER_BYTES = 256 << 10
RESERVE_DIVISOR = 16
"""One part in this many of the dirty-data limit is reserved for files with little dirty data."""


class Buffer:
    """Accounts for the memory that one client's dirty data uses."""

    __slots__ = ("_backlog", "_bytes_max", "_unclean", "used")

    def __init__(
        self,
        bytes_max: int,
        backlog: Backlog | None = None,
        unclean: Callable[[], Iterable[File]] = tuple,
    ) -> None:
        self._bytes_max = bytes_max
        self._backlog = backlog or Backlog()
        self._unclean = unclean
        self.used = 0

    def admits(self, count: int, file: File) -> bool:
        """Return whether `count` more bytes may be buffered; always true in an empty buffer."""
        used, bytes_max = self.used + count, self._bytes_max
        if self.used == 0:
            return True
        if used > bytes_max and (
            used > bytes_max + bytes_max // RESERVE_DIVISOR
            or file.held + count > SMALL_WRITER_BYTES
        ):
            return False
        backlog = self._backlog
        return backlog.admits(self.used, count) or (
            backlog.is_full(self.used) and backlog.admits(self.used - self._failed(file), count)
        )

    def _failed(self, spared: File) -> int:
        """Return the dirty bytes of the other files whose last flush has failed."""
        files = (file for file in self._unclean() if file is not spared)
        return sum(file.held for file in files if file.flush_after > max(0.0, file.dirty_since))

    @property
    def under_pressure(self) -> bool:
        """Whether over half of the dirty-data limit is in use, or writers wait for the link."""
        return self.used * 2 > self._bytes_max or self.awaits_link

    @property
    def awaits_link(self) -> bool:
        """Whether the dirty data has reached the limit of a slow link."""
        return self._backlog.is_full(self.used)

    def add(self, count: int) -> None:
        """Add `count` bytes to the dirty-data total.

        A negative count frees memory and wakes writers.
        """
        self.used += count
        if count < 0:
            self._backlog.wake()

    async def wait(self) -> None:
        """Wait until some buffer memory is freed, or the link has been measured."""
        await self._backlog.changed.wait()
