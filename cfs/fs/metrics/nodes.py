"""Metrics and health checks of metadata and storage nodes, from their last heartbeat.

The heartbeat is at most half a second old, and is also the source of `cfs status`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from cfs.core.api.root import Heartbeat
from cfs.core.api.store import StoreStat
from cfs.core.api.tier import TierStat
from cfs.fs.membership.heartbeat import HeartbeatSender
from cfs.fs.metrics import table
from cfs.fs.metrics.page import Page
from cfs.fs.metrics.process import STARTING
from cfs.net.histogram import Histogram


def meta(page: Page, heartbeat: Heartbeat, *, log_writes: Histogram, packed: int) -> None:
    """Add a metadata node's metrics to the Prometheus output."""
    roles = Counter(load.role for load in heartbeat.groups)
    for role in ("leader", "follower", "candidate", "learner", "doubtful"):
        page.put(table.REPLICAS, roles[role], role)
    page.put(table.BEHIND, max((g.committed - g.applied for g in heartbeat.groups), default=0))
    page.put(table.LOG_WRITES, log_writes)
    page.put(table.LOG, heartbeat.meta_log_bytes)
    page.put(table.STATE, heartbeat.meta_state_bytes)
    page.put(table.META_FULL, int(bool(heartbeat.full)))
    page.put(table.PACKED, packed)


def storage(page: Page, stat: StoreStat, writes: Mapping[str, Histogram]) -> None:
    """Add a storage node's metrics to the Prometheus output; `writes` is keyed by disk name."""
    page.put(table.CAPACITY, stat.capacity)
    page.put(table.FREE, stat.free)
    page.put(table.STORED, stat.allocated)
    page.put(table.FRAGMENTS, stat.fragments)
    page.put(table.QUEUED, stat.queued_bytes)
    for disk in stat.disks:
        page.put(table.DISK_SIZE, disk.size, disk.name)
        page.put(table.DISK_FREE, disk.free, disk.name)
        page.put(table.DISK_USABLE, int(disk.usable), disk.name)
    for name, histogram in writes.items():
        page.put(table.DISK_WRITES, histogram, name)
    page.put(table.READS_REFUSED, stat.corrupt_reads)
    page.put(table.SCRUBBED, stat.scrub_done_ms / 1000)
    page.put(table.SCRUB_DAMAGED, stat.scrub_damaged)
    page.put(table.SCRUB_REPAIRED, stat.scrub_repaired)
    tier = stat.tier or TierStat()
    page.put(table.TIER_TRAFFIC, tier.uploaded_bytes, "upload")
    page.put(table.TIER_TRAFFIC, tier.downloaded_bytes, "download")
    page.put(table.TIER_FAILURES, tier.failures)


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
