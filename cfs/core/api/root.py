"""RPC messages to the cluster leader: cluster map, sessions, enrolment, heartbeats and status.

The cluster leader is the leader of the root group.
"""

from __future__ import annotations

from typing import Any

import msgspec

from cfs.core.api.audit import Actor
from cfs.core.api.cluster import ClusterMap, MapDelta
from cfs.core.api.gateways import AddressStatus, Exports, GatewayStatus
from cfs.core.api.incarnations import IncarnationReport, Stamp
from cfs.core.api.locking import LOCK_GRACE_S, SILENT_SESSION_S
from cfs.core.api.s3 import Access
from cfs.core.api.smb import Table as SmbTable
from cfs.core.api.store import StoreStat
from cfs.core.api.tier import TierSummary
from cfs.core.api.volumes import DEFAULT_NAME
from cfs.core.api.workers import WorkerStatus

NOT_REPORTED = -1
"""The placeholder for an RPC reply field that the server's older release does not send."""


class ClusterTime(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The cluster's time; see `cfs.fs.membership.trusted_clock`."""

    now_ms: int
    """The time of most nodes' clocks, or 0 while the responder does not know it."""
    leap_ms: int = 0
    """The size of a sudden change of that time that has not been accepted yet."""


class GetMap(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask any metadata node for the cluster map; answered from its applied state.

    With `repairing`, a segment, only the root leader answers: it names the node repairing it.
    """

    have_epoch: int = 0
    repairing: bytes = b""
    accepts_delta: bool = False
    """Whether the reply may hold only the changes since `have_epoch`."""


class GetMapReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The reply with the cluster map, which is omitted if the caller's copy is current.

    `map` is None if it is not newer than `have_epoch`, or if `delta` replaces it.
    """

    map: ClusterMap | None
    root_leader: int | None = None
    now_ms: int = 0
    """The responder's wall-clock time, or 0 if not reported."""
    repairer: int = NOT_REPORTED
    """The storage node assigned to repair the requested segment, or 0."""
    delta: MapDelta | None = None
    time: ClusterTime | None = None
    """None from a release that knows only its wall clock."""
    is_recovering: bool = False
    """Whether the responder knows no leader, and its vote counts only in a unanimous election."""


class NewSession(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask for a new, unique session id. `client` is the name shown to operators."""

    client: str


class NewSessionReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The new session id."""

    session: int


class GetVolumeKeys(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask for the volume encryption keys (clients and gateways only)."""

    access: bool = False
    """Whether to include the S3 access table; not available to read-only clients."""
    nfs: bool = False
    """Whether to include the NFS exports; not available to read-only clients."""
    smb: bool = False
    """Whether to include the SMB shares and users; available to gateways and the other site."""
    keys: bool = True
    """False leaves out the keys, which may be many, for a caller that polls a table."""


class GetVolumeKeysReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The 32-byte encryption keys of the volumes in the caller's scope, by version."""

    keys: dict[int, bytes]
    access: Access | None = None
    """The S3 access keys and bucket settings; None if not requested or the server is too old."""
    cuts: int = 0
    """The seed for content-defined chunk boundaries (`cfs.core.data.chunking`)."""
    nfs: Exports | None = None
    """The NFS exports; None if not requested or if the leader predates NFS."""
    smb: SmbTable | None = None
    """The SMB shares and users; None if not requested or if the leader predates SMB."""
    root: int = 1
    """The root inode of the caller's volume."""
    all_volumes: bool = False
    """Whether the caller reaches all volumes."""
    name: str = DEFAULT_NAME
    """The name of the caller's volume."""
    index: int = 0
    """The index in the root group's log at which the tables were read; 0 from an older leader."""


class Enrol(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Join the cluster with a token, asking the CA to sign a certificate request.

    The token's certificate has role ENROL; `csr` (DER) is signed for `role`.

    Raises Refused when the token was used, revoked, expired or is for another role.
    """

    token_id: bytes
    role: str
    name: str
    csr: bytes
    host: str = ""
    port: int = 0
    domain: str = ""
    adopted_node: int = 0
    """The storage node whose place the caller takes, because it has that node's disks."""
    adopted_disks: tuple[bytes, ...] = ()


class EnrolReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Certificate chain and CA bundle (PEM), and the node's id (0 for clients).

    `secrets` has, for meta nodes only, `master_key`: the key that wraps what the root group keeps,
    and `session_key`: the one that session numbers are made with.
    """

    certificate: bytes
    ca_bundle: bytes
    node_id: int
    cluster_id: bytes
    map: ClusterMap
    secrets: dict[str, bytes] = {}


class MasterKeys(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Exchange master keys between metadata nodes.

    The receiver durably stores these keys beside its own and replies with its own. Raises
    Unavailable while a key other than these is replacing the current one.
    """

    keys: tuple[bytes, ...] = ()
    alone: bool = False
    """Whether the master keys in this message suffice to unwrap every stored secret.

    A node that is unable to check then drops its other keys.
    """


class RenewCertificate(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Renew the caller's certificate by signing `csr` for the same identity and role.

    A metadata node may instead request a certificate for the administrator named in
    `administrator`. An `interim` certificate is valid for minutes only. A metadata node that is not
    the leader issues it when the leader runs an older release that rejects expired certificates.
    """

    csr: bytes
    administrator: str = ""
    interim: bool = False
    all_volumes: bool = False
    """Whether a gateway asks for the scope that `cfs gateway allow-volumes` has granted it."""


class MakeWebCertificate(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Sign `csr` as an HTTPS server certificate for the given host names or IP addresses.

    The certificate does not identify a cluster member.
    """

    csr: bytes
    names: tuple[str, ...]


class WebCertificate(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """An HTTPS server certificate in PEM format."""

    certificate: bytes
    omitted: tuple[str, ...] = ()
    """The requested names that the caller may not have."""


class GroupLoad(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The state of one Raft replica, as reported in its node's heartbeat."""

    group: int
    role: str
    term: int
    leader: int | None
    applied: int
    committed: int
    last: int
    voters: tuple[int, ...] = ()
    """The committed voters; only a leader reports them, and not while they change."""


class RequestTotals(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A node's requests of one RPC method since it started."""

    count: int = 0
    failed: int = 0
    seconds: float = 0.0
    """The sum of their latencies."""


class Heartbeat(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A node's periodic liveness and health report."""

    node_id: int
    epoch: int
    started_ms: int
    """Wall clock when the process started."""
    rss_anon: int = 0
    version: str = ""
    store: StoreStat | None = None
    groups: tuple[GroupLoad, ...] = ()
    meta_log_bytes: int = 0
    meta_state_bytes: int = 0
    counters: dict[str, int] = {}
    full: str = ""
    """The reason why a metadata node's disk counts as full; empty if it does not."""
    unreached: dict[int, str] = {}
    """Other nodes that this one cannot reach, and why; see `cfs.fs.membership.reach`."""
    now_ms: int = 0
    """The sender's wall-clock time, or 0 if not reported.

    The cluster status has the time at the arrival, or 0 while the delay is unknown.
    """
    newest: int = 1
    """The highest cluster feature level that the node's software supports."""
    level: int = 1
    """The cluster feature level that the node has adopted."""
    older_mounts: tuple[str, ...] = ()
    """A sample of this metadata node's clients that do not support its newest feature level."""
    requests: dict[str, RequestTotals] = {}
    """Totals of the methods by which a canary upgrade judges the node."""
    native: bool = False
    """Whether the node uses the native engine."""
    native_clients: tuple[str, ...] = ()
    python_clients: tuple[str, ...] = ()
    """Samples of this metadata node's mounts and gateways, with and without the engine."""
    connections: dict[str, int] | None = None
    """Incoming connections by transport, if the node offers RDMA; empty if they are unknown."""
    workers: tuple[WorkerStatus, ...] = ()
    """The process's background workers. The cluster status does not repeat them."""
    address: tuple[str, int] | None = None
    """The address to which the node has moved, until the cluster map has it."""
    unapplied: tuple[str, ...] = ()
    """Describes each key of the node's configuration file that has no effect."""
    incarnation: IncarnationReport | None = None
    """From feature level 8. The cluster status does not repeat it."""
    slow_log_ms: int = 0
    """How long a sync of a metadata node's log takes, if its disk is slow."""
    follows_failure: bool = False
    """Whether the previous heartbeat got no reply in time, so that this one may wait behind it."""


class HeartbeatReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The reply to a heartbeat, with the leader's cluster map epoch.

    The node refreshes its map when that epoch is newer.
    """

    epoch: int
    ahead_ms: int = 0
    """The offset of the caller's clock from most nodes' clocks; negative if it is behind."""
    avoid_leaders: tuple[int, ...] = ()
    """The nodes that should not lead a Raft group, during an upgrade or maintenance."""
    time: ClusterTime | None = None
    """None from a release that reports only `ahead_ms`."""
    lock_grace_s: float = LOCK_GRACE_S
    """The cluster setting, which shard leaders apply."""
    is_recorded: bool = False
    """Whether the root group stores the openings of the caller's disks."""
    runs_at: str = ""
    """If the caller is a copy and must end, the address at which its node runs."""
    stamp: Stamp | None = None
    silent_session_s: float = SILENT_SESSION_S
    """The cluster setting, which shard leaders apply."""


class NodeStatus(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A node with its last heartbeat."""

    node_id: int
    name: str
    role: str
    address: str
    state: str
    seen_ms_ago: int | None
    """The age of the last heartbeat; None if there was none since the leader's election."""
    heartbeat: Heartbeat | None


class ClassSpace(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The capacity and free space of a storage class in logical bytes; see `FreeSpace`."""

    name: str
    capacity: int
    free: int
    known: bool
    pending: int = 0


class FreeSpace(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The cluster's capacity and free space in logical bytes, and its number of inodes."""

    capacity: int
    free: int
    inodes: int
    known: bool
    """Whether every serving storage node has reported, and enough are up to accept writes."""
    age_ms: int
    """The age of the oldest heartbeat that these figures include."""
    full_nodes: tuple[int, ...]
    """The storage nodes that new data avoids where possible, because they are full or slow."""
    classes: tuple[ClassSpace, ...] = ()
    """The storage classes other than the default one, which the figures above describe."""
    pending: int = 0
    """The free space that running moves between the disks of a node will add."""


class ClassStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A storage class as operators see it. Sizes are in logical bytes."""

    name: str
    disks: str
    profile: str
    descend_to: str | None
    after_s: int
    capacity: int
    free: int
    survives: int | None
    """How many more storage nodes can fail with all data of the class readable."""
    closed: bool
    disks_survive: int | None = None
    """As in `Status`."""


class GetStatus(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask the cluster leader for the cluster status."""


class Status(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A summary of the cluster's health and usage. Sizes are in bytes."""

    map: ClusterMap
    leader: int
    nodes: tuple[NodeStatus, ...]
    logical_bytes: int
    inodes: int
    inline_bytes: int
    health: str
    """The overall health: `ok`, `degraded` or `down`."""
    problems: tuple[str, ...] = ()
    workers: tuple[WorkerStatus, ...] = ()
    sessions: int = 0
    survives: int | None = None
    """How many more storage nodes can fail, in the worst case, with all data readable.

    Negative if some data may be unreadable now. None if no storage node has data yet, if a new
    leader has not heard from all of them, or if the leader runs an older release.
    """
    meta_survives: int | None = None
    """How many more metadata nodes can fail with every Raft group keeping its quorum."""
    site: str = ""
    """A summary of site roles and replication lag; empty for a single site."""
    gateways: tuple[GatewayStatus, ...] = ()
    addresses: tuple[AddressStatus, ...] = ()
    problem_kinds: tuple[str, ...] = ()
    """The name of each problem's kind; empty if the leader runs an older release."""
    tier: TierSummary | None = None
    classes: tuple[ClassStatus, ...] = ()
    """The storage classes, the default one first; empty if there is no other."""
    volume: str = ""
    """For a tenant, the name of its volume, which the totals then describe."""
    writable: int | None = None
    """The new data that fits the default storage class, as `df` shows it; None if unknown."""
    disks_survive: int | None = None
    """How many more disks can fail, if nodes hold stacks. Otherwise `survives` applies to both."""
    causes: tuple[str, ...] = ()
    """The problems condensed to one line for each cause; empty from an older leader."""
    cause_kinds: tuple[str, ...] = ()
    """The kind of the problem that each of the `causes` begins with."""

    @property
    def summary(self) -> tuple[str, ...]:
        """The lines for people to read: the `causes`, or else the `problems`."""
        return self.causes or self.problems

    @property
    def weaker(self) -> str:
        """`data` or `metadata`, whichever survives fewer failures; empty if equal or unknown."""
        if self.survives is None or self.meta_survives in (None, self.survives):
            return ""
        return "data" if self.survives < (self.meta_survives or 0) else "metadata"


class Admin(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """An operator's command to the cluster leader; see `cfs.core.api.admin`."""

    command: str
    arguments: dict[str, Any] = {}
    actor: Actor | None = None


class AdminReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The result of an administrative command, as a dictionary."""

    value: dict[str, Any] = {}
