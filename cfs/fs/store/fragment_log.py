"""The fragment log of one disk: numbered append-only files of records.

Owns the files `NNNNNNNN.volume` of a directory: which one takes appends (always the highest
number), when the next begins, and how a failed append is undone. What a record means is the
engine's.

Invariants:

* A log file's number is never given twice: the highest is never removed, and a new one's name is
  durable before its first record can be acknowledged.
* Every append begins at `end`, a multiple of the record alignment; a failed one is cut off again.
  When even that fails the log is `broken`: it takes no more appends.
* Only the highest log file can hold bytes that were not synced: each is synced before the next
  one is made.

Appends come from one thread at a time; everything else from any.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from cfs.core.errors import NotFound
from cfs.core.segment.record import (
    ALIGNMENT,
    Record,
    aligned,
    encode_header,
    place_of,
)
from cfs.fs.disk.port import Directory, File
from cfs.fs.disk.real import RealFile
from cfs.fs.store.open_files import OpenFiles
from cfs.fs.store.record_image import RecordImage
from cfs.fs.store.scan import Gap, scan_log_file

FILE_BYTES_MAX = 1 << 30
MEASURED_FILES_MAX = 32
"""The files whose disk space one call of `allocated` reads. Each may cost a seek."""

CACHE_BYTES = 128 << 20
"""How many recently written bytes per disk stay in the page cache.

