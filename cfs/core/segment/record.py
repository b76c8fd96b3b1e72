"""The self-describing record of a fragment log file: one fragment or a list of deletions.

A record starts at a multiple of `ALIGNMENT` in its file. Big endian:

    offset  size  field
    0       4     magic "CFSr"
    4       1     version (1)
    5       1     kind: 1 fragment, 2 tombstone, 3 pad, 4 stub (level 4; see `stub`)
    6       2     fragment index
    8       16    segment id
    24      2     data fragments of the segment
    26      2     parity fragments
    28      4     segment length
    32      8     plain bytes of the segment
    40      8     encrypted bytes of the segment
    48      8     write time, nanoseconds since the epoch
    56      4     payload length
    60      4     crc32c over the place, bytes 0..59, then the block checksums
    64      4*n   crc32c of each 64 KiB block of the payload, the last one shorter
    64+4*n  ...   payload, then zeroes up to the next multiple of `ALIGNMENT`

The *place* (disk id, log file number, offset) is covered and not stored: a record that was moved,
or that hides inside another record's payload, is no record. A partial read verifies just the
blocks it touches.

Every later version keeps bytes 0 to 4, those from 56 on, and what the checksum covers: so a later
record, and one of a later kind, can be distinguished from damage. New information goes into the
payload, and the disk's index names the version before (`cfs.fs.store.index`).

The payload of a tombstone is a list of deleted records, 30 bytes each:

    0       16    segment id
    16      2     fragment index
    18      4     log file number
    22      8     offset

It names positions, so a fragment that is stored here again after its deletion is unaffected. The
header of a tombstone or a pad has zeroes in its unused fields. A pad is skipped.

Alignment. The file system frees whole 4 KiB blocks; a record that owns all its blocks gives all of
them back when it is deleted, independently of the adjacent records. The price is
half a block a record on average: 0.8 % at 256 KiB, 0.1 % at 2 MiB, at worst 1.5 % (256 KiB exactly:
the header opens a 65th block); at 16 KiB it is 12 %. Packing small records tighter would spare
that while they live and strand up to two blocks for each that dies between living ones, or need a
reverse index by position. Small records are few (synced singles, tombstones share one record a
call) and are compacted into full segments by their owner, so 4 KiB for all it is.
"""

from __future__ import annotations

import enum
import functools
import struct
from collections.abc import Callable, Iterable, Iterator

import msgspec
from crc32c import crc32c

from cfs.core.formats import Format
from cfs.core.ids import SEGMENT_ID_BYTES, SegmentId

_FORMAT = Format(
    "a fragment's record",
    "the disk is left unchanged and unused; the node's other disks keep serving",
)
ALIGNMENT = 4096
BLOCK_BYTES = 1 << 16
"""The number of payload bytes that each checksum in a fragment log record covers."""
HEADER_BYTES = 64
"""The size in bytes of the fixed part of a fragment log record's header."""
HEADER_BYTES_MAX = ALIGNMENT
"""The maximum size of an on-disk fragment header, chosen so that one aligned read covers it."""
PAYLOAD_BYTES_MAX = 32 << 20
"""The maximum payload of a fragment log record: 32 MiB.

That takes 512 block checksums and a header of 2,112 bytes. Segments are up to 4 MiB.
"""
RECORD_VERSION = _FORMAT.version
RECORD_MAGIC = b"CFSr"
TOMBSTONES_MAX = PAYLOAD_BYTES_MAX // 30
_UNLOCKED_BLOCKS_MIN = 4
"""The checksums of fewer blocks take less time than passing the GIL to another thread."""

_header = struct.Struct(">4sBBH16sHHIQQQI")
_crc = struct.Struct(">I")
_place = struct.Struct(">16sIQ")
_tombstone = struct.Struct(">16sHIQ")
assert _header.size + _crc.size == HEADER_BYTES


class RecordKind(enum.IntEnum):
    """The type of a fragment log record."""

    FRAGMENT = 1
    TOMBSTONE = 2
    PAD = 3
    STUB = 4


_KINDS = {int(kind): kind for kind in RecordKind}


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """A decoded fragment log record header, without the payload."""

    kind: RecordKind
    segment: SegmentId = SegmentId(bytes(SEGMENT_ID_BYTES))
    index: int = 0
    data: int = 0
    parity: int = 0
    segment_length: int = 0
    raw_bytes: int = 0
    sealed_bytes: int = 0
    written_ns: int = 0
    payload_length: int = 0
    block_crcs: bytes = b""
    """The packed CRC-32C of each payload block."""

    @property
    def payload_start(self) -> int:
        """The offset of the payload within a fragment log record."""
        return HEADER_BYTES + len(self.block_crcs)

    @property
    def length(self) -> int:
        """The length in bytes of the on-disk record's header and payload, without padding."""
        return HEADER_BYTES + len(self.block_crcs) + self.payload_length

    @property
    def span(self) -> int:
        """The bytes that the record occupies in its fragment log file, including padding."""
        return aligned(self.length)


class Tombstone(msgspec.Struct, frozen=True):
    """Identifies a deleted fragment record."""

    segment: SegmentId
    index: int
    log_file: int
    offset: int


