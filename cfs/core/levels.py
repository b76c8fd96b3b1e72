"""Feature levels, which restrict formats so that two releases can run in one cluster.

A release supports every level from `OLDEST` to `newest()`. A cluster is at one level
(`ClusterMap.level`), and so is each of its Raft groups. Nothing is written or proposed at a level
that a release of that level cannot read:

* A log **command** added later declares its level: `LEVEL: ClassVar[int] = 2`.
* A **field** added later to a command or stored record goes last, has a default and declares its
  level: `name: Annotated[int, Since(2)] = 0`. It is not stored while it has its default, so every
  release writes the same bytes (`pack`).
* The effect of an existing command never changes; a new command replaces it instead.

Proposals to the root group pass `check`. A shard that is behind the cluster raises its level first
(`cfs.fs.meta.shard.leader`). A group raises its level with an entry in its own log
(`EntryKind.LEVEL`), so all replicas switch at the same index; a replica that does not support the
level stops there with an explicit error. `TABLE` lists the features of each level. See
`cfs.fs.root.cluster.upgrade` for raising a cluster's level and `docs/design/formats.md` for adding
a field.
"""

from __future__ import annotations

import errno as _errno
import functools
import operator
import typing
from collections.abc import Callable
from typing import Any

import msgspec

from cfs.core.errors import Refused

