"""Index records of a disk: fragment entries and the usage of each log file."""

from __future__ import annotations

import msgspec

from cfs.core.errors import Tiered
from cfs.core.segment.record import HEADER_BYTES, Record, RecordKind, aligned
from cfs.core.segment.stub import Stub
from cfs.core.times import FUTURE_MS


def recent_ns(now_ns: int, age_s: int) -> range:
    """Return the write times of the fragments that are younger than `age_s`; none if that is 0.

    A fragment that a wrong clock has dated in the future may be of any age, so it is not among
    them. Otherwise scrub, repair and restores would overlook it until that date.
    """
    return range(now_ns - age_s * 10**9 + 1, now_ns + FUTURE_MS * 10**6) if age_s > 0 else range(0)


class FragmentEntry(msgspec.Struct, frozen=True, kw_only=True):
    """The location and coding parameters of a stored fragment."""

    log_file: int
    offset: int
    payload_length: int
    data: int
    parity: int
    segment_length: int
    raw_bytes: int
    sealed_bytes: int
    written_ns: int
    block_crcs: bytes
    stub: bytes = b""
    """The record's payload if that is a stub, and not the fragment's data."""

    @property
    def contents(self) -> tuple[int, bytes]:
        """The length and block checksums of the fragment's data, even if it is tiered."""
        if not self.stub:
            return self.payload_length, self.block_crcs
        stub = Stub.decode(self.stub)
        return stub.fragment_length, stub.block_crcs(stub.index)

    def require_local(self) -> None:
        """Raise Tiered if the fragment has been replaced with a stub."""
        if self.stub:
            raise Tiered("the fragment is in the tier's bucket", stub=self.stub)

    @property
    def payload_at(self) -> int:
        """Offset of the payload in the fragment log file."""
        return self.offset + HEADER_BYTES + len(self.block_crcs)

    @property
    def length(self) -> int:
        """The length in bytes of the on-disk record's header and payload, without padding."""
        return HEADER_BYTES + len(self.block_crcs) + self.payload_length

    @property
    def span(self) -> int:
        """The bytes that the record occupies in its fragment log file, including padding."""
        return aligned(self.length)

    @staticmethod
    def of(
        record: Record, log_file: int, offset: int, payload: bytes | memoryview = b""
    ) -> FragmentEntry:
        """Build the index entry for a fragment's log record; a stub needs its `payload`."""
        return FragmentEntry(
            log_file=log_file,
            offset=offset,
            payload_length=record.payload_length,
            data=record.data,
            parity=record.parity,
            segment_length=record.segment_length,
            raw_bytes=record.raw_bytes,
            sealed_bytes=record.sealed_bytes,
            written_ns=record.written_ns,
            block_crcs=record.block_crcs,
            stub=bytes(payload) if record.kind is RecordKind.STUB else b"",
        )


class Use(msgspec.Struct, frozen=True):
    """The amount of live data in a fragment log file or on a disk.

    `raw` and `sealed` count only fragment 0.
    """

    fragments: int = 0
    stored: int = 0
    raw: int = 0
    sealed: int = 0

    def plus(self, index: int, entry: FragmentEntry, sign: int) -> Use:
        """Return the disk usage totals with one fragment added (`sign` 1) or removed (-1)."""
        first = sign if index == 0 else 0
        return Use(
            self.fragments + sign,
            self.stored + sign * entry.length,
            self.raw + first * entry.raw_bytes,
            self.sealed + first * entry.sealed_bytes,
        )
