"""An operator's commands to the root leader (`root.admin`): `COMMANDS` has a row for each.

To add one: its request, answer and row here; its function in a `table`, as that of
`cfs.fs.root.commands.admin`, whose `OF_BOTH_SITES` lists what a following site refuses; its command
line as those of `cfs.cli.commands.admin`, by `ask_admin`; then `make man`. A function that changes the
cluster proposes a command of `cfs.core.root.commands`; a new one joins `AnyCommand` there and
`_APPLY` in `cfs.core.root.machine`, with a new `LEVEL` and its line in `cfs.core.levels.TABLE`.
`cfs.fs.root.office` joins all tables.

A request and its answer travel as maps, by the names of their fields (`root.Admin`,
`root.AdminReply`). A field that comes later has a default. Fields of an answer that its reader does
not know are passed over. An argument that a leader does not know is refused, so those that have
their default are left out; so is what is None in an answer with `omit_defaults`.

`node` is a name or an id, times are wall clock milliseconds. Every command raises Malformed for an
argument that is missing, unknown or impossible, and the errors of any call to a leader.
"""

from __future__ import annotations

from typing import Any, Generic, TypeVar, cast

import msgspec

from cfs.core.api.root import Admin, AdminReply
from cfs.core.errors import Malformed
from cfs.core.ids import ROOT_INO

A = TypeVar("A", bound=msgspec.Struct)


class Request(msgspec.Struct, Generic[A], frozen=True, kw_only=True, omit_defaults=True):
    """The arguments of a command that is answered by an `A`."""


class Done(msgspec.Struct, frozen=True, kw_only=True):
    """It is done, and there is no more to say."""


# --- tokens


class Token(msgspec.Struct, frozen=True, kw_only=True):
    """A token; `token_id` names it in lists, in hexadecimal."""

    token: str
    token_id: str
    expires_ms: int


class TokenCreate(Request[Token], frozen=True, kw_only=True):
    """Make a token to join with. Raises Refused for a second site while the level is too low."""

    role: str
    valid_s: int | None = None
    """None: an hour."""


class TokenRevoke(Request[Done], frozen=True, kw_only=True):
    """Have a token let nobody in any more. Raises NotFound."""

    token_id: str


class TokenRow(msgspec.Struct, frozen=True, kw_only=True):
    """A token without its secret."""

    token_id: str
    role: str
    expires_ms: int
    used: bool
    revoked: bool


class Tokens(msgspec.Struct, frozen=True, kw_only=True):
    """Those that are remembered."""

    tokens: tuple[TokenRow, ...]


class TokenList(Request[Tokens], frozen=True, kw_only=True):
    """List the tokens."""


# --- nodes


class NodeRow(msgspec.Struct, frozen=True, kw_only=True):
    """A node; `serial` is its certificate's, in hexadecimal."""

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
    """Metadata and storage nodes."""

    nodes: tuple[NodeRow, ...]


class NodeList(Request[Nodes], frozen=True, kw_only=True):
    """List the nodes."""


class StateOfNode(msgspec.Struct, frozen=True, kw_only=True):
    """What a node was set to; `node` is its id."""

    node: int
    state: str


class NodeSetState(Request[StateOfNode], frozen=True, kw_only=True):
    """Set a node `in`, `draining` or `out`. Raises NotFound."""

    node: int | str
    state: str


class NodeId(msgspec.Struct, frozen=True, kw_only=True):
    """The node that was changed."""

    node: int


class NodeSet(Request[NodeId], frozen=True, kw_only=True):
    """Change a node's address, failure domain or weight; what is left out stays.

    Raises NotFound, and Refused when fewer domains would be left than placement groups need.
    """

    node: int | str
    host: str | None = None
    port: int | None = None
    domain: str | None = None
    weight: float | None = None


class NodeName(msgspec.Struct, frozen=True, kw_only=True):
    """The node that was changed, by its name."""

    node: str


class DrainCheck(Request[Done], frozen=True, kw_only=True):
    """Raise Refused when a drain of this node would leave too few, NotFound."""

    node: int | str


class DrainUndo(Request[NodeName], frozen=True, kw_only=True):
    """Use a node again; its drain job is cancelled. Raises Refused unless it is being drained."""

    node: int | str