OLDEST = 1
TABLE = {
    1: "the stored and wire formats of releases 0.1 and 0.2",
    2: (
        "feature levels, with explicit rejection of older software; replication to a "
        "secondary site; re-encryption of chunks and retirement of volume keys"
    ),
    3: "journals: a small fsync takes one round trip",
    4: "file attributes (chattr), and the other features in docs/upgrade-reference.md",
    5: "growth: more placement groups, shards and metadata processes; trash and listing indexes",
    6: "recovery holds, locks that outlive a stall, and more in docs/upgrade-reference.md",
    7: "volumes, storage classes, maintenance, and more in docs/upgrade-reference.md",
    8: "the protections against stalls and unnoticed losses in docs/upgrade-reference.md",
    9: "large disks, few machines, silent clients, and more in docs/upgrade-reference.md",
    10: "temporary keys, notifications, and more in docs/upgrade-reference.md",
    11: "fewer commits for synced changes and for files that pass between clients",
    12: "the protections for one machine and slow links in docs/upgrade-reference.md",
    13: "S3 users, groups and policies, and more in docs/upgrade-reference.md",
    14: "the protections against stale state in docs/upgrade-reference.md",
    15: "NFS receipts that name the created inode, and a record of an overruled site",
}
OVERRULED_SITES = 15
"""From this level, both sites record which withdrawals of an overruled site are applied."""
REVOKED_NODES = 15
"""From this level, a CA rotation does not wait for a node whose certificate is revoked."""
RECEIPT_INODES = 15
"""From this level, the receipt of an NFS call names the inode that it has created."""
UPLOAD_REPORTS = 14
"""From this level, a client reports its uploads, and loses a recalled file that it cannot store."""
SILENT_WRITERS = 14
"""From this level, an S3 listing shows the stored state of what a silent client is changing."""
KEY_ESCROW = 14
"""From this level, an earlier master key opens a metadata mirror until the new one is saved."""
CONTENDED_DIRECTORIES = 14
"""From this level, a lookup can return its directory, so that S3 requests need no lease on it."""
ISSUED_POINTS = 14
"""From this level, a primary records its last recovery point, so its secondary reveals a revert."""
RETURNING_CLIENTS = 14
"""From this level, quotas and S3 deletions spare the changes that a silent client has accepted."""
LOST_PATHS = 13
"""From this level, a mount's recovery log has the handles whose parent has lost its rename."""
EXACT_HISTORIES = 13
"""From this level, an inode's history omits ineffective changes, and has cross-shard links."""
KEY_GENERATIONS = 13
"""From this level, the copies of a metadata mirror carry the generation of their master key."""
MIRROR_HOLDERS = 13
"""From this level, a mirrored metadata node records which disks hold its current copies."""
CHECKED_FILES = 13
"""From this level, the files `map`, `rebuild`, `genesis` and `session.key` have checksums."""
RESEAL_COUNTS = 13
"""From this level, the cursor of a reseal job has the number of keys that it retires."""
WHOLE_FILES = 13
"""From this level, one operation stores a small file with its attributes."""
UNCLEAN_STOPS = 12
"""From this level, a storage node whose disks were not closed is compared with the others."""
DISK_BALANCE = 12
"""The feature level for `store.balance_disks`, and for the job that calls it."""
SINGLE_COPIES = 12
"""From this level, a machine with a mirrored pair of disks takes writes while only one works."""
JOINED_DISKS = 12
"""From this level, a node's list of disks marks those that are known to share their device."""
DISK_DETAILS = 13
"""From this level, a node's list of disks has their sizes, and the groups that share a device."""
LOST_DELEGATIONS = 12
"""From this level, a directory records its changes for a client that has lost its delegation."""
MIRROR_RUNS = 12
"""From this level, a mirrored metadata node stores its runs, and so recognizes a lost history."""
LAST_WRITERS = 12
"""From this level, a file records the session that has last changed its data."""
PROVIDER_SIGN_OUT = 12
"""From this level, signing out of the console also ends the session at the OIDC provider."""
NATIVE_JOURNALS = 11
"""From this level, the native engine of a metadata node stores journal records."""
DIRECTORY_JOURNALS = 11
"""From this level, `fsync` journals the queued operations of a delegated directory."""
READER_FLUSHES = 11
"""From this level, a reader has a delegation flushed instead of recalled."""
NOTIFICATIONS = 10
"""The feature level for bucket notifications, and for the events that shards store for them."""
META_MIRROR = 10
"""From this level, metadata with fewer than three replicas is mirrored on the data disks."""
STACKS = 9
"""From this level, a placement group may name a storage node once for each of its devices."""
DISK_WEIGHTS = 9
"""From this level, the weights of storage nodes follow the sizes of their disks."""
LARGE_DISKS = 9
"""From this level, a disk's index is in SQLite, lists its log, and has its dedupe entries apart."""
INVENTORIES = 8
"""The feature level for unverified nodes, reports of missing fragments, and accepted losses."""
OVERFLOW_RESET = 9
"""From this level, the count of unrecorded findings ends with the last open finding."""
INCARNATIONS = 8
"""The feature level for `node.check`, and for noticing copied and reverted nodes."""
RECOVERIES = 8
"""From this level, storage nodes keep the access tables, backups have pins, and failbacks purge.

Software that supports this level serves `store.last_state`, whatever the cluster's level.
"""
SLOW_DISKS = 8
"""From this level, data that was replicated to avoid a slow disk is re-encoded afterwards."""
MOUNT_POINTS = 8
"""From this level, a storage node records the mount point of each disk."""
OFFICE = 7
"""From this level, one gateway runs Samba, with `fruit`, and NFS lock owners have an address."""
VOLUMES = 7
"""The feature level for volumes, and for certificates that name their scope."""
PROVISIONERS = 7
"""The feature level for the role `provisioner` and its methods."""
ATTACHMENTS = 8
"""The feature level for `root.attach`, and for the access modes in the record of a claim."""
CLASSES = 7
"""The feature level for disk classes and storage classes."""
SILENT_SESSIONS = 9
"""From this level, a silent client keeps its session, and loses its locks one file at a time."""
STALLS = 6
"""From this level, a silent client loses only the leases that others need, and keeps its locks."""
WRITE_GRACE = 8
"""From this level, a silent client keeps its WRITE leases for as long as its locks."""
VOLUME_FREEZES = 8
"""From this level, a snapshot waits only for the unstored changes of the volumes that it needs."""
CLOSING_LOCKS = 8
"""From this level, a lock's holder is asked to finish its closes before a request is refused."""
NATIVE_PUTS = 8
"""From this level, the native engine sends fragments on connections of its own."""
NUMBERED_GRANTS = 8
"""From this level, a release of WRITE leases names the grants that it ends."""
SUSPENDED_LEASES = 10
"""From this level, a client suspends the idle WRITE leases of small files, and resumes them."""
TURNS = 7
"""From this level, clients take turns on contended inodes, and may call `meta.entry_changes`."""
SITES = 2
"""The cluster feature level that introduced replication to a secondary site."""
RESTORE_HOLD = 6
"""From this level, the cluster map shows the hold after a restore, and full restores can abort."""
CHECKED_BACKUPS = 6
"""The feature level for the checks of full backups, and for keeping what metadata backups need."""
SITE_RESUME = 5
"""From this level, the progress of site replication survives restarts."""
SITE_CONTROLS = 4
"""The feature level for local snapshots, replication controls and secondary eviction."""
LARGE_CLUSTERS = 4
"""The feature level for `root.space` and the deletion of session records."""
DISTRIBUTED_JOBS = 5
"""The feature level for `store.repack`, `store.orphans`, and rates that scale with the nodes."""
GATEWAY_DOMAINS = 5
"""The feature level for limiting the names and the lifetime of gateways' HTTPS certificates."""
SPLITS = 5
"""The cluster feature level from which placement groups can be split."""
SHARD_GROWTH = 5
"""The feature level for adding shards and for spreading directories automatically."""
META_PROCESSES = 5
"""The feature level from which a metadata node can run several processes."""
TRASH_ALLOWANCE = 8
"""From this level, the trash does not count against a volume's quota during a recovery."""
UNDO_SNAPSHOTS = 7
"""From this level, a snapshot restore keeps what it replaces in a snapshot until it ends."""
TRUSTED_TIME = 6
"""From this level, commands carry a separate time by which retention and audit entries expire."""
ADOPTION = 6
"""The feature level from which a joining storage node can adopt the disks of a lost one."""
MAINTENANCE = 7
"""The feature level for maintenance windows, and for draining single disks."""
UNPRIVILEGED_ROOT = 6
"""From this level, a caller can be user 0 without privileges."""
COMPOUNDS = 7
"""The feature level for compound lookups and tentative operations."""
CONTENTION = 7
"""The feature level for `meta.contended`."""
ENTRY_CHECKS = 6
"""The feature level for `meta.check_entries`."""
STAGGERED_SERIALS = 6
"""From this level, each shard numbers its new inodes from its own start."""
S3_LOCK_CONDITIONS = 6
"""From this level, bucket policies can have conditions on Object Lock and on the time."""
S3_USERS = 13
"""The feature level for S3 users, groups and policies, and for sign-on rules that add up."""
S3_IMPORT = 9
"""The feature level for imports from MinIO. Its users need `S3_USERS`."""
S3_KEY_IMPORT = 6
"""The feature level for adding S3 access keys with a given id and secret."""
S3_ORIGINS = 9
"""The feature level for the origins from which browsers may use all buckets."""
TEMPORARY_KEYS = 10
"""The feature level for temporary S3 keys, and for OIDC providers and their rules."""
VIRTUAL_HOSTED_TIER = 9
"""The feature level for a tier in a service that requires virtual-hosted addresses."""
TIERING = 4
"""The cluster feature level that introduced tiering to an S3 bucket."""
SHARD_INDEXES = 5
"""The feature level for the trash index and the name indexes of large directories."""
CODED_EVENTS = 6
"""From this level, an event is stored as a code and arguments instead of a sentence."""
DRILLS = 4
"""Software that supports this level serves `node.crash`, whatever the cluster's level."""
ROLLOUTS = 4
"""Software that supports this level serves canary upgrades, at any level of the cluster."""
JOURNALS = 3
"""The cluster feature level that introduced fsync journals."""
FRAMES = 4
"""The cluster feature level from which chunks are encrypted in frames."""
JOURNAL_LINKS = 4
"""From this level, journal records may use a connection that does not answer recalls."""
DECLINED_LEASES = 8
"""From this level, a lookup can decline the lease on a busy directory."""
SMB_INHERITANCE = 8
"""From this level, a directory records the default ACLs that SMB clients have replaced."""
SHARE_ADMINS = 8
"""The feature level for the administrators of SMB shares."""
REMEDY = "install the release that the other nodes run (cfs status)"
"""The remedy shown to the operator when this software is too old for the cluster's formats."""


