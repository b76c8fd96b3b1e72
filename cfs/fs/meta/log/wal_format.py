"""The write-ahead log's on-disk format, and how a torn tail differs from corruption.

A segment is a file `wal-<sequence, 16 hex digits>`. All numbers little endian.

    segment header, 24 bytes
      0   8   magic and version  b"CFSWAL01"
      8   u64 sequence           of the segment; never reused
      16  u32 crc32c             over bytes 0..15
      20  u32 zero

    record, 20 bytes and a body
      0   u32 magic              0x57434c52 ("RLCW")
      4   u32 length             of the body
      8   u32 batch              counts the batches of this segment, from 1
      12  u16 group
      14  u8  kind               see `Kind`
      15  u8  flags              1: last record of its batch
      16  u32 crc32c             over (u64 sequence, u64 offset, bytes 0..15, body)
      20  ... body               msgpack

    kind  body
    1 STATE     HardState
    2 ENTRIES   array of Entry: they replace everything from the first one's index on
    3 COPY      array of Entry: moved here from a segment about to go; replaces nothing else
    4 TRUNCATE  int: everything from this index on is gone
    5 MARK      SnapshotMeta: entries up to its index are no longer needed
    6 RESET     SnapshotMeta: the log restarts after its index
    7 REMOVE    nil: the group is no longer here
    8 DOUBT     bool: this replica may have lost acknowledged records; its votes are marked
    9 JOURNAL   [serial number, JournalRecord]: a client's small fsync (level 3)
    10 ENDED    array of serial numbers: the journals of these records have ended (level 3)
    11 PADDED   true: ends a batch that zeroes may follow (level 3)
    12 GRANTED  [serial number, [volume, at_max], bytes]: an unchecked JournalRecord (level 11)

A batch is one write and one sync, and counts only when complete. Bytes after the last complete
batch of the last segment were either never acknowledged, or acknowledged and then damaged. The two
are indistinguishable, so this torn tail is truncated and reported. But a batch starts only after
the previous one is durable, so invalid bytes followed by a valid record of a later batch had been
durable: that is corruption.

After a batch that ends with PADDED, nothing but zeroes up to the end of the segment is no torn
tail: the next batch is to be written over them. So a disk that acknowledges the last batch and
keeps none of it goes unnoticed, as one that forgets the file's size does.

Every later version keeps both headers and what their checksums cover. So a segment or record whose
checksum is right, and which says what is not known here (a kind, a flag, an entry of another kind),
was written by later software: neither torn nor damaged, and nothing is cut.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import msgspec
from crc32c import crc32c

from cfs.core.api.journal import JournalRecord
from cfs.core.errors import Corrupt
from cfs.core.formats import UNREADABLE, Format
from cfs.core.raft.message import HardState, LogEntry, SnapshotMeta
from cfs.fs.meta.log.granted import Granted

_FORMAT = Format("the write-ahead log", "the metadata node does not start")
SEGMENT_MAGIC = b"CFSWAL%02d" % _FORMAT.version
RECORD_MAGIC = 0x57434C52
BODY_BYTES_MAX = 1 << 28
"""The size above which a write-ahead log record's body is taken to be corrupt.

