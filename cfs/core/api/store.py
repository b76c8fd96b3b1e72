"""Messages to a storage node: fragments by segment id and index, and its part of the dedupe index.

A storage node sees only ciphertext. A fragment is immutable: putting the same bytes again is a
success, other bytes under the same name are refused.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from typing import Annotated

import msgspec

from cfs.core.api.cluster import FRAGMENTS_MAX
from cfs.core.api.scrub import ScrubStat
from cfs.core.api.tier import TierStat
from cfs.core.ids import segment_before
from cfs.core.levels import Since

SEGMENT_BYTES_MAX = 4 << 20
CHUNKS_MAX = 1024
"""The most chunks in one request to the dedupe index."""


class PutFragment(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Store the payload as fragment `index` of `segment`; durable when answered.

    Raises NoSpace, StaleEpoch (not a member of the placement group at this epoch), Malformed, and
    EDQUOT if the segment's volume is full.
    """

    segment: bytes
    index: int
    data: int
    parity: int
    segment_length: int
    raw_bytes: int = 0
    """The plaintext size of the data segment's chunks, counted once for reduction statistics."""
    sealed_bytes: int = 0
    repair: bool = False
    """Whether this is a background write, which may use the disk's reserved space.

    Repair, compaction and packing send such writes.
    """
    replace: bool = False
    """Whether to overwrite the stored fragment with this one, which scrub has verified.

    Only storage nodes may set it.
    """
    epoch: int = 0
    """The epoch of the cluster map by which the writer placed the fragment; 0 for a repair.

    A repair uses no map.
    """


