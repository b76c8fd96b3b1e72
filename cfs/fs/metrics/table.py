"""The definition of every metric, used by `/metrics`, the manual and the alert rules.

A name ends in its base unit, and a counter's name ends in `_total`. Labels have low cardinality and
never contain text chosen by clients: only names that administrators chose, and fixed keywords.
"""

from __future__ import annotations

import enum

import msgspec


class Type(enum.StrEnum):
    """The Prometheus metric types."""

    COUNTER = "counter"
    """A value that only increases, starting from 0 when the process starts."""
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


class ExportedBy(enum.StrEnum):
    """The kinds of process that export a metric."""

    EVERY = "every process"
    META = "metadata nodes"
    STORAGE = "storage nodes"
    CLIENT = "mounts and gateways"
    CACHE = "mounts and gateways with a disk cache"
    MOUNT = "mounts"
    S3 = "S3 gateways"
    NFS = "NFS gateways"
    LEADER = "the root leader"


class Metric(msgspec.Struct, frozen=True, kw_only=True):
    """The definition of one metric."""

    name: str
    type: Type
    unit: str = ""
    labels: tuple[str, ...] = ()
    exported_by: ExportedBy
    meaning: str


COUNTER, GAUGE, HISTOGRAM = Type.COUNTER, Type.GAUGE, Type.HISTOGRAM

# --- every process

BUILD = Metric(
    name="cfs_build_info",
    type=GAUGE,
    labels=("version", "role"),
    exported_by=ExportedBy.EVERY,
    meaning="always 1; the labels give the software version and role",
)
WORKER_FAILING = Metric(
    name="cfs_worker_failing_seconds",
    type=GAUGE,
    unit="seconds",
    labels=("worker",),
    exported_by=ExportedBy.EVERY,
    meaning="for how long a background worker has failed; 0 until three attempts in a row fail",
)
STARTED = Metric(
    name="process_start_time_seconds",
    type=GAUGE,
    unit="seconds",
    exported_by=ExportedBy.EVERY,
    meaning="start time of the process, as a Unix timestamp",
)
CPU = Metric(
    name="process_cpu_seconds_total",
    type=COUNTER,
    unit="seconds",
    exported_by=ExportedBy.EVERY,
    meaning="CPU time used",
)
MEMORY = Metric(
    name="process_resident_memory_bytes",
    type=GAUGE,
    unit="bytes",
    exported_by=ExportedBy.EVERY,
    meaning="resident memory, including mapped files",
)
OPEN_FILES = Metric(
    name="process_open_fds",
    type=GAUGE,
    exported_by=ExportedBy.EVERY,
    meaning="open files and sockets",
)
OPEN_FILES_MAX = Metric(
    name="process_max_fds",
    type=GAUGE,
    exported_by=ExportedBy.EVERY,
    meaning="limit on open files and sockets",
)
THREADS = Metric(
    name="process_threads",
    type=GAUGE,
    exported_by=ExportedBy.EVERY,
    meaning="threads, including those of the native engine",
)
EPOCH = Metric(
    name="cfs_map_epoch",
    type=GAUGE,
    exported_by=ExportedBy.EVERY,
    meaning="epoch of the process's cluster map; all processes converge within a second",
)
NETWORK_EVENTS = Metric(
    name="cfs_network_events_total",
    type=COUNTER,
    labels=("event",),
    exported_by=ExportedBy.EVERY,
    meaning="failed connections and requests",
)
REQUESTS = Metric(
    name="cfs_request_seconds",
    type=HISTOGRAM,
    unit="seconds",
    labels=("method",),
    exported_by=ExportedBy.EVERY,
    meaning="latency of RPC requests served by this process",
)
RECEIVED = Metric(
    name="cfs_request_received_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.EVERY,
    meaning="payload received in RPC requests",
)
SENT = Metric(
    name="cfs_request_sent_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.EVERY,
    meaning="payload sent in RPC replies",
)

# --- metadata nodes

