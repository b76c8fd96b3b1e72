"""Remembers what READ requests have put into the page cache, where that matters later.

* A page that was read since a file's last write may lack the next write (`write_races`).
* A hole that was read may since have been filled through a mapping (`page_writes`).

Only files that are sparse or open for writing have a record. While the native engine reads the
device, Python sees no requests, so after such a *shift* every lent file counts as read entirely.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import NamedTuple

from cfs.core.meta.files import SIZE_MAX
from cfs.fs.client.files import Files

RANGES_MAX = 16
"""The reads that are kept apart for one file. More are merged into one range."""
UNKNOWN_THREAD = 0


class _Read(NamedTuple):
    start: int
    stop: int
    thread: int


class _Record:
    __slots__ = ("collected_bytes", "is_news", "read_bytes", "reads", "shift")

    def __init__(self) -> None:
        self.reads: list[_Read] = []
        self.read_bytes = self.collected_bytes = 0
        """The total that was read, and its value when the holes were last invalidated."""
        self.is_news = False
        self.shift: int | None = None
        """For a lent file, the value of `ReadLog.shifts` up to which the record is complete."""


class ReadLog:
    """The reads into one mount's page cache, by inode."""

    def __init__(self, files: Files) -> None:
        self.shifts = 0
        """Rises when the engine gets a shift, and with each batch of events until it ends."""
        self._files = files
        self._records: dict[int, _Record] = {}

    def __len__(self) -> int:
        return len(self._records)

    def note(self, ino: int, offset: int, size: int, thread: int = UNKNOWN_THREAD) -> None:
        """Record a READ for the page cache."""
        record = self._record(ino)
        if record is None:
            return
        record.read_bytes, record.is_news = record.read_bytes + size, True
        if not self._files.is_written(ino):
            return
        reads = record.reads
        reads.append(_Read(offset, offset + size, thread))
        if len(reads) > RANGES_MAX:
            starts, stops, threads = zip(*reads, strict=True)
            reader = thread if len(set(threads)) == 1 else UNKNOWN_THREAD
            record.reads = [_Read(min(starts), max(stops), reader)]

    def note_loan(self, ino: int) -> None:
        """Record whether the engine can read a file. Call when it is lent, or opened to write."""
        if self._is_lent(ino) and (record := self._record(ino)) and record.shift is None:
            record.shift = self.shifts

    def was_read(self, ino: int, start: int = 0, stop: int = SIZE_MAX, writer: int = 0) -> bool:
        """Return whether another thread than `writer` may have read in a range since `clear`."""
        record = self._current(ino)
        return record is not None and any(
            read.start < stop and start < read.stop and (read.thread != writer or not writer)
            for read in record.reads
        )

    def read_bytes(self, ino: int) -> int:
        """Return an upper bound for the bytes of a file's holes that the kernel has cached."""
        record = self._current(ino)
        return 0 if record is None else record.read_bytes - record.collected_bytes

    @contextlib.contextmanager
    def collecting(self, ino: int) -> Iterator[None]:
        """Enclose an invalidation of all holes of a file."""
        record = self._current(ino) or _Record()
        before = record.read_bytes
        yield
        record.collected_bytes = max(record.collected_bytes, before)

    def take_news(self, ino: int) -> bool:
        """Return whether a file was read since the last call."""
        record = self._records.get(ino)
        if record is None or not record.is_news:
            return False
        record.is_news = False
        return True

    def clear(self, ino: int) -> None:
        """Forget the ranges that were read, because no later write can be missing from them."""
        if (record := self._current(ino)) is not None:
            record.reads.clear()

    def forget(self, ino: int) -> None:
        """Drop the record of an inode that the kernel has evicted."""
        self._records.pop(ino, None)

    def _record(self, ino: int) -> _Record | None:
        record = self._records.get(ino)
        if record is None and (self._files.is_written(ino) or self._may_be_sparse(ino)):
            record = self._records[ino] = _Record()
        return record

    def _current(self, ino: int) -> _Record | None:
        record = self._records.get(ino)
        if record is not None and record.shift is not None and record.shift != self.shifts:
            record.reads = [_Read(0, SIZE_MAX, UNKNOWN_THREAD)]
            record.read_bytes += SIZE_MAX
            record.shift = self.shifts if self._is_lent(ino) else None
        return record

    def _may_be_sparse(self, ino: int) -> bool:
        file = self._files.client.inodes.file(ino)
        if file is None:  # a file in a snapshot, which nothing can change
            return False
        attr = file.inode.attr
        return attr is None or file.unclean or attr.allocated < attr.size

    def _is_lent(self, ino: int) -> bool:
        file = self._files.client.inodes.file(ino)
        return file is not None and file.loan is not None