class Since(msgspec.Struct, frozen=True):
    """Annotates a field with the cluster feature level that introduced it.

    It never equals a marker of another type, because `typing` caches equal annotations as one.
    """

    level: int


class Newer(Refused):
    """The data was written at a cluster feature level that this release does not support.

    The data is intact and must not be repaired, truncated or counted as lost.
    """

    errno = _errno.EOPNOTSUPP


def newest() -> int:
    """Return the highest cluster feature level that this software supports."""
    return max(TABLE)


def of_records(level: int) -> int:
    """Return the feature level that a secondary site needs to replicate a cluster at `level`."""
    return SITES if level == JOURNALS else level


def require_supported(level: int, what: str) -> int:
    """Return `level`. Raises Newer, naming `what`, if this software is too old for it."""
    if level > newest():
        raise Newer(
            (
                f"{what} is at level {level}, but this software only supports feature "
                f"levels up to {newest()}: {REMEDY}"
            ),
            reason="level",
        )
    return level


def needed(message: Any) -> int:
    """Return the lowest cluster feature level that supports everything in a command."""
    if isinstance(message, msgspec.Struct):
        additions = _additions(type(message))
        if additions is None:
            return OLDEST
        level = additions.level
        for name, default, since in additions.later:
            if getattr(message, name) != default:
                level = max(level, since)
        if not additions.inside:
            return level
        fields = msgspec.structs.astuple(message)
        return max(level, needed(fields[: len(fields) - additions.trailing_defaults(message)]))
    if isinstance(message, dict):
        message = tuple(message.values())
    if isinstance(message, (tuple, list)):
        return max(map(needed, message), default=OLDEST)
    return OLDEST