class NodeRemove(Request[NodeName], frozen=True, kw_only=True):
    """Forget a node. Raises Refused while it is in or still holds something, NotFound."""

    node: int | str


class Move(msgspec.Struct, frozen=True, kw_only=True):
    """A placement group's member that moves, between nodes by name."""

    group: int
    source: str = msgspec.field(name="from")
    target: str = msgspec.field(name="to")


class Share(msgspec.Struct, frozen=True, kw_only=True):
    """How many placement groups a node has, and will have."""

    name: str
    domain: str
    now: int
    then: int


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """What a rebalance would do."""

    moves: tuple[Move, ...]
    nodes: tuple[Share, ...]
    bytes: int
    """An estimate of what moves."""
    crowded: int
    """Groups with more members in a unit, as a rack, than there must be."""
    parity: int
    levels: tuple[tuple[int, str, int], ...]
    """Afterwards, as `cfs.core.place.domains.exposure` tells them."""
    replicas: int
    """Metadata replicas that move."""


class RebalancePlan(Request[Plan], frozen=True, kw_only=True):
    """Plan a rebalance; with a `node`, as if that had this domain and weight. Raises NotFound."""

    node: int | str | None = None
    domain: str | None = None
    weight: float | None = None


# --- profile and settings


class ProfileInForce(msgspec.Struct, frozen=True, kw_only=True):
    """The erasure profile: `DATA+PARITY`."""

    profile: str


class ProfileGet(Request[ProfileInForce], frozen=True, kw_only=True):
    """Tell the profile."""


class ProfileSet(Request[ProfileInForce], frozen=True, kw_only=True):
    """Change the profile for what is written from now on.

    Raises Refused when there are fewer failure domains than it needs.
    """

    data: int
    parity: int


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """Every setting that the leader knows, by name."""

    settings: dict[str, int | float]


class SettingsGet(Request[Settings], frozen=True, kw_only=True):
    """Tell the settings."""


class SettingSet(Request[Settings], frozen=True, kw_only=True):
    """Change a setting. Raises NotFound, and Refused for a value out of bounds."""

    name: str
    value: float


# --- certificates and keys


