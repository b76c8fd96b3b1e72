"""The kinds of problems that `cfs status` can name, a row each.

`conditions` and its neighbours find problems and put each in a sentence that names the objects. The
row says what all sentences of a kind have in common: how urgent they are and what to do. Alert
rules and their documentation are made from these rows (`cfs.fs.metrics.alerts`).
"""

from __future__ import annotations

import enum
from typing import Self

import msgspec

MINUTE_S = 60
HOUR_S = 3600
DAY_S = 86_400


class Severity(enum.StrEnum):
    """Who should hear of it."""

    CRITICAL = "critical"
    """Somebody, at once: something cannot be served, or the next loss takes data along."""
    WARNING = "warning"
    """Somebody, today."""
    INFO = "info"
    """Nobody is to be woken: it ends by itself, or is a matter of taste."""


class Kind(msgspec.Struct, frozen=True, kw_only=True):
    """What problems of a kind have in common."""

    name: str
    severity: Severity
    fact: str
    action: str
    after_s: int = MINUTE_S
    """How long it may last before anybody is told: what ends by itself sooner is no alert."""


class Problem(str):
    """A sentence for people that knows its kind. To messages and files goes `str(problem)`."""

    __slots__ = ("kind",)

    kind: Kind

    def __new__(cls, kind: Kind, sentence: str) -> Self:
        """Make it."""
        made = super().__new__(cls, sentence)
        made.kind = kind
        return made


CRITICAL, WARNING, INFO = Severity.CRITICAL, Severity.WARNING, Severity.INFO

# --- something cannot be served

SHARD_SILENT = Kind(
    name="shard_silent", severity=CRITICAL, after_s=30,
    fact="a shard has no leader: a part of the namespace waits",
    action="bring its metadata nodes back",
)  # fmt: skip
QUORUM_LOST = Kind(
    name="quorum_lost", severity=CRITICAL, after_s=30,
    fact="half or more of a metadata group's replicas are down",
    action="start its metadata nodes; if most are lost for good: cfs node recover-meta",
)  # fmt: skip
GROUP_STUCK = Kind(
    name="group_stuck", severity=CRITICAL,
    fact="a metadata group has a leader and does not commit",
    action="look at its nodes' disks and the network between them",
)  # fmt: skip
WRITES_WAIT = Kind(
    name="writes_wait", severity=CRITICAL, after_s=30,
    fact="too few storage nodes are in: writes wait",
    action="start or add storage nodes",
)  # fmt: skip
DATA_UNREADABLE = Kind(
    name="data_unreadable", severity=CRITICAL, after_s=30,
    fact="so many storage nodes are missing that some data may be unreadable",
    action="bring any of them back, with its disks",
)  # fmt: skip
STORAGE_FULL = Kind(
    name="storage_full", severity=CRITICAL,
    fact="a storage node is full",
    action="delete something, or add storage",
)  # fmt: skip
META_DISK_FULL = Kind(
    name="meta_disk_full", severity=CRITICAL,
    fact="a metadata node's disk is full: it keeps nothing new",
    action="free space there",
)  # fmt: skip

# --- the next loss is dangerous

DATA_BARE = Kind(
    name="data_bare", severity=CRITICAL, after_s=5 * MINUTE_S,
    fact="some data survives no further loss of a storage node",
    action="start what is missing before anything else",
)  # fmt: skip
DATA_THINNER = Kind(
    name="data_thinner", severity=WARNING, after_s=15 * MINUTE_S,
    fact="some data survives fewer losses than the profile promises",
    action="start what is missing",
)  # fmt: skip
METADATA_BARE = Kind(
    name="metadata_bare", severity=CRITICAL, after_s=5 * MINUTE_S,
    fact="metadata survives no further loss of a metadata node",
    action="start the missing ones",
)  # fmt: skip
REPAIR_HELD = Kind(
    name="repair_held", severity=CRITICAL,
    fact="a repair failed or is paused: what was lost is not made anew",
    action="cfs admin jobs says why; then cfs admin job resume",
)  # fmt: skip
DAMAGE_OPEN = Kind(
    name="damage_open", severity=CRITICAL,
    fact="scrub or fsck found damage that nothing has mended",
    action="cfs admin findings --files names the files at risk",
)  # fmt: skip
CERTIFICATE_ENDING = Kind(
    name="certificate_ending", severity=CRITICAL, after_s=10 * MINUTE_S,
    fact="a node's certificate ends within days and is not being renewed",
    action="look at its log, and restart it",
)  # fmt: skip