Raft's entry limit is far lower.
"""
LAST_OF_BATCH = 1
PIECE_BYTES = 1 << 20
"""The read size for scanning a write-ahead log file, unless a record is longer."""

_SEGMENT = struct.Struct("<8sQ")
SEGMENT_HEADER_BYTES = _SEGMENT.size + 8
_RECORD = struct.Struct("<IIIHBB")
RECORD_HEADER_BYTES = _RECORD.size + 4
_POSITION = struct.Struct("<QQ")
_CRC = struct.Struct("<I")
_MAGIC_BYTES = _CRC.pack(RECORD_MAGIC)


class Kind(enum.IntEnum):
    """The type of a write-ahead log record."""

    STATE = 1
    ENTRIES = 2
    COPY = 3
    TRUNCATE = 4
    MARK = 5
    RESET = 6
    REMOVE = 7
    DOUBT = 8
    JOURNAL = 9
    ENDED = 10
    PADDED = 11
    GRANTED = 12


_BODY: dict[int, Any] = {
    Kind.STATE: HardState,
    Kind.ENTRIES: tuple[LogEntry, ...],
    Kind.COPY: tuple[LogEntry, ...],
    Kind.TRUNCATE: int,
    Kind.MARK: SnapshotMeta,
    Kind.RESET: SnapshotMeta,
    Kind.REMOVE: None,
    Kind.DOUBT: bool,
    Kind.JOURNAL: tuple[int, JournalRecord],
    Kind.ENDED: tuple[int, ...],
    Kind.PADDED: bool,
    Kind.GRANTED: Granted,
}
_DECODE = {int(kind): msgspec.msgpack.Decoder(body).decode for kind, body in _BODY.items()}
_encode = msgspec.msgpack.Encoder().encode


class Record(NamedTuple):
    """A write-ahead log record: one change to a Raft group's log.

    The module docstring lists the `body` types.
    """

    kind: Kind
    group: int
    body: Any


PADDED = Record(Kind.PADDED, 0, True)


def segment_header(sequence: int) -> bytes:
    """Return the encoded header of a write-ahead log segment."""
    head = _SEGMENT.pack(SEGMENT_MAGIC, sequence)
    return head + _CRC.pack(crc32c(head)) + bytes(4)


def encode_batch(
    records: Sequence[Record], *, sequence: int, offset: int, batch: int
) -> list[bytes | memoryview]:
    """Encode a batch of write-ahead log records for a given log file and offset."""
    parts: list[bytes | memoryview] = []
    last = len(records) - 1
    for count, (kind, group, content) in enumerate(records):
        body = _encode(content)
        head = _RECORD.pack(
            RECORD_MAGIC, len(body), batch, group, kind, LAST_OF_BATCH if count == last else 0
        )
        crc = crc32c(body, crc32c(_POSITION.pack(sequence, offset) + head))
        parts.append(head + _CRC.pack(crc))
        parts.append(body)
        offset += RECORD_HEADER_BYTES + len(body)
    return parts


class SegmentReader:
    """Reads a write-ahead log file incrementally, so that it need not fit in memory.

    `whole_bytes` and `is_short` are final once `batches` is exhausted.
    """

    def __init__(
        self, read: Callable[[int, int], bytes], size: int, *, name: str, sequence: int
    ) -> None:
        """Set up the reading of one write-ahead log file through a `read(offset, length)` call.

        A read is short only at the file's end.
        """
        self._read = read
        self._size = size
        self._name = name
        self._sequence = sequence
        self._piece = memoryview(b"")
        self._piece_at = 0
        self.batch_count = 0
        self._is_padded = False
        self.whole_bytes = 0
        """The offset at which the write-ahead log file's last complete batch ends, or 0.

        Anything after it is a torn tail.
        """
        self.torn_bytes = 0
        """The length of the torn write at the end of the write-ahead log, without padding."""
        self.is_short = False
        """Whether the write-ahead log's torn tail is only an incompletely written batch.

        Bytes are then missing but none are wrong, except possibly the last record's length.
        """

    def batches(self) -> Iterator[list[Record]]:
        """Yield the complete batches of records in a write-ahead log segment.

        Raises Corrupt, with file and offset, if damaged data had been durable; also Newer.
        """
        header = self._read(0, SEGMENT_HEADER_BYTES)
        offset = 0
        if header == segment_header(self._sequence):
            offset = SEGMENT_HEADER_BYTES
            filling: list[Record] = []
            while (parsed := self._record(offset)) is not None:
                if parsed.batch != self.batch_count + 1:
                    break
                filling.append(parsed.record)
                offset += parsed.size
                if parsed.flags & LAST_OF_BATCH:
                    self._is_padded = parsed.record == PADDED
                    yield filling[:-1] if self._is_padded else filling
                    filling, self.whole_bytes = [], offset
                    self.batch_count += 1
        elif _header_is_foreign(header):
            raise _FORMAT.later(f"{header[: len(SEGMENT_MAGIC)]!r}", self._name)
        self._classify_tail(offset)

    def _record(self, offset: int) -> _Parsed | None:
        """Return the valid write-ahead log record at `offset`, if any, reading more as needed."""
        parsed = _record_at(self._piece, offset - self._piece_at, self._sequence, self._piece_at)
        if parsed is None and self._fetch(offset, PIECE_BYTES):
            parsed = _record_at(self._piece, 0, self._sequence, offset)
            if parsed is None and (needed := _length_at(self._piece, 0)) > PIECE_BYTES:
                self._fetch(offset, needed)
                parsed = _record_at(self._piece, 0, self._sequence, offset)
        return parsed

    def _fetch(self, offset: int, length: int) -> bool:
        """Buffer more of the write-ahead log file; return False if it ends before `offset`."""
        length = min(length, self._size - offset)
        if length <= 0:
            return False
        self._piece = memoryview(self._read(offset, length))
        self._piece_at = offset
        return True

    def _classify_tail(self, offset: int) -> None:
        """Accept invalid bytes at the write-ahead log's end as a torn write, or raise Corrupt."""
        tail = self._read(offset, self._size - offset) if offset < self._size else b""
        self._piece = memoryview(b"")
        batch = self.batch_count + 1
        written = tail.rstrip(b"\0") if self._is_padded else tail
        self.torn_bytes = offset + len(written) - self.whole_bytes
        self.is_short = _ends_inside(tail, batch) if offset else self._size < SEGMENT_HEADER_BYTES
        for later, of_batch in _valid_after(tail, offset, self._sequence):
            self.is_short = False
            if of_batch > batch:
                raise Corrupt(
                    f"{self._name} is damaged at offset {offset} (valid records follow at {later})",
                    file=self._name,
                    offset=offset,
                )