class CertificateRow(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate; `serial` in hexadecimal, `node` 0 for who is none."""

    serial: str
    role: str
    name: str
    node: int
    expires_ms: int
    revoked: bool


class Certificates(msgspec.Struct, frozen=True, kw_only=True):
    """Those that are remembered."""

    certificates: tuple[CertificateRow, ...]


class CertificateList(Request[Certificates], frozen=True, kw_only=True):
    """List the certificates."""


class Revoked(msgspec.Struct, frozen=True, kw_only=True):
    """How many certificates were in force until now."""

    revoked: int


class Revoke(Request[Revoked], frozen=True, kw_only=True):
    """Refuse one certificate, or all of a node, or all of who has this name and role.

    Raises NotFound when there is none.
    """

    serial: str | None = None
    """In hexadecimal; it may be on no record."""
    node: int | str | None = None
    name: str = ""
    role: str = ""


class Readmitted(msgspec.Struct, frozen=True, kw_only=True):
    """The certificate that counts again, in hexadecimal."""

    serial: str


class Readmit(Request[Readmitted], frozen=True, kw_only=True):
    """Put a certificate on record again that an older version has forgotten.

    Raises NotFound unless its holder has asked to come back since this leader took over.
    """

    name: str
    role: str


class Version(msgspec.Struct, frozen=True, kw_only=True):
    """The version of the authority, or of the volume key, from now on."""

    version: int


class AuthorityRotate(Request[Version], frozen=True, kw_only=True):
    """Have a second certificate authority trusted.

    This and the next two steps raise Refused until every node has renewed its certificate after
    the step before, which nodes do by themselves within seconds.
    """


class AuthoritySwitch(Request[Version], frozen=True, kw_only=True):
    """Have the second authority issue. Raises Refused as `AuthorityRotate`."""


class AuthorityRetire(Request[Version], frozen=True, kw_only=True):
    """Forget the first authority. Raises Refused as `AuthorityRotate`."""


class KeyRotate(Request[Version], frozen=True, kw_only=True):
    """Make a new volume key: what is written from now on is sealed with it."""


# --- jobs


class Job(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A long operation, what it is to do, and how far it is."""

    id: int
    kind: str
    spec: dict[str, Any] | None = None
    """In the kind's own words; None, and left out: not for who asked."""
    state: str
    done: int
    total: int
    """0: not known yet."""
    unit: str
    """What `done` and `total` count."""
    speed: float
    """Units a second."""
    eta_s: int | None
    rate: int
    """Most bytes a second; 0: no bound."""
    findings: int
    message: str
    """What it is doing, for people."""
    last_error: str
    started_by: str
    started_ms: int
    updated_ms: int
    result: dict[str, Any]


class JobId(msgspec.Struct, frozen=True, kw_only=True):
    """The number of a job."""

    id: int


class JobStart(Request[JobId], frozen=True, kw_only=True):
    """Start a job. Raises Refused while the same is being done, and what its kind says."""

    kind: str
    spec: dict[str, Any] = {}
    rate: int | None = None
    """Bytes a second, 0 without bound; None: the kind's own."""


class Jobs(msgspec.Struct, frozen=True, kw_only=True):
    """Those that are remembered, oldest first."""

    jobs: tuple[Job, ...]


class JobList(Request[Jobs], frozen=True, kw_only=True):
    """List the jobs."""


class JobNow(msgspec.Struct, frozen=True, kw_only=True):
    """A job as it is now."""

    job: Job


class JobGet(Request[JobNow], frozen=True, kw_only=True):
    """Tell of one job. Raises NotFound."""

    id: int


class JobControl(Request[JobNow], frozen=True, kw_only=True):
    """Pause, resume or cancel a job, or set its rate.

    Raises NotFound, and Refused for one that is over.
    """

    id: int
    action: str
    """`pause`, `resume`, `cancel` or `rate`."""
    rate: int | None = None
    """With the action `rate` only: bytes a second, 0 without bound."""


# --- quotas


class QuotaJob(msgspec.Struct, frozen=True, kw_only=True):
    """The job that brings a limit into force; 0: nothing has to be waited for."""

    job: int


class QuotaSet(Request[QuotaJob], frozen=True, kw_only=True):
    """Limit a tree, a user or a group. What is left out stays; `quota.UNLIMITED` is no limit.

    Raises Refused for a tree in another that has a quota, and while the quota is being removed.
    """

    kind: int
    """Of `cfs.core.api.quota`: TREE, USER or GROUP."""
    id: int
    """The inode of the tree's top, or the number of the user or group."""
    name: str = ""
    """For people; of the first call for a quota."""
    bytes: int | None = None
    bytes_soft: int | None = None
    inodes: int | None = None
    inodes_soft: int | None = None
    grace_s: int | None = None


class QuotaRemove(Request[QuotaJob], frozen=True, kw_only=True):
    """Take a limit away. Raises NotFound."""

    kind: int
    id: int


class QuotaRow(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a tree, a user or a group uses; of one that is limited also the rest."""

    kind: str
    id: int
    bytes: int
    inodes: int
    promised: int
    """Bytes that clients may still write, however low the limit is by now: used, for others."""
    name: str | None = None
    gone: bool | None = None
    """The tree's top was removed."""
    state: str | None = None
    bytes_hard: int | None = None
    bytes_soft: int | None = None
    inodes_hard: int | None = None
    inodes_soft: int | None = None
    grace_s: int | None = None
    bytes_over_ms: int | None = None
    """Since when it is over the soft limit; 0: it is not."""
    inodes_over_ms: int | None = None


class Quotas(msgspec.Struct, frozen=True, kw_only=True):
    """By kind and number."""

    quotas: tuple[QuotaRow, ...]


class QuotaList(Request[Quotas], frozen=True, kw_only=True):
    """List what is limited; with `everybody` what every user and group uses, too."""

    everybody: bool = False


class Miscount(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a shard counts wrongly: bytes and inodes, as `counted` and as `found`."""

    shard: int
    kind: str | None = None
    id: int | None = None
    counted: tuple[int, int] | None = None
    found: tuple[int, int] | None = None
    busy: bool = False
    """Clients change the shard all the time: nothing else is known of it."""


class QuotaCounts(msgspec.Struct, frozen=True, kw_only=True):
    """Every difference, and how many inodes were counted."""

    wrong: tuple[Miscount, ...]
    inodes: int


class QuotaCheck(Request[QuotaCounts], frozen=True, kw_only=True):
    """Count everything afresh and compare."""


# --- snapshots and trash


class Taken(msgspec.Struct, frozen=True, kw_only=True):
    """The snapshot that was taken."""

    epoch: int
    created_ms: int
    local: bool = False


class SnapshotCreate(Request[Taken], frozen=True, kw_only=True):
    """Take a snapshot. Raises Refused when the name is taken, or there are too many."""

    name: str
    scope: int = ROOT_INO
    """The inode of the directory that it is of."""
    path: str = "/"
    local: bool = False
    """Keep it at this site alone. At a secondary every new snapshot is local."""


class SnapshotDelete(Request[Done], frozen=True, kw_only=True):
    """Delete a snapshot. Raises NotFound, and Refused while it is being taken or read."""

    name: str


class Kept(msgspec.Struct, frozen=True, kw_only=True):
    """How many snapshots are kept of each period."""

    keep: dict[str, int]
    local: bool = False
    local_remains: bool = False
    """A replicated schedule was set or removed, and the directory has a local one as well."""


class SnapshotSchedule(Request[Kept], frozen=True, kw_only=True):
    """Have snapshots of a directory taken by themselves. Raises Refused for too many schedules."""

    scope: int = ROOT_INO
    path: str = "/"
    keep: dict[str, int]
    """How many of which: `hourly`, `daily`...; empty: no schedule any more."""
    local: bool = False
    """As in `SnapshotCreate`."""


class Schedule(msgspec.Struct, frozen=True, kw_only=True):
    """What is kept of a directory."""

    scope: int
    path: str
    keep: dict[str, int]
    local: bool = False


class Schedules(msgspec.Struct, frozen=True, kw_only=True):
    """All of them."""

    schedules: tuple[Schedule, ...]


class ScheduleList(Request[Schedules], frozen=True, kw_only=True):
    """List the schedules."""


class TrashKept(msgspec.Struct, frozen=True, kw_only=True):
    """How long the trash keeps what is removed; 0: it goes at once."""

    keep_s: int


class TrashKeep(Request[TrashKept], frozen=True, kw_only=True):
    """Say how long the trash keeps what is removed; None: only tell."""

    keep_s: int | None = None


# --- S3


class S3Secret(msgspec.Struct, frozen=True, kw_only=True):
    """Both halves of an access key."""

    access: str
    secret: str


class S3KeyCreate(Request[S3Secret], frozen=True, kw_only=True):
    """Make an access key; the fields are those of `s3.Key`. Raises Refused for too many."""

    user: str
    uid: int
    gid: int
    groups: tuple[int, ...] = ()
    grants: dict[str, str] = {}


class S3KeyRemove(Request[Done], frozen=True, kw_only=True):
    """Remove an access key. Raises NotFound."""

    access: str


class S3KeyRow(msgspec.Struct, frozen=True, kw_only=True):
    """An access key as `s3.Key`, with an empty `secret`."""

    access: str
    secret: str
    user: str
    uid: int
    gid: int
    groups: tuple[int, ...]
    grants: dict[str, str]
    created_ms: int


class S3Keys(msgspec.Struct, frozen=True, kw_only=True):
    """All of them."""

    keys: tuple[S3KeyRow, ...]


class S3KeyList(Request[S3Keys], frozen=True, kw_only=True):
    """List the access keys."""


class S3BucketSet(Request[Done], frozen=True, kw_only=True):
    """Change a bucket's settings; what is left out stays. Raises Refused for too many."""

    name: str
    path: str | None = None
    public: bool | None = None


class S3BucketRemove(Request[Done], frozen=True, kw_only=True):
    """Forget a bucket's settings; its directory stays. Raises NotFound."""

    name: str


class S3BucketRow(msgspec.Struct, frozen=True, kw_only=True):
    """A bucket as `s3.Bucket`."""

    name: str
    path: str
    public: bool


class S3Buckets(msgspec.Struct, frozen=True, kw_only=True):
    """Those that have settings."""

    buckets: tuple[S3BucketRow, ...]


class S3BucketList(Request[S3Buckets], frozen=True, kw_only=True):
    """List the buckets that have settings."""


class S3Defaults(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster's defaults for new buckets."""

    private: bool


class S3DefaultsShow(Request[S3Defaults], frozen=True, kw_only=True):
    """Show the defaults for new buckets."""


class S3DefaultsSet(Request[S3Defaults], frozen=True, kw_only=True):
    """Choose whether new buckets are private to their owner."""

    private: bool


# --- what is going on


class FindingRow(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a scrub or a check found."""

    what: str
    kind: str
    where: str
    detail: str
    state: str
    since_ms: int
    seen_ms: int
    count: int
    files: tuple[str, ...] | None = None
    """Those at risk, when they were asked for."""


class Findings(msgspec.Struct, frozen=True, kw_only=True):
    """The oldest first, and how many more were not kept."""

    findings: tuple[FindingRow, ...]
    overflow: int


class FindingList(Request[Findings], frozen=True, kw_only=True):
    """List what is wrong; with `all` also what was, with `files` which files are at risk."""

    all: bool = False
    files: bool = False


class EventRow(msgspec.Struct, frozen=True, kw_only=True):
    """One thing that happened."""

    number: int
    at_ms: int
    kind: str
    text: str


class Events(msgspec.Struct, frozen=True, kw_only=True):
    """The oldest first, and the number of the latest there is."""

    events: tuple[EventRow, ...]
    last: int


class EventList(Request[Events], frozen=True, kw_only=True):
    """Tell what happened after the event with this number; None: the latest `limit`."""

    after: int | None = None
    limit: int = 50


class UsageRow(msgspec.Struct, frozen=True, kw_only=True):
    """What one client or user asked for, or what was asked in one directory; a second."""

    key: str
    ops: float
    bytes_in: float
    bytes_out: float
    latency_ms: float


class Usage(msgspec.Struct, frozen=True, kw_only=True):
    """The busiest first, by dimension; `silent`: nodes that did not answer."""

    silent: tuple[str, ...]
    client: tuple[UsageRow, ...]
    directory: tuple[UsageRow, ...]
    user: tuple[UsageRow, ...]
    method: tuple[UsageRow, ...]


class Top(Request[Usage], frozen=True, kw_only=True):
    """Tell what the cluster was asked for in the last seconds."""


class Holder(msgspec.Struct, frozen=True, kw_only=True):
    """A client and what it holds, as `insight.HolderInfo`."""

    session: int
    name: str
    holds: str
    silent_s: float


class SegmentRow(msgspec.Struct, frozen=True, kw_only=True):
    """A segment that a file has bytes in."""

    segment: str
    form: str
    """`3 copies` or `2+1`."""
    bytes: int
    """Of this file."""
    extents: int
    fragments: dict[str, tuple[str, ...]]
    """Nodes, by the index of the fragment that they have."""
    belongs_on: tuple[str, ...]
    survives: int
    """How many more fragments may be lost; below 0: it cannot be read now."""


class Explained(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """All that is known of an inode; of a regular file also where its bytes are."""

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
    """What a read would wait for."""
    bytes: dict[str, int] | None = None
    """By the kind of extent."""
    segments: tuple[SegmentRow, ...] | None = None
    segments_not_shown: int | None = None
    survives: int | msgspec.UnsetType | None = msgspec.UNSET
    """The least of all segments; None: there is none."""
    nodes: dict[str, float | None] | None = None
    """Milliseconds that each storage node took to answer; None: it did not."""
    slow: dict[str, float | None] | None = None


class Explain(Request[Explained], frozen=True, kw_only=True):
    """Explain a file, by its path in the file system, also in a snapshot. Raises NotFound."""

    path: str


class Resolved(msgspec.Struct, frozen=True, kw_only=True):
    """What is at a path."""

    ino: int
    directory: bool


class Resolve(Request[Resolved], frozen=True, kw_only=True):
    """Find an inode by its path in the file system. Raises NotFound."""

    path: str


# --- upgrades


class Standing(msgspec.Struct, frozen=True, kw_only=True):
    """Where a cluster stands between two levels (`cfs.core.levels`)."""

    level: int
    newest: int
    """What the software of its root leader runs at."""
    older: tuple[str, ...]
    """Nodes whose software does not run at `newest`."""
    away: tuple[str, ...]
    """Nodes that are not heard, so nobody knows."""
    mounts: tuple[str, ...]
    """Mounts that are connected and do not run at `newest`; a few of them."""
    behind: tuple[str, ...]
    """Nodes that have not taken `level` on yet."""


class UpgradeStatus(Request[Standing], frozen=True, kw_only=True):
    """Tell how far an upgrade is."""


class UpgradeFinish(Request[Standing], frozen=True, kw_only=True):
    """Raise the cluster's level: older software is refused from then on.

    Raises Refused while a node runs it or is away; with `shut_out` mounts that do are no obstacle.
    """

    shut_out: bool = False


# --- another site


class SiteStanding(msgspec.Struct, frozen=True, kw_only=True):
    """What this site does, `writes`, `follows` or `aside`, and what it knows of the other one.

    `peer` is empty where there is no other. The newest moment of the writing site that is whole at
    the other one was at `moment_ms` and came at `arrived_ms`; `behind_ms` is None before the first.
    """

    name: str
    role: str
    peer: str
    term: int = 0
    moment_ms: int = 0
    arrived_ms: int = 0
    behind_ms: int | None = None
    said: str
    """The same for people; empty when there is nothing to say."""
    paused: bool = False
    """Replication is paused, at either site."""
    rate: int = 0
    """The rate limit in force, in bytes a second; 0: none."""
    full: bool = False
    """The secondary has no space for the next recovery point."""


class SiteStatus(Request[SiteStanding], frozen=True, kw_only=True):
    """Tell how far the sites are apart."""


class SiteReplication(Request[SiteStanding], frozen=True, kw_only=True):
    """Pause, resume or throttle replication; None leaves a control as it is. Raises Refused."""

    paused: bool | None = None
    rate: int | None = None
    """Bytes a second; 0: no limit."""


class SiteInvite(Request[Token], frozen=True, kw_only=True):
    """Make an invitation for a site that is to follow this one. Raises Refused."""

    site: str
    valid_s: int | None = None
    """None: an hour."""


class Writer(msgspec.Struct, frozen=True, kw_only=True):
    """The site that writes by now, the other one, and how much of what that one took is missing."""

    name: str
    lost_ms: int
    peer: str


class SiteFailover(Request[Writer], frozen=True, kw_only=True):
    """Have a site write. Raises Refused where that loses something, unless it is accepted."""

    site: str
    accept_loss: bool = False


class SiteFailback(Request[JobId], frozen=True, kw_only=True):
    """Bring back the site that was lost: a job, and one that is not over goes on."""

    rate: int | None = None
    """Bytes a second, 0 without bound."""
    dry_run: bool = False
    """Change nothing: the result of the job is the plan."""
    no_merge: bool = False
    """Set every change of the old primary aside."""
    independent: tuple[str, ...] = ()
    """Directories whose subdirectories are merged independently of each other."""


class Forgotten(msgspec.Struct, frozen=True, kw_only=True):
    """The site that is left, and the one that is let in no more."""

    name: str
    peer: str


class SiteForget(Request[Forgotten], frozen=True, kw_only=True):
    """Be the only site again. Raises Refused where that loses something, unless it is accepted."""

    site: str
    accept_loss: bool = False


class ConflictDetail(msgspec.Struct, frozen=True, kw_only=True):
    """What the old primary did to a path, and why that was set aside."""

    change: str
    reason: str
    application: str = ""
    """The known application directory that contains the path, if there is one."""


class Conflicts(msgspec.Struct, frozen=True, kw_only=True):
    """Paths with changes that were set aside, each with the file that has the other version."""

    conflicts: tuple[tuple[str, str], ...]
    details: tuple[ConflictDetail, ...] = ()
    """One for each conflict; older leaders send none."""
    cursor: str = ""
    """Asks for the next page; empty after the last one."""


class SiteConflicts(Request[Conflicts], frozen=True, kw_only=True):
    """List one page of the changes that are set aside."""

    cursor: str = ""


class SiteResolve(Request[JobId], frozen=True, kw_only=True):
    """Apply or discard the changes that are set aside at or below some paths, as a job."""

    paths: tuple[str, ...]
    apply: bool
    whole: bool = False
    """Make each path exactly what the old primary had, including files that it did not change."""


# --- collection


class RoundRow(msgspec.Struct, frozen=True, kw_only=True):
    """A garbage round: how many segments go, and the nodes that have not deleted them yet."""

    round: int
    phase: str
    segments: int
    pending: tuple[int, ...]


class Rounds(msgspec.Struct, frozen=True, kw_only=True):
    """Those that are not closed, oldest first."""

    rounds: tuple[RoundRow, ...]


class RoundList(Request[Rounds], frozen=True, kw_only=True):
    """List the garbage rounds."""


class Collect(Request[Done], frozen=True, kw_only=True):
    """Begin a garbage pass now."""


class Command(msgspec.Struct, frozen=True, kw_only=True):
    """One row."""

    name: str
    request: type[Request[Any]]
    answer: type[msgspec.Struct]


def _row(name: str, request: type[Request[A]], answer: type[A]) -> Command:
    return Command(name=name, request=request, answer=answer)


COMMANDS: tuple[Command, ...] = (
    _row("token_create", TokenCreate, Token),
    _row("token_revoke", TokenRevoke, Done),
    _row("token_list", TokenList, Tokens),
    _row("node_list", NodeList, Nodes),
    _row("node_state", NodeSetState, StateOfNode),
    _row("node_set", NodeSet, NodeId),
    _row("drain_check", DrainCheck, Done),
    _row("drain_undo", DrainUndo, NodeName),
    _row("node_remove", NodeRemove, NodeName),
    _row("rebalance_plan", RebalancePlan, Plan),
    _row("profile_get", ProfileGet, ProfileInForce),
    _row("profile_set", ProfileSet, ProfileInForce),
    _row("settings", SettingsGet, Settings),
    _row("set", SettingSet, Settings),
    _row("certificate_list", CertificateList, Certificates),
    _row("revoke", Revoke, Revoked),
    _row("readmit", Readmit, Readmitted),
    _row("ca_rotate", AuthorityRotate, Version),
    _row("ca_switch", AuthoritySwitch, Version),
    _row("ca_retire", AuthorityRetire, Version),
    _row("key_rotate", KeyRotate, Version),
    _row("job_start", JobStart, JobId),
    _row("job_list", JobList, Jobs),
    _row("job_get", JobGet, JobNow),
    _row("job_control", JobControl, JobNow),
    _row("quota_set", QuotaSet, QuotaJob),
    _row("quota_remove", QuotaRemove, QuotaJob),
    _row("quota_list", QuotaList, Quotas),
    _row("quota_check", QuotaCheck, QuotaCounts),
    _row("snapshot_create", SnapshotCreate, Taken),
    _row("snapshot_delete", SnapshotDelete, Done),
    _row("snapshot_schedule", SnapshotSchedule, Kept),
    _row("schedule_list", ScheduleList, Schedules),
    _row("trash_keep", TrashKeep, TrashKept),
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
    _row("explain", Explain, Explained),
    _row("resolve", Resolve, Resolved),
    _row("upgrade_status", UpgradeStatus, Standing),
    _row("upgrade_finish", UpgradeFinish, Standing),
    _row("site_status", SiteStatus, SiteStanding),
    _row("site_replication", SiteReplication, SiteStanding),
    _row("site_invite", SiteInvite, Token),
    _row("site_failover", SiteFailover, Writer),
    _row("site_failback", SiteFailback, JobId),
    _row("site_forget", SiteForget, Forgotten),
    _row("site_conflicts", SiteConflicts, Conflicts),
    _row("site_resolve", SiteResolve, JobId),
    _row("round_list", RoundList, Rounds),
    _row("collect", Collect, Done),
)

BY_NAME: dict[str, Command] = {c.name: c for c in COMMANDS}
BY_REQUEST: dict[type[Request[Any]], Command] = {c.request: c for c in COMMANDS}
assert len(BY_NAME) == len(BY_REQUEST) == len(COMMANDS)


def plain(message: msgspec.Struct) -> dict[str, Any]:
    """Give a request or an answer, or a part of one, as the map that travels."""
    value: dict[str, Any] = msgspec.to_builtins(message, builtin_types=(bytes,))
    return value


def pack(request: Request[Any]) -> Admin:
    """Give the message that asks for this."""
    return Admin(command=BY_REQUEST[type(request)].name, arguments=plain(request))


def unpack(request: Request[A], reply: AdminReply) -> A:
    """Read the answer to a request. Raises Malformed."""
    command = BY_REQUEST[type(request)]
    try:
        return msgspec.convert(reply.value, cast("type[A]", command.answer))
    except msgspec.ValidationError as error:
        raise Malformed(f"the answer to {command.name}: {error}") from error
