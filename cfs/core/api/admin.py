"""Administrative commands for the cluster leader (`root.admin`), listed in `COMMANDS`.

To add a command:

1. Add its request, reply and row here.
2. Add its handler to a `table`, such as the one in `cfs.fs.root.runtime.dispatcher`. That module
   also lists the commands that a secondary site refuses. `cfs.fs.root.server` merges all tables.
3. If it changes the cluster, the handler proposes a command from `cfs.core.root.commands`. Add a
   new one to `AnyCommand` there and to `_APPLY` in `cfs.core.root.machine`, with a new `LEVEL` and
   its line in `cfs.core.levels.TABLE`.
4. Add its command line, modelled on `cfs.cli.commands.admin`, and run `make man`.

The audit log records every command, unless its name ends in `list`, `get`, `status`, `show`, `plan`
or `check`, or its request has `READ_ONLY = True`. `cfs.core.api.audit` has the names of the fields
that are redacted there.

Requests and replies are encoded as maps keyed by field name (`root.Admin`, `root.AdminReply`). A
field added later needs a default. Unknown reply fields are ignored. A leader refuses unknown
arguments, so arguments at their default are omitted, as are None values in a reply with
`omit_defaults`.

`node` is a name or an id, and times are wall-clock milliseconds. Every command raises Malformed for
a missing, unknown or invalid argument, and the errors of any call to a leader.
"""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Generic, Literal, TypeVar, cast

import msgspec

from cfs.core.api import reports
from cfs.core.api.audit import Actor
from cfs.core.api.audit import Entry as AuditEntry
from cfs.core.api.gateways import Export
from cfs.core.api.root import Admin, AdminReply
from cfs.core.api.tier import BucketCredentials, Target, TierPolicy, TierSummary
from cfs.core.errors import Malformed
from cfs.core.ids import ROOT_INO

A = TypeVar("A", bound=msgspec.Struct)


class Request(msgspec.Struct, Generic[A], frozen=True, kw_only=True, omit_defaults=True):
    """Base class of administrative requests, generic in the type of their reply."""


class Done(msgspec.Struct, frozen=True, kw_only=True):
    """An empty reply that signals success."""


# --- tokens


class Token(msgspec.Struct, frozen=True, kw_only=True):
    """A join token; `token_id` is its hexadecimal identifier in listings."""

    token: str
    token_id: str
    expires_ms: int


class TokenCreate(Request[Token], frozen=True, kw_only=True):
    """Create a join token. Raises Refused for a site token if the feature level is too low."""

    role: str
    valid_s: int | None = None
    """The cluster join token's lifetime in seconds; None means one hour."""


class TokenRevoke(Request[Done], frozen=True, kw_only=True):
    """Revoke a join token. Raises NotFound."""

    token_id: str


class TokenRow(msgspec.Struct, frozen=True, kw_only=True):
    """A join token without its secret."""

    token_id: str
    role: str
    expires_ms: int
    used: bool
    revoked: bool


class Tokens(msgspec.Struct, frozen=True, kw_only=True):
    """All join tokens on record."""

    tokens: tuple[TokenRow, ...]


class TokenList(Request[Tokens], frozen=True, kw_only=True):
    """List the join tokens."""


# --- full backups


class BackupDestination(msgspec.Struct, frozen=True, kw_only=True):
    """A backup destination. `number` and `taken_ms` describe its last good backup, or are 0."""

    location: str
    endpoint: str
    number: int
    taken_ms: int
    max_age_s: int
    stale: bool
    running: bool
    error: str
    every_s: int
    keep: dict[str, int]
    needs_old_key: dict[str, tuple[int, int]]
    """The first and last backup under each former master key, by its fingerprint."""


class BackupDestinations(msgspec.Struct, frozen=True, kw_only=True):
    """All backup destinations, and the description of a backup that is being restored."""

    destinations: tuple[BackupDestination, ...]
    restoring: str


class BackupStatus(Request[BackupDestinations], frozen=True, kw_only=True):
    """List the backup destinations."""


class BackupSchedule(Request[Done], frozen=True, kw_only=True):
    """Set a destination's backup schedule, or without `every_s` remove it. Raises Refused."""

    location: str
    endpoint: str = ""
    every_s: int = 0
    keep: dict[str, int] = {}
    full_every_s: int = 0
    max_age_s: int = 0
    rate: int = 0
    region: str = "us-east-1"
    key_id: str = ""
    secret: str = ""
    token: str = ""
    ca_certificate: str = ""


class BackupForget(Request[Done], frozen=True, kw_only=True):
    """Remove a backup destination's record and snapshot. Raises NotFound, Refused."""

    location: str
    endpoint: str = ""


# --- API tokens and the audit log

ApiRole = Literal["viewer", "operator", "administrator"]
API_ROLES: tuple[ApiRole, ...] = ("viewer", "operator", "administrator")
"""The roles of the admin API. Each may do everything that the ones before it may."""


class ApiToken(msgspec.Struct, frozen=True, kw_only=True):
    """An API token without its secret; `state` is `valid`, `expired` or `revoked`."""

    token_id: str
    name: str
    role: ApiRole
    created_ms: int
    expires_ms: int
    state: str
    link: bool


class ApiSecret(msgspec.Struct, frozen=True, kw_only=True):
    """An API token with its secret."""

    token: ApiToken
    secret: str


class ApiTokenCreate(Request[ApiSecret], frozen=True, kw_only=True):
    """Create an API token. Raises Refused if there are too many."""

    name: str
    role: ApiRole
    valid_s: int
    link: bool = False
    """Whether the secret is for a sign-in link: it works once, and only for `SignIn`."""


class ApiTokenRevoke(Request[ApiToken], frozen=True, kw_only=True):
    """Revoke an API token. Raises NotFound."""

    token_id: str


class ApiTokens(msgspec.Struct, frozen=True, kw_only=True):
    """The valid and the recently ended API tokens, oldest first."""

    tokens: tuple[ApiToken, ...]


class ApiTokenList(Request[ApiTokens], frozen=True, kw_only=True):
    """List the API tokens."""


class ApiTokenCheck(Request[ApiToken], frozen=True, kw_only=True):
    """Return the valid API token that has this secret. Raises Refused."""

    secret: str