REPLICAS = Metric(
    name="cfs_meta_replicas",
    type=GAUGE,
    labels=("role",),
    exported_by=ExportedBy.META,
    meaning="replicas of Raft groups here, by role: `leader`, `follower`, `candidate`, `learner`, "
    "`doubtful` (recovering after losing the end of its log)",
)
BEHIND = Metric(
    name="cfs_meta_unapplied_entries",
    type=GAUGE,
    exported_by=ExportedBy.META,
    meaning="largest number of committed but unapplied entries in any local Raft group",
)
LOG_WRITES = Metric(
    name="cfs_meta_log_write_seconds",
    type=HISTOGRAM,
    unit="seconds",
    exported_by=ExportedBy.META,
    meaning="latency of write-ahead log syncs; every metadata change waits for one",
)
LOG = Metric(
    name="cfs_meta_log_bytes",
    type=GAUGE,
    unit="bytes",
    exported_by=ExportedBy.META,
    meaning="size of the write-ahead log",
)
STATE = Metric(
    name="cfs_meta_state_bytes",
    type=GAUGE,
    unit="bytes",
    exported_by=ExportedBy.META,
    meaning="size of the metadata store",
)
META_FULL = Metric(
    name="cfs_meta_disk_full",
    type=GAUGE,
    exported_by=ExportedBy.META,
    meaning="1 if the disk has no free space for the log or the metadata store",
)
PACKED = Metric(
    name="cfs_meta_packed_chunks_total",
    type=COUNTER,
    exported_by=ExportedBy.META,
    meaning="small files moved from the metadata store into segments",
)

# --- storage nodes

CAPACITY = Metric(
    name="cfs_storage_capacity_bytes",
    type=GAUGE,
    unit="bytes",
    exported_by=ExportedBy.STORAGE,
    meaning="total size of the usable disks",
)
FREE = Metric(
    name="cfs_storage_free_bytes",
    type=GAUGE,
    unit="bytes",
    exported_by=ExportedBy.STORAGE,
    meaning="free space for new data, excluding the reserve",
)
STORED = Metric(
    name="cfs_storage_stored_bytes",
    type=GAUGE,
    unit="bytes",
    exported_by=ExportedBy.STORAGE,
    meaning="space used by stored fragments",
)
FRAGMENTS = Metric(
    name="cfs_storage_fragments",
    type=GAUGE,
    exported_by=ExportedBy.STORAGE,
    meaning="fragments stored",
)
QUEUED = Metric(
    name="cfs_storage_queued_bytes",
    type=GAUGE,
    unit="bytes",
    exported_by=ExportedBy.STORAGE,
    meaning="data queued for writing to the disks",
)
DISK_WRITES = Metric(
    name="cfs_storage_write_seconds",
    type=HISTOGRAM,
    unit="seconds",
    labels=("disk",),
    exported_by=ExportedBy.STORAGE,
    meaning="latency of writing and syncing a batch of fragments",
)
DISK_SIZE = Metric(
    name="cfs_storage_disk_size_bytes",
    type=GAUGE,
    unit="bytes",
    labels=("disk",),
    exported_by=ExportedBy.STORAGE,
    meaning="size of a disk",
)
DISK_FREE = Metric(
    name="cfs_storage_disk_free_bytes",
    type=GAUGE,
    unit="bytes",
    labels=("disk",),
    exported_by=ExportedBy.STORAGE,
    meaning="free space for new data on a disk",
)
DISK_USABLE = Metric(
    name="cfs_storage_disk_usable",
    type=GAUGE,
    labels=("disk",),
    exported_by=ExportedBy.STORAGE,
    meaning="0 if the disk has failed and accepts no writes",
)
READS_REFUSED = Metric(
    name="cfs_storage_refused_reads_total",
    type=COUNTER,
    exported_by=ExportedBy.STORAGE,
    meaning="reads refused because of corrupt data, since the node was created",
)
SCRUBBED = Metric(
    name="cfs_storage_scrub_finished_timestamp_seconds",
    type=GAUGE,
    unit="seconds",
    exported_by=ExportedBy.STORAGE,
    meaning="Unix timestamp of the last completed scrub, or 0 if there was none",
)
SCRUB_DAMAGED = Metric(
    name="cfs_storage_scrub_damaged_total",
    type=COUNTER,
    exported_by=ExportedBy.STORAGE,
    meaning="damaged fragments found by scrub, since the node was created",
)
SCRUB_REPAIRED = Metric(
    name="cfs_storage_scrub_repaired_total",
    type=COUNTER,
    exported_by=ExportedBy.STORAGE,
    meaning="damaged fragments that scrub repaired from other nodes",
)
TIER_TRAFFIC = Metric(
    name="cfs_tier_transferred_bytes_total",
    type=COUNTER,
    unit="bytes",
    labels=("direction",),
    exported_by=ExportedBy.STORAGE,
    meaning="traffic with the tier's bucket, by direction: `upload` or `download`",
)
TIER_FAILURES = Metric(
    name="cfs_tier_failures_total",
    type=COUNTER,
    exported_by=ExportedBy.STORAGE,
    meaning="requests to the tier's bucket that failed despite retries",
)

