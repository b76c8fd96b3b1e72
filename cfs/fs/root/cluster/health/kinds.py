"""The kinds of problems that this package finds in heartbeats and the root group's records."""

from __future__ import annotations

from cfs.core.times import DAY_S, HOUR_S, MINUTE_S
from cfs.fs.root.runtime.problems import CRITICAL, INFO, WARNING, Kind

# --- unavailability

SHARD_SILENT = Kind(
    name="shard_silent",
    severity=CRITICAL,
    after_s=30,
    fact="a shard has no leader, so part of the namespace is unavailable",
    action="bring its metadata nodes back",
    shown_to_clients=True,
    shown_to_viewers=True,
)
QUORUM_LOST = Kind(
    name="quorum_lost",
    severity=CRITICAL,
    after_s=30,
    fact="half or more of a metadata group's replicas are down",
    action="start its metadata nodes; if most are permanently lost, run cfs node recover-meta",
    shown_to_clients=True,
    shown_to_viewers=True,
)
GROUP_STUCK = Kind(
    name="group_stuck",
    severity=CRITICAL,
    fact="a metadata group has a leader but does not commit",
    action="check its nodes' disks and the network between them",
    shown_to_clients=True,
    shown_to_viewers=True,
)
WRITES_WAIT = Kind(
    name="writes_wait",
    severity=CRITICAL,
    after_s=30,
    fact="too few storage nodes are available, so writes are blocked",
    action="start or add storage nodes",
    shown_to_clients=True,
    shown_to_viewers=True,
)
DATA_UNREADABLE = Kind(
    name="data_unreadable",
    severity=CRITICAL,
    after_s=30,
    fact="so many storage nodes are missing that some data may be unreadable",
    action="bring any of them back, with its disks",
    shown_to_clients=True,
    shown_to_viewers=True,
)
STORAGE_FULL = Kind(
    name="storage_full",
    severity=CRITICAL,
    fact="a storage node is full",
    action="delete data or add storage",
    shown_to_clients=True,
    shown_to_viewers=True,
)
META_DISK_FULL = Kind(
    name="meta_disk_full",
    severity=CRITICAL,
    fact="a metadata node's disk is full, so the node stores no changes",
    action="free some space on that disk",
    shown_to_clients=True,
    shown_to_viewers=True,
)

# --- reduced redundancy

DATA_BARE = Kind(
    name="data_bare",
    severity=CRITICAL,
    after_s=5 * MINUTE_S,
    fact="some data cannot survive another storage node failure",
    action="start the missing storage nodes first",
    shown_to_clients=True,
    shown_to_viewers=True,
)
DATA_THINNER = Kind(
    name="data_thinner",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="some data can survive fewer failures than the erasure profile promises",
    action="start the missing storage nodes",
    shown_to_clients=True,
    shown_to_viewers=True,
)
METADATA_BARE = Kind(
    name="metadata_bare",
    severity=CRITICAL,
    after_s=5 * MINUTE_S,
    fact="metadata cannot survive another metadata node failure",
    action="start the missing metadata nodes",
    shown_to_clients=True,
    shown_to_viewers=True,
)
MIRROR_MISSING = Kind(
    name="mirror_missing",
    severity=CRITICAL,
    after_s=5 * MINUTE_S,
    fact="a lone metadata node has no mirror, so the loss of its disk would lose metadata",
    action="free space on the data disks, mount them, or add one",
    shown_to_viewers=True,
    allows_upgrade=True,
)
REPAIR_HELD = Kind(
    name="repair_held",
    severity=CRITICAL,
    fact="a repair failed or is paused, so lost fragments are not being rebuilt",
    action="find the cause with cfs admin jobs, then run cfs admin job resume",
)
REBUILD_BLOCKED = Kind(
    name="rebuild_blocked",
    severity=CRITICAL,
    after_s=5 * MINUTE_S,
    fact="lost fragments cannot be rebuilt, because no other machine or disk has room for them",
    action="bring back what has failed, add storage, or delete data",
    shown_to_viewers=True,
)
DAMAGE_OPEN = Kind(
    name="damage_open",
    severity=CRITICAL,
    fact="data is lost, or other damage has not been repaired",
    action="list the files at risk with cfs admin findings --files",
    allows_upgrade=True,
)
CERTIFICATE_ENDING = Kind(
    name="certificate_ending",
    severity=CRITICAL,
    after_s=10 * MINUTE_S,
    fact="a node's certificate expires within days and is not being renewed",
    action="check the node's log and restart it",
    shown_to_viewers=True,
    allows_upgrade=True,
)

