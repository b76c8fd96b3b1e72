"""Keeps the log files of a disk in proportion to its data, however much has been deleted.

*Compaction.* One fragment is enough to keep a file. When a disk has many more files than its data
needs, the fragments of the emptiest ones are written again at the end of the log. That is an
ordinary replacement (`engine`), and a checkpoint then removes the empty file.

*Holes.* A copy of a disk, such as `rsync -a` makes, has zeroes in place of the holes. After each
start, every file's disk space is compared with its live data. Where it is much larger, the blocks
between live fragments that read as zeroes are punched again, which changes no byte.

*Btrfs* frees an extent only as a whole, and a copy, or a release up to 1.1, has *joined* many
fragments in each. Such a file is compacted once, when an eighth of it has been deleted.

All need the index in log order. All calls block.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import groupby

from cfs.core.errors import Corrupt, NotFound
from cfs.core.segment.record import ALIGNMENT
from cfs.fs.store.engine import Disk
from cfs.fs.store.entry import FragmentEntry, Use
from cfs.fs.store.jobs import Put, relocation_of

SPARE_FILES = 16
"""Compaction starts at this many files beyond twice as many as the data would fill."""
SPARSE_DIVISOR = 4
"""It takes the files that are at most this part full, so it writes a third of what was deleted."""
JOINED_DIVISOR = 8
STEP_BYTES = 8 << 20
STEP_FRAGMENTS = 256
STEP_FILES = 32
SLACK_BYTES_MIN = 1 << 20
SLACK_DIVISOR = 64
"""A file may take this part of its size for tombstones, before it is searched for zeroes."""
_ZEROES = bytes(ALIGNMENT)


class Compactor:
    """Chooses the fragments of one disk that should move to the end of its log."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._sparse: dict[int, Use] = {}
        """The sparse files at the last survey. One that is still being emptied is left alone."""
        self._queue: list[int] = []
        self._offset = 0
        self._joined: set[int] = set()
        self._unasked = set(disk.log.numbers() if disk.log.may_be_joined else ())
        """The files that may be joined. Those that this process creates are not."""

    def next_moves(self) -> list[Put] | None:
        """Return the writes of one step, or None if there is nothing to do for now."""
        if not self._queue:
            self._survey()
        if not self._queue:
            return None
        rows = self._disk.index.in_file(self._queue[-1], self._offset, STEP_FRAGMENTS)
        if not rows:
            self._queue.pop()
            self._offset = 0
        moves, size = [], 0
        for segment, index, entry in rows:
            self._offset = entry.offset + entry.span
            with suppress(Corrupt, NotFound):  # a scrub will rewrite it; it has been deleted
                payload = entry.stub or self._payload(segment, index, entry)
                moves.append(relocation_of(segment, index, entry, payload))
            if (size := size + entry.span) >= STEP_BYTES:
                break
        return moves

    def _payload(self, segment: bytes, index: int, entry: FragmentEntry) -> memoryview:
        return memoryview(self._disk.read(segment, index, 0, entry.payload_length)[1])

    def _survey(self) -> None:
        log, index = self._disk.log, self._disk.index
        needed = _span(index.total) // log.file_bytes_max + 1
        sparse = {}
        if len(index.occupied) > 2 * needed + SPARE_FILES:
            sparse = {
                number: use
                for number, use in index.log_files.copy().items()
                if 0 < _span(use) * SPARSE_DIVISOR <= log.file_bytes_max and number != log.active
            }
        sparse |= self._wasteful()
        quiet = [number for number, use in sparse.items() if self._sparse.get(number) == use]
        quiet.sort(key=lambda number: sparse[number].stored)
        self._sparse, self._queue = sparse, quiet[:STEP_FILES][::-1]

    def _wasteful(self) -> dict[int, Use]:
        """Return the joined files from which enough has been deleted."""
        log, log_files = self._disk.log, self._disk.index.log_files
        for _ in range(min(STEP_FILES, len(self._unasked))):
            with suppress(NotFound, OSError):
                if log.is_joined(number := self._unasked.pop()):
                    self._joined.add(number)
        most = log.file_bytes_max - log.file_bytes_max // JOINED_DIVISOR
        self._joined = {number for number in self._joined if number in log}
        uses = ((number, log_files.get(number, Use())) for number in self._joined - {log.active})
        return {number: use for number, use in uses if 0 < _span(use) <= most}


class HolePuncher:
    """Restores the holes in the files that a disk had when this object was made."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._queue = disk.log.numbers()
        self._offset = 0

    def step(self) -> bool:
        """Examine a few files, or a part of one; return whether there was anything left."""
        if not self._queue:
            return False
        for _ in range(min(STEP_FILES, len(self._queue))):
            number = self._queue[-1]
            with suppress(NotFound, OSError):  # reads and scrubs report a bad file
                if (self._offset or self._is_bloated(number)) and self._advance(number):
                    break
            self._queue.pop()
            self._offset = 0
        return True

    def _is_bloated(self, number: int) -> bool:
        log, use = self._disk.log, self._disk.index.log_files.get(number, Use())
        slack = max(SLACK_BYTES_MIN, log.size(number) // SLACK_DIVISOR)
        return log.allocated_to(number) > _span(use) + slack

    def _advance(self, number: int) -> bool:
        """Skip live fragments, then search a part of the next gap; return whether more follows."""
        log, (active, synced) = self._disk.log, divmod(self._disk.synced, 1 << 40)
        end = synced if number == active else log.size(number)
        rows = self._disk.index.in_file(number, self._offset, STEP_FRAGMENTS)
        for _, _, entry in rows:
            if entry.offset > self._offset:
                end = min(end, entry.offset)
                break
            self._offset += entry.span
        else:
            if len(rows) == STEP_FRAGMENTS:
                return True
        if (length := min(end - self._offset, STEP_BYTES)) <= 0:
            return False
        data = log.read_stored(number, self._offset, length)
        blocks = range(0, len(data), ALIGNMENT)
        for is_empty, run in groupby(blocks, lambda at: data.startswith(_ZEROES, at)):
            if is_empty:
                offsets = list(run)
                log.punch(number, self._offset + offsets[0], len(offsets) * ALIGNMENT)
        self._offset += length
        return True


def _span(use: Use) -> int:
    """Return the most disk space that some live fragments take with their padding."""
    return use.stored + use.fragments * ALIGNMENT