class Writer(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask a metadata node whether the session in a segment id was issued to a member."""

    session: int
    role: str
    name: str


class IsWriter(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The reply to `Writer`."""

    is_owner: bool


class GetFragment(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Read `[offset, offset + length)` of a fragment (`length` 0: to its end).

    The answer's payload is the bytes, checked against the stored checksums. `index` -1: whichever
    this node has.

    Raises NotFound, Corrupt (counted; reconstruct from the others).
    """

    segment: bytes
    index: int
    offset: int = 0
    length: int = 0
    background: bool = False
    """Whether no user waits for the data, so that the read does not make it hot.

    Such reads from other nodes are served in disk order.
    """
    sound: bool = False
    """Raise NotFound if the disk has failed, or if any block is known to be damaged."""


class FragmentInfo(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The identity, geometry and age of a stored fragment."""

    segment: bytes
    index: int
    data: int
    parity: int
    segment_length: int
    length: int
    """The length of the fragment in bytes."""
    age_s: int = 0
    """The seconds since the fragment was written to this node."""
    tiered: bool = False
    """Whether the node has only a stub, because the data is in the tier's bucket."""


class DeleteSegments(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Delete every fragment of these segments here, and dedupe entries that point to them.

    Only the collector calls it, after every shard has confirmed round `round_number`.
    """

    segments: tuple[bytes, ...]
    round_number: int


class ListFragments(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """List up to `limit` of a storage node's fragments, resuming after a cursor.

    The fragments come in order after `(after, after_index)`.
    """

    after: bytes = b""
    after_index: int = 0
    limit: int = 1000
    age_min_s: int = 0

    @classmethod
    def of_segment(cls, segment: bytes) -> ListFragments:
        """Return the request for one segment's fragments; the reply may include later segments."""
        return cls(after=segment_before(segment), after_index=65535, limit=FRAGMENTS_MAX)


class ListFragmentsReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """One batch of a storage node's fragment listing."""

    fragments: tuple[FragmentInfo, ...]
    end: bool


class ChunkRef(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The location of an encrypted chunk of file data within an erasure-coded segment.

    The fields are as in `meta.Extent`.
    """

    chunk_id: bytes
    segment: bytes
    data: int
    parity: int
    segment_length: int
    at: int
    stored: int
    raw: int
    key_version: int
    proof: Annotated[bytes, Since(2)] = b""
    """A MAC of the reference (`cfs.core.data.proof`); set only in the dedupe index."""
    frames: Annotated[bytes, Since(4)] = b""


class FindChunks(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Look the chunks of one volume up in this node's part of the dedupe index. Best effort."""

    chunk_ids: tuple[bytes, ...]
    volume: int = 0


class FindChunksReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The location of each requested chunk, in order; None if it is not indexed."""

    refs: tuple[ChunkRef | None, ...]


class PublishChunks(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Add entries to the dedupe index: only for chunks whose segment is wholly durable."""

    refs: tuple[ChunkRef, ...]


class DiskStat(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The capacity and state of one disk of a storage node. Sizes are in bytes."""

    name: str
    disk_id: bytes
    device: str
    """Identifies the underlying file system, even if several nodes share it."""
    size: int
    free: int
    """The disk's free bytes, excluding its reserved space."""
    reserve: int
    usable: bool = True
    """False if the disk has failed and accepts no writes."""
    stored: int = 0
    """The bytes of the disk's live fragments; 0 from a node that lacks feature level 7."""
    draining: bool = False
    detected: str = ""
    """The disk class that the node detects. A label in the cluster map overrides it."""
    slow_ms: int = 0
    """How long a slow or hung disk takes to answer; 0 for any other."""
    hung: bool = False
    """Whether the node serves without the disk. Its space still counts, so writers wait."""
    lost_ms: int = 0
    """The wall-clock time at which a loss of fragments was last noted on this disk, or 0."""
    drive: str = ""
    """The same for the node's disks that count as one device; empty if the drives are unknown."""
    drives: tuple[str, ...] | None = None
    """The disk's own physical drives. Empty if unknown, and None from release 1.2 or earlier."""
    shared: str = ""
    """The physical device, while it may hold fragments of one segment on several of its disks.

    Those disks differ in `drive` if the node has too few devices to keep the fragments apart.
    """

    @property
    def hardware(self) -> str:
        """Identifies what fails together. Disks that have the same count as one."""
        return self.drive or self.device


class WarningKind(enum.StrEnum):
    """The kinds of a storage node's warnings that the status treats specially."""

    FAULT = "fault"
    FULL = "full"
    REBUILT = "rebuilt"
    """The disk's index was rebuilt. If that revealed a loss, `lost_ms` says so."""


class WarningCode(msgspec.Struct, frozen=True, array_like=True):
    """The subject of one of a storage node's warnings."""

    disk: str
    """The disk's name, as in `DiskStat`."""
    kind: str = WarningKind.FAULT.value
    """A `WarningKind`. One from a later release counts as a fault."""
    disk_id: bytes = b""
    """The disk that is or was at that path; empty if that is unknown."""


class StoreStat(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """State and counters of a storage node; all bytes unless the name says otherwise."""

    capacity: int = 0
    free: int = 0
    """The storage node's free bytes for new fragments, excluding its reserved space."""
    fragments: int = 0
    stored: int = 0
    """The bytes that live fragments occupy on the node, including their headers."""
    allocated: int = 0
    """The disk space that the storage node's fragment log files occupy."""
    index_bytes: int = 0
    raw_bytes: int = 0
    """The plaintext size of the segments whose first fragment is on this node.

    Their sum over nodes is the deduplicated total.
    """
    sealed_bytes: int = 0
    """The compressed, encrypted size of the segments whose first fragment is on this node."""
    corrupt_reads: int = 0
    """The number of reads that failed a checksum since the node was created."""
    full: bool = False
    warnings: tuple[str, ...] = ()
    scrub_done_ms: int = 0
    """The wall-clock time of the last complete scrub pass, or 0."""
    scrub_bytes: int = 0
    """The bytes verified in the current scrub pass."""
    scrub_passes: int = 0
    scrub_damaged: int = 0
    """The number of damaged fragments that scrub has found since the node was created."""
    scrub_repaired: int = 0
    disks: tuple[DiskStat, ...] = ()
    queued_bytes: int = 0
    """The bytes queued for the disks."""
    lost_ms: int = 0
    """The wall-clock time at which a disk last detected lost fragments, or 0."""
    tier: TierStat | None = None
    scrub: ScrubStat | None = None
    """None from a node of release 1.1 or earlier."""
    is_balancing: bool = False
    """Whether fragments are moving from its fuller disks to its emptier ones."""
    warning_codes: tuple[WarningCode, ...] = ()
    """One for each of the `warnings`; empty from release 1.2 or earlier."""
    disk_groups: tuple[tuple[bytes, ...], ...] = ()
    """Sets of disk ids, including missing ones, that hold at most one fragment of any segment."""

    @property
    def coded_warnings(self) -> list[tuple[str, WarningCode]]:
        """The warnings with their codes. Without a code, only the disks in `disks` are known."""
        if self.warning_codes:
            return list(zip(self.warnings, self.warning_codes, strict=False))
        named = {f"disk {d.name}{end}": d.name for d in self.disks for end in " :"}
        return [
            (text, WarningCode(next((named[s] for s in named if text.startswith(s)), text)))
            for text in self.warnings
        ]

    @property
    def usable_disks(self) -> tuple[bytes, ...]:
        """The ids of the disks that accept fragments."""
        return tuple(d.disk_id for d in self.disks if d.usable and not d.hung)

    @property
    def has_no_disk(self) -> bool:
        """Whether all disks have failed or hang. One that cannot be measured has only a warning."""
        return not self.usable_disks and bool(self.disks or self.warnings)


def disk_space(stores: Iterable[StoreStat]) -> dict[str, int]:
    """Sum capacity and free space in bytes, counting a shared file system once."""
    by_device: dict[str, tuple[int, int]] = {}
    for disk in (d for s in stores for d in s.disks if d.usable):
        size_of, free = by_device.get(disk.device, (disk.size, disk.free))
        by_device[disk.device] = (max(size_of, disk.size), min(free, disk.free))
    return {
        "capacity": sum(size_of for size_of, _ in by_device.values()),
        "free": sum(free for _, free in by_device.values()),
    }