# --- nodes

NODE_DOWN = Kind(
    name="node_down",
    severity=WARNING,
    fact="a node is down",
    action="start it, or replace it",
    shown_to_clients=True,
    shown_to_viewers=True,
)
NODE_OUT = Kind(
    name="node_out",
    severity=WARNING,
    fact="a node is out, and its data has not been rebuilt elsewhere yet",
    action="start it, or replace it",
    shown_to_clients=True,
    shown_to_viewers=True,
)
NODE_UNHEARD = Kind(
    name="node_unheard",
    severity=WARNING,
    after_s=5 * MINUTE_S,
    fact="a node has sent no heartbeat to the new root leader",
    action="if this persists, check that the node is running",
    shown_to_clients=True,
    shown_to_viewers=True,
)
NODE_NOT_STARTED = Kind(
    name="node_not_started",
    severity=INFO,
    after_s=HOUR_S,
    fact="a node has joined but has never sent a heartbeat",
    action="start it",
    shown_to_clients=True,
    shown_to_viewers=True,
)
NODE_UNREACHABLE = Kind(
    name="node_unreachable",
    severity=WARNING,
    fact="a node is running, but other nodes cannot reach it",
    action="check its listen address and the firewall",
    shown_to_clients=True,
    shown_to_viewers=True,
)
CLOCK_WRONG = Kind(
    name="clock_wrong",
    severity=WARNING,
    after_s=5 * MINUTE_S,
    fact="a node's clock differs from those of most nodes",
    action="timedatectl set-ntp true",
    shown_to_clients=True,
    shown_to_viewers=True,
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
    shown_to_viewers=True,
)
VERSIONS_DIFFER = Kind(
    name="versions_differ",
    severity=INFO,
    after_s=DAY_S,
    fact="nodes run different versions",
    action="finish the upgrade",
    shown_to_viewers=True,
)

# --- replication between sites

SITE_LATE = Kind(
    name="site_late",
    severity=WARNING,
    after_s=5 * MINUTE_S,
    fact="replication to the secondary site has stalled",
    action="check that both sites are up and connected",
    allows_upgrade=True,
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
    allows_upgrade=True,
)
SITE_INCOMPLETE = Kind(
    name="site_incomplete",
    severity=CRITICAL,
    after_s=5 * MINUTE_S,
    fact="the secondary site lacks data that the primary could not read",
    action="cfs admin repair at the primary",
    allows_upgrade=True,
)
FAILBACK_DUE = Kind(
    name="failback_due",
    severity=WARNING,
    fact="after a failover the old primary's last changes are unmerged, and replication waits",
    action="run cfs failback, or cfs site forget if the old primary is permanently lost",
    allows_upgrade=True,
)

# --- metadata replicas

REPLICAS_FEW = Kind(
    name="replicas_few",
    severity=WARNING,
    after_s=30 * MINUTE_S,
    fact="metadata groups have too few replicas, and none are being added",
    action="check that three metadata nodes are running, or five if meta_replicas is 5",
    shown_to_clients=True,
)
REPLICAS_BUILDING = Kind(
    name="replicas_building",
    severity=WARNING,
    after_s=HOUR_S,
    fact="building new metadata replicas is taking a long time",
    action="check the log of the node that receives them",
    shown_to_clients=True,
)
REPLICA_DOUBTFUL = Kind(
    name="replica_doubtful",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="a metadata node may have lost the end of its log and has not caught up yet",
    action="keep the other metadata nodes running: its vote counts only in a unanimous election",
    shown_to_clients=True,
)
REPLICA_LATE = Kind(
    name="replica_late",
    severity=WARNING,
    after_s=5 * MINUTE_S,
    fact="a metadata node is behind the others",
    action="check its load, disk and log",
    shown_to_clients=True,
    shown_to_viewers=True,
)
METAS_FEW = Kind(
    name="metas_few",
    severity=INFO,
    after_s=DAY_S,
    fact="with fewer than three metadata nodes, one failure stops the cluster",
    action="add metadata nodes",
    shown_to_clients=True,
)

