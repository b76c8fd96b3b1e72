"""The kinds of problems that `cfs status` can report.

`conditions` and related modules detect problems and describe each in a sentence that names the
objects. A `Kind` holds the properties shared by all problems of that kind: the urgency and the
remedy. Alert rules and their documentation are generated from them (`cfs.fs.metrics.alerts`).
"""

from __future__ import annotations

from cfs.fs.root.runtime.problems import Kind, Severity

MINUTE_S = 60
HOUR_S = 3600
DAY_S = 86_400


CRITICAL, WARNING, INFO = Severity.CRITICAL, Severity.WARNING, Severity.INFO

# --- unavailability

SHARD_SILENT = Kind(
    name="shard_silent",
    severity=CRITICAL,
    after_s=30,
    fact="a shard has no leader, so part of the namespace is unavailable",
    action="bring its metadata nodes back",
)
QUORUM_LOST = Kind(
    name="quorum_lost",
    severity=CRITICAL,
    after_s=30,
    fact="half or more of a metadata group's replicas are down",
    action="start its metadata nodes; if most are permanently lost, run cfs node recover-meta",
)
GROUP_STUCK = Kind(
    name="group_stuck",
    severity=CRITICAL,
    fact="a metadata group has a leader but does not commit",
    action="check its nodes' disks and the network between them",
)
WRITES_WAIT = Kind(
    name="writes_wait",
    severity=CRITICAL,
    after_s=30,
    fact="too few storage nodes are available, so writes are blocked",
    action="start or add storage nodes",
)
DATA_UNREADABLE = Kind(
    name="data_unreadable",
    severity=CRITICAL,
    after_s=30,
    fact="so many storage nodes are missing that some data may be unreadable",
    action="bring any of them back, with its disks",
)
STORAGE_FULL = Kind(
    name="storage_full",
    severity=CRITICAL,
    fact="a storage node is full",
    action="delete data or add storage",
)
META_DISK_FULL = Kind(
    name="meta_disk_full",
    severity=CRITICAL,
    fact="a metadata node's disk is full, so the node stores no changes",
    action="free some space on that disk",
)

# --- reduced redundancy

DATA_BARE = Kind(
    name="data_bare",
    severity=CRITICAL,
    after_s=5 * MINUTE_S,
    fact="some data cannot survive another storage node failure",
    action="start the missing storage nodes first",
)
DATA_THINNER = Kind(
    name="data_thinner",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="some data can survive fewer failures than the erasure profile promises",
    action="start the missing storage nodes",
)
METADATA_BARE = Kind(
    name="metadata_bare",
    severity=CRITICAL,
    after_s=5 * MINUTE_S,
    fact="metadata cannot survive another metadata node failure",
    action="start the missing metadata nodes",
)
REPAIR_HELD = Kind(
    name="repair_held",
    severity=CRITICAL,
    fact="a repair failed or is paused, so lost fragments are not being rebuilt",
    action="find the cause with cfs admin jobs, then run cfs admin job resume",
)
DAMAGE_OPEN = Kind(
    name="damage_open",
    severity=CRITICAL,
    fact="data is lost, or other damage has not been repaired",
    action="list the files at risk with cfs admin findings --files",
)
CERTIFICATE_ENDING = Kind(
    name="certificate_ending",
    severity=CRITICAL,
    after_s=10 * MINUTE_S,
    fact="a node's certificate expires within days and is not being renewed",
    action="check the node's log and restart it",
)
PROVISIONER_ENDING = Kind(
    name="provisioner_ending",
    severity=WARNING,
    after_s=HOUR_S,
    fact="the token of a Kubernetes driver expires within 30 days, or predates a CA rotation",
    action="create another with cfs node token --role provisioner, and update the Secret",
)

# --- nodes

