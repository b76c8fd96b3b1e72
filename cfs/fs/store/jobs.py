"""Put and delete requests to a disk, and the rules for comparing fragments.

Fragments are immutable. Storing identical bytes again (same block checksums and parameters)
succeeds, and different bytes are refused.
"""

from __future__ import annotations

import msgspec

from cfs.core.errors import CfsError, Refused
from cfs.core.ids import SegmentId
from cfs.core.segment.record import BLOCK_BYTES, Record, RecordKind, checksum_blocks
from cfs.fs.store.entry import FragmentEntry
from cfs.fs.store.record_image import RecordImage

Buffer = bytes | bytearray | memoryview


class Put(msgspec.Struct, kw_only=True):
    """A queued request to write one erasure-coded fragment to a disk.

    `commit` sets `error` if it fails.
    """

    segment: SegmentId
    index: int
    data: int
    parity: int
    segment_length: int
    raw_bytes: int
    sealed_bytes: int
    repair: bool
    payload: bytes | memoryview
    image: RecordImage | None = None
    """The record around `payload`, if the native engine received it."""
    replace: bool = False
    """Whether the payload is verified and overwrites any stored version of the fragment."""
    stub: bool = False
    """Whether the payload is an encoded stub."""
    swap: bool = False
    """Whether to exchange a stored fragment with its stub or the reverse, and never to add one."""
    relocates: FragmentEntry | None = None
    """The entry of the same bytes that this write moves to the end of the log, if it is current."""
    error: CfsError | None = None


class Delete(msgspec.Struct, kw_only=True):
    """A request to delete whole segments, with their dedupe entries, and individual fragments.

    `error` tells how it went once `commit` returned.
    """

    segments: tuple[bytes, ...]
    fragments: tuple[tuple[bytes, int], ...] = ()
    moved: tuple[tuple[bytes, int, FragmentEntry], ...] = ()
    """Fragments that were copied to another disk. Each is deleted only if it is unchanged."""
    error: CfsError | None = None


def swap_of(
    segment: bytes, index: int, entry: FragmentEntry, payload: bytes | memoryview, *, stub: bool
) -> Put:
    """Return the write that replaces a stored fragment with its stub, or the reverse."""
    return Put(
        segment=SegmentId(segment),
        index=index,
        data=entry.data,
        parity=entry.parity,
        segment_length=entry.segment_length,
        raw_bytes=entry.raw_bytes,
        sealed_bytes=entry.sealed_bytes,
        repair=True,
        payload=payload,
        stub=stub,
        swap=True,
    )


def relocation_of(
    segment: bytes, index: int, entry: FragmentEntry, payload: bytes | memoryview
) -> Put:
    """Return the write that moves an intact fragment or stub to the end of its disk's log."""
    put = swap_of(segment, index, entry, payload, stub=bool(entry.stub))
    put.relocates = entry
    return put


def record_of(put: Put, now_ns: int) -> Record:
    """Build the on-disk record header for a fragment write, computing its checksums."""
    return Record(
        kind=RecordKind.STUB if put.stub else RecordKind.FRAGMENT,
        segment=put.segment,
        index=put.index,
        data=put.data,
        parity=put.parity,
        segment_length=put.segment_length,
        raw_bytes=put.raw_bytes,
        sealed_bytes=put.sealed_bytes,
        written_ns=put.relocates.written_ns if put.relocates else now_ns,
        payload_length=len(put.payload),
        block_crcs=put.image.block_crcs if put.image else checksum_blocks(put.payload),
    )


def is_same(stored: FragmentEntry, record: FragmentEntry) -> bool:
    """Return whether a stored fragment has the same contents as one about to be written."""
    return (
        stored.contents == record.contents
        and stored.data == record.data
        and stored.parity == record.parity
        and stored.segment_length == record.segment_length
    )


def differs(put: Put) -> Refused:
    """Return the error for a put that conflicts with the stored fragment."""
    return Refused(
        f"fragment {put.segment.hex()}.{put.index} is already stored with different bytes"
    )


def touched_blocks(entry: FragmentEntry, offset: int, length: int) -> tuple[int, int, int]:
    """Return the first block number, offset and length of the blocks covering a range."""
    first = offset // BLOCK_BYTES
    at = first * BLOCK_BYTES
    end = min(-(-(offset + length) // BLOCK_BYTES) * BLOCK_BYTES, entry.payload_length)
    return first, at, end - at


def cut_range(data: bytes | bytearray, skip: int, length: int) -> Buffer:
    """Return `length` bytes of a buffer, starting at offset `skip`, without copying."""
    return data if skip == 0 and length == len(data) else memoryview(data)[skip : skip + length]
