"""The RPC method table: number, name, message types, allowed callers and idempotence.

To add a method, define its messages in this package, add a row here, and add its function to the
`handlers` of a service, usually `cfs.fs.meta.service`, `cfs.fs.root.service` or
`cfs.fs.store.service`. `cfs.fs.node.meta_node` and `cfs.fs.node.storage_node` merge the handlers of
all services. A node closes the connection on an unknown method, so a new method needs a line in
`cfs.core.levels.TABLE` and may be called only once the cluster map has that feature level.

Authorisation uses the role in the caller's certificate and happens before the message is decoded.
`idempotent` methods may be resent after a lost connection; the others carry their own exactly-once
number. Callers also check the server's role: only metadata nodes may speak for the root group.
"""

from __future__ import annotations

import msgspec

from cfs.core.api import (
    access_times,
    audit,
    backup,
    drills,
    garbage,
    gateways,
    insight,
    journal,
    layout,
    links,
    meta,
    moving,
    quota,
    repack,
    reports,
    rollout,
    root,
    scrub,
    site,
    smb,
    snapshots,
    sorted_names,
    store,
    tier,
    trash,
    trees,
)
from cfs.core.api.cluster import Role
from cfs.core.api.locking import LockGraph, LockGraphReply
from cfs.core.formats import Format

_FORMAT = Format(
    "an RPC request or reply",
    "unknown fields are ignored, and an unknown method closes the connection",
    levels=(),
)
_META, _STORAGE, _ADMIN = Role.META, Role.STORAGE, Role.ADMIN
_USERS = frozenset({Role.CLIENT, Role.GATEWAY, Role.ADMIN})
_NODES = frozenset({_META, _STORAGE})
_READERS = _USERS | {Role.READER, Role.SITE}
"""The certificate roles that may call the RPC methods that read the file system.

`cfs.fs.meta.shard.readers` restricts read-only clients.
"""
_ENROLLED = _READERS | _NODES
_SITE = frozenset({Role.SITE})
_ANSWERED_BY_METAS = ("root.", "meta.", "raft.", "site.")
"""The name prefixes of the RPC methods whose replies are trusted only from metadata nodes.

Other servers are impostors.
"""


class Method(msgspec.Struct, frozen=True, kw_only=True):
    """The definition of one RPC method."""

    number: int
    name: str
    request: type
    reply: type
    callers: frozenset[Role]
    idempotent: bool
    servers: frozenset[str]
    """The certificate roles that a server must have for its replies to this RPC to be trusted."""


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


def _servers(name: str) -> frozenset[str]:
    only_metas = name.startswith(_ANSWERED_BY_METAS)
    return frozenset({_META.value} if only_metas else (role.value for role in Role))


def _row(
    number: int,
    name: str,
    request: type,
    reply: type,
    callers: frozenset[Role],
    *,
    idempotent: bool,
) -> Method:
    return Method(
        number=number,
        name=name,
        request=request,
        reply=reply,
        callers=callers,
        idempotent=idempotent,
        servers=_servers(name),
    )


_ANY = _ENROLLED | _SITE
_E = meta.Empty
_metas = frozenset({_META})
_writers = _USERS | _metas
_readers_and_metas = _READERS | _metas
_scrubbers = frozenset({_META, _STORAGE, _ADMIN})

