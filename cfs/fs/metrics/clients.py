"""Metrics and health checks of mounts and gateways."""

from __future__ import annotations

from collections.abc import Sequence

from cfs.fs.client.files import Files
from cfs.fs.data.disk_cache import DiskCache
from cfs.fs.data.fetcher import Fetcher
from cfs.fs.data.uploader import Uploader
from cfs.fs.gateway.fuse.kernel.metering import Meter
from cfs.fs.gateway.s3.metering import Meter as S3Meter
from cfs.fs.metrics import table
from cfs.fs.metrics.page import Page
from cfs.fs.metrics.process import STARTING
from cfs.net.native import encrypted_bytes

SILENT_S = 5.0
"""How long metadata requests may stall before a client reports itself unhealthy.

It is twice the time of a leader change.
"""
STORAGE_S = 15.0
"""How long requests to storage nodes may stall before a client reports itself unhealthy.

Bypassing a hung node takes 5 to 10 s.
"""
BUSY_S = 1.0
"""Minimum wait for storage nodes that counts as a stall."""


def client(page: Page, files: Files, others: Sequence[Files] = ()) -> None:
    """Add the combined metrics of a process's clients to the page."""
    everyone = files, *others
    page.put(table.SILENT, max(max(_metadata_wait_s(f), _storage_wait_s(f)) for f in everyone))
    page.put(table.ENGINE_ENCRYPTED, encrypted_bytes())
    counts = [_counts(one) for one in everyone]
    for metric in counts[0]:
        page.put(metric, sum(count[metric] for count in counts))


def _counts(files: Files) -> dict[table.Metric, int]:
    parts = files.client
    fetcher, uploader = parts.fetches, parts.uploads
    assert isinstance(fetcher, Fetcher)
    assert isinstance(uploader, Uploader)
    native = fetcher.native
    if native is not None:
        native.collect()
    return {
        table.DIRTY: parts.buffer.used,
        table.LOST: len(parts.ownership.losses),
        table.CACHED: len(parts.inodes),
        table.CACHE_HITS: fetcher.cache_hits,
        table.CACHE_MISSES: fetcher.cache_misses,
        table.FETCHED: fetcher.counters.bytes_read,
        table.ENGINE_FETCHED: native.fetched_bytes if native else 0,
        table.ENGINE_FAILURES: native.failures if native else 0,
        table.ENGINE_FSYNCS: parts.writeback.native_records,
        table.DEGRADED: fetcher.counters.degraded,
        table.CORRUPT: fetcher.counters.corrupt_fragments,
        table.UPLOADED: uploader.sender.counters.sealed_bytes,
    }


def disk_cache(page: Page, cache: DiskCache) -> None:
    """Add the metrics of a process's disk cache to the page."""
    page.put(table.DISK_CACHE_HIT, cache.counters.hit_bytes)
    page.put(table.DISK_CACHE_MISS, cache.counters.miss_bytes)
    page.put(table.DISK_CACHE_WRITTEN, cache.counters.written_bytes)
    page.put(table.DISK_CACHE_DROPPED, cache.counters.dropped_bytes)
    page.put(table.DISK_CACHE_EVICTED, cache.directory.evicted_bytes)
    page.put(table.DISK_CACHE_CORRUPT, cache.counters.corrupt)
    page.put(table.DISK_CACHE_ERRORS, cache.counters.errors)
    page.put(table.DISK_CACHE_USED, cache.directory.used_bytes)
    page.put(table.DISK_CACHE_LIMIT, cache.directory.bytes_max)


def mount(page: Page, meter: Meter) -> None:
    """Add a mount's FUSE request metrics to the Prometheus output."""
    for operation, latencies in meter.operations.items():
        if any(latencies.counts):
            page.put(table.OPERATIONS, latencies, operation)
    for error, count in meter.errors.items():
        page.put(table.ERRORS, count, error)
    page.put(table.READ, meter.read_bytes)
    page.put(table.WRITTEN, meter.written_bytes)


def s3(page: Page, meter: S3Meter) -> None:
    """Add an S3 gateway's request metrics to the page."""
    for method, latencies in meter.operations.items():
        page.put(table.S3_REQUESTS, latencies, method)
    for status, count in ({500: 0, 503: 0} | meter.errors).items():  # rate() needs the zero
        page.put(table.S3_ERRORS, count, str(status))


def health_error(files: Files | None, others: Sequence[Files] = ()) -> str:
    """Return why the client's file operations are stalled, or "" if it is healthy."""
    if files is None:
        return STARTING
    silent_s = max(map(_metadata_wait_s, (files, *others)))
    if silent_s >= SILENT_S:
        return f"the cluster has not responded for {silent_s:.0f} s: file operations are stalled"
    silent_s = max(map(_storage_wait_s, (files, *others)))
    if silent_s >= STORAGE_S:
        return f"storage nodes have not responded for {silent_s:.0f} s: reads or writes are stalled"
    return ""


def _metadata_wait_s(files: Files) -> float:
    return files.client.session.silent_s()


def _storage_wait_s(files: Files) -> float:
    uploader = files.client.uploads
    assert isinstance(uploader, Uploader)
    wait_s = max(uploader.sender.waits.longest_s(), files.client.read_waits.longest_s())
    return wait_s if wait_s >= BUSY_S else 0.0