class _Parsed(NamedTuple):
    record: Record
    flags: int
    batch: int
    size: int


def _record_at(view: memoryview, at: int, sequence: int, view_at: int) -> _Parsed | None:
    """Decode the write-ahead log record at a position in a buffer, if it is valid.

    The position is `at` in `view`, which starts at segment offset `view_at`.

    Raises Newer for one that only later software can read.
    """
    size = _length_at(view, at)
    if not size or at + size > len(view):
        return None
    _, _, batch, group, kind, flags = _RECORD.unpack_from(view, at)
    body = view[at + RECORD_HEADER_BYTES : at + size]
    head = bytes(view[at : at + _RECORD.size])
    crc = crc32c(body, crc32c(_POSITION.pack(sequence, view_at + at) + head))
    if crc != _CRC.unpack_from(view, at + _RECORD.size)[0]:
        return None
    where = f"the write-ahead log, segment {sequence} at {view_at + at},"
    if kind not in _DECODE or flags > LAST_OF_BATCH:
        raise _FORMAT.later(f"a record of kind {kind} with flags {flags}", where)
    try:
        return _Parsed(Record(Kind(kind), group, _DECODE[kind](body)), flags, batch, size)
    except UNREADABLE as error:
        raise _FORMAT.later(f"an entry that is not known here ({error})", where) from error


def _length_at(view: memoryview, at: int) -> int:
    """Return a log record's declared length, including its header; 0 if it is invalid."""
    if at + RECORD_HEADER_BYTES > len(view):
        return 0
    magic, length = _RECORD.unpack_from(view, at)[:2]
    if magic != RECORD_MAGIC or length > BODY_BYTES_MAX:
        return 0
    return int(length) + RECORD_HEADER_BYTES


def _ends_inside(tail: bytes, batch: int) -> bool:
    """Return whether a write-ahead log file looks cut off partway through the given batch.

    It then ends before or inside a plausible record of that batch.
    """
    if len(tail) < RECORD_HEADER_BYTES:
        return _MAGIC_BYTES.startswith(tail[:4])
    magic, length, of_batch, _, kind, _ = _RECORD.unpack_from(tail)
    return (
        magic == RECORD_MAGIC
        and of_batch == batch
        and kind in _DECODE
        and len(tail) < RECORD_HEADER_BYTES + length <= BODY_BYTES_MAX
    )


def _valid_after(tail: bytes, offset: int, sequence: int) -> Iterator[tuple[int, int]]:
    """Yield the offset and batch number of each valid write-ahead log record after damage."""
    view = memoryview(tail)
    at = tail.find(_MAGIC_BYTES)
    while at >= 0:
        if (parsed := _record_at(view, at, sequence, offset)) is not None:
            yield offset + at, parsed.batch
        at = tail.find(_MAGIC_BYTES, at + 1)


def _header_is_foreign(data: bytes) -> bool:
    """Return whether a write-ahead log file's header is intact but of another format version."""
    head = data[: _SEGMENT.size]
    stored = data[_SEGMENT.size : _SEGMENT.size + 4]
    return (
        len(data) >= SEGMENT_HEADER_BYTES
        and stored == _CRC.pack(crc32c(head))
        and not head.startswith(SEGMENT_MAGIC)
    )
