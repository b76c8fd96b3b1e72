"""Large buffers that one request after another reuses, because fresh pages cost more than a copy.

A buffer is free when no view of it is left. It is never given back explicitly, so a thread or the
native engine that outlives a cancelled request cannot meet another request's data in it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable

import trio

from cfs.net import pages
from cfs.net.tasks import try_start

UNIT_BYTES = 2 << 20
"""Buffers are multiples of a huge page."""
IDLE_S = 10.0
"""A buffer that is not taken for between one and two of these periods is unmapped."""


class BufferPool:
    """Buffers with a limit on their total size."""

    def __init__(self, bytes_max: int, nursery: Callable[[], trio.Nursery | None]) -> None:
        self._bytes_max = bytes_max
        self._nursery = nursery
        self._buffers: list[_Buffer] = []
        self._is_trimming = False

    @property
    def size(self) -> int:
        """The bytes of all buffers, free or not."""
        return sum(len(buffer.memory) for buffer in self._buffers)

    def take(self, size: int) -> memoryview | None:
        """Return a buffer that holds old data, or None if those in use leave no room for it."""
        fitting = (b for b in self._buffers if size <= len(b.memory) <= 4 * size + UNIT_BYTES)
        buffer = next((b for b in fitting if b.is_free), None) or self._add(size)
        if buffer is None:
            return None
        buffer.is_recent = True
        self._is_trimming = self._is_trimming or try_start(self._nursery(), self._trim)
        return memoryview(buffer.memory)[:size]

    def _add(self, size: int) -> _Buffer | None:
        size += -size % UNIT_BYTES
        free = [buffer for buffer in self._buffers if buffer.is_free]
        excess = self.size + size - self._bytes_max
        if excess > sum(len(buffer.memory) for buffer in free):
            return None
        while excess > 0:
            excess -= len(free[-1].memory)
            self._buffers.remove(free.pop())
        self._buffers.append(_Buffer(size))
        return self._buffers[-1]

    async def _trim(self) -> None:
        try:
            while self._buffers:
                await trio.sleep(IDLE_S)
                self._drop_idle()
        finally:
            self._is_trimming = False

    def _drop_idle(self) -> None:
        self._buffers = [b for b in self._buffers if b.is_recent or not b.is_free]
        for buffer in self._buffers:
            buffer.is_recent = False


class _Buffer:
    """One mapping. Every view of it holds a reference to it."""

    def __init__(self, size: int) -> None:
        self.memory = pages.allocate(size)
        self.is_recent = True
        self._free_count = self._count()

    @property
    def is_free(self) -> bool:
        return self._count() == self._free_count

    def _count(self) -> int:
        return sys.getrefcount(self.memory)
