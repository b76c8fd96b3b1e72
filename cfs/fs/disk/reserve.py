"""Disk blocks that are allocated ahead of a growing file, so that it can grow on a full disk.

The blocks belong to the file itself. A separate file that is deleted in an emergency would not do:
the program that filled the disk would take its space, too. Where the file system cannot allocate
ahead, `is_low` still gives early warning of a disk that fills gradually.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from cfs.fs.disk.port import File

_PARTS_OF_DISK = 16
"""The divisor N that caps a file's preallocated space at 1/N of the disk's size."""
_STEPS = 8
"""The divisor N such that a file's preallocated space is refilled once 1/N of it is used.

The space is nearly spent with 1/N left.
"""

Usage = Callable[[], tuple[int, int]]
"""Returns the total and free bytes of a file system."""


class Reserve:
    """The disk space preallocated beyond one file's end, up to `bytes_max`; 0 disables it."""

    def __init__(self, usage: Usage, bytes_max: int) -> None:
        self._usage = usage
        self.size = min(bytes_max, usage()[0] // _PARTS_OF_DISK) if bytes_max else 0
        self._allocated_to = 0
        self._low = False

    def is_low(self) -> bool:
        """Return whether the disk has too little free space to renew the file's preallocation.

        It then stays low until a little more than that is free, so that the answer does not flap.
        """
        if self.size:
            with suppress(OSError):  # the next write reports a disk that fails
                needed = self.size + (self.size // _STEPS if self._low else 0)
                self._low = self._usage()[1] < needed
        return self._low

    def is_nearly_spent(self, end: int) -> bool:
        """Return whether the preallocated space is almost used up for a file that ends at `end`."""
        return self._allocated_to - end < self.size // _STEPS

    def refill(self, file: File, end: int) -> None:
        """Preallocate space beyond the file offset `end`, as far as the disk allows. Blocks."""
        start = max(end, self._allocated_to)
        missing = end + self.size - start
        if missing <= self.size // _STEPS:
            return
        with suppress(OSError):  # tried again after the next write
            if length := min(missing, self._usage()[1]):
                file.allocate(start, length)
                self._allocated_to = start + length

    def forget(self) -> None:
        """Record that the preallocated space is gone because the file was truncated or replaced."""
        self._allocated_to = 0
