"""The dirty (written but uncommitted) data of one file, as an interval map.

A *run* is a contiguous byte range. Runs are disjoint and ordered by offset. A small append grows a
run in place. Data received directly after a run in the same slab (`receive_buffer`) joins the run
without a copy. Any other write replaces the ranges that it overlaps. Adjacent runs are merged when
they are flushed.

An upload may share a run's memory. A run is therefore modified in place only while it is not being
flushed, and only runs that this map allocated itself ever change their length.

A hole is a run backed by `_ZEROES`, which is never written to. It is committed as a hole extent.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from operator import attrgetter
from typing import Any

from cfs.core.api.meta import Extent
from cfs.fs.client.receive_buffer import SlabSlice

RUN_BYTES_MAX = 1 << 20
"""A dirty byte range stops growing at this length, because growing it copies it repeatedly.

At 16 MiB, a sequential writer of 1 MiB per call spent 1.2 ms/MiB here, a third of the client's
time.
"""
RUN_COST = 256
"""Memory overhead in bytes that is accounted for each dirty byte range."""
HOLE_BYTES_MAX = 1 << 20
"""The longest punched file hole that is buffered; longer holes are sent to the shard directly."""
_ZEROES = memoryview(bytes(HOLE_BYTES_MAX))

Buffer = bytearray | memoryview


class Dirty:
    """A file's dirty byte ranges, indexed by offset."""

    __slots__ = ("_runs", "_slices", "_starts", "holes", "size")

    def __init__(self) -> None:
        self._starts: list[int] = []
        self._runs: list[Buffer] = []
        self._slices: list[SlabSlice | None] = []
        """Each dirty range's position in a shared receive buffer; None if it owns its memory."""
        self.size = 0
        """Total dirty bytes, including holes."""
        self.holes = 0
        """Total length of the file holes punched but not yet committed, in bytes."""

    def __bool__(self) -> bool:
        return bool(self._starts)

    @property
    def cost(self) -> int:
        """Approximate memory use in bytes."""
        return self.size + RUN_COST * len(self._starts)

    @property
    def start(self) -> int:
        """Offset of the first dirty byte."""
        return self._starts[0] if self._starts else 0

    @property
    def end(self) -> int:
        """Offset after the last dirty byte."""
        return self._starts[-1] + len(self._runs[-1]) if self._starts else 0

    @property
    def gapless(self) -> bool:
        """Whether the dirty data is one contiguous range without holes."""
        return self.size == self.end - self.start and not self.holes

    def runs(self) -> Iterator[tuple[int, Buffer]]:
        """Yield (offset, data) for each dirty byte range in offset order."""
        yield from zip(self._starts, self._runs, strict=True)

    def write(self, offset: int, data: Any) -> None:
        """Store a copy of `data` at `offset`, replacing overlapped dirty data."""
        length = len(data)
        if not length:
            return
        stop = offset + length
        starts = self._starts
        index = bisect_right(starts, offset) - 1
        if index >= 0:
            run = self._runs[index]
            inner = offset - starts[index]
            if inner + length <= len(run) and not _is_hole(self._slices[index]):
                run[inner : inner + length] = data
                return
            following = starts[index + 1] if index + 1 < len(starts) else None
            if (
                inner <= len(run) < RUN_BYTES_MAX
                and type(run) is bytearray
                and (following is None or stop <= following)
            ):
                self.size += inner + length - len(run)
                run[inner:] = data
                return
        self._insert(offset, bytearray(data), None)

    def keep(self, offset: int, slab_slice: SlabSlice) -> None:
        """Add written bytes to a file's dirty data, leaving them in their receive buffer.

        This takes ownership of the slice, without copying.
        """
        index = bisect_right(self._starts, offset) - 1
        if index == len(self._starts) - 1 and index >= 0:
            before = self._slices[index]
            if (
                before is not None
                and before.slab is slab_slice.slab is not _ZEROES
                and before.stop == slab_slice.start
                and self.end == offset
            ):
                joined = SlabSlice(slab_slice.slab, before.start, slab_slice.stop)
                self._slices[index] = joined
                self._runs[index] = joined.view
                self.size += len(slab_slice)
                return
        self._insert(offset, slab_slice.view, slab_slice)

    def punch(self, offset: int, length: int) -> None:
        """Buffer a file hole of up to `HOLE_BYTES_MAX`, replacing overlapped dirty data."""
        slab_slice = SlabSlice(_ZEROES, 0, length)
        self._insert(offset, slab_slice.view, slab_slice)

    def _insert(self, offset: int, run: Buffer, slab_slice: SlabSlice | None) -> None:
        self.cut(offset, offset + len(run))
        index = bisect_right(self._starts, offset)
        self._starts.insert(index, offset)
        self._runs.insert(index, run)
        self._slices.insert(index, slab_slice)
        self._count(run, slab_slice, 1)

    def _count(self, run: Buffer, slab_slice: SlabSlice | None, sign: int) -> None:
        self.size += sign * len(run)
        if _is_hole(slab_slice):
            self.holes += sign * len(run)

    def cut(self, start: int, stop: int) -> None:
        """Discard the dirty data in `[start, stop)`."""
        first = bisect_right(self._starts, start) - 1
        if first < 0 or self._starts[first] + len(self._runs[first]) <= start:
            first += 1
        last = first
        remnants: list[tuple[int, Buffer, SlabSlice | None]] = []
        while last < len(self._starts) and self._starts[last] < stop:
            offset, run = self._starts[last], self._runs[last]
            self._count(run, self._slices[last], -1)
            if offset < start:
                remnants.append(self._part(last, 0, start - offset))
            if offset + len(run) > stop:
                remnants.append(self._part(last, stop - offset, len(run)))
            last += 1
        for _, run, slab_slice in remnants:
            self._count(run, slab_slice, 1)
        self._starts[first:last] = [offset for offset, _, _ in remnants]
        self._runs[first:last] = [run for _, run, _ in remnants]
        self._slices[first:last] = [slab_slice for _, _, slab_slice in remnants]

    def _part(self, index: int, low: int, high: int) -> tuple[int, Buffer, SlabSlice | None]:
        slab_slice = self._slices[index]
        if slab_slice is not None:
            slab_slice = SlabSlice(slab_slice.slab, slab_slice.start + low, slab_slice.start + high)
        return self._starts[index] + low, self._runs[index][low:high], slab_slice

    def take_first(self) -> tuple[int, SlabSlice]:
        """Remove the first dirty byte range and return its offset and memory.

        The range no longer grows.
        """
        slab_slice = self._slices.pop(0)
        run = self._runs.pop(0)
        self._count(run, slab_slice, -1)
        return self._starts.pop(0), slab_slice or SlabSlice(memoryview(run), 0, len(run))

    def overlaps(self, offset: int, length: int) -> bool:
        """Return whether any byte of the range is dirty."""
        index = bisect_right(self._starts, offset) - 1
        if index >= 0 and self._starts[index] + len(self._runs[index]) > offset:
            return True
        index += 1
        return index < len(self._starts) and self._starts[index] < offset + length

    def joined(self) -> list[tuple[int, bytes | Buffer]]:
        """Return a file's buffered writes as contiguous byte ranges, omitting punched holes.

        Adjacent runs are merged with a single copy.
        """
        groups: list[tuple[int, list[Buffer]]] = []
        end = -1
        for start, run, slab_slice in zip(self._starts, self._runs, self._slices, strict=True):
            if _is_hole(slab_slice):
                continue
            if start == end:
                groups[-1][1].append(run)
            else:
                groups.append((start, [run]))
            end = start + len(run)
        return [(start, runs[0] if len(runs) == 1 else b"".join(runs)) for start, runs in groups]

    def spans(self) -> list[tuple[int, int, bool]]:
        """Return (offset, length, is_hole) for each dirty byte range in offset order."""
        return [
            (start, len(run), _is_hole(slab_slice))
            for start, run, slab_slice in zip(self._starts, self._runs, self._slices, strict=True)
        ]

    def with_holes(self, extents: list[Extent]) -> list[Extent]:
        """Return the uploaded `extents` merged with the buffered file holes, in offset order."""
        if not self.holes:
            return extents
        holes = [Extent(offset=at, length=length) for at, length, hole in self.spans() if hole]
        return sorted([*extents, *holes], key=attrgetter("offset"))

    def split(self, start: int) -> Dirty:
        """Remove and return the dirty data from `start` onward, without copying."""
        tail = Dirty()
        for index, run in enumerate(self._runs):
            low = max(0, start - self._starts[index])
            if low < len(run):
                slab_slice = self._slices[index] or SlabSlice(memoryview(run), 0, len(run))
                slab_slice = SlabSlice(slab_slice.slab, slab_slice.start + low, slab_slice.stop)
                tail.keep(self._starts[index] + low, slab_slice)
        self.cut(start, max(start, self.end))
        return tail

    def take_over(self, newer: Dirty) -> None:
        """Merge a file's newer dirty byte ranges over its older ones, without copying data.

        `newer` must not be used afterwards.

        An upload may be reading the existing runs, so they no longer grow.
        """
        self._runs = [run if type(run) is memoryview else memoryview(run) for run in self._runs]
        for offset, run, slab_slice in zip(newer._starts, newer._runs, newer._slices, strict=True):
            self._insert(offset, run, slab_slice)


def _is_hole(slab_slice: SlabSlice | None) -> bool:
    return slab_slice is not None and slab_slice.slab is _ZEROES