class SignIn(Request[ApiSecret], frozen=True, kw_only=True):
    """Start a console session. The secret of a sign-in link is replaced. Raises Refused."""

    secret: str


class AuditPage(msgspec.Struct, frozen=True, kw_only=True):
    """Audit entries, oldest first, with the first number, last number and last digest of all."""

    entries: tuple[AuditEntry, ...]
    first: int
    last: int
    digest: str


class AuditList(Request[AuditPage], frozen=True, kw_only=True):
    """List the audit entries after number `after`, or the newest ones if it is None."""

    after: int | None = None
    limit: int = 50


class AuditNote(Request[Done], frozen=True, kw_only=True):
    """Record an action that the caller carries out without any other administrative command."""

    action: str
    arguments: dict[str, Any] = {}


# --- NFS exports and gateways


class NfsExports(msgspec.Struct, frozen=True, kw_only=True):
    """The exports that were listed, added or removed."""

    exports: tuple[Export, ...]
    changed: bool = False


class NfsExportAdd(Request[NfsExports], frozen=True, kw_only=True):
    """Export a directory to networks, replacing their earlier options. Raises NotFound, Refused."""

    path: str
    networks: tuple[str, ...]
    read_only: bool = False
    squash: Literal["root", "all", "none"] = "root"
    insecure_ports: bool = False


class NfsExportRemove(Request[NfsExports], frozen=True, kw_only=True):
    """Stop exporting a directory to these networks, or to all. Raises NotFound."""

    path: str
    networks: tuple[str, ...] = ()


class NfsExportList(Request[NfsExports], frozen=True, kw_only=True):
    """List the NFS exports."""


class GatewayAddressAdd(Request[Done], frozen=True, kw_only=True):
    """Add a service address to this site. Raises Refused."""

    address: str


class GatewayAddressRemove(Request[Done], frozen=True, kw_only=True):
    """Remove a service address. Raises NotFound."""

    address: str


class GatewayDomains(msgspec.Struct, frozen=True, kw_only=True):
    """The domains and networks for which gateways get HTTPS certificates; none means any."""

    domains: tuple[str, ...]


class GatewayDomainsGet(Request[GatewayDomains], frozen=True, kw_only=True):
    """Get the domains and networks for which gateways get HTTPS certificates."""


class GatewayDomainsSet(Request[GatewayDomains], frozen=True, kw_only=True):
    """Replace the domains and networks for which gateways get HTTPS certificates."""

    domains: tuple[str, ...]


class GatewayForget(Request[Done], frozen=True, kw_only=True):
    """Stop reporting a gateway that is down. Raises NotFound, Refused."""

    name: str


# --- nodes


class NodeRow(msgspec.Struct, frozen=True, kw_only=True):
    """A node in a listing; `serial` is its certificate's serial number in hexadecimal."""

    node: int
    name: str
    role: str
    host: str
    port: int
    domain: str
    state: str
    weight: float
    serial: str


class Nodes(msgspec.Struct, frozen=True, kw_only=True):
    """A listing of the cluster's metadata and storage nodes."""

    nodes: tuple[NodeRow, ...]


class NodeList(Request[Nodes], frozen=True, kw_only=True):
    """List the cluster's metadata and storage nodes."""


class NodeStateReply(msgspec.Struct, frozen=True, kw_only=True):
    """A node's id and its new state."""

    node: int
    state: str


class NodeSetState(Request[NodeStateReply], frozen=True, kw_only=True):
    """Set a node's state to `in` (in service), `draining` or `out`. Raises NotFound."""

    node: int | str
    state: str


class NodeId(msgspec.Struct, frozen=True, kw_only=True):
    """The id of the node that an administrative command changed."""

    node: int


class NodeSet(Request[NodeId], frozen=True, kw_only=True):
    """Change a node's address, failure domain or weight; omitted values are unchanged.

    Raises NotFound, and Refused when fewer domains would be left than placement groups need.
    """

    node: int | str
    host: str | None = None
    port: int | None = None
    domain: str | None = None
    weight: float | None = None


class NodeName(msgspec.Struct, frozen=True, kw_only=True):
    """The name of the node that an administrative command changed."""

    node: str


class DrainCheck(Request[Done], frozen=True, kw_only=True):
    """Check that draining a node would leave enough nodes. Raises Refused, NotFound."""

    node: int | str


class DrainUndo(Request[NodeName], frozen=True, kw_only=True):
    """Cancel a node's drain and return it to service. Raises Refused unless it is draining."""

    node: int | str


class ProcessAddresses(msgspec.Struct, frozen=True, kw_only=True):
    """The address of each process of a metadata node, by name, without the surplus ones."""

    processes: dict[str, str]


class NodeProcesses(Request[ProcessAddresses], frozen=True, kw_only=True):
    """Set the number of processes of a metadata node. Raises NotFound, Refused."""

    node: int | str
    count: int
    first_port: int | None = None


class NodeOut(Request[NodeName], frozen=True, kw_only=True):
    """End the grace period of a node that is down, so that its data is rebuilt now.

    Raises NotFound, or Refused if the node is running or too few nodes remain.
    """

    node: int | str


class NodeRemove(Request[NodeName], frozen=True, kw_only=True):
    """Remove a node from the cluster.

    Raises NotFound, or Refused if the node is `in` (in service) or holds data.
    """

    node: int | str


class Move(msgspec.Struct, frozen=True, kw_only=True):
    """A planned move of one placement group member between two named nodes."""

    group: int
    source: str = msgspec.field(name="from")
    target: str = msgspec.field(name="to")


