"""Every metric of every process, a row each: `/metrics`, its documentation and the rules use them.

A name says what is measured and ends in its unit, a base unit; one that only grows ends in
`_total`. Labels take few values, and never what a client, a file or a stranger chose: names of the
cluster's own nodes and disks, and words of the program.
"""

from __future__ import annotations

import enum

import msgspec


class Type(enum.StrEnum):
    """As Prometheus has them."""

    COUNTER = "counter"
    """Only grows, from 0 when the process starts."""
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


class Shown(enum.StrEnum):
    """Which processes show a metric."""

    EVERY = "every process"
    META = "metadata nodes"
    STORAGE = "storage nodes"
    CLIENT = "mounts and gateways"
    MOUNT = "mounts"
    S3 = "S3 gateways"
    LEADER = "the metadata node that leads the root group"


class Metric(msgspec.Struct, frozen=True, kw_only=True):
    """A row."""

    name: str
    type: Type
    unit: str = ""
    labels: tuple[str, ...] = ()
    shown: Shown
    meaning: str


COUNTER, GAUGE, HISTOGRAM = Type.COUNTER, Type.GAUGE, Type.HISTOGRAM

# --- every process

BUILD = Metric(
    name="cfs_build_info", type=GAUGE, labels=("version", "role"), shown=Shown.EVERY,
    meaning="always 1: what runs",
)  # fmt: skip
STARTED = Metric(
    name="process_start_time_seconds", type=GAUGE, unit="seconds", shown=Shown.EVERY,
    meaning="when it started, since 1970",
)  # fmt: skip
PROCESSOR = Metric(
    name="process_cpu_seconds_total", type=COUNTER, unit="seconds", shown=Shown.EVERY,
    meaning="processor time used",
)  # fmt: skip
MEMORY = Metric(
    name="process_resident_memory_bytes", type=GAUGE, unit="bytes", shown=Shown.EVERY,
    meaning="memory in use, mapped files among it",
)  # fmt: skip
OPEN_FILES = Metric(
    name="process_open_fds", type=GAUGE, shown=Shown.EVERY,
    meaning="open files and sockets",
)  # fmt: skip
OPEN_FILES_MAX = Metric(
    name="process_max_fds", type=GAUGE, shown=Shown.EVERY,
    meaning="how many there may be",
)  # fmt: skip
EPOCH = Metric(
    name="cfs_map_epoch", type=GAUGE, shown=Shown.EVERY,
    meaning="epoch of its cluster map: the same everywhere within a second",
)  # fmt: skip
NETWORK_EVENTS = Metric(
    name="cfs_network_events_total", type=COUNTER, labels=("event",), shown=Shown.EVERY,
    meaning="connections and requests that ended badly",
)  # fmt: skip
REQUESTS = Metric(
    name="cfs_request_seconds", type=HISTOGRAM, unit="seconds", labels=("method",),
    shown=Shown.EVERY,
    meaning="requests of the cluster's other processes answered here",
)  # fmt: skip
RECEIVED = Metric(
    name="cfs_request_received_bytes_total", type=COUNTER, unit="bytes", shown=Shown.EVERY,
    meaning="data that came with these requests",
)  # fmt: skip
SENT = Metric(
    name="cfs_request_sent_bytes_total", type=COUNTER, unit="bytes", shown=Shown.EVERY,
    meaning="data that went with the answers",
)  # fmt: skip

# --- metadata nodes

REPLICAS = Metric(
    name="cfs_meta_replicas", type=GAUGE, labels=("role",), shown=Shown.META,
    meaning="replicas of Raft groups here, by role: `leader`, `follower`, `candidate`, `learner`, "
    "`doubtful` (lost the end of its log and does not vote yet)",
)  # fmt: skip
BEHIND = Metric(
    name="cfs_meta_unapplied_entries", type=GAUGE, shown=Shown.META,
    meaning="committed entries not applied here yet, in the group with most",
)  # fmt: skip
LOG_WRITES = Metric(
    name="cfs_meta_log_write_seconds", type=HISTOGRAM, unit="seconds", shown=Shown.META,
    meaning="batches synced to the write-ahead log: every change waits for one",
)  # fmt: skip
LOG = Metric(
    name="cfs_meta_log_bytes", type=GAUGE, unit="bytes", shown=Shown.META,
    meaning="size of the write-ahead log",
)  # fmt: skip
STATE = Metric(
    name="cfs_meta_state_bytes", type=GAUGE, unit="bytes", shown=Shown.META,
    meaning="size of the metadata store",
)  # fmt: skip
META_FULL = Metric(
    name="cfs_meta_disk_full", type=GAUGE, shown=Shown.META,
    meaning="1 when the disk has no room for log or store",
)  # fmt: skip
PACKED = Metric(
    name="cfs_meta_packed_chunks_total", type=COUNTER, shown=Shown.META,
    meaning="small files moved from the metadata store into segments",
)  # fmt: skip

