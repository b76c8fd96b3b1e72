"""Declares what each recovery does with each kind of stored state.

A recovery takes state from an older *copy*: the trash, a snapshot, a backup or the other site.
Every key and secret of the root group, every cluster setting and every field of an inode belongs to
one row of `STATES`, which has an outcome for each recovery.

The rows decide which tables a full backup saves, and which tables the storage nodes keep for a
metadata restore. `tests/sim/recoveries` performs every recovery and checks every cell, and `make
man` writes the table in docs/recovered-state.md.

To declare new state, add its name to the row whose outcomes it has. If no row fits, add one, and a
probe for it in `tests/sim/recoveries/probes.py`.
"""

from __future__ import annotations

import enum
from typing import NamedTuple


class Recovery(enum.StrEnum):
    """A way to bring data back, with its heading in the manual."""

    UNDELETE = "undelete"
    SNAPSHOT = "snapshot restore"
    CLONE = "clone"
    PATH = "path restore"
    VOLUME = "volume restore"
    CLUSTER = "cluster restore"
    METADATA = "metadata restore"
    FAILOVER = "failover"
    FAILBACK = "failback"


class Outcome(enum.StrEnum):
    """The value that state has after a recovery."""

    KEPT = "kept"
    """The value that the destination had just before. The copy's value is not used."""
    ROLLED_BACK = "rolled back"
    """The copy's value."""
    MERGED = "merged"
    """Parts of both, as the row's note says."""
    NEW = "new"
    """A value that neither had."""


class State(NamedTuple):
    """Stored state that all recoveries treat alike."""

    name: str
    outcomes: str
    """The first letter of an `Outcome` for each `Recovery`, in order. Spaces are ignored."""
    note: str = ""
    """Sentences for the manual, in Markdown."""
    keys: str = ""
    """The first bytes of keys of the root group."""
    secrets: tuple[str, ...] = ()
    """The names of secrets of the root group, which include its tables."""
    settings: tuple[str, ...] = ()
    attributes: tuple[str, ...] = ()
    """The fields of an inode."""
    grants_access: bool = False
    """Whether these secrets say who may use the cluster."""

    def outcome(self, recovery: Recovery) -> Outcome:
        """Return one cell of this row."""
        letter = self.outcomes.replace(" ", "")[list(Recovery).index(recovery)]
        return next(outcome for outcome in Outcome if outcome[0] == letter)