In a virtual machine whose host reclaims free pages, filling new memory costs 2,300 us/MiB against
220 for reused pages: writes ran at 355 and at 1,616 MiB/s.
"""

Payload = bytes | memoryview | RecordImage

_RUN_BYTES = 4 << 20
_Forget = Callable[[int, int], None]
_ReadNow = Callable[[int, int], bytes | bytearray | None]

LOG_FILE_NAME = re.compile(r"(\d{8,})\.volume")
_PLAUSIBLE_STEP = 1_000_000
"""The largest distance between file numbers that needs no evidence. It takes a PiB of writes."""
_END_BYTES = 32 << 20
"""How much of each end of such a file is searched for a record: twice the largest fragment."""
_CLOSED = (errno.EACCES, errno.EPERM, errno.ETXTBSY, errno.ENOENT)
_ZEROES = bytes(4096)


class _Run:
    """A written range of a fragment log file that is still in the page cache."""

    __slots__ = ("length", "log_file", "offset")

    def __init__(self, log_file: int, offset: int, length: int) -> None:
        self.log_file = log_file
        self.offset = offset
        self.length = length


class FragmentLog:
    """The append-only files in which one disk stores its fragments."""

    def __init__(
        self, directory: Directory, disk_id: bytes, *, file_bytes_max: int = FILE_BYTES_MAX
    ) -> None:
        self.disk_id = disk_id
        self.broken = False
        self._directory = directory
        self.file_bytes_max = file_bytes_max
        self._files = OpenFiles(self._open)
        self._allocated: dict[int, int] = {}
        """The disk space of each file when it was last measured."""
        self._cached: deque[_Run] = deque()
        self._cached_bytes = 0
        self._numbers = self._own_numbers()
        self._unmeasured = set(self._numbers)
        if not self._numbers:
            self._create(1)
        self.active = max(self._numbers)
        with self._files.using(self.active) as file:
            self.may_be_joined = isinstance(file, RealFile) and file.is_on_btrfs
        self.end = self.size(self.active)
        """The offset in the active fragment log file at which the next record is appended.

        Recovery sets it after truncating the tail.
        """

    @property
    def position(self) -> int:
        """The end of the log as one number, which rises with every append."""
        return self.active << 40 | self.end

    def numbers(self) -> list[int]:
        """List the numbers of the disk's fragment log files."""
        return sorted(self._numbers)

    def numbers_except(self, occupied: set[int]) -> list[int]:
        """List the files that are neither active nor among `occupied`."""
        return sorted(self._numbers - occupied - {self.active})

    def __len__(self) -> int:
        return len(self._numbers)

    def lost_file(self, synced: int) -> str:
        """Return the name of a file that has gone, or ends before the position `synced`; else "".

        The open descriptors hide a deletion or replacement by another program. Raises OSError.
        """
        numbers, (last, end) = self.numbers(), divmod(synced, 1 << 40)
        names = set(self._directory.names())
        for number in (n for n in numbers if n == last or _name(n) not in names):
            try:  # a listing is no proof of absence
                with contextlib.closing(self._directory.open(_name(number))) as file:
                    is_lost = number == last and file.size() < end
            except FileNotFoundError:
                is_lost = True
            if is_lost and number in self._numbers:
                return _name(number)
        return ""

    def __contains__(self, log_file: int) -> bool:
        return log_file in self._numbers

    def path(self, log_file: int) -> str | None:
        """Return the path of a fragment log file, or None on a simulated disk."""
        directory = getattr(self._directory, "path", None)
        return None if directory is None else f"{directory}/{_name(log_file)}"

    def append(self, records: Sequence[tuple[Record, Payload]]) -> list[tuple[int, int]]:
        """Append records to the fragment log without syncing; return each file and offset.

        On OSError nothing of them is left, or the log is `broken`.
        """
        assert not self.broken
        total = sum(record.span for record, _ in records)
        if self.end and self.end + total > self.file_bytes_max:
            self._roll()
        offset = self.end
        locations = []
        groups: list[list[bytes | memoryview]] = []
        for record, payload in records:
            locations.append((self.active, offset))
            header = encode_header(record, place_of(self.disk_id, self.active, offset))
            offset += record.span
            if isinstance(payload, RecordImage):
                groups.append([payload.with_header(header)])
                continue
            parts: list[bytes | memoryview] = [header]
            groups.append(parts)
            if record.payload_length:
                parts.append(payload)
            if padding := record.span - record.length:
                parts.append(_ZEROES[:padding])
        try:
            with self._files.using(self.active) as file:
                began = file.append_apart(groups)
        except OSError:
            self.cut()
            raise
        if began != self.end:
            self.broken = True
            raise OSError(errno.EIO, f"log file {self.active} ends at {began}, not {self.end}")
        self._track_cached(self.end, offset - self.end)
        self.end = offset
        return locations

    def cut(self, end: int | None = None) -> None:
        """Truncate the active fragment log file at `end`; by default, undo a failed append."""
        end = self.end if end is None else end
        try:
            with self._files.using(self.active) as file:
                file.truncate(end)
        except OSError:
            self.broken = True
        else:
            self.end = end

    def repair_end(self, end: int) -> None:
        """Make the active fragment log file end at `end`, durably. Raises OSError."""
        with self._files.using(self.active) as file:
            if file.size() != end:
                file.truncate(end)
                file.sync()
        self.end = end

    def sync(self, log_file: int | None = None) -> None:
        """Sync the appends and punched holes of a fragment log file, by default the active one."""
        with self._files.using(self.active if log_file is None else log_file) as file:
            file.sync()

    def release(self) -> None:
        """Drop all but the most recently written synced fragments from the page cache.

        The newest `CACHE_BYTES` stay.
        """
        while self._cached_bytes > CACHE_BYTES:
            run = self._cached.popleft()
            self._cached_bytes -= run.length
            with self._files.if_open(run.log_file) as file:
                _forget(file, run.offset, run.length)

    def read_stored(self, log_file: int, offset: int, length: int) -> bytes:
        """Read a byte range of a fragment log file from the disk itself, bypassing the page cache.

        It otherwise behaves like `read`.
        """
        with self._files.using(log_file) as file:
            return file.read_stored(offset, length)

    def read(self, log_file: int, offset: int, length: int) -> bytes:
        """Read a range of a fragment log file; short at its end. Raises NotFound or OSError."""
        with self._files.using(log_file) as file:
            return file.pread(offset, length)

    def read_uncached(self, log_file: int, offset: int, length: int) -> memoryview:
        """Read a synced range from the disk, and leave the page cache to more useful data."""
        with self._files.using(log_file) as file:
            try:
                data = file.read_direct(offset, length) if isinstance(file, RealFile) else None
            except OSError as error:
                if error.errno not in (errno.EMFILE, errno.ENFILE):  # no fault of the disk
                    raise
                data = None
            if data is None:
                _forget(file, offset, length)
                data = memoryview(file.pread(offset, length))
                _forget(file, offset, length)
            return data

    def forget(self, log_file: int, offset: int, length: int) -> None:
        """Drop a range from the page cache, so that the next read comes from disk."""
        with self._files.using(log_file) as file:
            _forget(file, offset, length)

    def read_now(self, log_file: int, offset: int, length: int) -> bytes | bytearray | None:
        """Read a range from the page cache without blocking; None if it is not cached."""
        with self._files.if_open(log_file) as file:
            pread_now: _ReadNow | None = getattr(file, "pread_now", None)
            return None if pread_now is None else pread_now(offset, length)

    def punch(self, log_file: int, offset: int, length: int) -> None:
        """Free a deleted fragment log record's disk blocks by punching a hole.

        This is durable after a sync of the log file. Raises OSError.
        """
        with self._files.using(log_file) as file:
            file.punch(offset, aligned(length))
        self._unmeasured.add(log_file)

    def remove(self, log_file: int) -> None:
        """Remove a fragment log file without live records; durable after `sync_names`."""
        assert log_file != self.active
        self._numbers.discard(log_file)  # first, so that `lost_file` does not miss it
        self._directory.remove(_name(log_file))
        self._allocated.pop(log_file, None)
        self._files.retire(log_file)

    def sync_names(self) -> None:
        """Sync the directory, so that the removal of fragment log files is durable."""
        self._directory.sync()

    def size(self, log_file: int) -> int:
        """Return a fragment log file's size in bytes, including holes."""
        with self._files.using(log_file) as file:
            return file.size()

    def extents(self, log_file: int) -> Iterator[tuple[int, int]]:
        """Yield the start and end of each part of a file between its holes. Raises OSError."""
        size, end = self.size(log_file), 0
        while end < size:
            with self._files.using(log_file) as file:
                start, end = _next_extent(file, end, size)
            yield start, end

    def allocated_to(self, log_file: int) -> int:
        """Return the bytes of disk space that one file occupies. Raises NotFound, OSError."""
        with self._files.using(log_file) as file:
            return file.allocated()

    def is_joined(self, log_file: int) -> bool:
        """Return whether holes may free nothing in a file; see `RealFile.is_joined`."""
        with self._files.using(log_file) as file:
            return isinstance(file, RealFile) and file.is_joined()

    def allocated(self, estimate: Callable[[int], int]) -> int:
        """Return the bytes of disk space that all fragment log files occupy.

        A call measures only a few of the files that are new or have changed. The others count with
        their previous size, or else with `estimate`. Call it from one thread at a time.
        """
        due = list(self._unmeasured)
        for number in {self.active, *due[:MEASURED_FILES_MAX]}:
            self._unmeasured.discard(number)  # first, so that a concurrent punch adds it again
            with contextlib.suppress(OSError, NotFound):
                self._allocated[number] = self.allocated_to(number)
            if number not in self._numbers:
                self._allocated.pop(number, None)
        for number in due[MEASURED_FILES_MAX:]:
            if number not in self._allocated:
                self._allocated[number] = estimate(number)
        return sum(list(self._allocated.values()))

    def close(self) -> None:
        """Close all open fragment log files."""
        self._files.close()

    def _own_numbers(self) -> set[int]:
        """Return the numbers of the log's files, without names such as `20240101.volume`."""
        matches = (LOG_FILE_NAME.fullmatch(name) for name in self._directory.names())
        own, previous = set(), 0
        for number in sorted({int(m[1]) for m in matches if m and m[0] == _name(int(m[1]))}):
            if number - previous <= _PLAUSIBLE_STEP or not self._is_foreign(number):
                own.add(number)
                previous = number
        return own

    def _is_foreign(self, number: int) -> bool:
        """Return whether a file is closed to this node, or is not its own by either of its ends."""
        if number >> 32:  # no record can name it
            return True
        try:
            file = self._directory.open(_name(number))
        except OSError as error:
            if error.errno not in _CLOSED:
                raise
            return True
        with contextlib.closing(file):
            is_foreign = (
                isinstance(file, RealFile) and os.fstat(file.fileno()).st_uid != os.geteuid()
            )
            scan = partial(
                scan_log_file, file.pread, disk_id=self.disk_id, log_file=number, verify=False
            )
            for start, end in _ends(file):
                for part in scan(start=start, size=end):
                    if not isinstance(part, Gap):
                        return False
                    is_foreign = is_foreign or part.damaged
            return is_foreign

    def _track_cached(self, offset: int, length: int) -> None:
        self._cached_bytes += length
        last = self._cached[-1] if self._cached else None
        if last is not None and last.log_file == self.active and last.length < _RUN_BYTES:
            last.length = offset + length - last.offset
        else:
            self._cached.append(_Run(self.active, offset, length))

    def _roll(self) -> None:
        self.sync()
        self._create(self.active + 1)
        self.active += 1
        self.end = 0
        self._unmeasured.add(self.active - 1)

    def _create(self, number: int) -> None:
        self._directory.open(_name(number), create=True).close()
        self._directory.sync()
        self._numbers.add(number)

    def _open(self, log_file: int) -> File:
        if log_file in self._numbers:
            with contextlib.suppress(FileNotFoundError):
                return self._directory.open(_name(log_file))
        raise NotFound(f"log file {log_file} is not on this disk")


def _forget(file: File | None, offset: int, length: int) -> None:
    forget: _Forget | None = getattr(file, "forget", None)
    if forget is not None:
        with contextlib.suppress(OSError):  # only advisory
            forget(offset, length)


def _next_extent(file: File, offset: int, size: int) -> tuple[int, int]:
    """Return the next range that is no hole, in whole blocks; it is empty if there is none."""
    if not isinstance(file, RealFile):
        return offset, size
    try:
        start = os.lseek(file.fileno(), offset, os.SEEK_DATA)
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
        return size, size
    end = os.lseek(file.fileno(), start, os.SEEK_HOLE)
    return start - start % ALIGNMENT, min(size, aligned(end))


def _ends(file: File) -> list[tuple[int, int]]:
    """Return the ranges at the start and at the end of a file's data."""
    size = file.size()
    first = _next_extent(file, 0, size)[0]
    middle = min(size, first + _END_BYTES)
    last = _next_extent(file, max(middle, aligned(size - _END_BYTES)), size)[0]
    return [(first, middle), (last, size)]


def _name(number: int) -> str:
    return f"{number:08d}.volume"