METHODS: tuple[Method, ...] = (
    # root
    _row(1, "root.map", root.GetMap, root.GetMapReply, _ANY | {Role.ENROL}, idempotent=True),
    _row(
        2,
        "root.session",
        root.NewSession,
        root.NewSessionReply,
        _readers_and_metas,
        idempotent=True,
    ),
    _row(
        3,
        "root.keys",
        root.GetVolumeKeys,
        root.GetVolumeKeysReply,
        _readers_and_metas | _SITE,
        idempotent=True,
    ),
    _row(4, "root.enrol", root.Enrol, root.EnrolReply, frozenset({Role.ENROL}), idempotent=False),
    _row(210, "root.smb", smb.Poll, smb.PollReply, frozenset({Role.GATEWAY}), idempotent=True),
    _row(5, "root.renew", root.RenewCertificate, root.EnrolReply, _ANY, idempotent=True),
    _row(6, "root.heartbeat", root.Heartbeat, root.HeartbeatReply, _NODES, idempotent=True),
    _row(7, "root.status", root.GetStatus, root.Status, _ANY, idempotent=True),
    _row(175, "root.space", _E, root.FreeSpace, _ANY, idempotent=True),
    _row(8, "root.admin", root.Admin, root.AdminReply, frozenset({_ADMIN}), idempotent=False),
    _row(115, "root.audit", audit.Action, audit.Recorded, _NODES | {_ADMIN}, idempotent=True),
    _row(10, "root.findings", scrub.ReportFindings, _E, _NODES, idempotent=True),
    _row(215, "root.rollout", rollout.Report, rollout.Order, _NODES | _USERS, idempotent=True),
    _row(
        9,
        "root.snapshots",
        snapshots.GetSnapshots,
        snapshots.GetSnapshotsReply,
        _ANY,
        idempotent=True,
    ),
    _row(11, "root.take", trees.CloneTree, root.AdminReply, _USERS, idempotent=True),
    _row(12, "root.job", trees.GetJob, root.AdminReply, _USERS, idempotent=True),
    _row(13, "root.job_control", trees.ControlJob, root.AdminReply, _USERS, idempotent=True),
    _row(
        14,
        "root.web",
        root.MakeWebCertificate,
        root.WebCertificate,
        frozenset({Role.GATEWAY, _ADMIN}),
        idempotent=True,
    ),
    _row(195, "raft.discard", DiscardReplica, _E, _metas, idempotent=True),
    _row(15, "root.master", root.MasterKeys, root.MasterKeys, _metas, idempotent=True),
    # metadata
    _row(20, "meta.mutate", meta.Mutate, meta.MutateReply, _readers_and_metas, idempotent=True),
    _row(21, "meta.lookup", meta.Lookup, meta.LookupReply, _readers_and_metas, idempotent=True),
    _row(22, "meta.getattr", meta.GetAttr, meta.GetAttrReply, _readers_and_metas, idempotent=True),
    _row(23, "meta.readdir", meta.ReadDir, meta.ReadDirReply, _readers_and_metas, idempotent=True),
    _row(24, "meta.layout", meta.Layout, meta.LayoutReply, _readers_and_metas, idempotent=True),
    _row(
        33, "meta.layouts", layout.Layouts, layout.LayoutsReply, _readers_and_metas, idempotent=True
    ),
    _row(34, "meta.accessed", access_times.Accessed, _E, _USERS, idempotent=True),
    _row(25, "meta.getxattr", meta.GetXattr, meta.XattrReply, _readers_and_metas, idempotent=True),
    _row(
        26, "meta.listxattr", meta.ListXattr, meta.XattrReply, _readers_and_metas, idempotent=True
    ),
    _row(27, "meta.statfs", meta.StatFs, meta.StatFsReply, _readers_and_metas, idempotent=True),
    _row(28, "meta.getlock", meta.GetLock, meta.GetLockReply, _readers_and_metas, idempotent=True),
    _row(
        29, "meta.lockwait", meta.LockWait, meta.LockWaitReply, _readers_and_metas, idempotent=True
    ),
    _row(
        30,
        "meta.session",
        meta.OpenSession,
        meta.OpenSessionReply,
        _readers_and_metas,
        idempotent=True,
    ),
    _row(31, "meta.renew", meta.Renew, meta.RenewReply, _readers_and_metas, idempotent=True),
    _row(
        32,
        "meta.holders",
        insight.GetHolders,
        insight.GetHoldersReply,
        _metas | {_ADMIN},
        idempotent=True,
    ),
    _row(35, "meta.journal", journal.JournalRecord, journal.RecordKept, _writers, idempotent=True),
    # between meta nodes
    _row(40, "raft.messages", RaftMessages, _E, _metas, idempotent=True),
    _row(41, "raft.snapshot", SnapshotChunk, _E, _metas, idempotent=True),
    _row(42, "meta.internal", Internal, InternalReply, _metas, idempotent=True),
    _row(43, "meta.lockgraph", LockGraph, LockGraphReply, _metas, idempotent=True),
    _row(44, "meta.digest", scrub.DigestOf, scrub.DigestReply, _metas | {_ADMIN}, idempotent=True),
    _row(45, "meta.rebuild", scrub.RebuildReplica, _E, _metas | {_ADMIN}, idempotent=True),
    _row(130, "meta.feed", reports.GetChanges, reports.Changes, _metas, idempotent=True),
    _row(
        46,
        "meta.export",
        insight.ExportState,
        insight.ExportStateReply,
        frozenset({_ADMIN}),
        idempotent=True,
    ),
    _row(47, "meta.collect", journal.Collect, journal.Collected, _metas, idempotent=True),
    _row(48, "meta.replay", journal.ReplayAll, _E, _metas, idempotent=True),
    _row(52, "meta.snapshot", snapshots.RunStage, _E, _metas, idempotent=True),
    _row(168, "meta.changed", snapshots.GetChanged, snapshots.Changed, _READERS, idempotent=True),
    _row(169, "meta.names", snapshots.FindNames, snapshots.FoundNames, _READERS, idempotent=True),
    _row(
        170,
        "meta.compare_entries",
        snapshots.CompareEntries,
        snapshots.ChangedEntries,
        _READERS,
        idempotent=True,
    ),
    _row(53, "meta.trash", trash.ListTrash, trash.ListTrashReply, _READERS, idempotent=True),
    _row(54, "meta.purge", trash.PurgeTrash, _E, _USERS, idempotent=True),
    _row(131, "meta.find_trash", trash.FindTrash, trash.FindTrashReply, _READERS, idempotent=True),
    _row(
        132,
        "meta.sorted_names",
        sorted_names.SortedNames,
        sorted_names.SortedNamesReply,
        _READERS,
        idempotent=True,
    ),
    _row(
        55,
        "meta.limits",
        quota.GetLimits,
        quota.GetLimitsReply,
        _readers_and_metas,
        idempotent=True,
    ),
    _row(56, "root.room", quota.RequestQuota, quota.RequestQuotaReply, _metas, idempotent=True),
    _row(57, "root.quota", quota.GetQuota, quota.GetQuotaReply, _READERS, idempotent=True),
    # storage
    _row(60, "store.put", store.PutFragment, _E, _writers | {_STORAGE}, idempotent=True),
    _row(61, "store.get", store.GetFragment, store.FragmentInfo, _ANY, idempotent=True),
    _row(62, "store.delete", store.DeleteSegments, _E, _metas, idempotent=True),
    _row(
        63,
        "store.list",
        store.ListFragments,
        store.ListFragmentsReply,
        frozenset({_META, _STORAGE, _ADMIN}),
        idempotent=True,
    ),
    _row(64, "store.find", store.FindChunks, store.FindChunksReply, _writers, idempotent=True),
    _row(65, "store.publish", store.PublishChunks, _E, _writers, idempotent=True),
    _row(66, "store.stat", meta.Empty, store.StoreStat, _ANY, idempotent=True),
    _row(67, "store.verify", scrub.VerifyFragments, scrub.VerifyReply, _scrubbers, idempotent=True),
    _row(
        68,
        "store.prove",
        scrub.VerifyStripes,
        scrub.VerifyStripesReply,
        _scrubbers,
        idempotent=True,
    ),
    _row(
        69, "store.entries", scrub.ListEntries, scrub.ListEntriesReply, _scrubbers, idempotent=True
    ),
    _row(70, "store.forget", scrub.ForgetEntries, _E, _scrubbers, idempotent=True),
    _row(75, "store.held", moving.ListHeld, moving.ListHeldReply, _metas, idempotent=True),
    _row(76, "store.fetch", moving.FetchFragments, moving.FetchReply, _metas, idempotent=True),
    _row(77, "store.seal", moving.FenceAt, _E, _metas, idempotent=True),
    _row(78, "store.drop", moving.DropFragments, moving.DropReply, _metas, idempotent=True),
    _row(177, "store.orphans", garbage.FindOrphans, garbage.Orphans, _metas, idempotent=True),
    _row(176, "store.repack", repack.Repack, repack.Repacked, _metas, idempotent=True),
    _row(
        79, "node.usage", insight.GetUsage, insight.UsageReply, _metas | {_ADMIN}, idempotent=True
    ),
    _row(225, "node.crash", drills.Crash, _E, frozenset({_ADMIN}), idempotent=True),
    # tiering
    _row(145, "root.tier", _E, tier.TierConfig, frozenset({_STORAGE}), idempotent=True),
    _row(146, "store.tier_read", tier.ReadTiered, _E, _ANY, idempotent=True),
    _row(147, "store.tier_poll", tier.AtRevision, tier.Polled, _metas, idempotent=True),
    _row(148, "store.tier_fence", tier.AtRevision, _E, _metas, idempotent=True),
    _row(149, "store.tier_probe", tier.AtRevision, _E, _metas, idempotent=True),
    _row(150, "store.tier_claim", tier.Claim, tier.Claimed, _metas, idempotent=True),
    _row(151, "store.tier_disown", tier.AtRevision, _E, _metas, idempotent=True),
    _row(152, "store.tier_objects", tier.ListObjects, tier.ObjectSizes, _metas, idempotent=True),
    _row(153, "store.tier_delete", tier.DeleteObjects, tier.ObjectSizes, _metas, idempotent=True),
    _row(154, "store.tier_scan", tier.Scan, tier.TierRows, _metas, idempotent=True),
    _row(155, "store.tier_locate", tier.Locate, tier.TierRows, _metas, idempotent=True),
    _row(156, "store.tier_upload", tier.Transfer, tier.Uploaded, _metas, idempotent=True),
    _row(157, "store.tier_release", tier.Release, _E, _metas, idempotent=True),
    _row(158, "store.tier_recall", tier.Transfer, _E, _metas, idempotent=True),
    _row(159, "store.tier_restore", tier.Restore, _E, frozenset({_STORAGE}), idempotent=True),
    # gateways
    _row(
        200,
        "root.gateway",
        gateways.GatewayHeartbeat,
        gateways.GatewayOrders,
        _USERS,
        idempotent=True,
    ),
    _row(201, "meta.receipt", gateways.GetReceipt, gateways.Receipt, _USERS, idempotent=True),
    # full backups
    _row(
        160,
        "meta.records",
        backup.ReadRecords,
        backup.RecordPage,
        _metas | {_ADMIN},
        idempotent=True,
    ),
    _row(161, "meta.load", backup.LoadRecords, _E, _metas | {_ADMIN}, idempotent=True),
    *(
        _row(number, name, request, reply, frozenset({_ADMIN}), idempotent=True)
        for number, name, request, reply in (
            (162, "root.backup_keys", backup.GetBackupKeys, backup.BackupKeys),
            (163, "root.backup_lease", backup.LeaseTarget, backup.TargetState),
            (164, "root.backup_begin", backup.BeginBackup, backup.BackupPoint),
            (165, "root.backup_report", backup.ReportBackup, _E),
            (166, "root.restore_begin", backup.BeginRestore, backup.RestoreState),
            (167, "root.restore_advance", backup.AdvanceRestore, _E),
        )
    ),
    # between sites
    _row(137, "node.links", links.GetLinks, links.Links, frozenset({_ADMIN}), idempotent=True),
    _row(90, "site.moment", site.CreateRecoveryPoint, site.RecoveryPoint, _SITE, idempotent=True),
    _row(91, "site.state", site.GetSite, site.Site, _SITE, idempotent=True),
    _row(92, "site.yield", site.Demote, site.RecoveryPoint, _SITE, idempotent=True),
    _row(93, "site.introduce", site.Introduce, _E, _SITE, idempotent=True),
    _row(95, "site.follow", site.BecomeSecondary, _E, _SITE, idempotent=True),
    _row(96, "site.take", site.ResumePrimary, _E, _SITE, idempotent=True),
    _row(97, "site.give", site.RequestFailback, site.FailbackProgress, _SITE, idempotent=True),
    _row(99, "site.settings", site.GetSettings, site.SiteSettings, _SITE, idempotent=True),
    _row(94, "site.export", insight.ExportState, insight.ExportStateReply, _SITE, idempotent=True),
    # server to client, on the client's own connection
    _row(80, "client.recall", meta.Recall, _E, _metas, idempotent=True),
)

BY_NUMBER: dict[int, Method] = {m.number: m for m in METHODS}
BY_NAME: dict[str, Method] = {m.name: m for m in METHODS}
assert len(BY_NUMBER) == len(BY_NAME) == len(METHODS)
