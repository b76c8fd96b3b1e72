"""Metrics and health checks of metadata and storage nodes, from their last heartbeat.

The heartbeat is at most half a second old, and is also the source of `cfs status`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import TYPE_CHECKING

from cfs.core.api.root import Heartbeat
from cfs.core.api.store import StoreStat
from cfs.core.api.tier import TierStat
from cfs.fs.metrics.metric import COUNTER, GAUGE, HISTOGRAM, ExportedBy, Metric
from cfs.fs.metrics.page import Page
from cfs.fs.metrics.process import STARTING
from cfs.net.histogram import Histogram

if TYPE_CHECKING:
    from cfs.fs.membership.heartbeat import HeartbeatSender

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


def meta(page: Page, heartbeat: Heartbeat, *, log_writes: Histogram, packed: int) -> None:
    """Add a metadata node's metrics to the Prometheus output."""
    roles = Counter(load.role for load in heartbeat.groups)
    for role in ("leader", "follower", "candidate", "learner", "doubtful"):
        page.put(REPLICAS, roles[role], role)
    page.put(BEHIND, max((g.committed - g.applied for g in heartbeat.groups), default=0))
    page.put(LOG_WRITES, log_writes)
    page.put(LOG, heartbeat.meta_log_bytes)
    page.put(STATE, heartbeat.meta_state_bytes)
    page.put(META_FULL, int(bool(heartbeat.full)))
    page.put(PACKED, packed)


def storage(page: Page, stat: StoreStat, writes: Mapping[str, Histogram]) -> None:
    """Add a storage node's metrics to the Prometheus output; `writes` is keyed by disk name."""
    page.put(CAPACITY, stat.capacity)
    page.put(FREE, stat.free)
    page.put(STORED, stat.allocated)
    page.put(FRAGMENTS, stat.fragments)
    page.put(QUEUED, stat.queued_bytes)
    for disk in stat.disks:
        page.put(DISK_SIZE, disk.size, disk.name)
        page.put(DISK_FREE, disk.free, disk.name)
        page.put(DISK_USABLE, int(disk.usable), disk.name)
    for name, histogram in writes.items():
        page.put(DISK_WRITES, histogram, name)
    page.put(READS_REFUSED, stat.corrupt_reads)
    page.put(SCRUBBED, stat.scrub_done_ms / 1000)
    page.put(SCRUB_DAMAGED, stat.scrub_damaged)
    page.put(SCRUB_REPAIRED, stat.scrub_repaired)
    tier = stat.tier or TierStat()
    page.put(TIER_TRAFFIC, tier.uploaded_bytes, "upload")
    page.put(TIER_TRAFFIC, tier.downloaded_bytes, "download")
    page.put(TIER_FAILURES, tier.failures)


def health_error(sender: HeartbeatSender) -> str:
    """Return why a metadata or storage node is unhealthy, or "" if it is healthy."""
    heartbeat = sender.last
    if heartbeat is None:
        return STARTING
    if sender.is_rejected:
        return "the cluster refuses this node: see its log"
    return _meta_error(heartbeat) if heartbeat.store is None else _storage_error(heartbeat)


def _meta_error(heartbeat: Heartbeat) -> str:
    if heartbeat.full:
        return f"its disk is full: {heartbeat.full}"
    leaderless = sum(load.leader is None for load in heartbeat.groups)
    if leaderless:
        return (
            f"{leaderless} of {len(heartbeat.groups)} metadata groups here have no "
            "leader: check that the other metadata nodes are running"
        )
    return ""


def _storage_error(heartbeat: Heartbeat) -> str:
    stat = heartbeat.store
    if stat is None or stat.usable_disks:
        return ""
    return "none of its disks works: " + "; ".join(stat.warnings)
