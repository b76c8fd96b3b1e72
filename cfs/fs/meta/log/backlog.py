"""Committed entries that have left a leader's memory and that a lagging replica still needs.

They are kept in a file without a name beside the write-ahead log. The file is never synced and
disappears with the process, because a new leader sends a new snapshot in any case. It is a sequence
of batches, each msgpack [term of the preceding entry, entries]. Positions and checksums stay in
memory, about 200 bytes for each batch.

Calls that use the file block and may raise OSError; one thread at a time makes them. Offsets and
sizes may be read from any thread.
"""

from __future__ import annotations

import errno
from bisect import bisect_right
from collections.abc import Sequence
from itertools import islice
from operator import attrgetter
from typing import NamedTuple

import msgspec
from crc32c import crc32c

from cfs.core.errors import Corrupt
from cfs.core.raft.log import entry_bytes
from cfs.core.raft.message import LogEntry
from cfs.fs.disk.port import Directory

BATCH_BYTES = 256 << 10
"""The size of one batch of log entries retained for a lagging replica: one Raft Append."""
_NAME = "backlog"

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[int, tuple[LogEntry, ...]]).decode
_last_index = attrgetter("last_index")


class _Batch(NamedTuple):
    last_index: int
    offset: int
    length: int
    checksum: int


class Backlog:
    """A file of consecutive Raft log entries, retained for one Raft group's lagging replicas."""

    def __init__(self, directory: Directory) -> None:
        self.end = 0
        """The number of bytes appended to the file of retained Raft log entries so far."""
        self._batches: list[_Batch] = []
        self._file = directory.open(_NAME, create=True)
        try:
            directory.remove(_NAME)
        except OSError:
            self._file.close()
            raise

    @property
    def size(self) -> int:
        """The size in bytes of the retained Raft log entries that are not yet discarded."""
        return self.end - self.offset_after(0)

    def offset_after(self, index: int) -> int:
        """Return the file offset of the first retained batch with a log entry after `index`.

        Returns `end` if there is none.
        """
        batches = self._batches
        position = bisect_right(batches, index, key=_last_index)
        return batches[position].offset if position < len(batches) else self.end

    def append(self, previous_term: int, entries: Sequence[LogEntry]) -> None:
        """Append Raft log entries to the backlog file kept for lagging replicas.

        They must follow the last entry, whose term is `previous_term`.
        """
        assert not self._batches or entries[0].index == self._batches[-1].last_index + 1
        start = size = 0
        for end, entry in enumerate(entries, 1):
            size += entry_bytes(entry)
            if size >= BATCH_BYTES or end == len(entries):
                data = _encode((previous_term, entries[start:end]))
                offset = self._file.append([data])
                self._batches.append(_Batch(entry.index, offset, len(data), crc32c(data)))
                self.end = offset + len(data)
                start, size, previous_term = end, 0, entry.term

    def read(self, index: int, size: int) -> list[tuple[int, tuple[LogEntry, ...]]]:
        """Read retained batches of Raft log entries after `index`, up to about `size` bytes.

        Every batch that begins within `size` bytes is returned. Raises Corrupt.

        Each is the term of the preceding entry, and its entries.
        """
        batches = []
        limit = self.offset_after(index) + size
        for batch in islice(
            self._batches, bisect_right(self._batches, index, key=_last_index), None
        ):
            if batch.offset >= limit:
                break
            batches.append(self._read(batch, index))
            index = batch.last_index
        return batches

    def _read(self, batch: _Batch, index: int) -> tuple[int, tuple[LogEntry, ...]]:
        data = self._file.pread(batch.offset, batch.length)
        if crc32c(data) != batch.checksum:
            raise Corrupt(f"the backlog entries up to {batch.last_index} fail their checksum")
        term, entries = _decode(data)
        skip = index + 1 - entries[0].index
        assert skip >= 0, (index, entries[0].index)
        return entries[skip - 1].term if skip else term, entries[skip:]

    def discard(self, index: int) -> None:
        """Free the retained batches of Raft log entries that end at or before `index`."""
        count = bisect_right(self._batches, index, key=_last_index)
        if not count:
            return
        first, last = self._batches[0], self._batches[count - 1]
        self._batches = self._batches[count:]  # a new list: another thread may search the old one
        try:
            self._file.punch(first.offset, last.offset + last.length - first.offset)
        except OSError as error:
            if error.errno != errno.EOPNOTSUPP:  # without holes, `close` frees the space
                raise

    def close(self) -> None:
        """Close the file of Raft entries retained for lagging replicas, freeing its space."""
        self._file.close()
