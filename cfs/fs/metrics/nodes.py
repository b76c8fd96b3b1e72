"""What a node shows, and whether it can do its job: by its last heartbeat.

That is half a second old at most, and what `cfs status` says comes from it, too.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from cfs.core.api.root import Heartbeat
from cfs.core.api.store import StoreStat
from cfs.fs.membership.heartbeat import HeartbeatSender
from cfs.fs.metrics import table
from cfs.fs.metrics.page import Page
from cfs.fs.metrics.process import STARTING
from cfs.net.histogram import Histogram


def meta(page: Page, beat: Heartbeat, *, log_writes: Histogram, packed: int) -> None:
    """Show a metadata node."""
    roles = Counter(load.role for load in beat.groups)
    for role in ("leader", "follower", "candidate", "learner", "doubtful"):
        page.put(table.REPLICAS, roles[role], role)
    page.put(table.BEHIND, max((g.committed - g.applied for g in beat.groups), default=0))
    page.put(table.LOG_WRITES, log_writes)
    page.put(table.LOG, beat.meta_log_bytes)
    page.put(table.STATE, beat.meta_state_bytes)
    page.put(table.META_FULL, int(bool(beat.full)))
    page.put(table.PACKED, packed)


def storage(page: Page, stat: StoreStat, writes: Mapping[str, Histogram]) -> None:
    """Show a storage node; `writes`: by name of the disk."""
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


def ailment(sender: HeartbeatSender) -> str:
    """Say what keeps a metadata or storage node from its work; empty: nothing."""
    beat = sender.last
    if beat is None:
        return STARTING
    if sender.is_shut_out:
        return "the cluster refuses this node: its log says why"
    return _of_meta(beat) if beat.store is None else _of_storage(beat)


def _of_meta(beat: Heartbeat) -> str:
    if beat.full:
        return f"its disk is full: {beat.full}"
    leaderless = sum(load.leader is None for load in beat.groups)
    if leaderless:
        return (
            f"{leaderless} of {len(beat.groups)} metadata groups here have no leader: see that the "
            "other metadata nodes run"
        )
    return ""


def _of_storage(beat: Heartbeat) -> str:
    stat = beat.store
    if stat is None or stat.usable_disks:
        return ""
    return "none of its disks works: " + "; ".join(stat.warnings)
