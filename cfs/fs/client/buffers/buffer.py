"""The bytes that all files together may hold dirty.

A writer asks before it buffers; above the bound it waits until commits have made room. What is
held counts from the write until its commit is answered. A part is left to files that hold little:
somebody who copies something large through the same mount does not make others wait.
"""

from __future__ import annotations

import trio

from cfs.fs.client.buffers.file import File

LITTLE_BYTES = 256 << 10
SPARE_PART = 16
"""So small a part of the bound there is beside it, for files that hold little."""


class Buffer:
    """One bound for a client."""

    __slots__ = ("_bytes_max", "_room", "used")

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._room = trio.Event()
        self.used = 0

    def admits(self, count: int, file: File) -> bool:
        """Tell whether `count` more bytes of a file may be buffered now; one write always may."""
        used, bytes_max = self.used + count, self._bytes_max
        if used <= bytes_max or self.used == 0:
            return True
        return used <= bytes_max + bytes_max // SPARE_PART and file.held + count <= LITTLE_BYTES

    @property
    def pressed(self) -> bool:
        """Tell whether more than half is in use."""
        return self.used * 2 > self._bytes_max

    def add(self, count: int) -> None:
        """Count bytes in; negative: out."""
        self.used += count
        if count < 0:
            self._room.set()
            self._room = trio.Event()

    async def wait(self) -> None:
        """Return once something was counted out."""
        await self._room.wait()