# --- disks and stored data

DISK_COMPLAINT = Kind(
    name="disk_complaint",
    severity=WARNING,
    fact="a storage node reports a disk problem",
    action="check the disk; if it has failed, run cfs node replace-disk",
    shown_to_clients=True,
)
DISK_MISSING = Kind(
    name="disk_missing",
    severity=WARNING,
    fact="a storage node runs without a disk that holds data",
    action="mount the disk, or replace it with cfs node replace-disk",
    shown_to_clients=True,
    shown_to_viewers=True,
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
    shown_to_clients=True,
    shown_to_viewers=True,
)
DISK_FILLING = Kind(
    name="disk_filling",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="a disk is above the warning watermark",
    action="add storage before it is full",
    shown_to_clients=True,
    shown_to_viewers=True,
)
REBUILD_WOULD_NOT_FIT = Kind(
    name="rebuild_would_not_fit",
    severity=WARNING,
    after_s=HOUR_S,
    fact="if a machine fails, the others have no room to rebuild all its data",
    action="add storage, or delete data",
    shown_to_viewers=True,
)
SPACE_UNUSED = Kind(
    name="space_unused",
    severity=INFO,
    after_s=DAY_S,
    fact="some machines will be full long before the others",
    action="add disks to the small machines, add a machine, or correct the weights",
    shown_to_viewers=True,
)
PROFILE_SAFER = Kind(
    name="profile_safer",
    severity=INFO,
    after_s=DAY_S,
    fact="the cluster has enough disks for a profile that survives more failures",
    action="cfs admin profile set, with the profile that cfs status names",
    shown_to_viewers=True,
)
STACKS_DEEP = Kind(
    name="stacks_deep",
    severity=INFO,
    after_s=DAY_S,
    fact="some data has more fragments on one machine than necessary",
    action="cfs admin rebalance",
    shown_to_viewers=True,
)
DEVICE_SHARED = Kind(
    name="device_shared",
    severity=INFO,
    after_s=DAY_S,
    fact="several disks of a node are on one device, and count as one",
    action="give each disk a device of its own",
    shown_to_viewers=True,
)
FRAGMENTS_TOGETHER = Kind(
    name="fragments_together",
    severity=WARNING,
    fact="disks of a node share a drive, which may hold several fragments of the same data",
    action="add disks on separate drives, unless the node is moving the fragments apart",
    shown_to_viewers=True,
)
DRIVES_UNKNOWN = Kind(
    name="drives_unknown",
    severity=INFO,
    after_s=DAY_S,
    fact="a node's disks count as independent, but their physical drives are unknown",
    action="list each disk's drives in its file cfs-drives",
    shown_to_viewers=True,
)
FRAGMENTS_LOST = Kind(
    name="fragments_lost",
    severity=WARNING,
    fact="a storage node may have lost fragments, and is being compared with the others",
    action="follow the repair with cfs admin jobs; check the disks unless one was replaced",
    shown_to_viewers=True,
)
READS_REFUSED = Kind(
    name="reads_refused",
    severity=WARNING,
    after_s=0,
    fact="a disk returned corrupt data; the reads were served from other nodes",
    action="check the disk's health",
    shown_to_viewers=True,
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
    shown_to_clients=True,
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
    shown_to_clients=True,
    shown_to_viewers=True,
)

# --- clients

CLIENT_LOSSES = Kind(
    name="client_losses",
    severity=WARNING,
    after_s=0,
    fact="a mount or gateway has lost unsynced changes or file locks within the last day",
    action="look for data_lost, operation_lost and locks_lost in its log, and check those files",
)

# --- background work

JOB_FAILED = Kind(
    name="job_failed",
    severity=WARNING,
    fact="a job failed and is waiting for an operator",
    action="find the cause with cfs admin jobs, then run cfs admin job resume or cancel",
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
    allows_upgrade=True,
)
TRASH_UNTOLD = Kind(
    name="trash_untold",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="the trash retention period has not reached every shard",
    action="see the error in cfs status",
    allows_upgrade=True,
)
QUOTAS_UNWATCHED = Kind(
    name="quotas_unwatched",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="soft quota limits are not being monitored",
    action="see the error in cfs status",
    allows_upgrade=True,
)
