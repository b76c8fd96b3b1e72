"""The keys and value formats of the records that the cluster-control Raft group stores.

Every value is one version byte, then a msgpack array (`cfs.core.api` rules: new fields go last,
with a default). Keys, all big endian:

    "c"                       ClusterRecord     written once
    "x"                       Counters          rises only
    "n" node u32              NodeRecord
    "N" node u32              Incarnation       see `incarnations`
    "g" Raft group u32        ShardPlacement
    "p" placement group u32   PlacementRecord
    "t" token id              TokenRecord
    "s" serial u64            CertificateRecord
    "k" name                  SecretRecord      wrapped under the master key; opaque here
    "o" round u64             RoundRecord
    "j" job u64               JobRecord
    "e" number u64            EventRecord       see `events`, which also owns "E"
    "a" number u64            AuditRecord       see `audit`, which also owns "A"
    "f" key of the object     FindingRecord     see `findings`, which also owns "F"
    "S"                       SettingsRecord    what is not there has its default
    "R"                       DegradedRecord    not there: every segment has the profile's form
    "h" epoch u32             SnapshotRecord
    "H" inode u64             ScheduleRecord    of the directory of that inode
    "l" epoch u32             SnapshotRecord    of a local snapshot
    "L" inode u64             ScheduleRecord    of local snapshots
    "M"                       LocalCounter      see `snapshots`
    "r"                       ReplicationRecord see `replication`
    "y"                       TrashRecord
    "q" kind u8 id u64        QuotaRecord       see `quotas`
    "v" volume u32            Volume            see `volumes`
    "V"                       Removed           see `volume_removal`
    "i"                       SiteRecord        see `sites`
"""

from __future__ import annotations

import enum
from typing import Annotated, Any, ClassVar, TypeVar

import msgspec

from cfs.core import levels
from cfs.core.api.cluster import Node, NodeState, Profile, ShardPlacement, StorageClass
from cfs.core.api.snapshots import Snapshot
from cfs.core.api.volumes import DEFAULT_SCOPE, Scope
from cfs.core.errors import Corrupt
from cfs.core.formats import Format
from cfs.core.kv import Reader, Writer, prefix_end
from cfs.core.levels import Since

_FORMAT = Format("a record of the root group", "the metadata node stops")
VERSION = _FORMAT.version

CLUSTER_KEY = b"c"
COUNTERS_KEY = b"x"
NODE_PREFIX = b"n"
INCARNATION_PREFIX = b"N"
GROUP_PREFIX = b"g"
PLACEMENT_PREFIX = b"p"
TOKEN_PREFIX = b"t"
CERTIFICATE_PREFIX = b"s"
SECRET_PREFIX = b"k"
ROUND_PREFIX = b"o"
JOB_PREFIX = b"j"
SETTINGS_KEY = b"S"
DEGRADED_KEY = b"R"
SNAPSHOT_PREFIX = b"h"
SCHEDULE_PREFIX = b"H"
LOCAL_SNAPSHOT_PREFIX = b"l"
LOCAL_SCHEDULE_PREFIX = b"L"
LOCAL_COUNTER_KEY = b"M"
REPLICATION_KEY = b"r"
TRASH_KEY = b"y"

VOLUME_KEYS = "volume/"
"""The start of the names of the secrets that hold volume keys."""
SECRET_CA = "ca"  # noqa: S105 - a name
"""Name of the secret that holds the certificate authority's private key."""
SECRET_CA_NEXT = "ca-next"  # noqa: S105 - a name
SECRET_SEAL = "seal"  # noqa: S105 - a name
"""Name of the secret on which temporary keys depend."""
"""The name under which the incoming CA's secret is stored during a CA rotation.

That CA is already trusted and will issue next.
"""


class ClusterRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The cluster's identity and basic parameters, set when it is created."""

    cluster_id: bytes
    name: str
    site: int
    shard_count: int
    placement_count: int
    """The number of placement groups of each storage class."""
    profile: Profile
    ca_bundle: bytes
    """The certificates of all trusted CAs, in PEM format."""
    created_ms: int
    authority: int = 0
    """A counter of changes to the CA or the trust bundle."""
    classes: Annotated[tuple[StorageClass, ...], Since(levels.CLASSES)] = ()
    last_class: Annotated[int, Since(levels.CLASSES)] = 0

    @property
    def group_count(self) -> int:
        """The number of placement groups of all storage classes together."""
        return self.placement_count * (len(self.classes) + 1)