# --- nodes

NODE_DOWN = Kind(
    name="node_down", severity=WARNING,
    fact="a node is down",
    action="start it, or replace it",
)  # fmt: skip
NODE_OUT = Kind(
    name="node_out", severity=WARNING,
    fact="a node is out, and what it held is not elsewhere yet",
    action="start it, or replace it",
)  # fmt: skip
NODE_UNHEARD = Kind(
    name="node_unheard", severity=WARNING, after_s=5 * MINUTE_S,
    fact="a new root leader has not heard of a node yet",
    action="if that lasts, see whether it runs",
)  # fmt: skip
NODE_NOT_STARTED = Kind(
    name="node_not_started", severity=INFO, after_s=HOUR_S,
    fact="a node has joined and was never heard of",
    action="start it",
)  # fmt: skip
NODE_UNREACHABLE = Kind(
    name="node_unreachable", severity=WARNING,
    fact="a node runs, and others cannot reach it",
    action="see on which address it listens, and the firewall",
)  # fmt: skip
CLOCK_WRONG = Kind(
    name="clock_wrong", severity=WARNING, after_s=5 * MINUTE_S,
    fact="a node's clock differs from most",
    action="timedatectl set-ntp true",
)  # fmt: skip
VERSIONS_DIFFER = Kind(
    name="versions_differ", severity=INFO, after_s=DAY_S,
    fact="nodes run different versions",
    action="finish the upgrade",
)  # fmt: skip
LEVEL_BEHIND = Kind(
    name="level_behind", severity=WARNING, after_s=15 * MINUTE_S,
    fact="after an upgrade a node is not at the cluster's level",
    action="look at its log",
)  # fmt: skip
UPGRADE_OPEN = Kind(
    name="upgrade_open", severity=INFO, after_s=DAY_S,
    fact="the cluster's level is older than the software of every node",
    action="when you will not go back: cfs admin upgrade finish",
)  # fmt: skip

SITE_LATE = Kind(
    name="site_late", severity=WARNING, after_s=5 * MINUTE_S,
    fact="nothing new has reached the other site for a while",
    action="see that both run and reach each other",
)  # fmt: skip
SITE_PAUSED = Kind(
    name="site_paused", severity=WARNING, after_s=HOUR_S,
    fact="replication to the secondary site is paused",
    action="cfs site resume",
)  # fmt: skip
SITE_FULL = Kind(
    name="site_full", severity=CRITICAL, after_s=5 * MINUTE_S,
    fact="the secondary site is out of space, so replication has stopped",
    action="add storage there, delete its local snapshots, or delete data at the primary",
)  # fmt: skip
FAILBACK_DUE = Kind(
    name="failback_due", severity=WARNING,
    fact="after a failover the old primary's last changes are unmerged, and replication waits",
    action="cfs failback; if the old primary is gone for good, cfs site forget",
)  # fmt: skip

# --- replicas of metadata

REPLICAS_FEW = Kind(
    name="replicas_few", severity=WARNING, after_s=30 * MINUTE_S,
    fact="metadata groups have too few replicas, and get no others",
    action="see that three metadata nodes run",
)  # fmt: skip
REPLICAS_BUILDING = Kind(
    name="replicas_building", severity=WARNING, after_s=HOUR_S,
    fact="replicas of metadata are not built after a long time",
    action="look at the log of the node that gets them",
)  # fmt: skip
REPLICA_DOUBTFUL = Kind(
    name="replica_doubtful", severity=WARNING, after_s=15 * MINUTE_S,
    fact="a metadata node lost the end of its log and does not vote yet",
    action="see that the others run: it catches up from them",
)  # fmt: skip
REPLICA_LATE = Kind(
    name="replica_late", severity=WARNING, after_s=5 * MINUTE_S,
    fact="a metadata node is behind the others",
    action="look at its load, its disk and its log",
)  # fmt: skip
METAS_FEW = Kind(
    name="metas_few", severity=INFO, after_s=DAY_S,
    fact="with fewer than three metadata nodes the loss of one stops everything",
    action="add some",
)  # fmt: skip