NODE_DOWN = Kind(
    name="node_down",
    severity=WARNING,
    fact="a node is down",
    action="start it, or replace it",
)
NODE_OUT = Kind(
    name="node_out",
    severity=WARNING,
    fact="a node is out, and its data has not been rebuilt elsewhere yet",
    action="start it, or replace it",
)
MAINTENANCE = Kind(
    name="maintenance",
    severity=INFO,
    after_s=0,
    fact="a machine is in maintenance, so its data is not rebuilt while it is down",
    action="when it is back, run cfs node maintenance NAME --end",
)
NODE_UNHEARD = Kind(
    name="node_unheard",
    severity=WARNING,
    after_s=5 * MINUTE_S,
    fact="a node has sent no heartbeat to the new root leader",
    action="if this persists, check that the node is running",
)
NODE_NOT_STARTED = Kind(
    name="node_not_started",
    severity=INFO,
    after_s=HOUR_S,
    fact="a node has joined but has never sent a heartbeat",
    action="start it",
)
NODE_UNREACHABLE = Kind(
    name="node_unreachable",
    severity=WARNING,
    fact="a node is running, but other nodes cannot reach it",
    action="check its listen address and the firewall",
)
NODE_COPIED = Kind(
    name="node_copied",
    severity=WARNING,
    after_s=0,
    fact="a second process with the identity of a running node was refused",
    action="find the copy of the machine, and empty its directory and disks",
)
CLOCK_WRONG = Kind(
    name="clock_wrong",
    severity=WARNING,
    after_s=5 * MINUTE_S,
    fact="a node's clock differs from those of most nodes",
    action="timedatectl set-ntp true",
)
TIME_LEAPED = Kind(
    name="time_leaped",
    severity=WARNING,
    fact="most clocks have jumped, or the cluster was off for days, so expiry is delayed",
    action="correct the clocks, or run cfs admin clock --accept",
)
TIME_IN_FUTURE = Kind(
    name="time_in_future",
    severity=INFO,
    after_s=5 * MINUTE_S,
    fact="a stored time lies in the future",
    action="check the clocks; cfs status names the record",
)
KEY_NOT_APPLIED = Kind(
    name="key_not_applied",
    severity=INFO,
    after_s=HOUR_S,
    fact="a key in a node's cfs.toml has no effect",
    action="cfs status names the node and the key",
)
VERSIONS_DIFFER = Kind(
    name="versions_differ",
    severity=INFO,
    after_s=DAY_S,
    fact="nodes run different versions",
    action="finish the upgrade",
)
LEVEL_BEHIND = Kind(
    name="level_behind",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="a node has not reached the cluster's feature level after an upgrade",
    action="check the node's log",
)
UPGRADE_OPEN = Kind(
    name="upgrade_open",
    severity=INFO,
    after_s=DAY_S,
    fact="all nodes support a higher feature level than the cluster uses",
    action="once you no longer need to roll back, run cfs admin upgrade finish",
)

SITE_LATE = Kind(
    name="site_late",
    severity=WARNING,
    after_s=5 * MINUTE_S,
    fact="replication to the secondary site has stalled",
    action="check that both sites are up and connected",
)
SITE_PAUSED = Kind(
    name="site_paused",
    severity=WARNING,
    after_s=HOUR_S,
    fact="replication to the secondary site is paused",
    action="cfs site resume",
)
SITE_FULL = Kind(
    name="site_full",
    severity=CRITICAL,
    after_s=5 * MINUTE_S,
    fact="the secondary site is out of space, so replication has stopped",
    action="add storage there, delete its local snapshots, or delete data at the primary",
)
SITE_INCOMPLETE = Kind(
    name="site_incomplete",
    severity=CRITICAL,
    after_s=5 * MINUTE_S,
    fact="the secondary site lacks data that the primary could not read",
    action="cfs admin repair at the primary",
)
FAILBACK_DUE = Kind(
    name="failback_due",
    severity=WARNING,
    fact="after a failover the old primary's last changes are unmerged, and replication waits",
    action="run cfs failback, or cfs site forget if the old primary is permanently lost",
)

# --- metadata replicas

REPLICAS_FEW = Kind(
    name="replicas_few",
    severity=WARNING,
    after_s=30 * MINUTE_S,
    fact="metadata groups have too few replicas, and none are being added",
    action="check that three metadata nodes are running, or five if meta_replicas is 5",
)
REPLICAS_BUILDING = Kind(
    name="replicas_building",
    severity=WARNING,
    after_s=HOUR_S,
    fact="building new metadata replicas is taking a long time",
    action="check the log of the node that receives them",
)
REPLICA_DOUBTFUL = Kind(
    name="replica_doubtful",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="a metadata node may have lost the end of its log and has not caught up yet",
    action="keep the other metadata nodes running: its vote counts only in a unanimous election",
)
REPLICA_LATE = Kind(
    name="replica_late",
    severity=WARNING,
    after_s=5 * MINUTE_S,
    fact="a metadata node is behind the others",
    action="check its load, disk and log",
)
METAS_FEW = Kind(
    name="metas_few",
    severity=INFO,
    after_s=DAY_S,
    fact="with fewer than three metadata nodes, one failure stops the cluster",
    action="add metadata nodes",
)

# --- disks and stored data