class Counters(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The cluster's monotonically increasing counters."""

    epoch: int = 1
    next_node: int = 1
    next_session: int = 1
    next_round: int = 1
    key_version: int = 1
    placement_epoch: int = 1
    """The epoch of the last change to nodes or placement, used to reject stale plans."""
    written: bool = False
    """Whether any client was ever given a session, so that file data may exist."""
    next_job: int = 1
    next_snapshot: int = 1
    quota_version: int = 0
    """A counter that increases whenever any quota changes."""
    quota_base: int = 0
    """An offset added to the Raft term to form the fencing token of quota commands.

    See `quotas.RaiseTerm`.
    """
    level: Annotated[int, Since(2)] = 1
    """The cluster's feature level; see `cfs.core.levels`."""
    last_volume: Annotated[int, Since(levels.VOLUMES)] = 0
    volume_epoch: Annotated[int, Since(levels.VOLUMES)] = 0
    least_key: Annotated[int, Since(levels.VOLUMES)] = 0
    """The lowest counter that a rotation may give a volume's key; see `volume_copies`."""


class NodeRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The stored state of a node: its cluster map entry, its disks and its repair status."""

    node: Node
    resting: NodeState
    """The lifecycle state that the node resumes when it comes back after being down."""
    stray: bool = False
    """Whether the node may hold fragments that now belong elsewhere, as after being OUT."""
    disks: tuple[bytes, ...] = ()
    """The ids of the node's disks; a missing one triggers a repair.

    After a partial rebuild, ids that no disk has stand for the devices that the node still lacks.
    """
    mended_ms: int = 0
    """The time of the node's latest loss of fragments that has since been repaired.

    It is a value of `StoreStat.lost_ms`.
    """
    suspected: Annotated[int, Since(levels.INVENTORIES)] = 0
    """How often the cluster has suspected that the node lacks fragments; see `MarkUnverified`."""
    verified: Annotated[int, Since(levels.INVENTORIES)] = 0
    """The value of `suspected` at the start of the node's last complete repair."""
    precaution: Annotated[int, Since(levels.UNCLEAN_STOPS)] = 0
    """Equals `suspected` if every suspicion since that repair is only a precaution."""
    sole_disks: Annotated[tuple[bytes, ...], Since(levels.SINGLE_COPIES)] = ()
    """The disks that have the only copy of some data, until a repair has ended.

    Their own note of that is gone if they fail, and the other disk of the pair then looks complete.
    """
    suspected_disks: Annotated[int, Since(levels.UNCLEAN_STOPS)] = 0
    """While `is_suspected`, the number of disks that the evidence is about; 0 stands for all."""
    added_disks: Annotated[int, Since(levels.DISK_DETAILS)] = 0
    """How many of the `disks` have arrived while others were missing, and may take their place."""

    @property
    def disk_count(self) -> int:
        """The number of disks that the node had when it last had all."""
        return len(self.disks) - self.added_disks

    @property
    def is_suspected(self) -> bool:
        """Whether the cluster has evidence that the node lacks fragments."""
        return self.verified < self.suspected != self.precaution

    @property
    def is_unconfirmed(self) -> bool:
        """Whether the node awaits a comparison only because it has stopped uncleanly."""
        return self.verified < self.suspected == self.precaution


class MoveRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A placement group member that is being replaced or, if the target is 0, removed.

    See `cfs.core.api.cluster.Move`.
    """

    position: int
    source: int
    target: int
    switched: bool = False


class PlacementRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Storage nodes of a placement group in fragment order."""

    members: tuple[int, ...]
    epoch: int = 0
    """The cluster map epoch at which the placement group's members last changed."""
    move: MoveRecord | None = None


class TokenRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """An enrolment token: works once, for one role, until it expires."""

    token_id: bytes
    role: str
    expires_ms: int
    """The wall-clock time at which the cluster join token expires."""
    serial: int
    """The serial number of the certificate embedded in the join token."""
    used_by: bytes = b""
    """The digest of the public key that redeemed this join token; empty if it is unused.

    That key may retry the enrolment.
    """
    node_id: int = 0
    revoked: bool = False
    scope: Annotated[Scope, Since(levels.VOLUMES)] = DEFAULT_SCOPE


class CertificateRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The stored details of a TLS certificate that the cluster CA issued to a member."""

    serial: int
    role: str
    name: str
    node_id: int
    expires_ms: int
    revoked: bool = False
    authority: int = 0
    """The CA version at issue, which identifies the trust bundle that the holder received."""
    scope: Annotated[Scope, Since(levels.VOLUMES)] = DEFAULT_SCOPE


class SecretRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A secret, wrapped under the master key."""

    blob: bytes


class Phase(enum.IntEnum):
    """The phase of a garbage collection round."""

    CONDEMNING = 0
    """The garbage collection phase that forbids new references to the candidate segments.

    Some or all shards refuse such references; nothing is deleted yet.
    """
    DELETING = 1
    """Every shard has confirmed that the segments are garbage; deletion is now irreversible."""
    WITHDRAWING = 2
    """The garbage collection round is being cancelled because a segment is still referenced."""
    OWED = 3
    """Garbage collection is done except on offline storage nodes, which must still delete.

    All shards have finished; `pending` lists the nodes.
    """


class RoundRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A garbage collection round."""

    number: int
    phase: Phase
    segments: tuple[bytes, ...]
    pending: tuple[int, ...]
    """The storage nodes that have not confirmed deleting this garbage collection's segments."""


class DegradedRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The cluster map epoch since which data may lack the configured erasure coding layout."""

    epoch: int
    parities: Annotated[tuple[tuple[int, int], ...], Since(levels.INVENTORIES)] = ()
    """The storage classes whose parity was raised, each with the lowest that its data may have."""
    widths: Annotated[tuple[tuple[int, int, int], ...], Since(levels.STACKS)] = ()
    """For some of them, the positions that hold that data, and the map epoch of the change.

    This is known after a single change that needed stacks, and until a group's members move.
    """


class JobState(enum.StrEnum):
    """The state of a background job; DONE and CANCELLED are final."""

    RUNNING = "running"
    PAUSED = "paused"
    FAILED = "failed"
    """The job was stopped by an error; an operator can resume it, or cancel it to dismiss it."""
    DONE = "done"
    CANCELLED = "cancelled"


class JobRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A background job with its parameters and progress."""

    number: int
    kind: str
    spec: dict[str, Any]
    """The parameters specific to the background job's kind."""
    key: str
    """A key that prevents duplicate background jobs: no two unfinished jobs share it.

    An empty key excludes nothing.
    """
    state: JobState
    started_by: str
    started_ms: int
    updated_ms: int
    rate: int = 0
    """The rate limit in bytes per second; 0 means unlimited."""
    unit: str = "bytes"
    """The unit in which the background job's completed and total work are counted."""
    done: int = 0
    total: int = 0
    """The background job's total amount of work, or 0 if it is not known yet."""
    cursor: bytes = b""
    """The checkpoint from which a new cluster leader resumes the background job.

    Its encoding depends on the job's kind.
    """
    findings: int = 0
    message: str = ""
    """A human-readable description of the background job's current activity."""
    last_error: str = ""
    result: dict[str, Any] = {}
    node_rate: Annotated[int, Since(5)] = 0
    """The limit for each node, if `rate` is a default that grew with the cluster."""


class SnapshotPhase(enum.IntEnum):
    """The lifecycle phase of a snapshot."""

    TAKING = 0
    READY = 1
    DELETING = 2
    """The snapshot is hidden from users, but shards still have to drop it."""


class Share(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A scheduled snapshot of a volume's directory, in an epoch that other volumes share."""

    LEVEL: ClassVar[int] = levels.VOLUMES

    volume: int
    scope: int
    path: str


class SnapshotRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The cluster-control Raft group's stored record of a snapshot and its lifecycle phase."""

    snapshot: Snapshot
    phase: SnapshotPhase
    shares: Annotated[tuple[Share, ...], Since(levels.VOLUMES)] = ()
    """The snapshots that the record stands for, if `snapshot` has the volume `ALL_VOLUMES`.

    Its name is then their time stamp, and its schedule is their period. They are sorted by volume.
    """


class ScheduleRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A directory's snapshot schedule: the number of snapshots to keep per period."""

    scope: int
    path: str
    keep: dict[str, int]
    volume: Annotated[int, Since(levels.VOLUMES)] = 0


class TrashRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The trash retention time, and whether every metadata shard has received it."""

    keep_s: int = 0
    told: bool = True


_DECODERS: dict[type, msgspec.msgpack.Decoder[Any]] = {
    kind: msgspec.msgpack.Decoder(kind)
    for kind in (
        ClusterRecord,
        Counters,
        NodeRecord,
        ShardPlacement,
        PlacementRecord,
        TokenRecord,
        CertificateRecord,
        SecretRecord,
        RoundRecord,
        JobRecord,
        DegradedRecord,
        SnapshotRecord,
        ScheduleRecord,
        TrashRecord,
    )
}
_T = TypeVar("_T")
_VERSION_BYTE = bytes([VERSION])


def add_kind(kind: type) -> None:
    """Register the decoder for a further type of stored cluster-control record.

    It is for types defined in other modules of this package.
    """
    _DECODERS[kind] = msgspec.msgpack.Decoder(kind)


def encode(record: object) -> bytes:
    """Encode a record for storage."""
    return _VERSION_BYTE + levels.pack(record)


def decode(kind: type[_T], value: bytes) -> _T:
    """Decode a stored record of the cluster-control Raft group. Raises Corrupt, Newer."""
    if not value:
        raise Corrupt(f"root record {kind.__name__} is empty")
    if value[:1] != _VERSION_BYTE:
        raise _FORMAT.later(value[0], f"{kind.__name__} of the root group")
    record: _T = _DECODERS[kind].decode(memoryview(value)[1:])
    return record


def number_key(prefix: bytes, number: int) -> bytes:
    """Return the database key of a node, Raft group, placement group or snapshot."""
    return prefix + number.to_bytes(4, "big")


def long_key(prefix: bytes, number: int) -> bytes:
    """Key of a certificate, garbage collection round, job or snapshot schedule."""
    return prefix + number.to_bytes(8, "big")


def get(kv: Reader, kind: type[_T], key: bytes) -> _T | None:
    """Read and decode the root Raft group's record under a key; return None if there is none."""
    value = kv.get(key)
    return None if value is None else decode(kind, value)


def get_all(kv: Reader, kind: type[_T], prefix: bytes) -> list[_T]:
    """Read every record under a prefix, in key order."""
    return [decode(kind, value) for _, value in kv.scan(prefix, prefix_end(prefix))]


def get_counters(kv: Reader) -> Counters:
    """Read the cluster-wide counters, or their initial values before the cluster is created."""
    return get(kv, Counters, COUNTERS_KEY) or Counters()


def bump(kv: Writer, *, placed: bool = False, **fields: Any) -> None:
    """Increment the cluster map epoch and update the given cluster-wide counters.

    `placed` also invalidates placement plans.
    """
    counters = get_counters(kv)
    epoch = counters.epoch + 1
    if placed:
        fields["placement_epoch"] = epoch
    put_counters(kv, msgspec.structs.replace(counters, epoch=epoch, **fields))


def put_counters(kv: Writer, counters: Counters) -> None:
    """Store the cluster-wide counters."""
    kv.put(COUNTERS_KEY, encode(counters))


def put_node(kv: Writer, record: NodeRecord) -> None:
    """Store a node's record in the cluster-control Raft group's state."""
    kv.put(number_key(NODE_PREFIX, record.node.node_id), encode(record))


def put_group(kv: Writer, group: ShardPlacement) -> None:
    """Store the replicas of a Raft group."""
    kv.put(number_key(GROUP_PREFIX, group.group), encode(group))


def put_list(kv: Writer, number: int, record: PlacementRecord) -> None:
    """Store the member list of a placement group."""
    kv.put(number_key(PLACEMENT_PREFIX, number), encode(record))


def read_secrets(kv: Reader) -> dict[str, bytes]:
    """Read all stored secrets of the cluster, by name.

    One that names another site is not wrapped.
    """
    return {
        key[len(SECRET_PREFIX) :].decode(): decode(SecretRecord, value).blob
        for key, value in kv.scan(SECRET_PREFIX, prefix_end(SECRET_PREFIX))
    }


def volume_key_name(version: int) -> str:
    """Return the name of the secret that holds a volume encryption key."""
    return f"{VOLUME_KEYS}{version:010d}"


def put_secret(kv: Writer, name: str, blob: bytes) -> None:
    """Store a cluster secret that is encrypted (wrapped) with the master key."""
    kv.put(SECRET_PREFIX + name.encode(), encode(SecretRecord(blob=blob)))


def put_token(kv: Writer, token: TokenRecord) -> None:
    """Store a join token."""
    kv.put(TOKEN_PREFIX + token.token_id, encode(token))


def put_certificate(kv: Writer, certificate: CertificateRecord) -> None:
    """Store a certificate."""
    kv.put(long_key(CERTIFICATE_PREFIX, certificate.serial), encode(certificate))