# --- storage nodes

CAPACITY = Metric(
    name="cfs_storage_capacity_bytes", type=GAUGE, unit="bytes", shown=Shown.STORAGE,
    meaning="size of the disks that work",
)  # fmt: skip
FREE = Metric(
    name="cfs_storage_free_bytes", type=GAUGE, unit="bytes", shown=Shown.STORAGE,
    meaning="what new data may still take, above the reserve",
)  # fmt: skip
STORED = Metric(
    name="cfs_storage_stored_bytes", type=GAUGE, unit="bytes", shown=Shown.STORAGE,
    meaning="room that stored fragments take",
)  # fmt: skip
FRAGMENTS = Metric(
    name="cfs_storage_fragments", type=GAUGE, shown=Shown.STORAGE,
    meaning="fragments stored",
)  # fmt: skip
QUEUED = Metric(
    name="cfs_storage_queued_bytes", type=GAUGE, unit="bytes", shown=Shown.STORAGE,
    meaning="data that waits for the disks",
)  # fmt: skip
DISK_WRITES = Metric(
    name="cfs_storage_write_seconds", type=HISTOGRAM, unit="seconds", labels=("disk",),
    shown=Shown.STORAGE,
    meaning="groups of fragments written and synced",
)  # fmt: skip
DISK_SIZE = Metric(
    name="cfs_storage_disk_size_bytes", type=GAUGE, unit="bytes", labels=("disk",),
    shown=Shown.STORAGE,
    meaning="size of a disk",
)  # fmt: skip
DISK_FREE = Metric(
    name="cfs_storage_disk_free_bytes", type=GAUGE, unit="bytes", labels=("disk",),
    shown=Shown.STORAGE,
    meaning="what new data may still take of it",
)  # fmt: skip
DISK_USABLE = Metric(
    name="cfs_storage_disk_usable", type=GAUGE, labels=("disk",), shown=Shown.STORAGE,
    meaning="0 when it failed and takes nothing more",
)  # fmt: skip
READS_REFUSED = Metric(
    name="cfs_storage_refused_reads_total", type=COUNTER, shown=Shown.STORAGE,
    meaning="reads refused because a disk gave wrong bytes, since the node was made",
)  # fmt: skip
SCRUBBED = Metric(
    name="cfs_storage_scrub_finished_timestamp_seconds", type=GAUGE, unit="seconds",
    shown=Shown.STORAGE,
    meaning="when all that is stored here was last verified, since 1970; 0: not yet",
)  # fmt: skip
SCRUB_DAMAGED = Metric(
    name="cfs_storage_scrub_damaged_total", type=COUNTER, shown=Shown.STORAGE,
    meaning="fragments found damaged at rest, since the node was made",
)  # fmt: skip
SCRUB_REPAIRED = Metric(
    name="cfs_storage_scrub_repaired_total", type=COUNTER, shown=Shown.STORAGE,
    meaning="of these, written anew from the others",
)  # fmt: skip

# --- whatever has files: mounts and gateways

