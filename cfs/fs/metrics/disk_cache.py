"""The metrics of a mount's or gateway's disk cache."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cfs.fs.metrics.metric import COUNTER, GAUGE, ExportedBy, Metric
from cfs.fs.metrics.page import Page

if TYPE_CHECKING:
    from cfs.fs.data.disk_cache import DiskCache

HIT = Metric(
    name="cfs_disk_cache_hit_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.CACHE,
    meaning="ciphertext read from the disk cache",
)
MISS = Metric(
    name="cfs_disk_cache_miss_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.CACHE,
    meaning="ciphertext missing or damaged in the disk cache",
)
WRITTEN = Metric(
    name="cfs_disk_cache_written_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.CACHE,
    meaning="ciphertext added to the disk cache",
)
DROPPED = Metric(
    name="cfs_disk_cache_dropped_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.CACHE,
    meaning="ciphertext left uncached by a slow, full or failed disk",
)
EVICTED = Metric(
    name="cfs_disk_cache_evicted_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.CACHE,
    meaning="space that this process freed in the disk cache",
)
CORRUPT = Metric(
    name="cfs_disk_cache_corrupt_total",
    type=COUNTER,
    exported_by=ExportedBy.CACHE,
    meaning="cached ranges that failed authentication",
)
ERRORS = Metric(
    name="cfs_disk_cache_errors_total",
    type=COUNTER,
    exported_by=ExportedBy.CACHE,
    meaning="I/O errors and timeouts of the cache's disk",
)
USED = Metric(
    name="cfs_disk_cache_used_bytes",
    type=GAUGE,
    unit="bytes",
    exported_by=ExportedBy.CACHE,
    meaning="size of the disk cache at this process's last write",
)
LIMIT = Metric(
    name="cfs_disk_cache_limit_bytes",
    type=GAUGE,
    unit="bytes",
    exported_by=ExportedBy.CACHE,
    meaning="size limit of the disk cache",
)


def show(page: Page, cache: DiskCache) -> None:
    """Add the metrics of a process's disk cache to the page."""
    page.put(HIT, cache.counters.hit_bytes)
    page.put(MISS, cache.counters.miss_bytes)
    page.put(WRITTEN, cache.counters.written_bytes)
    page.put(DROPPED, cache.counters.dropped_bytes)
    page.put(EVICTED, cache.directory.evicted_bytes)
    page.put(CORRUPT, cache.counters.corrupt)
    page.put(ERRORS, cache.counters.errors)
    page.put(USED, cache.directory.used_bytes)
    page.put(LIMIT, cache.directory.bytes_max)