# --- disks and what lies on them

DISK_COMPLAINT = Kind(
    name="disk_complaint", severity=WARNING,
    fact="a storage node complains of a disk",
    action="check the disk; cfs node replace-disk gives a dead one up",
)  # fmt: skip
DISK_MISSING = Kind(
    name="disk_missing", severity=WARNING,
    fact="a storage node runs without a disk that holds data",
    action="mount it, or give it up: cfs node replace-disk",
)  # fmt: skip
DISK_CRITICAL = Kind(
    name="disk_critical", severity=CRITICAL,
    fact="a disk is above the critical watermark",
    action="delete something, or add storage now",
)  # fmt: skip
DISK_FILLING = Kind(
    name="disk_filling", severity=WARNING, after_s=15 * MINUTE_S,
    fact="a disk is above the warning watermark",
    action="add storage before it is full",
)  # fmt: skip
FRAGMENTS_LOST = Kind(
    name="fragments_lost", severity=WARNING,
    fact="a disk lost fragments to damage: they are made anew from others",
    action="check the disk's health",
)  # fmt: skip
READS_REFUSED = Kind(
    name="reads_refused", severity=WARNING, after_s=0,
    fact="a disk gave wrong bytes; readers got the right ones from others",
    action="check the disk's health",
)  # fmt: skip
GROUPS_INCOMPLETE = Kind(
    name="groups_incomplete", severity=WARNING, after_s=6 * HOUR_S,
    fact="placement groups have long lacked a member that is out",
    action="cfs admin jobs shows the repair",
)  # fmt: skip
PROFILE_UNFILLED = Kind(
    name="profile_unfilled", severity=WARNING, after_s=HOUR_S,
    fact="too few storage nodes are in for the profile: new data takes more room",
    action="start or add storage nodes",
)  # fmt: skip
PROFILE_UNFINISHED = Kind(
    name="profile_unfinished", severity=INFO, after_s=DAY_S,
    fact="some data may not have the form of the profile yet",
    action="start all storage nodes: then it is rewritten",
)  # fmt: skip
NODE_EMPTY = Kind(
    name="node_empty", severity=INFO, after_s=DAY_S,
    fact="a storage node holds nothing",
    action="cfs admin rebalance fills it, cfs admin node remove forgets it",
)  # fmt: skip

# --- what the cluster does by itself

JOB_FAILED = Kind(
    name="job_failed", severity=WARNING,
    fact="a job failed and waits for somebody",
    action="cfs admin jobs says why; then cfs admin job resume, or cancel",
)  # fmt: skip
SNAPSHOTS_LATE = Kind(
    name="snapshots_late", severity=WARNING, after_s=15 * MINUTE_S,
    fact="snapshots that a schedule wants are not taken",
    action="see the error",
)  # fmt: skip
TRASH_UNTOLD = Kind(
    name="trash_untold", severity=WARNING, after_s=15 * MINUTE_S,
    fact="not every shard knows how long the trash keeps what is removed",
    action="see the error",
)  # fmt: skip
QUOTAS_UNWATCHED = Kind(
    name="quotas_unwatched", severity=WARNING, after_s=15 * MINUTE_S,
    fact="soft limits of quotas are not watched",
    action="see the error",
)  # fmt: skip
RESTORE_UNFINISHED = Kind(
    name="restore_unfinished", severity=WARNING, after_s=HOUR_S,
    fact="metadata was restored: some files wait until their data is found again",
    action="start all storage nodes; cfs admin jobs shows how far it is",
)  # fmt: skip
RESTORE_LOSSES = Kind(
    name="restore_losses", severity=WARNING, after_s=0,
    fact="restored metadata refers to data that is gone for good",
    action="cfs admin scrub --deep names the files",
)  # fmt: skip

KINDS = tuple(value for value in list(globals().values()) if isinstance(value, Kind))
"""All of them, in the order above."""
