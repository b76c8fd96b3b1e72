"""The commands of the cluster-control Raft group, their result type and their encoding.

A command carries every decision that needs a clock, randomness, keys or a plan. The leader decides,
and the state machine checks that the decision still holds. The encoding is one version byte, then a
tagged msgpack array.
"""

from __future__ import annotations

# ruff: noqa: PLC0414 - these names are re-exported
from typing import Annotated, Any, ClassVar

import msgspec

from cfs.core.api.cluster import Node, Profile, ShardPlacement
from cfs.core.api.volumes import DEFAULT_SCOPE, Scope
from cfs.core.errors import CfsError, Malformed
from cfs.core.formats import UNREADABLE, Format
from cfs.core.levels import (
    ADOPTION,
    DISK_DETAILS,
    DISK_WEIGHTS,
    INCARNATIONS,
    INVENTORIES,
    SINGLE_COPIES,
    SLOW_DISKS,
    STACKS,
    UNCLEAN_STOPS,
    VOLUMES,
    Since,
)
from cfs.core.root.audit import Audit as Audit
from cfs.core.root.audit import AuditWithExpiry as AuditWithExpiry
from cfs.core.root.class_commands import AddClass as AddClass
from cfs.core.root.class_commands import DropClass as DropClass
from cfs.core.root.class_commands import LabelDisks as LabelDisks
from cfs.core.root.class_commands import SetClass as SetClass
from cfs.core.root.command import Command
from cfs.core.root.incarnations import NoteIncarnations as NoteIncarnations
from cfs.core.root.notes import AcceptLosses as AcceptLosses
from cfs.core.root.notes import CloseFindings as CloseFindings
from cfs.core.root.notes import NoteEvent as NoteEvent
from cfs.core.root.notes import NoteFindings as NoteFindings
from cfs.core.root.notes import ResetOverflow as ResetOverflow
from cfs.core.root.processes import SetProcesses as SetProcesses
from cfs.core.root.quotas import ForgetQuota as ForgetQuota
from cfs.core.root.quotas import PutQuota as PutQuota
from cfs.core.root.quotas import RaiseTerm as RaiseTerm
from cfs.core.root.records import CertificateRecord
from cfs.core.root.replication import SetReplication as SetReplication
from cfs.core.root.restore_hold import ReleaseHold as ReleaseHold
from cfs.core.root.settings import Set as Set
from cfs.core.root.shards import ActivateShards as ActivateShards
from cfs.core.root.shards import AddShards as AddShards
from cfs.core.root.sites import Mirror as Mirror
from cfs.core.root.sites import SetSite as SetSite
from cfs.core.root.snapshot_commands import BeginLocalSnapshot as BeginLocalSnapshot
from cfs.core.root.snapshot_commands import BeginSnapshot as BeginSnapshot
from cfs.core.root.snapshot_commands import DeleteSnapshot as DeleteSnapshot
from cfs.core.root.snapshot_commands import ForgetSnapshot as ForgetSnapshot
from cfs.core.root.snapshot_commands import KeepTrash as KeepTrash
from cfs.core.root.snapshot_commands import SetLocalSchedule as SetLocalSchedule
from cfs.core.root.snapshot_commands import SetSchedule as SetSchedule
from cfs.core.root.snapshot_commands import SettleSnapshot as SettleSnapshot
from cfs.core.root.volume_copies import AdoptVolumes as AdoptVolumes
from cfs.core.root.volume_copies import DropAdoptedKeys as DropAdoptedKeys
from cfs.core.root.volume_keys import RetireOldKeys as RetireOldKeys
from cfs.core.root.volume_keys import RotateKeys as RotateKeys
from cfs.core.root.volume_removal import CloseVolume as CloseVolume
from cfs.core.root.volume_removal import DestroyKeys as DestroyKeys
from cfs.core.root.volume_removal import ForgetVolume as ForgetVolume
from cfs.core.root.volumes import AddVolume as AddVolume
from cfs.core.root.volumes import SetVolume as SetVolume