# --- mounts and gateways

SILENT = Metric(
    name="cfs_client_silent_seconds",
    type=GAUGE,
    unit="seconds",
    exported_by=ExportedBy.CLIENT,
    meaning="how long file operations have been stalled on metadata or storage nodes, or 0",
)
DIRTY = Metric(
    name="cfs_client_dirty_bytes",
    type=GAUGE,
    unit="bytes",
    exported_by=ExportedBy.CLIENT,
    meaning="data written by programs and not stored yet",
)
LOST = Metric(
    name="cfs_client_lost_files",
    type=GAUGE,
    exported_by=ExportedBy.CLIENT,
    meaning="files and directories that lost changes during a long disconnection",
)
CACHED = Metric(
    name="cfs_client_cached_inodes",
    type=GAUGE,
    exported_by=ExportedBy.CLIENT,
    meaning="inodes in the client's attribute cache",
)
CACHE_HITS = Metric(
    name="cfs_client_cache_hits_total",
    type=COUNTER,
    exported_by=ExportedBy.CLIENT,
    meaning="chunks read from the cache",
)
CACHE_MISSES = Metric(
    name="cfs_client_cache_misses_total",
    type=COUNTER,
    exported_by=ExportedBy.CLIENT,
    meaning="chunks read from storage nodes or the disk cache",
)
DISK_CACHE_HIT = Metric(
    name="cfs_disk_cache_hit_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.CACHE,
    meaning="ciphertext read from the disk cache",
)
DISK_CACHE_MISS = Metric(
    name="cfs_disk_cache_miss_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.CACHE,
    meaning="ciphertext missing or damaged in the disk cache",
)
DISK_CACHE_WRITTEN = Metric(
    name="cfs_disk_cache_written_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.CACHE,
    meaning="ciphertext added to the disk cache",
)
DISK_CACHE_DROPPED = Metric(
    name="cfs_disk_cache_dropped_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.CACHE,
    meaning="ciphertext left uncached by a slow, full or failed disk",
)
DISK_CACHE_EVICTED = Metric(
    name="cfs_disk_cache_evicted_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.CACHE,
    meaning="space that this process freed in the disk cache",
)
DISK_CACHE_CORRUPT = Metric(
    name="cfs_disk_cache_corrupt_total",
    type=COUNTER,
    exported_by=ExportedBy.CACHE,
    meaning="cached ranges that failed authentication",
)
DISK_CACHE_ERRORS = Metric(
    name="cfs_disk_cache_errors_total",
    type=COUNTER,
    exported_by=ExportedBy.CACHE,
    meaning="I/O errors and timeouts of the cache's disk",
)
DISK_CACHE_USED = Metric(
    name="cfs_disk_cache_used_bytes",
    type=GAUGE,
    unit="bytes",
    exported_by=ExportedBy.CACHE,
    meaning="size of the disk cache at this process's last write",
)
DISK_CACHE_LIMIT = Metric(
    name="cfs_disk_cache_limit_bytes",
    type=GAUGE,
    unit="bytes",
    exported_by=ExportedBy.CACHE,
    meaning="size limit of the disk cache",
)
FETCHED = Metric(
    name="cfs_client_fetched_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.CLIENT,
    meaning="data fetched from storage nodes",
)
ENGINE_FETCHED = Metric(
    name="cfs_client_engine_fetched_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.CLIENT,
    meaning="the part of the fetched bytes that the native engine read",
)
ENGINE_ENCRYPTED = Metric(
    name="cfs_client_engine_encrypted_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.CLIENT,
    meaning="written data that the native engine compressed and encrypted",
)
ENGINE_FAILURES = Metric(
    name="cfs_client_engine_failures_total",
    type=COUNTER,
    exported_by=ExportedBy.CLIENT,
    meaning="fetches that failed in the native engine and were left to Python",
)
ENGINE_FSYNCS = Metric(
    name="cfs_client_engine_fsyncs_total",
    type=COUNTER,
    exported_by=ExportedBy.CLIENT,
    meaning="small fsyncs that the native engine made durable",
)
DEGRADED = Metric(
    name="cfs_client_degraded_reads_total",
    type=COUNTER,
    exported_by=ExportedBy.CLIENT,
    meaning="reads that bypassed a missing, slow or damaged fragment",
)
CORRUPT = Metric(
    name="cfs_client_corrupt_fragments_total",
    type=COUNTER,
    exported_by=ExportedBy.CLIENT,
    meaning="fragments that arrived corrupt and were reconstructed",
)
UPLOADED = Metric(
    name="cfs_client_stored_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.CLIENT,
    meaning="data sent to storage nodes, after deduplication and compression, before coding",
)
OPERATIONS = Metric(
    name="cfs_mount_operation_seconds",
    type=HISTOGRAM,
    unit="seconds",
    labels=("operation",),
    exported_by=ExportedBy.MOUNT,
    meaning="latency of FUSE requests; operations served from kernel caches are not counted",
)
ERRORS = Metric(
    name="cfs_mount_errors_total",
    type=COUNTER,
    labels=("error",),
    exported_by=ExportedBy.MOUNT,
    meaning="failed FUSE requests: `ENOENT` is routine, `EIO` is not",
)
READ = Metric(
    name="cfs_mount_read_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.MOUNT,
    meaning="data returned by FUSE reads",
)
WRITTEN = Metric(
    name="cfs_mount_written_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.MOUNT,
    meaning="data received in FUSE writes",
)
S3_REQUESTS = Metric(
    name="cfs_s3_request_seconds",
    type=HISTOGRAM,
    unit="seconds",
    labels=("method",),
    exported_by=ExportedBy.S3,
    meaning="latency of S3 requests, until the response starts",
)
S3_ERRORS = Metric(
    name="cfs_s3_errors_total",
    type=COUNTER,
    labels=("status",),
    exported_by=ExportedBy.S3,
    meaning="S3 requests that were refused or failed",
)

