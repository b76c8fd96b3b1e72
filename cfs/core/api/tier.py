"""Messages for tiering to an S3 bucket; `docs/design/tiering.md` has the protocol.

The root leader decides and the storage nodes move the data. A request with a `revision` raises
Unavailable unless that is the revision of the node's configuration, which fences a deposed leader's
requests and those that were planned before a change.
"""

from __future__ import annotations

import enum

import msgspec

from cfs.core.api.cluster import Profile

TIER_ID_BYTES = 8
EVICT_JOB, RECALL_JOB, REMOVE_JOB = "tier-evict", "tier-recall", "tier-remove"


class TierState(enum.StrEnum):
    """The stage of the tier's life. The last two are the phases of `cfs tier remove`."""

    NONE = "none"
    ACTIVE = "active"
    RECALLING = "recalling"
    PURGING = "purging"


class BucketCredentials(msgspec.Struct, frozen=True, kw_only=True):
    """An S3 access key, or the URL of an instance metadata service that provides one."""

    key_id: str = ""
    secret: str = ""
    token: str = ""
    metadata_endpoint: str = ""

    def __repr__(self) -> str:
        return "BucketCredentials(...)"


class Target(msgspec.Struct, frozen=True, kw_only=True):
    """The tier's bucket, and how to reach it."""

    url: str = ""
    endpoint: str = ""
    region: str = "us-east-1"
    ca_certificate: str = ""
    credentials: BucketCredentials = BucketCredentials()


class TierPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """When segments move to the bucket and back."""

    after_s: int = 30 * 86_400
    """The time without reads after which a segment is evicted; 0 for never."""
    high_percent: int = 75
    """The disk usage at which eviction starts. The default is below the status warning's 80%."""
    low_percent: int = 60
    recall_reads: int = 3
    """The number of reads within a day that recall a segment; 0 for never."""


class Pin(msgspec.Struct, frozen=True, kw_only=True):
    """A directory whose files stay on the disks, with its last known path."""

    ino: int
    path: str


class TierConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration of the tier. `revision` changes whenever anything else does."""

    revision: int = 0
    state: TierState = TierState.NONE
    tier_id: bytes = b""
    added_ms: int = 0
    target: Target = Target()
    policy: TierPolicy = TierPolicy()
    pins: tuple[Pin, ...] = ()
    restored: bool = False
    """Whether a release before level 6 has restored this cluster, which then deletes no objects.

    Later releases use `cfs.core.root.restore_hold` instead, and only clear this.
    """


class TierStat(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A storage node's stubs, and its bucket traffic since it started."""

    stubs: int = 0
    segments: int = 0
    """The number of tiered segments whose first fragment belongs on this node."""
    segment_bytes: int = 0
    uploaded_bytes: int = 0
    downloaded_bytes: int = 0
    failures: int = 0
    error: str = ""
    """The bucket's current failure, as seen from this node."""


class TierSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The tier's part of the cluster status."""

    url: str
    state: str
    tiered_segments: int
    tiered_bytes: int
    """The size of the segments that are only in the bucket."""
    bucket_objects: int
    bucket_bytes: int
    """The size of all objects, including those of recalled segments."""


class ReadTiered(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Read a range of a segment from the bucket, through any node that has a stub of it.

    Raises NotFound, Corrupt, BucketUnavailable.
    """

    segment: bytes
    at: int
    length: int
    background: bool = False
    """Whether no user waits for the data, so that the read does not make it hot."""


class Claim(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Test access to a prefix and read its owner. Raises Refused if that is another cluster."""

    target: Target
    tier_id: bytes = b""
    """The id with which to claim an unowned prefix. If empty, such a prefix raises NotFound."""


class Claimed(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The id of the tier that a prefix holds."""

    tier_id: bytes


class AtRevision(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A request whose only argument is the revision of the tier's configuration."""

    revision: int


class Polled(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The tiered segments that a storage node's readers have drawn attention to."""

    hot: tuple[bytes, ...]
    unreadable: tuple[bytes, ...]


class Scan(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """List a page of either a node's stubs or its local fragments, in `(after, until]`."""

    stubs: bool
    after: bytes = b""
    until: bytes = b""


class Locate(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """List a node's stubs and local fragments of some segments."""

    segments: tuple[bytes, ...]


class TierRow(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A stub or local fragment on a usable disk."""

    segment: bytes
    index: int
    profile: Profile
    segment_length: int
    tiered: bool
    age_s: int
    idle_s: int
    """The time since the fragment was last written, or read by a client."""


class TierRows(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A page of fragments. It is complete up to the segment `after`, or entirely if that is b""."""

    rows: tuple[TierRow, ...]
    after: bytes = b""


class Transfer(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A segment to upload or recall, with its holders as (node, fragment index) pairs."""

    revision: int
    segment: bytes
    profile: Profile
    segment_length: int
    local: tuple[tuple[int, int], ...]
    stubs: tuple[tuple[int, int], ...]
    only_if_damaged: bool = False
    """Whether to leave the segment tiered if its object turns out to be intact."""


class Uploaded(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The stub of a segment whose object has been read back and verified."""

    stub: bytes
    created: bool


class Release(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Replace a node's local fragments of a segment with stubs; durable when answered."""

    revision: int
    segment: bytes
    stub: bytes


class Restore(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Replace a stub with the payload, which must match its checksums; durable when answered."""

    segment: bytes
    index: int


class ListObjects(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """List a page of the bucket's segments."""

    revision: int
    cursor: str = ""


class DeleteObjects(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Delete the objects of some segments. The reply lists those that existed."""

    revision: int
    segments: tuple[bytes, ...]


class ObjectSizes(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Object sizes by segment id, and the cursor of a listing's next page if there is one."""

    sizes: dict[bytes, int]
    cursor: str = ""