_FORMAT = Format("a command of the root group", "the metadata node stops")
VERSION = _FORMAT.version
ROUND_SEGMENTS_MAX = 4096
"""The most segments per garbage collection round: 64 KiB in one Raft entry."""
SESSION_COUNT_MAX = 1024


class CreateCluster(Command, frozen=True, kw_only=True, tag="create"):
    """Create the cluster; a repeat with the same id succeeds and changes nothing."""

    cluster_id: bytes
    name: str
    site: int
    shard_count: int
    placement_count: int
    profile: Profile
    ca_bundle: bytes
    created_ms: int
    node: Node
    """The first metadata node, which starts as the only voter of every Raft group."""
    certificate_expires_ms: int
    secrets: dict[str, bytes]
    volume_key: bytes
    """Version 1 of the volume encryption key, wrapped with the master key."""
    others: tuple[CertificateRecord, ...] = ()
    """Additional certificates issued at cluster creation, such as the first administrator's."""


class MintToken(Command, frozen=True, kw_only=True, tag="mint"):
    """Record a join token, and delete the tokens that expired before `now_ms`."""

    token_id: bytes
    role: str
    expires_ms: int
    serial: int
    now_ms: int
    scope: Annotated[Scope, Since(VOLUMES)] = DEFAULT_SCOPE


class RevokeToken(Command, frozen=True, kw_only=True, tag="unmint"):
    """Revoke a join token."""

    token_id: bytes


class Admit(Command, frozen=True, kw_only=True, tag="admit"):
    """Redeem a join token: record the certificate and any new node, and return the node id.

    The same key asking again gets the same node id. Storage and meta nodes begin as JOINING.
    """

    token_id: bytes
    key_digest: bytes
    now_ms: int
    role: str
    name: str
    host: str
    port: int
    domain: str
    weight: float
    serial: int
    expires_ms: int


class AdmitInPlace(Admit, frozen=True, kw_only=True, tag="admit_in_place"):
    """Redeem a join token for an existing storage node, and revoke that node's certificates.

    The node keeps its id, state, weight and data, and its domain unless another is given.
    """

    LEVEL: ClassVar[int] = ADOPTION

    node_id: int


class IssueCertificate(Command, frozen=True, kw_only=True, tag="issue"):
    """Record a renewed certificate; for a node, it becomes the current one.

    Forgets certificates that expired before `now_ms`.
    """

    serial: int
    role: str
    name: str
    node_id: int
    expires_ms: int
    now_ms: int
    scope: Annotated[Scope, Since(VOLUMES)] = DEFAULT_SCOPE


class RevokeCertificates(Command, frozen=True, kw_only=True, tag="revoke"):
    """Revoke certificates by serial number. Returns how many were newly revoked."""

    serials: tuple[int, ...]
    now_ms: int = 0


class StateChange(msgspec.Struct, frozen=True, array_like=True):
    """Change a node's lifecycle state; refused unless its current state is `old`."""

    node_id: int
    old: str
    new: str
    settled: bool = True
    """Whether the node's new lifecycle state is the one to resume after a later outage.

    After a temporary state, the node resumes its last settled one when it returns.
    """


class SetStates(Command, frozen=True, kw_only=True, tag="states"):
    """Atomically change node states; refused if any node is not in its expected state."""

    changes: tuple[StateChange, ...]
    now_ms: int = 0


class SetNode(Command, frozen=True, kw_only=True, tag="node"):
    """Change a node's address, failure domain or weight; None leaves a field unchanged."""

    node_id: int
    host: str | None = None
    port: int | None = None
    domain: str | None = None
    weight: float | None = None
    now_ms: int = 0


