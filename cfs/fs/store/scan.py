"""Scans the records of a fragment log file in order, skipping holes and damage.

After invalid bytes, the scan resumes at the next aligned offset with a valid header for that
position. A gap of zeroes was punched or never written; any other gap is damage.

With `verify`, payloads are checked too. That is needed where the log may be unsynced, because a
header can then be intact while its payload is not.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import msgspec

from cfs.core.segment.record import (
    ALIGNMENT,
    BLOCK_BYTES,
    HEADER_BYTES_MAX,
    RECORD_MAGIC,
    Record,
    RecordKind,
    aligned,
    blocks_match,
    decode_header,
    place_of,
)

_CHUNK_BYTES = 1 << 20
_ZEROES = bytes(_CHUNK_BYTES)
_SECTOR = 512

Read = Callable[[int, int], bytes]
"""A function that reads `(offset, length)` from a disk's append-only data file.

A read is short only at the end of the fragment log.
"""


class ScannedRecord(msgspec.Struct, frozen=True):
    """A fragment log record found by the scan; `payload` is set only for tombstones and stubs."""

    offset: int
    record: Record
    payload: bytes = b""


class Gap(msgspec.Struct, frozen=True):
    """A byte range without a valid fragment log record; `damaged` if it is not all zeroes."""

    offset: int
    length: int
    damaged: bool
    header: Record | None = None
    """Set if the damaged range is a fragment or stub with a valid header and a bad payload."""


def scan_log_file(
    read: Read, *, disk_id: bytes, log_file: int, start: int, size: int, verify: bool
) -> Iterator[ScannedRecord | Gap]:
    """Yield the records and gaps of `[start, size)`; the last record may lack its padding."""
    offset = start
    while offset < size:
        record = _record_at(read, disk_id, log_file, offset)
        if record is None:
            gap = _gap_at(read, disk_id, log_file, offset, size)
        elif (payload := _payload(read, record, offset, size, verify=verify)) is None:
            header = record if record.kind in (RecordKind.FRAGMENT, RecordKind.STUB) else None
            gap = Gap(offset, min(record.span, size - offset), damaged=True, header=header)
        else:
            yield ScannedRecord(offset, record, payload)
            offset += record.span
            continue
        yield gap
        offset += gap.length


def is_unfinished(read: Read, *, disk_id: bytes, log_file: int, offset: int, size: int) -> bool:
    """Return whether an interrupted append explains the invalid record at `offset`.

    Such an append leaves a short file or sectors of zeroes, but no other wrong bytes.
    """
    header = read(offset, HEADER_BYTES_MAX)
    record = decode_header(header, place_of(disk_id, log_file, offset))
    if record is None:
        return len(header) < HEADER_BYTES_MAX or not any(header[:_SECTOR])
    if offset + record.span > size:
        return True
    stored = read(offset, record.length)
    for number, start in enumerate(range(record.payload_start, record.length, BLOCK_BYTES)):
        block = stored[start : start + BLOCK_BYTES]
        sectors = range(start - start % _SECTOR, start + len(block), _SECTOR)
        is_written = all(any(stored[at : at + _SECTOR]) for at in sectors)
        if is_written and not blocks_match(record.block_crcs, number, block):
            return False
    return True


def _record_at(read: Read, disk_id: bytes, log_file: int, offset: int) -> Record | None:
    return decode_header(read(offset, HEADER_BYTES_MAX), place_of(disk_id, log_file, offset))


def _payload(read: Read, record: Record, offset: int, size: int, *, verify: bool) -> bytes | None:
    if offset + record.length > size:
        return None
    needed = record.kind in (RecordKind.TOMBSTONE, RecordKind.STUB)
    if not verify and not needed:
        return b""
    payload = read(offset + record.payload_start, record.payload_length)
    if len(payload) < record.payload_length or not blocks_match(record.block_crcs, 0, payload):
        return None
    return payload if needed else b""


def _gap_at(read: Read, disk_id: bytes, log_file: int, offset: int, size: int) -> Gap:
    """Return the gap that extends from `offset` to the next valid fragment log record."""
    damaged = False
    at = offset
    while at < size:
        chunk = read(at, min(_CHUNK_BYTES, size - at))
        if not chunk:
            break
        if chunk == (_ZEROES if len(chunk) == _CHUNK_BYTES else bytes(len(chunk))):
            at += len(chunk)
            continue
        for inner in range(0, len(chunk), ALIGNMENT):
            if chunk[inner : inner + 4] == RECORD_MAGIC:
                candidate = at + inner
                if candidate > offset and _record_at(read, disk_id, log_file, candidate):
                    damaged = damaged or chunk[:inner] != bytes(inner)
                    return Gap(offset, candidate - offset, damaged)
        damaged = True
        at += len(chunk)
    return Gap(offset, aligned(size) - offset, damaged)