# --- NFS gateways

NFS_REQUESTS = Metric(
    name="cfs_nfs_request_seconds",
    type=HISTOGRAM,
    unit="seconds",
    labels=("procedure",),
    exported_by=ExportedBy.NFS,
    meaning="latency of NFS, mount and lock requests",
)
NFS_ERRORS = Metric(
    name="cfs_nfs_errors_total",
    type=COUNTER,
    labels=("error",),
    exported_by=ExportedBy.NFS,
    meaning="failed requests, by errno; clients retransmit those with `ETIMEDOUT`",
)
NFS_READ = Metric(
    name="cfs_nfs_read_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.NFS,
    meaning="file data sent to NFS clients",
)
NFS_WRITTEN = Metric(
    name="cfs_nfs_written_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.NFS,
    meaning="file data received from NFS clients",
)
NFS_RETRANSMISSIONS = Metric(
    name="cfs_nfs_retransmissions_total",
    type=COUNTER,
    exported_by=ExportedBy.NFS,
    meaning="requests answered from the duplicate request cache",
)
NFS_MALFORMED = Metric(
    name="cfs_nfs_malformed_messages_total",
    type=COUNTER,
    exported_by=ExportedBy.NFS,
    meaning="messages that were too large or were not RPC calls",
)
NFS_BLOCKED = Metric(
    name="cfs_nfs_blocked_locks",
    type=GAUGE,
    exported_by=ExportedBy.NFS,
    meaning="lock requests that wait for another owner",
)

# --- the whole cluster, as its leader sees it

