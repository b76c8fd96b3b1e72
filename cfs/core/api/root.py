"""Messages to the leader of the root group: the map, sessions, enrolment, heartbeats, status."""

from __future__ import annotations

from typing import Any

import msgspec

from cfs.core.api.cluster import ClusterMap
from cfs.core.api.s3 import Access
from cfs.core.api.store import StoreStat

NOT_TOLD = -1
"""An answer of an older version, which does not know the question."""


class GetMap(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask any meta node for the cluster map; answered from its applied state.

    With `repairing`, a segment, only the root leader answers: it says who repairs that one now.
    """

    have_epoch: int = 0
    repairing: bytes = b""


class GetMapReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """`map` is None when nothing is newer than `have_epoch`."""

    map: ClusterMap | None
    root_leader: int | None = None
    now_ms: int = 0
    """Wall time where it was answered; 0: not told."""
    repairer: int = NOT_TOLD
    """The storage node that was asked to repair the segment named, 0: none."""


class NewSession(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask for a session id, never given before. `client` names the asker to operators."""

    client: str


class NewSessionReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The id."""

    session: int


class GetVolumeKeys(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask for the volume keys (clients and gateways only)."""

    access: bool = False
    """For the table of S3 access, too; not for readers."""


class GetVolumeKeysReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Version to 32-byte key."""

    keys: dict[int, bytes]
    access: Access | None = None
    """None too from a leader of a version without S3."""
    cuts: int = 0
    """Seed of the places where files are cut into chunks (`cfs.core.data.chunking`)."""


class Enrol(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Join with a token (its certificate has role ENROL): sign `csr` (DER) for `role`.

    Raises Refused when the token was used, revoked, expired or is for another role.
    """

    token_id: bytes
    role: str
    name: str
    csr: bytes
    host: str = ""
    port: int = 0
    domain: str = ""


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
    """Between metadata nodes: keep these master keys beside yours, durably; the answer has yours.

    Raises Unavailable while another than these takes the place of the one in force.
    """

    keys: tuple[bytes, ...] = ()
    alone: bool = False
    """Everything is open to these: a node that cannot see that itself gives the others up."""


class RenewCertificate(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Sign `csr` for the caller's own identity and role, for another term.

    A metadata node may have one made for an administrator instead: `administrator` is the name.
    `interim`: for minutes only, by a metadata node that does not lead, because the leader runs an
    older version and does not let in whose certificate has ended.
    """

    csr: bytes
    administrator: str = ""
    interim: bool = False


class MakeWebCertificate(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Sign `csr` for an address that programs from outside reach by https: names or IP addresses.

    It speaks for no member of the cluster.
    """

    csr: bytes
    names: tuple[str, ...]


class WebCertificate(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """PEM."""

    certificate: bytes


class GroupLoad(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A Raft group replica as its host sees it."""

    group: int
    role: str
    term: int
    leader: int | None
    applied: int
    committed: int
    last: int


class Heartbeat(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A node is alive and how it is."""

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
    """What a metadata node's disk has no room for."""
    unreached: dict[int, str] = {}
    """Other nodes that this one cannot reach, and why; see `cfs.fs.membership.reach`."""
    now_ms: int = 0
    """Wall time there; 0: not told."""
    newest: int = 1
    """The highest level that its software runs at; see `cfs.core.levels`."""
    level: int = 1
    """What it has taken on of the cluster's level."""
    older_mounts: tuple[str, ...] = ()
    """Mounts connected to a metadata node whose software does not run at `newest`; some of them."""


class HeartbeatReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The leader's epoch: refresh the map when it is newer."""

    epoch: int
    ahead_ms: int = 0
    """How far the caller's clock is ahead of those of most nodes; below 0: behind."""


class NodeStatus(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A node with its last heartbeat."""

    node_id: int
    name: str
    role: str
    address: str
    state: str
    seen_ms_ago: int | None
    """None: not since the leader took over."""
    heartbeat: Heartbeat | None


class GetStatus(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask the root leader how the cluster is."""


class WorkerStatus(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A background job: who runs it, what it does, how far it is."""

    name: str
    node: str
    state: str
    progress: str = ""
    last_error: str = ""


class Status(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The cluster at a glance. Bytes."""

    map: ClusterMap
    leader: int
    nodes: tuple[NodeStatus, ...]
    logical_bytes: int
    inodes: int
    inline_bytes: int
    health: str
    """`ok`, `degraded` or `down`."""
    problems: tuple[str, ...] = ()
    workers: tuple[WorkerStatus, ...] = ()
    sessions: int = 0
    survives: int | None = None
    """How many more storage nodes may be lost, whichever they are, and all data be read; below 0:
    some may be unreadable now. None: no storage node has data yet, or the leader is older."""
    meta_survives: int | None = None
    """The same of metadata nodes and every Raft group."""
    site: str = ""
    """Which site writes, and how far the other one is; empty: there is one."""


class Admin(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """An operator's command to the root leader; see `cfs.core.api.admin`."""

    command: str
    arguments: dict[str, Any] = {}


class AdminReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """What it gave."""

    value: dict[str, Any] = {}
