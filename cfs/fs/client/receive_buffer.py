"""The receive buffer that lets large writes reach storage without being copied.

A gateway reads each request directly into `free_area`. If the write path retains the data (`keep`),
the next request is received directly after it. Consecutive writes are thus contiguous in memory,
and a stream is chunked where the kernel put it.

Slabs total at most `bytes_max`, and a slab lives as long as any slice of it. Beyond the limit
nothing is retained and the writer copies. Unreferenced slabs are reused, because fresh memory costs
more than a copy. `trim` frees idle slabs.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass

from cfs.net import pages

SLAB_BYTES = 8 << 20
ZERO_COPY_BYTES_MIN = 64 << 10
"""Writes below this size are copied: that is cheap, and they must not hold whole buffers."""


@dataclass(frozen=True, slots=True)
class SlabSlice:
    """An exclusively owned slice of the buffer into which write requests are received."""

    slab: memoryview
    start: int
    stop: int

    def __len__(self) -> int:
        return self.stop - self.start

    def first(self, count: int) -> SlabSlice:
        """Return the first `count` bytes of this slice of a receive buffer."""
        return SlabSlice(self.slab, self.start, self.start + count)

    @property
    def view(self) -> memoryview:
        """This slice of a receive buffer as a memoryview."""
        return self.slab[self.start : self.stop]


class ReceiveBuffer:
    """A client's buffers for incoming writes; the next request is received into `free_area`."""

    def __init__(self, *, request_bytes: int, bytes_max: int) -> None:
        assert request_bytes <= SLAB_BYTES
        self._request_bytes = request_bytes
        self._slabs_max = max(1, bytes_max // SLAB_BYTES)
        self._slabs = [pages.allocate(SLAB_BYTES)]
        self._idle_count = self._count(0)
        self._at = 0
        self._slab = memoryview(self._slabs[0])
        self.free_area = self._slab[:request_bytes]

    @property
    def rest(self) -> memoryview:
        """The memory from the start of `free_area` to the end of its slab."""
        return self._slab[self._at :]

    def keep(self, count: int) -> SlabSlice | None:
        """Keep a write's data in the receive buffer for zero-copy use; None if it must be copied.

        The caller takes ownership of the first `count` received bytes.
        """
        if count < ZERO_COPY_BYTES_MIN:
            return None
        slab, start = self._slab, self._at
        stop = start + count
        if stop + self._request_bytes > SLAB_BYTES:
            next_slab = self._next_slab()
            if next_slab is None:
                return None
            self._slab = next_slab
            self._at = 0
        else:
            self._at = stop
        self.free_area = self._slab[self._at : self._at + self._request_bytes]
        return SlabSlice(slab, start, stop)

    def trim(self) -> None:
        """Free the receive buffers that nothing refers to."""
        for index in range(len(self._slabs) - 1, -1, -1):
            if self._count(index) == self._idle_count:
                del self._slabs[index]

    def _next_slab(self) -> memoryview | None:
        for index in range(len(self._slabs)):
            if self._count(index) == self._idle_count:
                return memoryview(self._slabs[index])
        if len(self._slabs) >= self._slabs_max:
            return None
        self._slabs.append(pages.allocate(SLAB_BYTES))
        return memoryview(self._slabs[-1])

    def _count(self, index: int) -> int:
        """Count the references to a receive buffer.

        Every view holds one, through the buffer it shares.
        """
        return sys.getrefcount(self._slabs[index])