HEALTH = Metric(
    name="cfs_cluster_health",
    type=GAUGE,
    labels=("health",),
    exported_by=ExportedBy.LEADER,
    meaning="1 for the current cluster health (`ok`, `degraded` or `down`), 0 for the others",
)
PROBLEMS = Metric(
    name="cfs_cluster_problems",
    type=GAUGE,
    labels=("kind",),
    exported_by=ExportedBy.LEADER,
    meaning="number of problems that `cfs status` reports; see [Alerts](#alerts)",
)
NODES = Metric(
    name="cfs_cluster_node",
    type=GAUGE,
    labels=("name", "role", "state"),
    exported_by=ExportedBy.LEADER,
    meaning="always 1; a node's state is `joining`, `in`, `draining`, `down` or `out`",
)
GATEWAY_UP = Metric(
    name="cfs_gateway_up",
    type=GAUGE,
    labels=("name",),
    exported_by=ExportedBy.LEADER,
    meaning="1 if a gateway sends heartbeats, 0 if it is down",
)
GATEWAY_CLIENTS = Metric(
    name="cfs_gateway_clients",
    type=GAUGE,
    labels=("name", "protocol"),
    exported_by=ExportedBy.LEADER,
    meaning="client addresses connected to a gateway",
)
GATEWAY_ADDRESSES = Metric(
    name="cfs_gateway_addresses",
    type=GAUGE,
    labels=("name",),
    exported_by=ExportedBy.LEADER,
    meaning="service addresses that a gateway serves",
)
SURVIVES = Metric(
    name="cfs_cluster_survivable_losses",
    type=GAUGE,
    labels=("role",),
    exported_by=ExportedBy.LEADER,
    meaning=(
        "number of further node failures that the cluster is sure to survive; if negative, "
        "some data may be unreadable"
    ),
)
TIER_EVICTED = Metric(
    name="cfs_tier_evicted_bytes",
    type=GAUGE,
    unit="bytes",
    exported_by=ExportedBy.LEADER,
    meaning="size of the segments that are only in the tier's bucket",
)
TIER_BUCKET = Metric(
    name="cfs_tier_bucket_bytes",
    type=GAUGE,
    unit="bytes",
    exported_by=ExportedBy.LEADER,
    meaning="size of the tier's objects, including those of recalled segments",
)
LOGICAL = Metric(
    name="cfs_cluster_logical_bytes",
    type=GAUGE,
    unit="bytes",
    exported_by=ExportedBy.LEADER,
    meaning="size of all files",
)
INODES = Metric(
    name="cfs_cluster_inodes",
    type=GAUGE,
    exported_by=ExportedBy.LEADER,
    meaning="files, directories and links",
)
JOBS = Metric(
    name="cfs_cluster_jobs",
    type=GAUGE,
    labels=("state",),
    exported_by=ExportedBy.LEADER,
    meaning="unfinished background jobs; see `cfs admin jobs`",
)
WORKERS = Metric(
    name="cfs_cluster_worker_failing",
    type=GAUGE,
    labels=("worker",),
    exported_by=ExportedBy.LEADER,
    meaning="1 if a background worker's last attempt failed",
)
INDEX_AGE = Metric(
    name="cfs_index_age_seconds",
    type=GAUGE,
    unit="seconds",
    exported_by=ExportedBy.LEADER,
    meaning="how far the file index is behind; absent while it is not in use",
)
UNTIL_FULL = Metric(
    name="cfs_forecast_full_seconds",
    type=GAUGE,
    unit="seconds",
    exported_by=ExportedBy.LEADER,
    meaning="estimated time until the disks are full; absent without growth or history",
)
COST = Metric(
    name="cfs_cost_monthly",
    type=GAUGE,
    labels=("component", "currency"),
    exported_by=ExportedBy.LEADER,
    meaning="monthly cost of `disks_used`, `disks_free`, `bucket` and `fixed`, once prices are set",
)
UNIT_COST = Metric(
    name="cfs_cost_unit_monthly",
    type=GAUGE,
    labels=("basis", "currency"),
    exported_by=ExportedBy.LEADER,
    meaning="monthly cost of one TB of files: of the stored `data` only, or in `total`",
)
SAVINGS = Metric(
    name="cfs_cost_saved_monthly",
    type=GAUGE,
    labels=("method", "currency"),
    exported_by=ExportedBy.LEADER,
    meaning="monthly cost avoided by `deduplication` and `compression`",
)
BUDGET_COST = Metric(
    name="cfs_budget_cost_monthly",
    type=GAUGE,
    labels=("budget", "currency"),
    exported_by=ExportedBy.LEADER,
    meaning="monthly cost of the files that a budget covers",
)
BUDGET_LIMIT = Metric(
    name="cfs_budget_limit_monthly",
    type=GAUGE,
    labels=("budget", "currency"),
    exported_by=ExportedBy.LEADER,
    meaning="monthly limit of a budget",
)
VOLUME_USED = Metric(
    name="cfs_volume_used_bytes",
    type=GAUGE,
    unit="bytes",
    labels=("volume",),
    exported_by=ExportedBy.LEADER,
    meaning="size of a volume's files, trash and attributes",
)
VOLUME_QUOTA = Metric(
    name="cfs_volume_quota_bytes",
    type=GAUGE,
    unit="bytes",
    labels=("volume",),
    exported_by=ExportedBy.LEADER,
    meaning="limit on that size, if the volume has one",
)
VOLUME_INODES = Metric(
    name="cfs_volume_inodes",
    type=GAUGE,
    labels=("volume",),
    exported_by=ExportedBy.LEADER,
    meaning="files, directories and links in a volume",
)
VOLUME_INODES_MAX = Metric(
    name="cfs_volume_inodes_limit",
    type=GAUGE,
    labels=("volume",),
    exported_by=ExportedBy.LEADER,
    meaning="limit on that number, if the volume has one",
)
VOLUME_STORED = Metric(
    name="cfs_volume_stored_bytes",
    type=GAUGE,
    unit="bytes",
    labels=("volume",),
    exported_by=ExportedBy.LEADER,
    meaning="raw space of a volume on the storage nodes",
)
VOLUME_STORED_MAX = Metric(
    name="cfs_volume_stored_limit_bytes",
    type=GAUGE,
    unit="bytes",
    labels=("volume",),
    exported_by=ExportedBy.LEADER,
    meaning="limit on that space, if the volume has one",
)
VOLUME_OPERATIONS = Metric(
    name="cfs_volume_operations_total",
    type=COUNTER,
    labels=("volume",),
    exported_by=ExportedBy.LEADER,
    meaning="requests of a volume's tenants since the leader's election",
)
VOLUME_OPERATIONS_MAX = Metric(
    name="cfs_volume_operations_limit",
    type=GAUGE,
    labels=("volume",),
    exported_by=ExportedBy.LEADER,
    meaning="limit on those requests per second, if the volume has one",
)
VOLUME_TRAFFIC = Metric(
    name="cfs_volume_traffic_bytes_total",
    type=COUNTER,
    unit="bytes",
    labels=("volume",),
    exported_by=ExportedBy.LEADER,
    meaning="traffic of a volume's tenants since the leader's election",
)
VOLUME_TRAFFIC_MAX = Metric(
    name="cfs_volume_traffic_limit_bytes",
    type=GAUGE,
    unit="bytes",
    labels=("volume",),
    exported_by=ExportedBy.LEADER,
    meaning="limit on that traffic per second, if the volume has one",
)
VOLUME_THROTTLED = Metric(
    name="cfs_volume_throttled_total",
    type=COUNTER,
    labels=("volume",),
    exported_by=ExportedBy.LEADER,
    meaning="requests of a volume's tenants that servers turned away for exceeding its rates",
)
SITE_ROLE = Metric(
    name="cfs_site_role",
    type=GAUGE,
    labels=("role",),
    exported_by=ExportedBy.LEADER,
    meaning="with a second site, 1 for this site's role: `writes` (primary), `follows` (secondary) "
    "or `aside` (an old primary that waits for failback); 0 for the others",
)
SITE_TERM = Metric(
    name="cfs_site_term",
    type=GAUGE,
    exported_by=ExportedBy.LEADER,
    meaning="the site term, which increases with every failover",
)
BACKUP_TIME = Metric(
    name="cfs_backup_last_success_timestamp_seconds",
    type=GAUGE,
    unit="seconds",
    exported_by=ExportedBy.LEADER,
    labels=("destination", "endpoint"),
    meaning="Unix time of the last good full backup; 0 if there is none",
)
SITE_LAG = Metric(
    name="cfs_site_lag_seconds",
    type=GAUGE,
    unit="seconds",
    exported_by=ExportedBy.LEADER,
    meaning="age of the secondary's recovery point, at both sites; absent until the first copy is "
    "complete",
)
SITE_RECEIVED = Metric(
    name="cfs_site_received_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.LEADER,
    meaning="data and metadata replicated from the other site",
)

TABLE = tuple(value for value in list(globals().values()) if isinstance(value, Metric))
"""The definitions of all Prometheus metrics, in declaration order."""