SILENT = Metric(
    name="cfs_client_silent_seconds", type=GAUGE, unit="seconds", shown=Shown.CLIENT,
    meaning="how long file operations have waited for metadata or storage nodes; 0: none waits",
)  # fmt: skip
DIRTY = Metric(
    name="cfs_client_dirty_bytes", type=GAUGE, unit="bytes", shown=Shown.CLIENT,
    meaning="data written by programs and not stored yet",
)  # fmt: skip
LOST = Metric(
    name="cfs_client_lost_files", type=GAUGE, shown=Shown.CLIENT,
    meaning="files and directories that lost changes, because the client was cut off for long",
)  # fmt: skip
CACHED = Metric(
    name="cfs_client_cached_inodes", type=GAUGE, shown=Shown.CLIENT,
    meaning="files and directories whose attributes are known here",
)  # fmt: skip
CACHE_HITS = Metric(
    name="cfs_client_cache_hits_total", type=COUNTER, shown=Shown.CLIENT,
    meaning="chunks read from the cache",
)  # fmt: skip
CACHE_MISSES = Metric(
    name="cfs_client_cache_misses_total", type=COUNTER, shown=Shown.CLIENT,
    meaning="chunks read from storage nodes",
)  # fmt: skip
FETCHED = Metric(
    name="cfs_client_fetched_bytes_total", type=COUNTER, unit="bytes", shown=Shown.CLIENT,
    meaning="data asked of storage nodes",
)  # fmt: skip
DEGRADED = Metric(
    name="cfs_client_degraded_reads_total", type=COUNTER, shown=Shown.CLIENT,
    meaning="reads that did without a missing, slow or damaged fragment",
)  # fmt: skip
CORRUPT = Metric(
    name="cfs_client_corrupt_fragments_total", type=COUNTER, shown=Shown.CLIENT,
    meaning="fragments that came damaged, and were made up for",
)  # fmt: skip
UPLOADED = Metric(
    name="cfs_client_stored_bytes_total", type=COUNTER, unit="bytes", shown=Shown.CLIENT,
    meaning="data sent to storage nodes, after deduplication and compression, before coding",
)  # fmt: skip
OPERATIONS = Metric(
    name="cfs_mount_operation_seconds", type=HISTOGRAM, unit="seconds", labels=("operation",),
    shown=Shown.MOUNT,
    meaning="what the kernel asked for; it answers much by itself",
)  # fmt: skip
ERRORS = Metric(
    name="cfs_mount_errors_total", type=COUNTER, labels=("error",), shown=Shown.MOUNT,
    meaning="operations that failed: `ENOENT` is daily life, `EIO` is not",
)  # fmt: skip
READ = Metric(
    name="cfs_mount_read_bytes_total", type=COUNTER, unit="bytes", shown=Shown.MOUNT,
    meaning="data given to the kernel",
)  # fmt: skip
WRITTEN = Metric(
    name="cfs_mount_written_bytes_total", type=COUNTER, unit="bytes", shown=Shown.MOUNT,
    meaning="data taken from the kernel",
)  # fmt: skip
S3_REQUESTS = Metric(
    name="cfs_s3_request_seconds", type=HISTOGRAM, unit="seconds", labels=("method",),
    shown=Shown.S3,
    meaning="requests, until the answer began",
)  # fmt: skip
S3_ERRORS = Metric(
    name="cfs_s3_errors_total", type=COUNTER, labels=("status",), shown=Shown.S3,
    meaning="of these, refused or failed",
)  # fmt: skip

# --- the whole cluster, as its leader sees it

HEALTH = Metric(
    name="cfs_cluster_health", type=GAUGE, labels=("health",), shown=Shown.LEADER,
    meaning="1 for what `cfs status` says: `ok`, `degraded` or `down`; 0 for the others",
)  # fmt: skip
PROBLEMS = Metric(
    name="cfs_cluster_problems", type=GAUGE, labels=("kind",), shown=Shown.LEADER,
    meaning="lines of `cfs status` that begin with `!`; see [Alerts](#alerts)",
)  # fmt: skip
NODES = Metric(
    name="cfs_cluster_node", type=GAUGE, labels=("name", "role", "state"), shown=Shown.LEADER,
    meaning="always 1: in which state a node is: `joining`, `in`, `draining`, `down`, `out`",
)  # fmt: skip
SURVIVES = Metric(
    name="cfs_cluster_survivable_losses", type=GAUGE, labels=("role",), shown=Shown.LEADER,
    meaning="how many more nodes of a role may be lost, whichever they are; below 0: some data may "
    "be unreadable now",
)  # fmt: skip
LOGICAL = Metric(
    name="cfs_cluster_logical_bytes", type=GAUGE, unit="bytes", shown=Shown.LEADER,
    meaning="size of all files",
)  # fmt: skip
INODES = Metric(
    name="cfs_cluster_inodes", type=GAUGE, shown=Shown.LEADER,
    meaning="files, directories and links",
)  # fmt: skip
JOBS = Metric(
    name="cfs_cluster_jobs", type=GAUGE, labels=("state",), shown=Shown.LEADER,
    meaning="long operations that are not over: `cfs admin jobs`",
)  # fmt: skip
WORKERS = Metric(
    name="cfs_cluster_worker_failing", type=GAUGE, labels=("worker",), shown=Shown.LEADER,
    meaning="1 when what a background worker tried last went wrong",
)  # fmt: skip
SITE_ROLE = Metric(
    name="cfs_site_role", type=GAUGE, labels=("role",), shown=Shown.LEADER,
    meaning="with a second site, 1 for this site's role: `writes` (primary), `follows` (secondary) "
    "or `aside` (an old primary that waits for failback); 0 for the others",
)  # fmt: skip
SITE_TERM = Metric(
    name="cfs_site_term", type=GAUGE, shown=Shown.LEADER,
    meaning="rises with every failover",
)  # fmt: skip
SITE_LAG = Metric(
    name="cfs_site_lag_seconds", type=GAUGE, unit="seconds", shown=Shown.LEADER,
    meaning="age of the secondary's recovery point, at both sites; absent until the first copy is "
    "complete",
)  # fmt: skip
SITE_RECEIVED = Metric(
    name="cfs_site_received_bytes_total", type=COUNTER, unit="bytes", shown=Shown.LEADER,
    meaning="data and metadata replicated from the other site",
)  # fmt: skip

TABLE = tuple(value for value in list(globals().values()) if isinstance(value, Metric))
"""All of them, in the order above."""
