"""The stub that takes the place of a fragment whose segment is in the tier's bucket.

A stub is the payload of a fragment log record. Big endian:

    offset  size  field
    0       1     version (1)
    1       8     tier id
    9       2     fragment index
    11      2     data fragments of the segment
    13      2     parity fragments
    15      4     segment length
    19      ...   for each fragment in order, the crc32c of each of its 64 KiB blocks; for a
                  replicated segment, only those of one copy

Every stub has the checksums of all fragments. Any one stub can therefore verify any range of the
object, and a lost stub can be rebuilt from another without the bucket.
"""

from __future__ import annotations

import struct

import msgspec

from cfs.core import levels
from cfs.core.api.cluster import Profile
from cfs.core.code import erasure
from cfs.core.errors import Malformed
from cfs.core.formats import Format
from cfs.core.segment.record import BLOCK_BYTES, blocks_match, checksum_blocks

_FORMAT = Format("a tiered fragment's stub", "what needs it is refused", levels=(levels.TIERING,))
_header = struct.Struct(">B8sHHHI")


class Stub(msgspec.Struct, frozen=True, kw_only=True):
    """The geometry and checksums of a tiered segment, kept in place of fragment `index`."""

    tier_id: bytes
    index: int = 0
    profile: Profile
    segment_length: int
    checksums: bytes

    @staticmethod
    def of(tier_id: bytes, segment: bytes, profile: Profile) -> Stub:
        """Compute the stub of a segment's first fragment from the segment's contents."""
        fragments = erasure.encode(segment, profile)[: _distinct(profile)]
        checksums = b"".join(map(checksum_blocks, fragments))
        return Stub(
            tier_id=tier_id, profile=profile, segment_length=len(segment), checksums=checksums
        )

    @staticmethod
    def decode(encoded: bytes) -> Stub:
        """Decode a stub. Raises Malformed, Newer."""
        if len(encoded) < _header.size:
            raise Malformed("a stub is shorter than its header")
        version, tier_id, index, data, parity, length = _header.unpack_from(encoded)
        if version != _FORMAT.version:
            raise _FORMAT.later(version)
        stub = Stub(
            tier_id=tier_id,
            index=index,
            profile=Profile(data, parity),
            segment_length=length,
            checksums=encoded[_header.size :],
        )
        if not data or len(stub.checksums) != 4 * stub.blocks * _distinct(stub.profile):
            raise Malformed("a stub's checksums do not match its segment's length")
        return stub

    def encode(self) -> bytes:
        """Encode the stub for the fragment log."""
        geometry = self.profile.data, self.profile.parity, self.segment_length
        return _header.pack(_FORMAT.version, self.tier_id, self.index, *geometry) + self.checksums

    def for_fragment(self, index: int) -> Stub:
        """Return the stub of another fragment of the same segment."""
        return msgspec.structs.replace(self, index=index)

    @property
    def fragment_length(self) -> int:
        """The length in bytes of each of the segment's fragments."""
        return erasure.fragment_length(self.segment_length, self.profile)

    @property
    def blocks(self) -> int:
        """The number of checksum blocks in each fragment."""
        return -(-self.fragment_length // BLOCK_BYTES)

    def block_crcs(self, index: int) -> bytes:
        """Return the block checksums of one of the segment's fragments."""
        start = 4 * self.blocks * (index if self.profile.data > 1 else 0)
        return self.checksums[start : start + 4 * self.blocks]

    def covering(self, at: int, length: int) -> tuple[int, int]:
        """Widen a range of the segment to whole checksum blocks; return its offset and length."""
        size, last = self.fragment_length, at + length - 1
        start = at - at % size % BLOCK_BYTES
        block_end = last - last % size % BLOCK_BYTES + BLOCK_BYTES
        return start, min(block_end, last - last % size + size, self.segment_length) - start

    def matches(self, at: int, data: bytes) -> bool:
        """Return whether a range of the object, as given by `covering`, is intact."""
        if at + len(data) > self.segment_length:
            return False
        rest = memoryview(data)
        for index, offset, length in erasure.locate(
            at, len(data), self.profile, self.segment_length
        ):
            piece: bytes | memoryview = rest[:length]
            rest = rest[length:]
            padded = min(length + -length % BLOCK_BYTES, self.fragment_length - offset)
            if padded > length:  # the last data fragment ends with zeroes that the object lacks
                piece = bytes(piece).ljust(padded, b"\0")
            if not blocks_match(self.block_crcs(index), offset // BLOCK_BYTES, piece):
                return False
        return True


def _distinct(profile: Profile) -> int:
    return profile.total if profile.data > 1 else 1