# The groups of letters: undelete, snapshot, clone | path, volume, cluster | metadata | the sites.
STATES = (
    # --- files
    State(
        "file contents and links",
        "rrr rrr r rm",
        attributes=("size", "allocated", "target", "rdev", "nlink", "parent", "doomed"),
    ),
    State(
        "owners, modes and ACLs",
        "rrr rrr r rm",
        "A permission that was withdrawn from a file returns with the file's older version.",
        attributes=("mode", "uid", "gid", "acl", "default_acl"),
    ),
    State(
        "extended attributes",
        "rrr rrr r rm",
        "A path or snapshot restore never makes an S3 bucket public. After a cluster restore, a "
        "metadata restore or a forced failover, bucket policies allow nothing until their "
        "[review](#review-the-credentials).",
        attributes=("xattr_bytes",),
    ),
    State("modification and access times", "rrr rrr r rm", attributes=("mtime_ns", "atime_ns")),
    State(
        "inode numbers and birth times",
        "rnn nnr r rn",
        "An undeleted directory is a new inode too. Unchanged files are not replaced.",
        attributes=(
            *("btime_ns", "ctime_ns", "generation", "version", "data_version", "hlc"),
            *("volume", "flags", "writer", "writer_since"),
        ),
    ),
    State(
        "chattr flags and Object Lock",
        "kmk rrr r rm",
        "A protected file cannot be deleted. A snapshot restore sets flags, and clears none.",
        attributes=("protection",),
    ),
    State("files in the trash", "kkk kkk r rr", attributes=("trashed",)),
    # --- the protection of directories
    State(
        "storage classes of directories",
        "rmk rrr r rm",
        "A directory that still exists keeps its class in a snapshot restore. A class that the "
        "cluster lacks is listed.",
        attributes=("storage_class", "assigned"),
    ),
    State(
        "quotas",
        "rmk rrr r rm",
        "An undelete or snapshot restore gives a deleted directory the quota that it had last. A "
        "failback lists removals, and the changes that both sites made.",
        keys="q",
        attributes=("project", "charged"),
    ),
    State(
        "snapshot schedules",
        "rmk rrr r rm",
        "The schedule of a deleted directory moves to the next directory at its path. A failback "
        "never makes a schedule keep fewer snapshots.",
        keys="H",
    ),
    State(
        "tier pins",
        "rmk rrr r kk",
        "Pins move like schedules. Without a tier they are listed.",
        secrets=("pins",),
    ),
    # --- access
    State(
        "S3 keys, users, policies and buckets",
        "kkk kkr k rm",
        "These are the named policies; a bucket's own is an extended attribute. See "
        "[failback](sites-reference.md#settings-changed-at-the-old-primary) for the merge.",
        secrets=("s3",),
        grants_access=True,
    ),
    State(
        "NFS exports, SMB shares and users",
        "kkk kkr k rm",
        "A failback carries over removals, changes and restrictions, and lists other additions.",
        secrets=("nfs", "smb"),
        grants_access=True,
    ),
    State(
        "OIDC providers and rules",
        "kkk kkr k rm",
        "A failback carries over removals and changes, and lists additions.",
        secrets=("oidc",),
        grants_access=True,
    ),
    State(
        "temporary keys and single sign-on sessions",
        "kkk kkn n nn",
        "They all end, and their holders get new ones.",
        secrets=("seal",),
    ),
    State("S3 defaults", "kkk kkk k rr", secrets=("s3-private", "s3-origins"), grants_access=True),
    State(
        "API tokens, gateways and provisioners",
        "kkk kkk k kk",
        secrets=("api-tokens", "sign-outs", "gateways", "provisioners"),
        grants_access=True,
    ),
    State(
        "notification targets",
        "kkk kkk k kk",
        "Each site has its own. Events wait until a target that a rule names is defined.",
        secrets=("targets",),
        grants_access=True,
    ),
    State(
        "notification rules of buckets",
        "kkk kkr r rr",
        "Rules end with their bucket's directory. A clone or a restored directory has none.",
        secrets=("notifications",),
    ),
    State(
        "notifications that wait for delivery",
        "kkk kkk r rr",
        "Those of the copy may arrive a second time, and none reports what was rolled back. Files "
        "that are restored, or carried over by a failback, raise new ones.",
    ),
    State(
        "members",
        "kkk kkk k kk",
        "A metadata restore revokes the lost metadata nodes.",
        keys="s",
    ),
    State("join tokens", "kkk kkk n kk", "A metadata restore deletes them all.", keys="t"),
    State(
        "volumes and their limits",
        "kkk kmr r rm",
        "A volume restore adds one volume. A metadata restore brings removed volumes back, without "
        "their tenants.",
        keys="vV",
    ),
    State(
        "encryption keys",
        "kkk kkm r rk",
        "A cluster restore adds the backup's keys to the cluster's own.",
        secrets=("volume/",),
    ),
    State("certificate authority", "kkk kkk r kk", secrets=("ca", "ca-next")),
    # --- the file system's settings
    State("snapshots", "kkk kkk r rr", "A failback adds three of its own.", keys="h"),
    State("trash retention", "kkk kkr r rr", keys="y"),
    State("chunking seed", "kkk kkr r kk", "Both sites start with one seed.", secrets=("cuts",)),
    State("metadata shards", "kkk kkk r rk", keys="g"),
    # --- the site's own state
    State(
        "storage nodes, placement and class definitions",
        "kkk kkk k kk",
        keys="cnpR",
    ),
    State(
        "counters of ids",
        "kkk kkk n kk",
        "A metadata restore skips the ids that may have been used since the backup.",
        keys="x",
    ),
    State(
        "cluster settings",
        "kkk kkk r kk",
        keys="S",
        settings=(
            *("grace_s", "share_max", "repair_rate", "move_rate", "quiet_rate", "node_rate"),
            *("warn_share", "critical_share", "uneven_share", "site_period_s", "audit_days"),
            *("groups_per_node", "lock_grace_s", "meta_replicas", "silent_session_s"),
            "copies_min",
        ),
    ),
    State("local snapshots and their schedules", "kkk kkk r kk", keys="lLM"),
    State(
        "the tier, backup destinations, reports and maintenance",
        "kkk kkk r kk",
        "The attachments of Kubernetes claims go with them, until the nodes send them again.",
        secrets=(
            *("tier", "backups", "backup-checks", "restore", "kept-segments", "maintenance"),
            *("reports", "capacity", "class-capacity", "alerts", "smb-server", "attachments"),
        ),
    ),
    State(
        "replication controls and the link to the other site",
        "kkk kkk r kk",
        "A failover or failback changes only the roles.",
        keys="ir",
        secrets=("site-link", "site-follows", "site-baseline", "site-conflicts", "site-overruled"),
    ),
    State(
        "jobs, findings, events and the audit log",
        "kkk kkk r kk",
        "The records by which copied and reverted nodes are noticed go with them.",
        keys="jofFeEaAN",
    ),
)

PINS = "pins"
"""The name under which a full backup saves the pins, without the rest of the tier's table."""
BACKED_UP_SECRETS = tuple(
    name
    for state in STATES
    if state.outcome(Recovery.CLUSTER) == Outcome.ROLLED_BACK
    for name in state.secrets
    if name != PINS
)
"""The secrets that a full backup saves, and that the restore of a cluster stores again."""
ACCESS_SECRETS = tuple(name for state in STATES if state.grants_access for name in state.secrets)
"""The secrets that the storage nodes keep a copy of, so that no metadata restore reverts them."""