class Share(msgspec.Struct, frozen=True, kw_only=True):
    """The number of placement groups on a node before and after a rebalance."""

    name: str
    domain: str
    now: int
    then: int


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The moves that a rebalance would make, and their outcome."""

    moves: tuple[Move, ...]
    nodes: tuple[Share, ...]
    bytes: int
    """The estimated number of bytes that the planned rebalance would move."""
    crowded: int
    """The number of placement groups with more members than necessary in one failure domain."""
    parity: int
    levels: tuple[tuple[int, str, int], ...]
    """The fault tolerance at each failure domain level (zone, rack, host) after a rebalance.

    See `place.domains.exposure`.
    """
    replicas: int
    """The number of metadata replicas to move."""


class RebalancePlan(Request[Plan], frozen=True, kw_only=True):
    """Plan a data rebalance, optionally as if one node had another failure domain or weight.

    Raises NotFound.
    """

    node: int | str | None = None
    domain: str | None = None
    weight: float | None = None


class PlacementGroups(msgspec.Struct, frozen=True, kw_only=True):
    """The number of placement groups, and the state of automatic splitting."""

    groups: int
    limit: int
    storage_nodes: int
    """The nodes that should hold data: not those that are joining, draining or out."""
    groups_per_node: int
    target: int
    """The number after the automatic split that is due; otherwise equal to `groups`."""
    blocked_by: str
    """The reason why that split must wait, or empty."""


class GroupsGet(Request[PlacementGroups], frozen=True, kw_only=True):
    """Return the number of placement groups."""


class GroupsSet(Request[PlacementGroups], frozen=True, kw_only=True):
    """Split the placement groups. Raises Refused for an invalid count, or while data is moving."""

    count: int


# --- profile and settings


class CurrentProfile(msgspec.Struct, frozen=True, kw_only=True):
    """The erasure profile: `DATA+PARITY`."""

    profile: str


class ProfileGet(Request[CurrentProfile], frozen=True, kw_only=True):
    """Return the current erasure profile."""


class ProfileSet(Request[CurrentProfile], frozen=True, kw_only=True):
    """Change the erasure profile for new writes.

    Raises Refused when there are fewer failure domains than it needs.
    """

    data: int
    parity: int


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """All settings that the cluster leader knows, by name."""

    settings: dict[str, int | float]
    scaled: dict[str, int] = {}
    """The limit for the whole cluster of each default rate that has grown with its size."""


class SettingsGet(Request[Settings], frozen=True, kw_only=True):
    """Return the cluster settings."""


class SettingAuto(Request[Settings], frozen=True, kw_only=True):
    """Restore the default of a rate, which grows with the cluster. Raises NotFound, Refused."""

    name: str


class SettingSet(Request[Settings], frozen=True, kw_only=True):
    """Change a cluster setting. Raises NotFound, and Refused for a value out of bounds."""

    name: str
    value: float


# --- certificates and keys


class CertificateRow(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate in a listing; `serial` is hexadecimal, and `node` is 0 for non-nodes."""

    serial: str
    role: str
    name: str
    node: int
    expires_ms: int
    revoked: bool


class Certificates(msgspec.Struct, frozen=True, kw_only=True):
    """All certificates on record."""

    certificates: tuple[CertificateRow, ...]


class CertificateList(Request[Certificates], frozen=True, kw_only=True):
    """List the certificates."""


class Revoked(msgspec.Struct, frozen=True, kw_only=True):
    """The number of certificates that the command revoked."""

    revoked: int


class Revoke(Request[Revoked], frozen=True, kw_only=True):
    """Revoke certificates by serial number, by node, or by name and role.

    Raises NotFound when there is none.
    """

    serial: str | None = None
    """The hexadecimal serial number of the certificate to revoke; it need not be on record."""
    node: int | str | None = None
    name: str = ""
    role: str = ""


class Readmitted(msgspec.Struct, frozen=True, kw_only=True):
    """The serial number of a member certificate that the cluster accepts again.

    It is in hexadecimal.
    """

    serial: str


class Readmit(Request[Readmitted], frozen=True, kw_only=True):
    """A request to accept a member certificate that is missing from the cluster's issued list.

    It restores the record of a certificate that an older release discarded.

    Raises NotFound unless its holder has tried to reconnect since this leader was elected.
    """

    name: str
    role: str


class Version(msgspec.Struct, frozen=True, kw_only=True):
    """The version number of the cluster CA or the volume encryption key after a rotation."""

    version: int


class CaRotate(Request[Version], frozen=True, kw_only=True):
    """Start a CA rotation by adding a second trusted CA.

    This step and the next two raise Refused until every node has renewed its certificate after the
    previous step. Nodes do so automatically within seconds.
    """


class CaSwitch(Request[Version], frozen=True, kw_only=True):
    """Start issuing certificates from the new CA. Raises Refused as `CaRotate` does."""


class CaRetire(Request[Version], frozen=True, kw_only=True):
    """Stop trusting the old CA. Raises Refused as `CaRotate` does."""


class KeyRotate(Request[Version], frozen=True, kw_only=True):
    """Create a new volume encryption key, which encrypts all data written from now on."""


# --- jobs