def check(message: Any, level: int) -> None:
    """Raise Refused if a command needs a higher cluster feature level than the Raft group's."""
    if level < newest():
        require(needed(message), level, type(message).__name__)


def require(wanted: int, level: int, what: str) -> None:
    """Raise Refused if a feature needs a higher feature level than the cluster's."""
    if wanted > level:
        raise Refused(
            (
                f"{what} requires feature level {wanted}, and the cluster is at {level}: "
                "upgrade every node, then run cfs admin upgrade finish"
            ),
            reason="level",
        )


def packer(kind: type) -> Callable[[Any], bytes]:
    """Return an encoder for a record type that omits newer trailing fields left at default."""
    additions = _additions(kind)
    if additions is None:
        return _encode
    return (
        (lambda record: _encode(_strip_defaults(record)))
        if additions.cuts_inside
        else additions.encode
    )


def pack(record: Any) -> bytes:
    """Encode a record for storage, omitting trailing newer fields at their default."""
    return packer(type(record))(record)


def plain(record: Any) -> Any:
    """Convert a struct to the lists and scalars of its stored form, for an untyped field."""
    return _decode(pack(record))


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode
_SCALARS = frozenset({int, bool, bytes, str, type(None)})


@functools.cache
def later_fields(kind: type[msgspec.Struct]) -> dict[str, int]:
    """Map each field that was added to a struct to the feature level that it needs."""
    fields: dict[str, int] = {}
    for name, hint in typing.get_type_hints(kind, include_extras=True).items():
        for mark in getattr(hint, "__metadata__", ()):
            if isinstance(mark, Since):
                fields[name] = mark.level
    return fields


