"""Administrative commands for findings, events, request statistics and `cfs explain`."""

from __future__ import annotations

import msgspec

from cfs.core import levels
from cfs.core.api.admin.request import Request, Rules
from cfs.core.api.admin.sessions import SilentUsage


class FindingRow(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A problem found by a scrub or a consistency check."""

    what: str
    kind: str
    where: str
    detail: str
    state: str
    since_ms: int
    seen_ms: int
    count: int
    files: tuple[str, ...] | None = None
    """The paths of the files that this scrub finding puts at risk, if requested."""


class Findings(msgspec.Struct, frozen=True, kw_only=True):
    """Scrub findings, oldest first, and the number dropped because the list was full."""

    findings: tuple[FindingRow, ...]
    overflow: int
    accepted: int = 0
    """The number of lost segments whose loss an administrator has accepted."""
    unverified: tuple[str, ...] = ()
    """The storage nodes that are offline or may lack fragments, so that more may be found."""


class FindingList(Request[Findings], frozen=True, kw_only=True):
    """List the unresolved problems that scrub and fsck have found.

    `all` adds resolved ones, and `files` adds the files at risk.
    """

    RULES = Rules("findings", audited=False)

    all: bool = False
    files: bool = False


class AcceptedLosses(msgspec.Struct, frozen=True, kw_only=True):
    """The number of findings about lost data that were accepted."""

    findings: int


class AcceptLosses(Request[AcceptedLosses], frozen=True, kw_only=True):
    """Stop reporting the lost data that has open findings. Its files stay unreadable."""

    RULES = Rules("accept_losses", level=levels.INVENTORIES, feature="accepting a loss")


class EventRow(msgspec.Struct, frozen=True, kw_only=True):
    """One entry of the cluster's event log."""

    number: int
    at_ms: int
    kind: str
    text: str


class Events(msgspec.Struct, frozen=True, kw_only=True):
    """Cluster events, oldest first, and the number of the newest event in the log."""

    events: tuple[EventRow, ...]
    last: int


class EventList(Request[Events], frozen=True, kw_only=True):
    """List the events after number `after`, or the newest `limit` events if it is None."""

    RULES = Rules("events", role="operator", audited=False)

    after: int | None = None
    limit: int = 50


class UsageRow(msgspec.Struct, frozen=True, kw_only=True):
    """Per-second request statistics for one client, user, directory or method."""

    key: str
    ops: float
    bytes_in: float
    bytes_out: float
    latency_ms: float


class Usage(msgspec.Struct, frozen=True, kw_only=True):
    """Request statistics by dimension, busiest first; `silent` lists unresponsive nodes."""

    silent: tuple[str, ...]
    client: tuple[UsageRow, ...]
    directory: tuple[UsageRow, ...]
    user: tuple[UsageRow, ...]
    method: tuple[UsageRow, ...]
    volume: tuple[UsageRow, ...] = ()
    """The requests of each volume's tenants."""


class Top(Request[Usage], frozen=True, kw_only=True):
    """Return the cluster's request statistics for the last few seconds."""

    RULES = Rules("top", audited=False)


class Holder(msgspec.Struct, frozen=True, kw_only=True):
    """A client with its leases and locks on an inode; see `insight.HolderInfo`."""

    session: int
    name: str
    holds: str
    silent_s: float


class Waiter(msgspec.Struct, frozen=True, kw_only=True):
    """A client whose request for an inode is in progress, and for how long."""

    session: int
    name: str
    wants: str
    waited_s: float


class Handovers(msgspec.Struct, frozen=True, kw_only=True):
    """How often a client has given up an inode in the last minute."""

    session: int
    name: str
    leases: int
    """The recalls of its lease."""
    locks: int
    """How often the next lock after one of its own went to another client."""


class SharedFile(msgspec.Struct, frozen=True, kw_only=True):
    """The clients that hold and want a file or directory, and how often it changes hands."""

    ino: int
    path: str
    holders: tuple[Holder, ...]
    waits: tuple[str, ...]
    waiters: tuple[Waiter, ...]
    handovers: tuple[Handovers, ...]


class SharedFiles(msgspec.Struct, frozen=True, kw_only=True):
    """Files and directories, the most contended first, and the shards that did not answer."""

    files: tuple[SharedFile, ...]
    silent_shards: tuple[int, ...] = ()


class Contention(Request[SharedFiles], frozen=True, kw_only=True):
    """Report on one path, or on the 20 most contended ones. Raises NotFound."""

    RULES = Rules(
        "contention",
        role="operator",
        audited=False,
        level=levels.CONTENTION,
        feature="the list of contended files",
    )

    path: str = ""


class SegmentRow(msgspec.Struct, frozen=True, kw_only=True):
    """A data segment that stores part of a file."""

    segment: str
    form: str
    """The data segment's redundancy, such as `3 copies` or `2+1`."""
    bytes: int
    """The number of the file's bytes in this segment."""
    extents: int
    fragments: dict[str, tuple[str, ...]]
    """The nodes that store each fragment, by fragment index."""
    belongs_on: tuple[str, ...]
    survives: int
    """How many more nodes may be lost; negative if the segment is unreadable now."""
    tiered: bool = False
    """Whether the data is in the tier's bucket, with stubs in place of fragments."""
    storage_class: str | msgspec.UnsetType = msgspec.UNSET
    """The storage class that holds the segment, if the cluster has classes."""
    misplaced: tuple[str, ...] = ()
    """The nodes whose fragments do not count, because they are outside the placement group."""
    damaged: tuple[str, ...] = ()
    """The nodes whose fragments do not count, because they have an open finding."""
    disks_survive: int | msgspec.UnsetType = msgspec.UNSET
    """How many more disks may be lost, if a node holds several of the fragments."""


class Explained(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Diagnostic details of an inode, including data placement for a regular file."""

    ino: int
    kind: str
    target: str
    size: int
    allocated: int
    links: int
    shard: int
    replicas: tuple[str, ...]
    holders: tuple[Holder, ...]
    waits: tuple[str, ...]
    """Descriptions of everything that would currently make a read of the inode wait."""
    bytes: dict[str, int] | None = None
    """The file's byte counts by extent kind."""
    segments: tuple[SegmentRow, ...] | None = None
    segments_not_shown: int | None = None
    survives: int | msgspec.UnsetType | None = msgspec.UNSET
    """The lowest fault tolerance among the file's segments; None without segments."""
    nodes: dict[str, float | None] | None = None
    """Each storage node's response time in milliseconds; None if it did not respond."""
    slow: dict[str, float | None] | None = None
    waiters: tuple[Waiter, ...] | None = None
    handovers: tuple[Handovers, ...] | None = None
    storage_class: str | None = None
    """The inode's storage class, if it names one or the cluster has classes."""
    slow_disks: tuple[str, ...] | None = None
    """Descriptions of the slow and hung disks of the nodes to which the segments belong."""
    disks_survive: int | msgspec.UnsetType = msgspec.UNSET
    """`survives` in disks, if a node holds several fragments of some segment."""
    silent_sessions: tuple[SilentUsage, ...] = ()
    """The space that silent clients keep in the path's quota tree or volume, or for its owner."""


class Explain(Request[Explained], frozen=True, kw_only=True):
    """Return diagnostic details for a path, which may be in a snapshot. Raises NotFound."""

    RULES = Rules("explain", audited=False)

    path: str


class Resolved(msgspec.Struct, frozen=True, kw_only=True):
    """The inode that a path resolves to."""

    ino: int
    directory: bool


class Resolve(Request[Resolved], frozen=True, kw_only=True):
    """Find an inode by its path in the file system. Raises NotFound."""

    RULES = Rules("resolve", role="operator", audited=False)

    path: str
