"""The RPC method table: number, name, message types, allowed callers and idempotence.

To add a method, define its messages in this package, add a row here, and add its function with
`handles` to the `handlers` of a service, usually `cfs.fs.meta.service`, `cfs.fs.root.service` or
`cfs.fs.store.service`. `cfs.fs.node.meta_node` and `cfs.fs.node.storage_node` merge the handlers of
all services. A node closes the connection on an unknown method, so a new method needs a line in
`cfs.core.levels.TABLE` and may be called only once the cluster map has that feature level.

Authorisation uses the role and scope in the caller's certificate, and happens before the message is
decoded. A method is denied to tenants unless its row has a `Tenants` rule that allows it. A method
may be resent after a lost connection, unless its row says `idempotent=False`. Callers also check
the server's role: only metadata nodes may speak for the root group.
"""

from __future__ import annotations

import enum
from typing import Any, Generic, TypeVar

import msgspec

from cfs.core.api import (
    access_times,
    audit,
    backup,
    chunks,
    disks,
    drills,
    entry_changes,
    entry_checks,
    garbage,
    gateways,
    incarnations,
    insight,
    journal,
    last_state,
    layout,
    links,
    loads,
    meta,
    moving,
    notifications,
    provisioning,
    quota,
    repack,
    reports,
    rollout,
    root,
    scrub,
    session,
    site,
    smb,
    snapshots,
    sorted_names,
    store,
    tier,
    trash,
    trees,
    volumes,
)
from cfs.core.api.cluster import Role
from cfs.core.api.locking import LockGraph, LockGraphReply
from cfs.core.api.secret_holders import (
    HTTPS_CERTIFICATES,
    MASTER_KEY,
    SMB_SECRETS,
    TIER_KEY,
    VOLUME_KEYS,
)
from cfs.core.formats import Format

_FORMAT = Format(
    "an RPC request or reply",
    "unknown fields are ignored, and an unknown method closes the connection",
    levels=(),
)
_META, _STORAGE, _ADMIN = Role.META, Role.STORAGE, Role.ADMIN
_USERS = frozenset({Role.CLIENT, Role.GATEWAY, Role.ADMIN})
_NODES = frozenset({_META, _STORAGE})
_READERS = _USERS | {Role.READER, Role.SITE, _META}
"""The certificate roles that may call the RPC methods that read the file system.

Metadata nodes run clients for their jobs. `cfs.fs.meta.shard.readers` restricts read-only clients.
"""
_ENROLLED = _READERS | _NODES
_SITE = frozenset({Role.SITE})
_ANSWERED_BY_METAS = ("root.", "meta.", "raft.", "site.")
"""The name prefixes of the RPC methods whose replies are trusted only from metadata nodes.

Other servers are impostors.
"""


RequestT = TypeVar("RequestT")
ReplyT = TypeVar("ReplyT")


class Tenants(enum.Enum):
    """The rule of a method for a tenant whose role may call it."""

    DENIED = enum.auto()
    OWN = enum.auto()
    """The handler confines every caller to its scope, and tenants to less where necessary."""
    SHARED = enum.auto()
    """The method neither reads nor changes anything that belongs to a volume or another member."""


class Method(str, Generic[RequestT, ReplyT]):  # noqa: SLOT000 - a str cannot have slots
    """The definition of one RPC method, which equals its name in tables and messages.

    Functions that send a request take a `Method[RequestT, ReplyT]` and a `RequestT`, and return a
    `ReplyT`, so the type checker verifies both messages at every call.
    """

    number: int
    name: str
    request: type[RequestT]
    reply: type[ReplyT]
    callers: frozenset[Role]
    tenants: Tenants | None
    """None denies the method too, but is only for those that no client or gateway may call."""
    idempotent: bool
    servers: frozenset[str]
    """The certificate roles that a server must have for its replies to this RPC to be trusted."""

    def allows(self, role: str, scope: volumes.Scope) -> bool:
        """Return whether a member may call the method."""
        return role in self.callers and (not scope.tenant or self.tenants in _FOR_TENANTS)