class Job(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A background job with its parameters and progress."""

    id: int
    kind: str
    spec: dict[str, Any] | None = None
    """The background job's type-specific parameters; omitted if the caller may not see them."""
    state: str
    done: int
    total: int
    """The background job's total amount of work, or 0 if it is not known yet."""
    unit: str
    """The unit in which the background job's completed and total work are counted."""
    speed: float
    """The background job's speed in units per second."""
    eta_s: int | None
    rate: int
    """The rate limit in bytes per second; 0 means unlimited."""
    findings: int
    message: str
    """A human-readable description of the background job's current activity."""
    last_error: str
    started_by: str
    started_ms: int
    updated_ms: int
    result: dict[str, Any]


class JobId(msgspec.Struct, frozen=True, kw_only=True):
    """The number of a background job."""

    id: int


class JobStart(Request[JobId], frozen=True, kw_only=True):
    """Start a background job.

    Raises Refused if an identical job is active, or an error specific to its kind.
    """

    kind: str
    spec: dict[str, Any] = {}
    rate: int | None = None
    """The rate limit in bytes per second; 0 is unlimited, None the default for the kind."""


class Jobs(msgspec.Struct, frozen=True, kw_only=True):
    """All background jobs on record, oldest first."""

    jobs: tuple[Job, ...]


class JobList(Request[Jobs], frozen=True, kw_only=True):
    """List the background jobs."""


class JobReply(msgspec.Struct, frozen=True, kw_only=True):
    """The current state of a background job."""

    job: Job


class JobGet(Request[JobReply], frozen=True, kw_only=True):
    """Return the state of one background job. Raises NotFound."""

    id: int


class JobControl(Request[JobReply], frozen=True, kw_only=True):
    """Pause, resume or cancel a background job, or set its rate.

    Raises NotFound, and Refused for a job that has ended.
    """

    id: int
    action: str
    """The action to take on the background job: `pause`, `resume`, `cancel` or `rate`."""
    rate: int | None = None
    """The new limit for the `rate` action, in bytes per second; 0 means unlimited."""


# --- shards


class ShardRow(msgspec.Struct, frozen=True, kw_only=True):
    """A metadata shard; `inodes` is None and `leader` is empty if it does not respond."""

    shard: int
    inodes: int | None
    leader: str
    replicas: tuple[str, ...]


class ShardRows(msgspec.Struct, frozen=True, kw_only=True):
    """The metadata shards, in order."""

    shards: tuple[ShardRow, ...]


class ShardList(Request[ShardRows], frozen=True, kw_only=True):
    """List the metadata shards."""


class ShardCountSet(Request[JobId], frozen=True, kw_only=True):
    """Start the job that raises the number of metadata shards. Raises Refused."""

    count: int


# --- quotas


class QuotaJob(msgspec.Struct, frozen=True, kw_only=True):
    """The background job that applies a quota change, or 0 if there is nothing to wait for."""

    job: int


class QuotaSet(Request[QuotaJob], frozen=True, kw_only=True):
    """Set the quota of a directory tree, a user or a group.

    Omitted limits are unchanged, and `quota.UNLIMITED` removes a limit. Raises Refused for a tree
    nested in another quota tree, and while the quota is being removed.
    """

    kind: int
    """The quota type: TREE, USER or GROUP from `cfs.core.api.quota`."""
    id: int
    """The quota's subject: a directory's inode number, a uid or a gid."""
    name: str = ""
    """The quota's display name; only the call that creates the quota sets it."""
    bytes: int | None = None
    bytes_soft: int | None = None
    inodes: int | None = None
    inodes_soft: int | None = None
    grace_s: int | None = None


class QuotaRemove(Request[QuotaJob], frozen=True, kw_only=True):
    """Remove a quota. Raises NotFound."""

    kind: int
    id: int


class QuotaRow(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The usage of a directory tree, user or group, with its limits if it has a quota."""

    kind: str
    id: int
    bytes: int
    inodes: int
    promised: int
    """The bytes of quota that clients have reserved for future writes.

    They count as used, and stay writable even if the limit drops.
    """
    name: str | None = None
    gone: bool | None = None
    """Whether the directory to which this quota applies has been removed."""
    state: str | None = None
    bytes_hard: int | None = None
    bytes_soft: int | None = None
    inodes_hard: int | None = None
    inodes_soft: int | None = None
    grace_s: int | None = None
    bytes_over_ms: int | None = None
    """The time at which usage exceeded the soft limit, or 0 if it is within the limit."""
    inodes_over_ms: int | None = None


class Quotas(msgspec.Struct, frozen=True, kw_only=True):
    """A listing of quota limits and usage, sorted by quota type and id."""

    quotas: tuple[QuotaRow, ...]


class QuotaList(Request[Quotas], frozen=True, kw_only=True):
    """List the quotas; with `everybody`, also the usage of every user and group."""

    everybody: bool = False


class Miscount(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A mismatch between a metadata shard's quota counters and a recount, as (bytes, inodes)."""

    shard: int
    kind: str | None = None
    id: int | None = None
    counted: tuple[int, int] | None = None
    found: tuple[int, int] | None = None
    busy: bool = False
    """Whether the quota recount has no result because the metadata shard kept changing."""


class QuotaCounts(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a quota check: all mismatches and the number of inodes counted."""

    wrong: tuple[Miscount, ...]
    inodes: int


class QuotaCheck(Request[QuotaCounts], frozen=True, kw_only=True):
    """Recount quota usage and compare it with the stored counters."""


# --- snapshots and trash


class SnapshotCreated(msgspec.Struct, frozen=True, kw_only=True):
    """The reply to a snapshot creation request: the new snapshot's number and time."""

    epoch: int
    created_ms: int
    local: bool = False


class SnapshotCreate(Request[SnapshotCreated], frozen=True, kw_only=True):
    """Take a snapshot. Raises Refused when the name is taken, or there are too many."""

    name: str
    scope: int = ROOT_INO
    """The inode number of the directory to snapshot."""
    path: str = "/"
    local: bool = False
    """Whether the snapshot stays at this site instead of being replicated.

    At a secondary every new snapshot is local.
    """


class SnapshotDelete(Request[Done], frozen=True, kw_only=True):
    """Delete a snapshot. Raises NotFound, and Refused while it is being taken or read."""

    name: str


class ScheduleReply(msgspec.Struct, frozen=True, kw_only=True):
    """The number of scheduled snapshots to keep per period, such as hourly or daily."""

    keep: dict[str, int]
    local: bool = False
    local_remains: bool = False
    """Whether the directory also has a site-local snapshot schedule, which was not changed.

    Reported when a replicated schedule is set or removed.
    """


class SnapshotSchedule(Request[ScheduleReply], frozen=True, kw_only=True):
    """Set a directory's snapshot schedule. Raises Refused if there are too many schedules."""

    scope: int = ROOT_INO
    path: str = "/"
    keep: dict[str, int]
    """Snapshots to keep per period (`hourly`, `daily`, ...); empty removes the schedule."""
    local: bool = False
    """Whether the scheduled snapshots stay at this site; see `SnapshotCreate.local`."""


class Schedule(msgspec.Struct, frozen=True, kw_only=True):
    """The snapshot schedule of a directory."""

    scope: int
    path: str
    keep: dict[str, int]
    local: bool = False


class Schedules(msgspec.Struct, frozen=True, kw_only=True):
    """All snapshot schedules."""

    schedules: tuple[Schedule, ...]


class ScheduleList(Request[Schedules], frozen=True, kw_only=True):
    """List the snapshot schedules."""


class TrashRetention(msgspec.Struct, frozen=True, kw_only=True):
    """The trash retention time in seconds; 0 means that the trash is disabled."""

    keep_s: int


class TrashKeep(Request[TrashRetention], frozen=True, kw_only=True):
    """Set the trash retention time, or only return it if `keep_s` is None."""

    keep_s: int | None = None


# --- S3


class S3Secret(msgspec.Struct, frozen=True, kw_only=True):
    """An S3 access key id and its secret."""

    access: str
    secret: str


class S3KeyCreate(Request[S3Secret], frozen=True, kw_only=True):
    """Create an S3 access key with the fields of `s3.Key`. Raises Refused if there are too many."""

    user: str
    uid: int
    gid: int
    groups: tuple[int, ...] = ()
    grants: dict[str, str] = {}


class S3KeyRemove(Request[Done], frozen=True, kw_only=True):
    """Remove an S3 access key. Raises NotFound."""

    access: str


class S3KeyRow(msgspec.Struct, frozen=True, kw_only=True):
    """An S3 access key in a listing: the fields of `s3.Key`, with an empty secret."""

    access: str
    secret: str
    user: str
    uid: int
    gid: int
    groups: tuple[int, ...]
    grants: dict[str, str]
    created_ms: int


class S3Keys(msgspec.Struct, frozen=True, kw_only=True):
    """All S3 access keys."""

    keys: tuple[S3KeyRow, ...]


class S3KeyList(Request[S3Keys], frozen=True, kw_only=True):
    """List the S3 access keys."""


class S3BucketSet(Request[Done], frozen=True, kw_only=True):
    """Change a bucket's settings; omitted values are unchanged.

    Raises Refused if too many buckets have settings.
    """

    name: str
    path: str | None = None
    public: bool | None = None


class S3BucketRemove(Request[Done], frozen=True, kw_only=True):
    """Forget a bucket's settings; its directory stays. Raises NotFound."""

    name: str


class S3BucketRow(msgspec.Struct, frozen=True, kw_only=True):
    """An S3 bucket's settings in a listing, with the fields of `s3.Bucket`."""

    name: str
    path: str
    public: bool


class S3Buckets(msgspec.Struct, frozen=True, kw_only=True):
    """The S3 buckets that have settings."""

    buckets: tuple[S3BucketRow, ...]


class S3BucketList(Request[S3Buckets], frozen=True, kw_only=True):
    """List the S3 buckets that have settings."""


class S3Defaults(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster's defaults for new S3 buckets."""

    private: bool


class S3DefaultsShow(Request[S3Defaults], frozen=True, kw_only=True):
    """Show the defaults for new S3 buckets."""


class S3DefaultsSet(Request[S3Defaults], frozen=True, kw_only=True):
    """Choose whether new S3 buckets are private to their owner."""

    private: bool


# --- diagnostics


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


class FindingList(Request[Findings], frozen=True, kw_only=True):
    """List the unresolved problems that scrub and fsck have found.

    `all` adds resolved ones, and `files` adds the files at risk.
    """

    all: bool = False
    files: bool = False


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


class Top(Request[Usage], frozen=True, kw_only=True):
    """Return the cluster's request statistics for the last few seconds."""


class Holder(msgspec.Struct, frozen=True, kw_only=True):
    """A client with its leases and locks on an inode; see `insight.HolderInfo`."""

    session: int
    name: str
    holds: str
    silent_s: float


class TierReport(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the tier; `tier` and `policy` are None if there is none."""

    tier: TierSummary | None
    endpoint: str
    policy: TierPolicy | None
    pins: tuple[str, ...]
    problems: tuple[str, ...]


class TierStatus(Request[TierReport], frozen=True, kw_only=True):
    """Describe the tier."""


class TierAdd(Request[Done], frozen=True, kw_only=True):
    """Claim a prefix and make it the cluster's tier. Repeating it changes nothing."""

    target: Target
    policy: TierPolicy = TierPolicy()


class TierSet(Request[Done], frozen=True, kw_only=True):
    """Change the given fields of the tier's `TierPolicy` and `Target`."""

    after_s: int | None = None
    high_percent: int | None = None
    low_percent: int | None = None
    recall_reads: int | None = None
    endpoint: str | None = None
    region: str | None = None
    ca_certificate: str | None = None
    credentials: BucketCredentials | None = None
    take_over: bool = False
    """Whether to clear `TierConfig.restored`."""


class TierPin(Request[JobId], frozen=True, kw_only=True):
    """Keep a directory tree on the disks, and start a job that recalls it."""

    path: str


class TierUnpin(Request[Done], frozen=True, kw_only=True):
    """Remove a directory's pin."""

    path: str


class TierEvict(Request[JobId], frozen=True, kw_only=True):
    """Start a job that moves a file or tree to the bucket."""

    path: str
    rate: int | None = None


class TierRecall(Request[JobId], frozen=True, kw_only=True):
    """Start a job that brings a file or tree back to the disks."""

    path: str
    rate: int | None = None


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
    """How many more fragments may be lost; negative if the segment is unreadable now."""
    tiered: bool = False
    """Whether the data is in the tier's bucket, with stubs in place of fragments."""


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


class Explain(Request[Explained], frozen=True, kw_only=True):
    """Return diagnostic details for a path, which may be in a snapshot. Raises NotFound."""

    path: str


class Resolved(msgspec.Struct, frozen=True, kw_only=True):
    """The inode that a path resolves to."""

    ino: int
    directory: bool


class Resolve(Request[Resolved], frozen=True, kw_only=True):
    """Find an inode by its path in the file system. Raises NotFound."""

    path: str


# --- the file index, cost, forecast and webhook

_Limit = Annotated[int, msgspec.Meta(ge=0, le=reports.ROWS_MAX)]


class IndexRequest(Request[A], frozen=True, kw_only=True):
    """A request that reads the file index. Raises Refused; see `reports.BUILDING`."""

    READ_ONLY: ClassVar[bool] = True
    timeout_s: Annotated[int, msgspec.Meta(ge=1, le=reports.QUERY_S_MAX)] = reports.QUERY_S


class Query(IndexRequest[reports.Rows], frozen=True, kw_only=True):
    """Run one SELECT statement."""

    sql: str


class Find(IndexRequest[reports.Rows], frozen=True, kw_only=True):
    """List the matching files below a directory, sorted by path. Raises NotFound."""

    path: str = "/"
    where: reports.Filter = reports.Filter()
    largest_first: bool = False
    limit: Annotated[int, msgspec.Meta(ge=0)] | None = None


class QueryPage(Request[reports.Rows], frozen=True, kw_only=True):
    """Fetch a further page of a result. Raises NotFound once it has expired."""

    READ_ONLY: ClassVar[bool] = True
    result_id: str
    page: int


class TopUsers(IndexRequest[reports.Consumers], frozen=True, kw_only=True):
    """Rank the users by their usage of a directory tree. Raises NotFound."""

    path: str = "/"
    limit: _Limit = 20
    where: reports.Filter = reports.Filter()


class TopDirs(IndexRequest[reports.Consumers], frozen=True, kw_only=True):
    """Rank the directory trees `depth` levels below a path. Raises NotFound."""

    path: str = "/"
    depth: Annotated[int, msgspec.Meta(ge=1, le=2048)] = 1
    limit: _Limit = 20
    where: reports.Filter = reports.Filter()


class IndexStatus(Request[reports.IndexState], frozen=True, kw_only=True):
    """Describe the file index without starting it."""


class IndexSet(Request[reports.IndexState], frozen=True, kw_only=True):
    """Choose when the file index runs."""

    mode: reports.IndexMode


class Cost(IndexRequest[reports.CostReport], frozen=True, kw_only=True):
    """Report the cost at the given prices, or else the stored ones. Raises NotFound."""

    path: str = "/"
    limit: _Limit = 20
    prices: reports.PriceFile | None = None


class PricesSet(Request[Done], frozen=True, kw_only=True):
    """Replace the stored prices and budgets; None removes them."""

    prices: reports.PriceFile | None


class PricesShow(Request[reports.Prices], frozen=True, kw_only=True):
    """Return the stored prices and budgets. Raises NotFound."""


class Forecast(Request[reports.ForecastReport], frozen=True, kw_only=True):
    """Estimate when the disks will be full, from the history of the last `window_s` seconds."""

    READ_ONLY: ClassVar[bool] = True
    window_s: Annotated[int, msgspec.Meta(ge=0, le=reports.WINDOW_S_MAX)] = reports.WINDOW_S_MAX


class WebhookSet(Request[reports.WebhookState], frozen=True, kw_only=True):
    """Send the alerts of at least this severity to a URL; None removes the webhook."""

    webhook_url: str | None
    severity: reports.Severity = "warning"


class WebhookShow(Request[reports.WebhookState], frozen=True, kw_only=True):
    """Describe the webhook."""


class WebhookTest(Request[reports.WebhookState], frozen=True, kw_only=True):
    """Send a test alert. Raises NotFound, or Refused if the webhook does not accept it."""


# --- SMB


class SmbChange(msgspec.Struct, frozen=True, kw_only=True):
    """Whether a command changed the table of SMB shares and users."""

    changed: bool


class SmbShareAdd(Request[SmbChange], frozen=True, kw_only=True):
    """Add a share, or replace the one of that name; see `cfs.core.api.smb.Share`."""

    name: str
    path: str
    smb_only: bool = False
    read_only: bool = False


class SmbShareRemove(Request[Done], frozen=True, kw_only=True):
    """Remove a share. Raises NotFound."""

    name: str


class SmbShareRow(msgspec.Struct, frozen=True, kw_only=True):
    """An SMB share."""

    name: str
    path: str
    smb_only: bool
    read_only: bool


class SmbShares(msgspec.Struct, frozen=True, kw_only=True):
    """The SMB shares, sorted by name."""

    shares: tuple[SmbShareRow, ...]


class SmbShareList(Request[SmbShares], frozen=True, kw_only=True):
    """List the SMB shares."""


class SmbUserAdd(Request[SmbChange], frozen=True, kw_only=True):
    """Add an SMB user, or replace the one of that name. Raises Refused if the uid is taken."""

    name: str
    uid: int
    gid: int
    secret: bytes
    """The NT hash of the password."""
    groups: tuple[int, ...] = ()


class SmbUserRemove(Request[Done], frozen=True, kw_only=True):
    """Remove an SMB user. Raises NotFound."""

    name: str


class SmbUserRow(msgspec.Struct, frozen=True, kw_only=True):
    """An SMB user, without the password hash."""

    name: str
    uid: int
    gid: int
    groups: tuple[int, ...]


class SmbUsers(msgspec.Struct, frozen=True, kw_only=True):
    """The SMB users, sorted by name."""

    users: tuple[SmbUserRow, ...]


class SmbUserList(Request[SmbUsers], frozen=True, kw_only=True):
    """List the SMB users."""


# --- upgrades


class UpgradeProgress(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of an upgrade between cluster feature levels (`cfs.core.levels`)."""

    level: int
    newest: int
    """The highest feature level that the cluster leader's software supports."""
    older: tuple[str, ...]
    """Nodes whose software does not support the newest cluster feature level."""
    away: tuple[str, ...]
    """Nodes that are offline, so that their software version is unknown."""
    mounts: tuple[str, ...]
    """Some of the connected mounts whose software is too old for the cluster upgrade.

    They do not support the newest feature level.
    """
    behind: tuple[str, ...]
    """Nodes that have not adopted the cluster's feature level yet."""


class UpgradeStatus(Request[UpgradeProgress], frozen=True, kw_only=True):
    """Return the progress of an upgrade."""


class UpgradeWaves(msgspec.Struct, frozen=True, kw_only=True):
    """The machines of each wave of a canary upgrade; the first wave is the canary."""

    waves: tuple[tuple[str, ...], ...]


class UpgradePlan(Request[UpgradeWaves], frozen=True, kw_only=True):
    """Plan a canary upgrade without starting it. Raises Refused if it could not start."""

    spec: dict[str, Any]
    """The parameters of the `upgrade` job."""


class UpgradeAbort(Request[JobId], frozen=True, kw_only=True):
    """Roll back the canary upgrade in progress. Raises Refused if it has passed all checks."""


class UpgradeFinish(Request[UpgradeProgress], frozen=True, kw_only=True):
    """Raise the cluster's feature level, after which older software is refused.

    Raises Refused while a node is offline or runs older software. Mounts and gateways with older
    software also block the upgrade, unless `shut_out` is set.
    """

    shut_out: bool = False
    level: int = 0
    """The level to reach, with which a new secondary matches its primary; 0 is the newest."""


# --- site replication


class SiteStatusReply(msgspec.Struct, frozen=True, kw_only=True):
    """This site's role and the state of replication with its peer.

    `role` is `writes` (primary), `follows` (secondary) or `aside` (diverged). `peer` is empty if
    there is no other site. The newest recovery point that is complete at the secondary was taken at
    `moment_ms` and arrived at `arrived_ms`. `behind_ms` is None before the first one.
    """

    name: str
    role: str
    peer: str
    term: int = 0
    moment_ms: int = 0
    arrived_ms: int = 0
    behind_ms: int | None = None
    summary: str = msgspec.field(name="said")
    """A human-readable summary of the replication state; may be empty."""
    paused: bool = False
    """Whether site replication has been paused at either site."""
    rate: int = 0
    """The effective replication rate limit in bytes per second; 0 means unlimited."""
    full: bool = False
    """The secondary has no space for the next replication recovery point."""


class SiteStatus(Request[SiteStatusReply], frozen=True, kw_only=True):
    """Return this site's role and the replication lag."""


class SiteReplication(Request[SiteStatusReply], frozen=True, kw_only=True):
    """Pause, resume or throttle replication; None leaves a control as it is. Raises Refused."""

    paused: bool | None = None
    rate: int | None = None
    """The replication rate limit in bytes per second; 0 means unlimited."""


class SiteInvite(Request[Token], frozen=True, kw_only=True):
    """Create an invitation for a secondary site. Raises Refused."""

    site: str
    valid_s: int | None = None
    """Seconds for which the token that enrols a secondary site is valid; None means one hour."""


class FailoverResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a failover: the new primary, its peer, and the span of lost writes."""

    name: str
    lost_ms: int
    peer: str


class SiteFailover(Request[FailoverResult], frozen=True, kw_only=True):
    """Promote a site to primary.

    Raises Refused if that loses writes, unless `accept_loss` is set.
    """

    site: str
    accept_loss: bool = False


class SiteFailback(Request[JobId], frozen=True, kw_only=True):
    """Start a failback job for the old primary, or resume an unfinished one."""

    rate: int | None = None
    """The failback's rate limit in bytes per second; 0 means unlimited."""
    dry_run: bool = False
    """Whether the failback only reports its plan, as the job's result, and changes nothing."""
    no_merge: bool = False
    """Whether failback keeps all the old primary's changes for review instead of merging them."""
    independent: tuple[str, ...] = ()
    """Directories whose subdirectories a failback merges independently of each other."""


class SiteRemoved(msgspec.Struct, frozen=True, kw_only=True):
    """The reply to removing a replication peer: the names of this site and the removed one."""

    name: str
    peer: str


class SiteForget(Request[SiteRemoved], frozen=True, kw_only=True):
    """Remove the peer site. Raises Refused if that loses writes, unless `accept_loss` is set."""

    site: str
    accept_loss: bool = False


class ConflictDetail(msgspec.Struct, frozen=True, kw_only=True):
    """The old primary's change to a path, and the reason why it was not merged."""

    change: str
    reason: str
    application: str = ""
    """The data directory of a known application in which a failback conflict lies, if any."""


class Conflicts(msgspec.Struct, frozen=True, kw_only=True):
    """Paths whose changes failback did not merge, each with the file holding the other version."""

    conflicts: tuple[tuple[str, str], ...]
    details: tuple[ConflictDetail, ...] = ()
    """The details of each failback conflict; leaders of older releases send none."""
    cursor: str = ""
    """The cursor for the next page of failback conflicts; empty after the last page."""


class SiteConflicts(Request[Conflicts], frozen=True, kw_only=True):
    """List one page of the old primary's changes that failback did not merge."""

    cursor: str = ""


class SiteResolve(Request[JobId], frozen=True, kw_only=True):
    """Start a job that applies or discards unmerged failback changes at or below some paths."""

    paths: tuple[str, ...]
    apply: bool
    whole: bool = False
    """Whether resolving a failback conflict restores the old primary's whole subtree.

    Each path becomes exactly what the old primary had, including files that it did not change.
    """


# --- garbage collection


class RoundRow(msgspec.Struct, frozen=True, kw_only=True):
    """A garbage collection round: its segment count and the nodes yet to delete them."""

    round: int
    phase: str
    segments: int
    pending: tuple[int, ...]


class Rounds(msgspec.Struct, frozen=True, kw_only=True):
    """The open garbage collection rounds, oldest first."""

    rounds: tuple[RoundRow, ...]


class RoundList(Request[Rounds], frozen=True, kw_only=True):
    """List the open garbage collection rounds."""


class Collect(Request[Done], frozen=True, kw_only=True):
    """Start a garbage collection pass now."""


class Command(msgspec.Struct, frozen=True, kw_only=True):
    """An administrative command's name, request type and reply type."""

    name: str
    request: type[Request[Any]]
    answer: type[msgspec.Struct]


def _row(name: str, request: type[Request[A]], answer: type[A]) -> Command:
    return Command(name=name, request=request, answer=answer)


COMMANDS: tuple[Command, ...] = (
    _row("token_create", TokenCreate, Token),
    _row("token_revoke", TokenRevoke, Done),
    _row("token_list", TokenList, Tokens),
    _row("api_token_create", ApiTokenCreate, ApiSecret),
    _row("api_token_revoke", ApiTokenRevoke, ApiToken),
    _row("api_token_list", ApiTokenList, ApiTokens),
    _row("api_token_check", ApiTokenCheck, ApiToken),
    _row("sign_in", SignIn, ApiSecret),
    _row("audit_list", AuditList, AuditPage),
    _row("audit_note", AuditNote, Done),
    _row("nfs_export_add", NfsExportAdd, NfsExports),
    _row("nfs_export_remove", NfsExportRemove, NfsExports),
    _row("nfs_export_list", NfsExportList, NfsExports),
    _row("gateway_address_add", GatewayAddressAdd, Done),
    _row("gateway_address_remove", GatewayAddressRemove, Done),
    _row("gateway_domains_get", GatewayDomainsGet, GatewayDomains),
    _row("gateway_domains_set", GatewayDomainsSet, GatewayDomains),
    _row("gateway_forget", GatewayForget, Done),
    _row("node_list", NodeList, Nodes),
    _row("node_state", NodeSetState, NodeStateReply),
    _row("node_set", NodeSet, NodeId),
    _row("drain_check", DrainCheck, Done),
    _row("drain_undo", DrainUndo, NodeName),
    _row("node_processes", NodeProcesses, ProcessAddresses),
    _row("node_out", NodeOut, NodeName),
    _row("node_remove", NodeRemove, NodeName),
    _row("rebalance_plan", RebalancePlan, Plan),
    _row("groups_get", GroupsGet, PlacementGroups),
    _row("groups_set", GroupsSet, PlacementGroups),
    _row("shard_list", ShardList, ShardRows),
    _row("shard_count_set", ShardCountSet, JobId),
    _row("profile_get", ProfileGet, CurrentProfile),
    _row("profile_set", ProfileSet, CurrentProfile),
    _row("settings", SettingsGet, Settings),
    _row("set", SettingSet, Settings),
    _row("set_auto", SettingAuto, Settings),
    _row("certificate_list", CertificateList, Certificates),
    _row("revoke", Revoke, Revoked),
    _row("readmit", Readmit, Readmitted),
    _row("ca_rotate", CaRotate, Version),
    _row("ca_switch", CaSwitch, Version),
    _row("ca_retire", CaRetire, Version),
    _row("key_rotate", KeyRotate, Version),
    _row("job_start", JobStart, JobId),
    _row("job_list", JobList, Jobs),
    _row("job_get", JobGet, JobReply),
    _row("job_control", JobControl, JobReply),
    _row("quota_set", QuotaSet, QuotaJob),
    _row("quota_remove", QuotaRemove, QuotaJob),
    _row("quota_list", QuotaList, Quotas),
    _row("quota_check", QuotaCheck, QuotaCounts),
    _row("backup_status", BackupStatus, BackupDestinations),
    _row("backup_schedule", BackupSchedule, Done),
    _row("backup_forget", BackupForget, Done),
    _row("snapshot_create", SnapshotCreate, SnapshotCreated),
    _row("snapshot_delete", SnapshotDelete, Done),
    _row("snapshot_schedule", SnapshotSchedule, ScheduleReply),
    _row("schedule_list", ScheduleList, Schedules),
    _row("trash_keep", TrashKeep, TrashRetention),
    _row("smb_share_add", SmbShareAdd, SmbChange),
    _row("smb_share_remove", SmbShareRemove, Done),
    _row("smb_share_list", SmbShareList, SmbShares),
    _row("smb_user_add", SmbUserAdd, SmbChange),
    _row("smb_user_remove", SmbUserRemove, Done),
    _row("smb_user_list", SmbUserList, SmbUsers),
    _row("s3_key_create", S3KeyCreate, S3Secret),
    _row("s3_key_remove", S3KeyRemove, Done),
    _row("s3_key_list", S3KeyList, S3Keys),
    _row("s3_bucket_set", S3BucketSet, Done),
    _row("s3_bucket_remove", S3BucketRemove, Done),
    _row("s3_bucket_list", S3BucketList, S3Buckets),
    _row("s3_defaults_show", S3DefaultsShow, S3Defaults),
    _row("s3_defaults_set", S3DefaultsSet, S3Defaults),
    _row("findings", FindingList, Findings),
    _row("events", EventList, Events),
    _row("top", Top, Usage),
    _row("query", Query, reports.Rows),
    _row("find", Find, reports.Rows),
    _row("query_page", QueryPage, reports.Rows),
    _row("top_users", TopUsers, reports.Consumers),
    _row("top_dirs", TopDirs, reports.Consumers),
    _row("index_status", IndexStatus, reports.IndexState),
    _row("index_set", IndexSet, reports.IndexState),
    _row("cost", Cost, reports.CostReport),
    _row("prices_set", PricesSet, Done),
    _row("prices_show", PricesShow, reports.Prices),
    _row("forecast", Forecast, reports.ForecastReport),
    _row("webhook_set", WebhookSet, reports.WebhookState),
    _row("webhook_show", WebhookShow, reports.WebhookState),
    _row("webhook_test", WebhookTest, reports.WebhookState),
    _row("explain", Explain, Explained),
    _row("resolve", Resolve, Resolved),
    _row("upgrade_status", UpgradeStatus, UpgradeProgress),
    _row("upgrade_plan", UpgradePlan, UpgradeWaves),
    _row("upgrade_abort", UpgradeAbort, JobId),
    _row("upgrade_finish", UpgradeFinish, UpgradeProgress),
    _row("tier_add", TierAdd, Done),
    _row("tier_set", TierSet, Done),
    _row("tier_status", TierStatus, TierReport),
    _row("tier_pin", TierPin, JobId),
    _row("tier_unpin", TierUnpin, Done),
    _row("tier_evict", TierEvict, JobId),
    _row("tier_recall", TierRecall, JobId),
    _row("site_status", SiteStatus, SiteStatusReply),
    _row("site_replication", SiteReplication, SiteStatusReply),
    _row("site_invite", SiteInvite, Token),
    _row("site_failover", SiteFailover, FailoverResult),
    _row("site_failback", SiteFailback, JobId),
    _row("site_forget", SiteForget, SiteRemoved),
    _row("site_conflicts", SiteConflicts, Conflicts),
    _row("site_resolve", SiteResolve, JobId),
    _row("round_list", RoundList, Rounds),
    _row("collect", Collect, Done),
)

BY_NAME: dict[str, Command] = {c.name: c for c in COMMANDS}
BY_REQUEST: dict[type[Request[Any]], Command] = {c.request: c for c in COMMANDS}
assert len(BY_NAME) == len(BY_REQUEST) == len(COMMANDS)


def plain(message: msgspec.Struct) -> dict[str, Any]:
    """Convert a request, a reply or a nested struct to the map that is sent on the wire."""
    value: dict[str, Any] = msgspec.to_builtins(message, builtin_types=(bytes,))
    return value


def pack(request: Request[Any], actor: Actor | None = None) -> Admin:
    """Wrap an administrative request in the generic RPC message that carries it.

    The RPC method is `root.admin`.
    """
    return Admin(command=BY_REQUEST[type(request)].name, arguments=plain(request), actor=actor)


def unpack(request: Request[A], reply: AdminReply) -> A:
    """Decode the reply to a request. Raises Malformed."""
    command = BY_REQUEST[type(request)]
    try:
        return msgspec.convert(reply.value, cast("type[A]", command.answer))
    except msgspec.ValidationError as error:
        raise Malformed(f"cannot decode the reply to {command.name}: {error}") from error