class Weighing(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A storage node's size and the weight for it. `before` is its present `Node.weighed`."""

    LEVEL: ClassVar[int] = DISK_WEIGHTS

    node_id: int
    before: int
    size: int
    weight: float


class SetWeights(Command, frozen=True, kw_only=True, tag="weights"):
    """Set the weights of storage nodes from their disks, unless any was weighed meanwhile."""

    LEVEL: ClassVar[int] = DISK_WEIGHTS

    weighings: tuple[Weighing, ...]
    now_ms: int = 0


class Place(Command, frozen=True, kw_only=True, tag="place"):
    """Set the storage nodes of placement groups, as planned at epoch `placement_epoch`.

    Once a client had a session data may exist: from then on members are only appended to a list.
    """

    placement_epoch: int
    lists: tuple[tuple[int, tuple[int, ...]], ...]
    now_ms: int = 0


class PlaceGroups(Command, frozen=True, kw_only=True, tag="groups"):
    """The command that assigns the replicas of Raft groups to metadata nodes.

    The assignment was planned from `placement_epoch`.
    """

    placement_epoch: int
    groups: tuple[ShardPlacement, ...]
    now_ms: int = 0


class SetDisks(Command, frozen=True, kw_only=True, tag="disks"):
    """Record a storage node's disks, and up to when its lost fragments have been rebuilt.

    See `NodeRecord`.
    """

    node_id: int
    disks: tuple[bytes, ...]
    mended_ms: int = 0
    verified: Annotated[int, Since(INVENTORIES)] = 0
    copied: Annotated[tuple[bytes, ...], Since(SINGLE_COPIES)] = ()
    """The `sole_disks` of the record that a repair has covered."""
    added: Annotated[int, Since(DISK_DETAILS)] = 0
    """See `NodeRecord.added_disks`."""


class NoteSoleDisk(Command, frozen=True, kw_only=True, tag="sole_disk"):
    """Record that one disk of a mirrored pair has data that the other lacks; see `NodeRecord`."""

    LEVEL: ClassVar[int] = SINGLE_COPIES

    node_id: int
    disk_id: bytes


class MarkUnverified(Command, frozen=True, kw_only=True, tag="unverified"):
    """Record that storage nodes may lack fragments, such as after a disk has gone back in time.

    They do not count as redundancy until a repair, which starts automatically, has compared them
    with the other nodes. A repair that is running starts again. Unknown nodes are ignored.

    A node that detects a loss itself calls `Disk.note_loss` instead, which works at every level.
    """

    LEVEL: ClassVar[int] = INVENTORIES

    node_ids: tuple[int, ...]
    is_precaution: Annotated[bool, Since(UNCLEAN_STOPS)] = False
    """Whether the nodes have only stopped uncleanly, so that they probably lack nothing."""
    disks: Annotated[int, Since(UNCLEAN_STOPS)] = 0
    """The number of each node's disks that have gone back in time; 0 if any may be affected."""


class NoteRollback(Command, frozen=True, kw_only=True, tag="rollback"):
    """Continue at `epoch` as after a restore, because the root group has gone back in time."""

    LEVEL: ClassVar[int] = INCARNATIONS

    epoch: int
    now_ms: int


class MarkDegraded(Command, frozen=True, kw_only=True, tag="degraded"):
    """Record that segments may deviate from their profile, although no node has been down."""

    LEVEL: ClassVar[int] = SLOW_DISKS


class MarkNodeCleaned(Command, frozen=True, kw_only=True, tag="tidied"):
    """Record that a storage node that was out of service holds no misplaced fragments any more."""

    node_id: int


class RemoveNode(Command, frozen=True, kw_only=True, tag="remove"):
    """Remove a node and revoke its certificates.

    Refused while a placement list, a move or a Raft group names it.
    """

    node_id: int
    now_ms: int = 0


class MarkFullyEncoded(Command, frozen=True, kw_only=True, tag="whole"):
    """Record that all segments match the erasure profile, unless degraded after `epoch`."""

    epoch: int


class SetProfile(Command, frozen=True, kw_only=True, tag="profile"):
    """Change the erasure profile for new writes. Refused if there are too few failure domains."""

    profile: Profile
    now_ms: int = 0
    stacked: Annotated[bool, Since(STACKS)] = False
    """Whether the leader has found enough devices instead; see `cfs.core.place.stacking`."""


class Replacement(msgspec.Struct, frozen=True, array_like=True):
    """The planned replacement of one storage node by another in a placement group.

    `target` is to take the place of `source`.
    """

    group: int
    source: int
    target: int


class BeginMoves(Command, frozen=True, kw_only=True, tag="begin"):
    """Atomically start migrating data to replacement nodes, at most one per placement group.

    Returns the number of moves.
    """

    moves: tuple[Replacement, ...]


class SwitchMoves(Command, frozen=True, kw_only=True, tag="switch"):
    """The command that swaps each migration's destination node into its placement group.

    It replaces the old member.

    Returns the epoch of the switch.
    """

    groups: tuple[int, ...]


class CutLists(Command, frozen=True, kw_only=True, tag="cut"):
    """Start removing the last member of placement groups wider than the erasure profile."""

    groups: tuple[int, ...]


class TurnMoves(Command, frozen=True, kw_only=True, tag="turn"):
    """The command that reverses data migrations between the nodes of placement groups.

    It is used when the target is lost or the departing node is needed.
    """

    groups: tuple[int, ...]


class EndMoves(Command, frozen=True, kw_only=True, tag="end"):
    """End the finished or abandoned data migrations of these placement groups.

    Returns their number.

    `unproven` lists the groups whose source may still hold fragments.
    """

    groups: tuple[int, ...]
    unproven: tuple[int, ...] = ()


class SplitGroups(Command, frozen=True, kw_only=True, tag="split"):
    """Raise the number of placement groups to a multiple of it; return how many were added."""

    LEVEL: ClassVar[int] = 5

    count: int
    now_ms: int = 0


class IssueSessions(Command, frozen=True, kw_only=True, tag="sessions"):
    """Allocate `count` session ids and return the first.

    `internal`: to a metadata node, whose workers write only what came from a client's session.
    """

    count: int = 1
    internal: bool = False


class PutSecret(Command, frozen=True, kw_only=True, tag="secret"):
    """Store a cluster secret that is encrypted (wrapped) with the master key."""

    name: str
    blob: bytes


class AddVolumeKey(Command, frozen=True, kw_only=True, tag="key"):
    """Store the next version of the wrapped encryption key, which then encrypts new chunks."""

    version: int
    blob: bytes
    now_ms: int = 0


class RetireVolumeKeys(Command, frozen=True, kw_only=True, tag="retirekeys"):
    """Delete the encryption keys below this version, which no shard uses or accepts any more."""

    LEVEL: ClassVar[int] = 2

    below: int
    now_ms: int = 0


class RotateAuthority(Command, frozen=True, kw_only=True, tag="authority"):
    """Replace the CA's wrapped key and the trust bundle, and return the new CA version.

    Refused unless `version` is the current one, and while any node that is not OUT has a
    certificate from an earlier version and therefore lacks the current bundle.
    """

    version: int
    blob: bytes
    ca_bundle: bytes
    next_blob: bytes = b""
    """The wrapped key of the next issuing CA, or empty."""
    now_ms: int = 0


class OpenRound(Command, frozen=True, kw_only=True, tag="open"):
    """Open a garbage collection round for `segments` and return its number."""

    segments: tuple[bytes, ...]


class AdvanceRound(Command, frozen=True, kw_only=True, tag="advance"):
    """Advance a garbage collection round to DELETING, WITHDRAWING or OWED."""

    number: int
    phase: int
    pending: tuple[int, ...] = ()


class RoundDeleted(Command, frozen=True, kw_only=True, tag="deleted"):
    """Record that these nodes have deleted a garbage collection round's fragments."""

    number: int
    nodes: tuple[int, ...]


class CloseRound(Command, frozen=True, kw_only=True, tag="close"):
    """Close a garbage collection round whose cancellation or deletion work is complete."""

    number: int


class StartJob(Command, frozen=True, kw_only=True, tag="job"):
    """Record a new running background job and return its number.

    Refused while another job that is not over has the same `key` (not empty).
    """

    kind: str
    spec: dict[str, Any]
    key: str
    rate: int
    unit: str
    started_by: str
    now_ms: int
    node_rate: Annotated[int, Since(5)] = 0


class ReportJob(Command, frozen=True, kw_only=True, tag="report"):
    """Record a background job's progress; `state` (done or failed) ends a running job.

    Refused once the job has ended. Progress of a paused job is still recorded.
    """

    number: int
    now_ms: int
    cursor: bytes
    done: int
    total: int
    findings: int
    message: str
    last_error: str = ""
    state: str = ""
    result: dict[str, Any] = {}  # noqa: RUF012 - a struct: it is copied


class ControlJob(Command, frozen=True, kw_only=True, tag="control"):
    """Set a background job's state (running, paused or cancelled) or rate limit for an operator."""

    number: int
    now_ms: int
    state: str = ""
    rate: int | None = None
    node_rate: Annotated[int, Since(5)] = 0


class SetLevel(Command, frozen=True, kw_only=True, tag="level"):
    """Raise the cluster's feature level, which never decreases, and return it.

    Proposed once the root group itself is at it.
    """

    LEVEL: ClassVar[int] = 2

    level: int
    now_ms: int = 0


AnyCommand = (
    CreateCluster
    | MintToken
    | RevokeToken
    | Admit
    | AdmitInPlace
    | IssueCertificate
    | RevokeCertificates
    | SetStates
    | SetNode
    | SetWeights
    | Place
    | PlaceGroups
    | IssueSessions
    | PutSecret
    | AddVolumeKey
    | RetireVolumeKeys
    | RotateAuthority
    | OpenRound
    | AdvanceRound
    | RoundDeleted
    | CloseRound
    | StartJob
    | ReportJob
    | ControlJob
    | NoteFindings
    | CloseFindings
    | ResetOverflow
    | AcceptLosses
    | NoteEvent
    | Audit
    | AuditWithExpiry
    | SetDisks
    | MarkUnverified
    | NoteSoleDisk
    | NoteRollback
    | MarkDegraded
    | MarkNodeCleaned
    | MarkFullyEncoded
    | NoteIncarnations
    | RemoveNode
    | SetProfile
    | AddClass
    | SetClass
    | DropClass
    | LabelDisks
    | Set
    | BeginMoves
    | SwitchMoves
    | CutLists
    | TurnMoves
    | EndMoves
    | SplitGroups
    | SetProcesses
    | BeginSnapshot
    | SettleSnapshot
    | DeleteSnapshot
    | ForgetSnapshot
    | SetSchedule
    | KeepTrash
    | PutQuota
    | ForgetQuota
    | RaiseTerm
    | SetLevel
    | SetSite
    | Mirror
    | AddShards
    | ActivateShards
    | BeginLocalSnapshot
    | SetLocalSchedule
    | SetReplication
    | ReleaseHold
    | AddVolume
    | SetVolume
    | RotateKeys
    | RetireOldKeys
    | CloseVolume
    | DestroyKeys
    | ForgetVolume
    | AdoptVolumes
    | DropAdoptedKeys
)

_ENCODER = msgspec.msgpack.Encoder()
_DECODER: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(AnyCommand)
_VERSION_BYTE = bytes([VERSION])


class Result(msgspec.Struct, frozen=True):
    """The result of a cluster-control command: a number, or an error if nothing changed."""

    error: CfsError | None = None
    value: int = 0

    def unwrap(self) -> int:
        """Return a cluster-control command's numeric result, or raise its error."""
        if self.error is not None:
            raise self.error
        return self.value


def encode(command: AnyCommand) -> bytes:
    """Encode a cluster-control Raft group command."""
    return _VERSION_BYTE + _ENCODER.encode(command)


def decode(data: bytes) -> AnyCommand:
    """Decode a root Raft group command. Raises Malformed, also for one from a newer release."""
    if data[:1] != _VERSION_BYTE:
        raise Malformed(f"root command of unknown version {data[:1].hex()}")
    try:
        command: AnyCommand = _DECODER.decode(memoryview(data)[1:])
    except UNREADABLE as error:
        raise Malformed(f"root command: {error}") from error
    return command