DISK_COMPLAINT = Kind(
    name="disk_complaint",
    severity=WARNING,
    fact="a storage node reports a disk problem",
    action="check the disk; if it has failed, run cfs node replace-disk",
)
DISK_MISSING = Kind(
    name="disk_missing",
    severity=WARNING,
    fact="a storage node runs without a disk that holds data",
    action="mount the disk, or replace it with cfs node replace-disk",
)
DISK_HUNG = Kind(
    name="disk_hung",
    severity=WARNING,
    after_s=30,
    fact="a disk has stopped answering, so its storage node serves without it",
    action="check the disk; if it has failed, run cfs node replace-disk",
)
DISK_SLOW = Kind(
    name="disk_slow",
    severity=WARNING,
    after_s=2 * MINUTE_S,
    fact="a disk takes seconds for a sync, so writes avoid it",
    action="check the disk; drain it if it is failing",
)
DISK_CRITICAL = Kind(
    name="disk_critical",
    severity=CRITICAL,
    fact="a disk is above the critical watermark",
    action="delete data or add storage now",
)
DISK_FILLING = Kind(
    name="disk_filling",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="a disk is above the warning watermark",
    action="add storage before it is full",
)
FRAGMENTS_LOST = Kind(
    name="fragments_lost",
    severity=WARNING,
    fact="a storage node may have lost fragments, and is being compared with the others",
    action="follow the repair with cfs admin jobs; check the disks unless one was replaced",
)
READS_REFUSED = Kind(
    name="reads_refused",
    severity=WARNING,
    after_s=0,
    fact="a disk returned corrupt data; the reads were served from other nodes",
    action="check the disk's health",
)
GROUPS_INCOMPLETE = Kind(
    name="groups_incomplete",
    severity=WARNING,
    after_s=6 * HOUR_S,
    fact="placement groups have had a member that is out for a long time",
    action="check the repair with cfs admin jobs",
)
PROFILE_UNFILLED = Kind(
    name="profile_unfilled",
    severity=WARNING,
    after_s=HOUR_S,
    fact="too few storage nodes are available for the profile, so new data takes more space",
    action="start or add storage nodes",
)
PROFILE_UNFINISHED = Kind(
    name="profile_unfinished",
    severity=INFO,
    after_s=DAY_S,
    fact="some data may not use the current erasure profile yet",
    action="start all storage nodes so that the data is re-encoded",
)
NODE_EMPTY = Kind(
    name="node_empty",
    severity=INFO,
    after_s=DAY_S,
    fact="a storage node holds no data",
    action="fill it with cfs admin rebalance, or remove it with cfs node remove",
)

# --- storage classes

CLASS_WAITING = Kind(
    name="class_waiting",
    severity=WARNING,
    after_s=HOUR_S,
    fact="data cannot move into its storage class, which lacks nodes or space",
    action="start the nodes of that class, or add disks",
)
CLASS_UNUSABLE = Kind(
    name="class_unusable",
    severity=WARNING,
    after_s=HOUR_S,
    fact="a storage class is missing or half removed, so its data is in the default class",
    action="follow the advice of cfs status",
)

# --- tiering

TIER_FAILING = Kind(
    name="tier_failing",
    severity=CRITICAL,
    after_s=5 * MINUTE_S,
    fact="the tier's bucket is slow or failing, so tiered data may be unreadable",
    action="see the error in cfs tier status",
)
TIER_STALLED = Kind(
    name="tier_stalled",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="pinned data does not fit on the disks, or the tier's removal or takeover is unfinished",
    action="follow the advice of cfs tier status",
)

# --- clients

CLIENT_LOSSES = Kind(
    name="client_losses",
    severity=WARNING,
    after_s=0,
    fact="a mount or gateway has lost unsynced changes or file locks within the last day",
    action="look for data_lost, operation_lost and locks_lost in its log, and check those files",
)

# --- gateways

ADDRESS_UNSERVED = Kind(
    name="address_unserved",
    severity=CRITICAL,
    after_s=30,
    fact="no gateway serves a service address, so its NFS and SMB clients are stalled",
    action="start an NFS or SMB gateway in the address's subnet",
)
GATEWAY_DOWN = Kind(
    name="gateway_down",
    severity=WARNING,
    fact="a gateway has stopped sending heartbeats",
    action="start it, or remove it with cfs gateway forget",
)
GATEWAY_FAILING = Kind(
    name="gateway_failing",
    severity=WARNING,
    fact="a gateway cannot serve one of its protocols or service addresses",
    action="read the gateway's log",
)
SHARE_UNSERVED = Kind(
    name="share_unserved",
    severity=WARNING,
    fact="the path of an NFS export or SMB share does not lead to a directory",
    action="restore the directory, or remove the export or share",
)
DOMAIN_UNAVAILABLE = Kind(
    name="domain_unavailable",
    severity=WARNING,
    fact="an SMB gateway cannot use the Active Directory domain, so its users cannot sign in",
    action="check the domain controllers; cfs smb domain status gives the cause",
)
ACCOUNT_UNKNOWN = Kind(
    name="account_unknown",
    severity=WARNING,
    fact="the allow list of an SMB share names an account that the domain does not have",
    action="correct the list with cfs smb share add",
)

