"""The limit on dirty data across all files of a client.

A writer checks the limit before buffering, and above it waits until commits free memory. Data
counts from the write until its commit is acknowledged. A small reserve is kept for files with
little dirty data, so that a large copy does not stall other writers on the same mount.
"""

from __future__ import annotations

import trio

from cfs.fs.client.buffers.file import File

SMALL_WRITER_BYTES = 256 << 10
RESERVE_DIVISOR = 16
"""One part in this many of the dirty-data limit is reserved for files with little dirty data."""


class Buffer:
    """Accounts for the memory that one client's dirty data uses."""

    __slots__ = ("_bytes_max", "_freed", "used")

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._freed = trio.Event()
        self.used = 0

    def admits(self, count: int, file: File) -> bool:
        """Return whether `count` more bytes may be buffered; always true in an empty buffer."""
        used, bytes_max = self.used + count, self._bytes_max
        if used <= bytes_max or self.used == 0:
            return True
        return (
            used <= bytes_max + bytes_max // RESERVE_DIVISOR
            and file.held + count <= SMALL_WRITER_BYTES
        )

    @property
    def under_pressure(self) -> bool:
        """Whether more than half of the dirty-data limit is in use."""
        return self.used * 2 > self._bytes_max

    def add(self, count: int) -> None:
        """Add `count` bytes to the dirty-data total.

        A negative count frees memory and wakes writers.
        """
        self.used += count
        if count < 0:
            self._freed.set()
            self._freed = trio.Event()

    async def wait(self) -> None:
        """Wait until some buffer memory is freed."""
        await self._freed.wait()
