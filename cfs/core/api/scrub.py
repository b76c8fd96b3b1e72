"""Scrub messages: requests to verify data at rest, and the common format of findings.

An on-demand scrub is a cursor that the root leader advances on each storage node.
"""

from __future__ import annotations

import msgspec


class Finding(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A problem that a scrub found, and whether it was repaired."""

    kind: str
    """The type of object in which scrub or fsck found the problem.

    It is `fragment`, `stripe`, `extent`, `dedupe`, `replica` or `namespace`.
    """
    key: str
    """A stable identifier of the damaged object, used to merge repeated scrub findings."""
    where: str
    """The affected node, and the disk if one is at fault."""
    detail: str
    repaired: bool = False
    segment: bytes = b""
    index: int = -1


class VerifyFragments(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Read and verify a storage node's fragments, resuming after a cursor.

    The cursor `(after, after_index)` is empty at first, and then that of the last reply.

    Stops after about `bytes_max` bytes or a few seconds. With `repair`, damaged fragments are
    rebuilt from the others. Findings are also reported to the root group.
    """

    after: bytes = b""
    after_index: int = 0
    bytes_max: int = 32 << 20
    repair: bool = True


class VerifyReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The result of scrubbing a batch of fragments: the damage found and where to resume."""

    last: bytes
    last_index: int
    end: bool
    fragments: int
    bytes_read: int
    findings: tuple[Finding, ...] = ()


class ScrubStat(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The warnings of a storage node's scrubber."""

    corrupt_reads: dict[str, int] = {}
    """The number of recent reads that failed, by the name of the disk."""
    period_s: float = 0.0
    late_pass_s: float = 0.0
    """How long a background pass takes, if that is longer than the period; otherwise 0."""
    slow_disks: tuple[str, ...] = ()
    """The disks that could not keep the period even without a rate limit."""


class Chunk(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A chunk's position in its segment, according to an extent or a dedupe entry."""

    chunk_id: bytes
    at: int
    stored: int
    raw: int
    key_version: int


class Stripe(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A segment to verify: its geometry, fragment locations and expected chunks."""

    segment: bytes
    data: int
    parity: int
    segment_length: int
    holders: tuple[tuple[int, int], ...]
    """The fragment locations as `(node, fragment index)` pairs."""
    extents: tuple[Chunk, ...] = ()
    entries: tuple[Chunk, ...] = ()
    """The chunks that the dedupe index expects in the data segment."""


class VerifyStripes(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Read all fragments of these segments from their nodes and check their consistency.

    With `repair`, missing or wrong fragments are rebuilt on the nodes where they belong.
    """

    stripes: tuple[Stripe, ...]
    repair: bool = True


class VerifyStripesReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The bytes read and the findings of a stripe verification."""

    bytes_read: int
    findings: tuple[Finding, ...] = ()


class ListEntries(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """List the data segments that this node's dedupe entries point to, in order after `after`."""

    after: bytes = b""
    limit: int = 1000


class SegmentEntries(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The dedupe entries of one data segment."""

    segment: bytes
    chunks: tuple[Chunk, ...]


class ListEntriesReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A page of dedupe entries, grouped by segment."""

    segments: tuple[SegmentEntries, ...]
    end: bool


class ForgetEntries(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Drop a node's dedupe entries for these data segments because they are wrong."""

    segments: tuple[bytes, ...]


class ReportFindings(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Report scrub findings to the root Raft group; a repeated key updates the earlier finding."""

    findings: tuple[Finding, ...]


class ReportMissing(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Report that a read has missed a fragment of a segment (feature level 8)."""

    segment: bytes
    unreadable: bool = False
    """Whether the read has failed, instead of using the other fragments."""


class DigestOf(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask a metadata node for the state digests of its replica of a Raft group.

    With `recount` it also reads every record it has on disk and compares; with `log` it reads its
    write-ahead log. Raises NotFound when it has no such replica.
    """

    group: int
    recount: bool = False
    log: bool = False
    repair_log: bool = False
    """Whether to rewrite a damaged write-ahead log from memory."""


class DigestReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A Raft replica's latest state digests by applied index, and any damage found on disk."""

    digests: dict[int, bytes]
    applied: int
    term: int
    damage: str = ""
    log_damage: str = ""
    log_repaired: bool = False


class RebuildReplica(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask a metadata node to discard a Raft replica's state and rebuild it from its peers."""

    group: int