def aligned(length: int) -> int:
    """Round a byte count up to the alignment of fragment log records."""
    return -(-length // ALIGNMENT) * ALIGNMENT


def record_length(payload_length: int) -> int:
    """Return the length of a fragment log record, header included, for a given payload length."""
    return HEADER_BYTES + 4 * -(-payload_length // BLOCK_BYTES) + payload_length


def place_of(disk_id: bytes, log_file: int, offset: int) -> bytes:
    """Encode a fragment log record's location, which the header checksum covers."""
    return _place.pack(disk_id, log_file, offset)


def checksum_blocks(payload: bytes | bytearray | memoryview) -> bytes:
    """Return the packed checksums of a payload's blocks."""
    length = len(payload)
    if length <= BLOCK_BYTES:
        return _crc.pack(_crc32c(payload)) if length else b""
    view = memoryview(payload)
    crcs = [_crc32c(view[at : at + BLOCK_BYTES]) for at in range(0, length, BLOCK_BYTES)]
    return struct.pack(f">{len(crcs)}I", *crcs)


def blocks_match(crcs: bytes, first: int, data: bytes | bytearray | memoryview) -> bool:
    """Return whether whole payload blocks, starting at block `first`, match their CRCs."""
    wanted = crcs[4 * first : 4 * first + 4 * -(-len(data) // BLOCK_BYTES)]
    return checksum_blocks(data) == wanted


def payload_matches(crcs: bytes, payload: memoryview) -> bool:
    """Like `blocks_match` for a whole payload, but let other threads run meanwhile.

    A CRC is linear, so that of all full blocks follows from theirs, and one call can check it.
    """
    count = len(payload) // BLOCK_BYTES
    if not _UNLOCKED_BLOCKS_MIN <= count <= len(crcs) // _crc.size:
        return blocks_match(crcs, 0, payload)
    (a, b, c, d), joint = _shift_tables(), 0
    for crc in struct.unpack_from(f">{count}I", crcs):
        joint = crc ^ a[joint & 255] ^ b[joint >> 8 & 255] ^ c[joint >> 16 & 255] ^ d[joint >> 24]
    full, rest = payload[: count * BLOCK_BYTES], payload[count * BLOCK_BYTES :]
    return _crc32c_native(full, 0, 1) == joint and blocks_match(crcs, count, rest)


def encode_header(record: Record, place: bytes) -> bytes:
    """Encode a fragment log record header, including its block checksums."""
    assert len(record.block_crcs) == 4 * -(-record.payload_length // BLOCK_BYTES)
    assert record.payload_length <= PAYLOAD_BYTES_MAX
    fixed = _header.pack(
        RECORD_MAGIC,
        RECORD_VERSION,
        record.kind,
        record.index,
        record.segment,
        record.data,
        record.parity,
        record.segment_length,
        record.raw_bytes,
        record.sealed_bytes,
        record.written_ns,
        record.payload_length,
    )
    crc = _crc32c(record.block_crcs, _crc32c(fixed, _crc32c(place)))
    return fixed + _crc.pack(crc) + record.block_crcs


def decode_header(buffer: bytes | memoryview, place: bytes) -> Record | None:
    """Decode a fragment log record's header; None if it is not valid at this disk location.

    The payload is not verified. Raises Newer for an intact header of a newer version or kind.
    """
    if len(buffer) < HEADER_BYTES or buffer[:4] != RECORD_MAGIC:
        return None
    (
        _,
        version,
        kind,
        index,
        segment,
        data,
        parity,
        segment_length,
        raw_bytes,
        sealed_bytes,
        written_ns,
        payload_length,
    ) = _header.unpack_from(buffer)
    if payload_length > PAYLOAD_BYTES_MAX:
        return None
    end = HEADER_BYTES + 4 * -(-payload_length // BLOCK_BYTES)
    crcs = bytes(buffer[HEADER_BYTES:end])
    fixed = buffer[: _header.size]
    if len(buffer) < end or _crc.unpack_from(buffer, _header.size)[0] != _crc32c(
        crcs, _crc32c(fixed, _crc32c(place))
    ):
        return None
    if version != RECORD_VERSION or kind not in _KINDS:
        raise _FORMAT.later(version if version != RECORD_VERSION else f"kind {kind}")
    return Record(
        kind=_KINDS[kind],
        segment=SegmentId(segment),
        index=index,
        data=data,
        parity=parity,
        segment_length=segment_length,
        raw_bytes=raw_bytes,
        sealed_bytes=sealed_bytes,
        written_ns=written_ns,
        payload_length=payload_length,
        block_crcs=crcs,
    )


def encode_tombstones(dead: Iterable[Tombstone]) -> bytes:
    """Encode the payload of a tombstone record."""
    return b"".join(_tombstone.pack(d.segment, d.index, d.log_file, d.offset) for d in dead)


def decode_tombstones(payload: bytes) -> Iterator[Tombstone]:
    """Read the payload of a tombstone record that matched its checksums."""
    for segment, index, log_file, offset in _tombstone.iter_unpack(payload):
        yield Tombstone(SegmentId(segment), index, log_file, offset)


@functools.cache
def _shift_tables() -> list[list[int]]:
    """Return what each value of each byte of a CRC contributes to the CRC one block later."""
    zeroes = bytes(BLOCK_BYTES)
    base = _crc32c(zeroes)
    return [[_crc32c(zeroes, byte << at) ^ base for byte in range(256)] for at in (0, 8, 16, 24)]


def _crc32c(data: bytes | bytearray | memoryview, value: int = 0) -> int:
    # Keep the GIL: a block takes 4 us at 17 GB/s, but reacquiring the GIL takes up to 5 ms.
    return _crc32c_native(data, value, 0)


_crc32c_native: Callable[[bytes | bytearray | memoryview, int, int], int] = crc32c