BY_NAME: dict[str, Method[Any, Any]] = {}
_OWN, _SHARED, _DENIED = Tenants.OWN, Tenants.SHARED, Tenants.DENIED
_FOR_TENANTS = (_OWN, _SHARED)


class RaftMessages(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A batch of Raft messages between two nodes, encoded by `cfs.core.raft.message`."""

    sender: int
    messages: tuple[bytes, ...]
    outcomes: tuple[bytes, ...] = ()
    """The key-value changes of applied Raft entries, which save followers from executing them.

    See `fs.meta.replicas.applier`.
    """
    disk_full: bool = False
    """Whether the metadata disk of the node sending these Raft messages is full.

    See `fs.meta.log.disk_space`.
    """


class DiscardReplica(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Delete a replica that its Raft group had removed as of a cluster map epoch."""

    group: int
    epoch: int


class SnapshotChunk(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """One piece of a Raft snapshot sent to a replica; the payload holds the data.

    Pieces of one `(group, index, term)` come in `sequence` order; `last` completes it. `header` is
    the encoded snapshot description, in the first piece.
    """

    group: int
    term: int
    index: int
    sequence: int
    last: bool
    sender: int
    header: bytes = b""


class Internal(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A command that one metadata node sends to a Raft group's leader on another.

    Used for transactions, garbage collection and packing.
    """

    group: int
    command: bytes
    read: bool = False
    """Whether this is a linearizable read-only query rather than a command for the Raft log.

    It is answered from the state after a read barrier.
    """


class InternalReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The encoded result of a command between metadata nodes."""

    result: bytes


def _row(
    number: int,
    name: str,
    request: type[RequestT],
    reply: type[ReplyT],
    callers: frozenset[Role],
    tenants: Tenants | None = None,
    *,
    idempotent: bool = True,
) -> Method[RequestT, ReplyT]:
    """Define a method, and add it to `BY_NAME`."""
    assert name not in BY_NAME
    method: Method[RequestT, ReplyT] = Method(name)
    method.number, method.name = number, name
    method.request, method.reply = request, reply
    method.callers, method.tenants, method.idempotent = callers, tenants, idempotent
    only_metas = name.startswith(_ANSWERED_BY_METAS)
    method.servers = frozenset({_META.value} if only_metas else (role.value for role in Role))
    BY_NAME[name] = method
    return method


_ANY = _ENROLLED | _SITE
_E = meta.Empty
_metas = frozenset({_META})
_admins = frozenset({_ADMIN})
_provisioners = frozenset({Role.PROVISIONER})
_writers = _USERS | _metas
_scrubbers = frozenset({_META, _STORAGE, _ADMIN})

# root
ROOT_MAP = _row(
    1, "root.map", root.GetMap, root.GetMapReply, _ANY | {Role.ENROL} | _provisioners, _OWN
)
ROOT_SESSION = _row(2, "root.session", root.NewSession, root.NewSessionReply, _READERS, _SHARED)
ROOT_KEYS = _row(
    3,
    "root.keys",
    root.GetVolumeKeys,
    root.GetVolumeKeysReply,
    VOLUME_KEYS.receivers | _metas,
    _OWN,
)
ROOT_ENROL = _row(
    4, "root.enrol", root.Enrol, root.EnrolReply, frozenset({Role.ENROL}), idempotent=False
)
ROOT_SMB = _row(210, "root.smb", smb.Poll, smb.PollReply, SMB_SECRETS.receivers - _SITE, _DENIED)
ROOT_RENEW = _row(5, "root.renew", root.RenewCertificate, root.EnrolReply, _ANY, _SHARED)
ROOT_HEARTBEAT = _row(6, "root.heartbeat", root.Heartbeat, root.HeartbeatReply, _NODES)
ROOT_STATUS = _row(7, "root.status", root.GetStatus, root.Status, _ANY, _OWN)
ROOT_SPACE = _row(175, "root.space", _E, root.FreeSpace, _ANY, _OWN)
ROOT_ADMIN = _row(8, "root.admin", root.Admin, root.AdminReply, _admins, idempotent=False)
ROOT_AUDIT = _row(115, "root.audit", audit.Action, audit.Recorded, _NODES | {_ADMIN})
ROOT_FINDINGS = _row(10, "root.findings", scrub.ReportFindings, _E, _NODES)
ROOT_MISSING = _row(320, "root.missing", scrub.ReportMissing, _E, _ENROLLED, _OWN)
ROOT_ROLLOUT = _row(215, "root.rollout", rollout.Report, rollout.Order, _NODES | _USERS, _DENIED)
ROOT_SNAPSHOTS = _row(
    9, "root.snapshots", snapshots.GetSnapshots, snapshots.GetSnapshotsReply, _ANY, _OWN
)
ROOT_TAKE = _row(11, "root.take", trees.CloneTree, root.AdminReply, _USERS, _OWN)
ROOT_JOB = _row(12, "root.job", trees.GetJob, root.AdminReply, _USERS, _OWN)
ROOT_JOB_CONTROL = _row(13, "root.job_control", trees.ControlJob, root.AdminReply, _USERS, _OWN)
ROOT_WEB = _row(
    14,
    "root.web",
    root.MakeWebCertificate,
    root.WebCertificate,
    HTTPS_CERTIFICATES.receivers,
    _DENIED,
)
ROOT_VOLUMES = _row(
    250, "root.volumes", _E, volumes.Volumes, _NODES | {_ADMIN, Role.SITE, Role.GATEWAY}, _DENIED
)
ROOT_LOAD = _row(251, "root.load", loads.ReportLoad, loads.Standings, _NODES)
ROOT_STANDING = _row(252, "root.standing", loads.GetStanding, loads.Standing, _READERS, _OWN)
ROOT_WRITER = _row(253, "root.writer", store.Writer, store.IsWriter, frozenset({_STORAGE}))
ROOT_RULES = _row(
    400, "root.rules", notifications.GetRules, notifications.Subscriptions, _USERS | _SITE, _DENIED
)
ROOT_SET_RULES = _row(401, "root.set_rules", notifications.SetRules, _E, _USERS, _DENIED)
ROOT_LISTEN = _row(402, "root.listen", notifications.Listen, notifications.Heard, _USERS, _DENIED)
RAFT_DISCARD = _row(195, "raft.discard", DiscardReplica, _E, _metas)
ROOT_MASTER = _row(
    15, "root.master", root.MasterKeys, root.MasterKeys, MASTER_KEY.receivers | _metas
)

# metadata
META_MUTATE = _row(20, "meta.mutate", meta.Mutate, meta.MutateReply, _READERS, _OWN)
META_LOOKUP = _row(21, "meta.lookup", meta.Lookup, meta.LookupReply, _READERS, _OWN)
META_GETATTR = _row(22, "meta.getattr", meta.GetAttr, meta.GetAttrReply, _READERS, _OWN)
META_READDIR = _row(23, "meta.readdir", meta.ReadDir, meta.ReadDirReply, _READERS, _OWN)
META_LAYOUT = _row(24, "meta.layout", meta.Layout, meta.LayoutReply, _READERS, _OWN)
META_LAYOUTS = _row(33, "meta.layouts", layout.Layouts, layout.LayoutsReply, _READERS, _OWN)
META_ACCESSED = _row(34, "meta.accessed", access_times.Accessed, _E, _USERS, _OWN)
META_GETXATTR = _row(25, "meta.getxattr", meta.GetXattr, meta.XattrReply, _READERS, _OWN)
META_LISTXATTR = _row(26, "meta.listxattr", meta.ListXattr, meta.XattrReply, _READERS, _OWN)
META_STATFS = _row(27, "meta.statfs", meta.StatFs, meta.StatFsReply, _READERS, _OWN)
META_GETLOCK = _row(28, "meta.getlock", meta.GetLock, meta.GetLockReply, _READERS, _OWN)
META_LOCKWAIT = _row(29, "meta.lockwait", meta.LockWait, meta.LockWaitReply, _READERS, _OWN)
META_SESSION = _row(30, "meta.session", meta.OpenSession, meta.OpenSessionReply, _READERS, _OWN)
META_RENEW = _row(31, "meta.renew", meta.Renew, meta.RenewReply, _READERS, _OWN)
META_HOLDERS = _row(
    32, "meta.holders", insight.GetHolders, insight.GetHoldersReply, _metas | _admins
)
META_CONTENDED = _row(228, "meta.contended", insight.GetContended, insight.Contended, _metas)
META_SILENT = _row(345, "meta.silent", session.GetSilentSessions, session.SilentSessions, _metas)
META_END_SESSION = _row(346, "meta.end_session", session.EndSession, _E, _metas)
META_JOURNAL = _row(35, "meta.journal", journal.JournalRecord, journal.RecordKept, _writers, _OWN)

# between meta nodes
RAFT_MESSAGES = _row(40, "raft.messages", RaftMessages, _E, _metas)
RAFT_SNAPSHOT = _row(41, "raft.snapshot", SnapshotChunk, _E, _metas)
META_INTERNAL = _row(42, "meta.internal", Internal, InternalReply, _metas)
META_LOCKGRAPH = _row(43, "meta.lockgraph", LockGraph, LockGraphReply, _metas)
META_DIGEST = _row(44, "meta.digest", scrub.DigestOf, scrub.DigestReply, _metas | _admins)
META_REBUILD = _row(45, "meta.rebuild", scrub.RebuildReplica, _E, _metas | _admins)
META_FEED = _row(130, "meta.feed", reports.GetChanges, reports.Changes, _metas)
META_EXPORT = _row(46, "meta.export", insight.ExportState, insight.ExportStateReply, _admins)
META_COLLECT = _row(47, "meta.collect", journal.Collect, journal.Collected, _metas)
META_REPLAY = _row(48, "meta.replay", journal.ReplayAll, _E, _metas)
META_SNAPSHOT = _row(52, "meta.snapshot", snapshots.RunStage, _E, _metas)
META_CHANGED = _row(168, "meta.changed", snapshots.GetChanged, snapshots.Changed, _READERS, _OWN)
META_NAMES = _row(169, "meta.names", snapshots.FindNames, snapshots.FoundNames, _READERS, _OWN)
META_CHECK_ENTRIES = _row(
    187,
    "meta.check_entries",
    entry_checks.CheckEntries,
    entry_checks.OutdatedEntries,
    _READERS,
    _OWN,
)
META_ENTRY_CHANGES = _row(
    227,
    "meta.entry_changes",
    entry_changes.GetEntryChanges,
    entry_changes.EntryChanges,
    _READERS,
    _OWN,
)
META_COMPARE_ENTRIES = _row(
    170, "meta.compare_entries", snapshots.CompareEntries, snapshots.ChangedEntries, _READERS, _OWN
)
META_TRASH = _row(53, "meta.trash", trash.ListTrash, trash.ListTrashReply, _READERS, _OWN)
META_PURGE = _row(54, "meta.purge", trash.PurgeTrash, _E, _writers, _OWN)
META_FIND_TRASH = _row(
    131, "meta.find_trash", trash.FindTrash, trash.FindTrashReply, _READERS, _OWN
)
META_SORTED_NAMES = _row(
    132,
    "meta.sorted_names",
    sorted_names.SortedNames,
    sorted_names.SortedNamesReply,
    _READERS,
    _OWN,
)
META_LIMITS = _row(55, "meta.limits", quota.GetLimits, quota.GetLimitsReply, _READERS, _OWN)
ROOT_ROOM = _row(56, "root.room", quota.RequestQuota, quota.RequestQuotaReply, _metas)
ROOT_QUOTA = _row(57, "root.quota", quota.GetQuota, quota.GetQuotaReply, _READERS, _OWN)
ROOT_TRASH_ALLOWANCE = _row(58, "root.trash_allowance", quota.SetTrashAllowance, _E, _writers, _OWN)

# storage
STORE_PUT = _row(60, "store.put", store.PutFragment, _E, _writers | {_STORAGE}, _OWN)
STORE_GET = _row(61, "store.get", store.GetFragment, store.FragmentInfo, _ANY, _OWN)
STORE_DELETE = _row(62, "store.delete", store.DeleteSegments, _E, _metas)
STORE_LIST = _row(
    63,
    "store.list",
    store.ListFragments,
    store.ListFragmentsReply,
    frozenset({_META, _STORAGE, _ADMIN}),
)
STORE_FIND = _row(64, "store.find", store.FindChunks, store.FindChunksReply, _writers, _OWN)
STORE_PUBLISH = _row(65, "store.publish", store.PublishChunks, _E, _writers, _OWN)
STORE_STAT = _row(66, "store.stat", meta.Empty, store.StoreStat, _ANY, _DENIED)
STORE_VERIFY = _row(67, "store.verify", scrub.VerifyFragments, scrub.VerifyReply, _scrubbers)
STORE_PROVE = _row(68, "store.prove", scrub.VerifyStripes, scrub.VerifyStripesReply, _scrubbers)
STORE_ENTRIES = _row(69, "store.entries", scrub.ListEntries, scrub.ListEntriesReply, _scrubbers)
STORE_FORGET = _row(70, "store.forget", scrub.ForgetEntries, _E, _scrubbers)
STORE_HELD = _row(75, "store.held", moving.ListHeld, moving.ListHeldReply, _metas)
STORE_FETCH = _row(76, "store.fetch", moving.FetchFragments, moving.FetchReply, _metas)
STORE_SEAL = _row(77, "store.seal", moving.FenceAt, _E, _metas)
STORE_DROP = _row(78, "store.drop", moving.DropFragments, moving.DropReply, _metas)
STORE_ORPHANS = _row(177, "store.orphans", garbage.FindOrphans, garbage.Orphans, _metas)
STORE_REPACK = _row(176, "store.repack", repack.Repack, repack.Repacked, _metas)
STORE_DRAIN_DISK = _row(240, "store.drain_disk", disks.DrainDisk, disks.DrainedDisk, _metas)
STORE_BALANCE_DISKS = _row(
    241, "store.balance_disks", disks.BalanceDisks, disks.BalancedDisks, _metas
)
NODE_USAGE = _row(79, "node.usage", insight.GetUsage, insight.UsageReply, _metas | _admins)
NODE_CHECK = _row(280, "node.check", incarnations.CheckNode, incarnations.NodeCheck, _metas)
NODE_CRASH = _row(225, "node.crash", drills.Crash, _E, _admins)

# the state that storage nodes keep for a metadata restore
STORE_KEEP_ACCESS = _row(310, "store.keep_access", last_state.KeepAccess, _E, _metas)
STORE_LAST_STATE = _row(311, "store.last_state", _E, last_state.LastState, _metas)

# tiering
ROOT_TIER = _row(145, "root.tier", _E, tier.TierConfig, TIER_KEY.receivers)
STORE_TIER_READ = _row(146, "store.tier_read", tier.ReadTiered, _E, _ANY, _OWN)
STORE_TIER_POLL = _row(147, "store.tier_poll", tier.AtRevision, tier.Polled, _metas)
STORE_TIER_FENCE = _row(148, "store.tier_fence", tier.AtRevision, _E, _metas)
STORE_TIER_PROBE = _row(149, "store.tier_probe", tier.AtRevision, _E, _metas)
STORE_TIER_CLAIM = _row(150, "store.tier_claim", tier.Claim, tier.Claimed, _metas)
STORE_TIER_DISOWN = _row(151, "store.tier_disown", tier.AtRevision, _E, _metas)
STORE_TIER_OBJECTS = _row(152, "store.tier_objects", tier.ListObjects, tier.ObjectSizes, _metas)
STORE_TIER_DELETE = _row(153, "store.tier_delete", tier.DeleteObjects, tier.ObjectSizes, _metas)
STORE_TIER_SCAN = _row(154, "store.tier_scan", tier.Scan, tier.TierRows, _metas)
STORE_TIER_LOCATE = _row(155, "store.tier_locate", tier.Locate, tier.TierRows, _metas)
STORE_TIER_UPLOAD = _row(156, "store.tier_upload", tier.Transfer, tier.Uploaded, _metas)
STORE_TIER_RELEASE = _row(157, "store.tier_release", tier.Release, _E, _metas)
STORE_TIER_RECALL = _row(158, "store.tier_recall", tier.Transfer, _E, _metas)
STORE_TIER_RESTORE = _row(159, "store.tier_restore", tier.Restore, _E, frozenset({_STORAGE}))

# gateways
ROOT_GATEWAY = _row(
    200, "root.gateway", gateways.GatewayHeartbeat, gateways.GatewayOrders, _USERS, _DENIED
)
META_RECEIPT = _row(201, "meta.receipt", gateways.GetReceipt, gateways.Receipt, _USERS, _DENIED)

# Kubernetes
ROOT_PROVISION = _row(
    270, "root.provision", provisioning.Provision, provisioning.Items, _provisioners
)
ROOT_CLAIMS = _row(271, "root.claims", provisioning.ListItems, provisioning.Items, _provisioners)
ROOT_GRANT = _row(272, "root.grant", provisioning.GetGrant, provisioning.GrantReply, _provisioners)
ROOT_ENROL_NODE = _row(
    273, "root.enrol_node", provisioning.EnrolNode, root.EnrolReply, _provisioners
)
ROOT_ATTACH = _row(
    274, "root.attach", provisioning.Attach, provisioning.Attached, frozenset({Role.CLIENT}), _OWN
)

# full backups
META_RECORDS = _row(160, "meta.records", backup.ReadRecords, backup.RecordPage, _metas | _admins)
META_LOAD = _row(161, "meta.load", backup.LoadRecords, _E, _metas | _admins)
ROOT_BACKUP_KEYS = _row(162, "root.backup_keys", backup.GetBackupKeys, backup.BackupKeys, _admins)
ROOT_BACKUP_LEASE = _row(163, "root.backup_lease", backup.LeaseTarget, backup.TargetState, _admins)
ROOT_BACKUP_BEGIN = _row(164, "root.backup_begin", backup.BeginBackup, backup.BackupPoint, _admins)
ROOT_BACKUP_REPORT = _row(165, "root.backup_report", backup.ReportBackup, _E, _admins)
ROOT_RESTORE_BEGIN = _row(
    166, "root.restore_begin", backup.BeginRestore, backup.RestoreState, _admins
)
ROOT_RESTORE_ADVANCE = _row(167, "root.restore_advance", backup.AdvanceRestore, _E, _admins)

# between sites
NODE_LINKS = _row(137, "node.links", links.GetLinks, links.Links, _admins)
SITE_MOMENT = _row(90, "site.moment", site.CreateRecoveryPoint, site.RecoveryPoint, _SITE)
SITE_STATE = _row(91, "site.state", site.GetSite, site.Site, _SITE)
SITE_YIELD = _row(92, "site.yield", site.Demote, site.RecoveryPoint, _SITE)
SITE_INTRODUCE = _row(93, "site.introduce", site.Introduce, _E, _SITE)
SITE_FOLLOW = _row(95, "site.follow", site.BecomeSecondary, _E, _SITE)
SITE_TAKE = _row(96, "site.take", site.ResumePrimary, _E, _SITE)
SITE_GIVE = _row(97, "site.give", site.RequestFailback, site.FailbackProgress, _SITE)
SITE_SETTINGS = _row(99, "site.settings", site.GetSettings, site.SiteSettings, _SITE)
SITE_EXPORT = _row(94, "site.export", insight.ExportState, insight.ExportStateReply, _SITE)
SITE_USERS = _row(230, "site.users", chunks.FindUsers, chunks.Users, _SITE)
SITE_COPIES = _row(231, "site.copies", chunks.FindCopies, chunks.Copies, _SITE)

# repair of lost data
ROOT_FIND_LOST = _row(232, "root.find_lost", chunks.FindLost, chunks.LostPage, _admins)
ROOT_REPLACE_LOST = _row(233, "root.replace_lost", chunks.ReplaceLost, chunks.Replaced, _admins)

# server to client, on the client's own connection
CLIENT_RECALL = _row(80, "client.recall", meta.Recall, meta.RecallReply, _metas)

METHODS = tuple(BY_NAME.values())
BY_NUMBER = {method.number: method for method in METHODS}
assert len(BY_NUMBER) == len(METHODS)