def contained_structs(kind: Any) -> set[type[msgspec.Struct]]:
    """Return the struct types that a value of this type can contain, including itself."""
    structs: set[type[msgspec.Struct]] = set()
    waiting = [kind]
    while waiting:
        current = waiting.pop()
        waiting += typing.get_args(current)
        if (
            isinstance(current, type)
            and issubclass(current, msgspec.Struct)
            and current not in structs
        ):
            structs.add(current)
            waiting += typing.get_type_hints(current, include_extras=True).values()
    return structs


class _Additions:
    """The fields and nested types that a struct has gained since feature level 1."""

    def __init__(self, kind: type[msgspec.Struct]) -> None:
        later = later_fields(kind)
        self.level: int = getattr(kind, "LEVEL", OLDEST)
        """The level that introduced the struct itself."""
        self.later = tuple(
            (field.encode_name, _default(field), later[field.name])
            for field in reversed(msgspec.structs.fields(kind))
            if field.name in later
        )
        """The name, default and level of each added field, the last field first."""
        self._added = operator.attrgetter("__class__", *(name for name, _, _ in self.later))
        self._unchanged = (kind, *(default for _, default, _ in self.later))
        """The result of `_added` for most records. The class keeps it a tuple for one field."""
        self.inside = any(
            getattr(nested, "LEVEL", OLDEST) > OLDEST or later_fields(nested)
            for nested in contained_structs(kind) - {kind}
        )
        """Whether any nested struct, or a field of one, was added."""
        self.cuts_inside = any(later_fields(nested) for nested in contained_structs(kind) - {kind})
        """Whether a nested struct has added fields, so that encoding must inspect each field."""
        self.tag = () if kind.__struct_config__.tag is None else (kind.__struct_config__.tag,)
        count = len(self.tag) + len(kind.__struct_fields__)
        self._heads = [_head(count - less) for less in range(len(later) + 1)]
        """The msgpack array headers, by number of omitted fields."""
        self._tails = [0]
        """The bytes to cut from the end, by number of omitted fields."""
        for _, default, _ in self.later:
            self._tails.append(self._tails[-1] + len(_encode(default)))

    def trailing_defaults(self, record: Any) -> int:
        """Count the added fields at the end that have their default."""
        if self._added(record) == self._unchanged:
            return len(self.later)
        count = 0
        for name, default, _ in self.later:
            if getattr(record, name) != default:
                break
            count += 1
        return count

    def encode(self, record: Any) -> bytes:
        """Encode a struct without those fields."""
        data = _encode(record)
        if count := self.trailing_defaults(record):
            return self._heads[count] + data[len(self._heads[0]) : -self._tails[count]]
        return data


@functools.cache
def _additions(kind: type) -> _Additions | None:
    """Return the additions of a type, or None if it has none. Cached, as the analysis is slow."""
    if not issubclass(kind, msgspec.Struct) or not kind.__struct_config__.array_like:
        return None
    additions = _Additions(kind)
    return additions if additions.level > OLDEST or additions.later or additions.inside else None


def _head(count: int) -> bytes:
    """Return the msgpack header of an array with `count` elements."""
    return _encode([0] * count)[: -count or None]


def _default(field: Any) -> Any:
    factory = field.default_factory
    return field.default if factory is msgspec.NODEFAULT else factory()


def _strip_defaults(value: Any) -> Any:
    """Strip from a value, at any depth, the trailing added fields that have their default."""
    if isinstance(value, msgspec.Struct):
        additions = _additions(type(value))
        if additions is None:
            return value
        if not additions.cuts_inside:
            return msgspec.Raw(additions.encode(value))
        fields = msgspec.structs.astuple(value)
        kept = fields[: len(fields) - additions.trailing_defaults(value)]
        return (*additions.tag, *[f if type(f) in _SCALARS else _strip_defaults(f) for f in kept])
    if isinstance(value, (tuple, list)):
        return tuple(map(_strip_defaults, value))
    if isinstance(value, dict):
        return {key: _strip_defaults(item) for key, item in value.items()}
    return value