# --- reports

FULL_SOON = Kind(
    name="full_soon",
    severity=WARNING,
    after_s=HOUR_S,
    fact="at the current rate of growth, the cluster will be full within 14 days",
    action="add storage, or find data to delete with cfs admin top-dirs and cfs admin stale",
)
BUDGET_EXCEEDED = Kind(
    name="budget_exceeded",
    severity=WARNING,
    after_s=0,
    fact="a monthly cost exceeds its budget",
    action="find the cause with cfs admin cost, then delete data or raise the budget",
)
BUDGETS_UNCHECKED = Kind(
    name="budgets_unchecked",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="a budget cannot be checked",
    action="see the error in cfs admin cost",
)
INDEX_FAILING = Kind(
    name="index_failing",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="the file index is not being updated",
    action="see the error in cfs admin index",
)
WEBHOOK_FAILING = Kind(
    name="webhook_failing",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="alerts cannot be delivered to the webhook",
    action="check the receiver, then run cfs admin webhook test",
)

# --- background work

JOB_FAILED = Kind(
    name="job_failed",
    severity=WARNING,
    fact="a job failed and is waiting for an operator",
    action="find the cause with cfs admin jobs, then run cfs admin job resume or cancel",
)
BACKUP_STALE = Kind(
    name="backup_stale",
    severity=WARNING,
    fact="the last good backup is too old",
    action="see cfs backup status, then run cfs backup create",
)
BACKUP_FAILED = Kind(
    name="backup_failed",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="the last backup failed or is damaged",
    action="see the error in cfs backup status",
)
BACKUP_DAMAGED = Kind(
    name="backup_damaged",
    severity=WARNING,
    fact="a backup is damaged or lost, which can stop pruning",
    action="see cfs backup status; take a new backup, then remove the damaged one",
)
BACKUP_KEEPS_SPACE = Kind(
    name="backup_keeps_space",
    severity=WARNING,
    after_s=DAY_S,
    fact="space is not freed, because the last metadata backup needs the old data",
    action="run cfs admin backup, or cfs admin forget-backup",
)
BACKUP_RESTORING = Kind(
    name="backup_restoring",
    severity=INFO,
    fact="the file system is read-only while a backup is restored",
    action="if cfs backup restore has stopped, run it again",
)
WORKER_FAILING = Kind(
    name="worker_failing",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="a background worker keeps failing",
    action="see its error in cfs admin jobs --workers, and that node's log",
)
SNAPSHOTS_LATE = Kind(
    name="snapshots_late",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="scheduled snapshots are failing",
    action="see the error in cfs status",
)
TRASH_UNTOLD = Kind(
    name="trash_untold",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="the trash retention period has not reached every shard",
    action="see the error in cfs status",
)
QUOTAS_UNWATCHED = Kind(
    name="quotas_unwatched",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="soft quota limits are not being monitored",
    action="see the error in cfs status",
)
VOLUME_NEARLY_FULL = Kind(
    name="volume_nearly_full",
    severity=WARNING,
    after_s=5 * MINUTE_S,
    fact="a volume has used 90% of its quota, inodes or raw space",
    action="free space in it, or raise its limit with cfs volume set",
)
RESTORE_UNFINISHED = Kind(
    name="restore_unfinished",
    severity=WARNING,
    after_s=HOUR_S,
    fact="after a metadata restore, some files are unreadable until their data is located",
    action="start all storage nodes, and follow the progress with cfs admin jobs",
)
RESTORE_HELD = Kind(
    name="restore_held",
    severity=WARNING,
    after_s=HOUR_S,
    fact="after a metadata restore, replication and all deletions wait for an administrator",
    action="save any newer files from the second site or backups, then run cfs admin release",
)
RESTORE_UNREVIEWED = Kind(
    name="restore_unreviewed",
    severity=WARNING,
    after_s=HOUR_S,
    fact="a restore or failover brought back credentials that may have been withdrawn",
    action="check them with cfs admin review",
)
RESTORE_LOSSES = Kind(
    name="restore_losses",
    severity=WARNING,
    after_s=0,
    fact="restored metadata refers to data that is permanently lost",
    action="list the affected files with cfs admin scrub --deep",
)

KINDS = tuple(value for value in list(globals().values()) if isinstance(value, Kind))
"""All kinds of problems, in order of definition."""
