"""Metrics and health checks of mounts and gateways."""

from __future__ import annotations

from collections.abc import Sequence

from cfs.fs.client.files import Files
from cfs.fs.data.fetcher import Fetcher
from cfs.fs.data.uploader import Uploader
from cfs.fs.metrics.metric import COUNTER, GAUGE, ExportedBy, Metric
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
ENGINE_RECEIVED = Metric(
    name="cfs_client_engine_received_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.CLIENT,
    meaning="large writes that the native engine received from the kernel",
)
ENGINE_UPLOADED = Metric(
    name="cfs_client_engine_stored_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.CLIENT,
    meaning="the part of the stored bytes that the native engine encoded and sent",
)
ENGINE_FAILURES = Metric(
    name="cfs_client_engine_failures_total",
    type=COUNTER,
    exported_by=ExportedBy.CLIENT,
    meaning="fetches and uploads that failed in the native engine and were left to Python",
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


def client(page: Page, files: Files, others: Sequence[Files] = ()) -> None:
    """Add the combined metrics of a process's clients to the page."""
    everyone = files, *others
    page.put(SILENT, max(max(_metadata_wait_s(f), _storage_wait_s(f)) for f in everyone))
    page.put(ENGINE_ENCRYPTED, encrypted_bytes())
    counts = [_counts(one) for one in everyone]
    for metric in counts[0]:
        page.put(metric, sum(count[metric] for count in counts))


def _counts(files: Files) -> dict[Metric, int]:
    parts = files.client
    fetcher, uploader = parts.fetches, parts.uploads
    assert isinstance(fetcher, Fetcher)
    assert isinstance(uploader, Uploader)
    native = fetcher.native
    if native is not None:
        native.collect()
    return {
        DIRTY: parts.buffer.used,
        LOST: len(parts.ownership.losses),
        CACHED: len(parts.inodes),
        CACHE_HITS: fetcher.cache_hits,
        CACHE_MISSES: fetcher.cache_misses,
        FETCHED: fetcher.counters.bytes_read,
        ENGINE_FETCHED: native.fetched_bytes if native else 0,
        ENGINE_FAILURES: sum(part.failures for part in (native, uploader.sender.native) if part),
        ENGINE_RECEIVED: parts.writeback.native_bytes,
        ENGINE_UPLOADED: uploader.sender.counters.native_bytes,
        ENGINE_FSYNCS: parts.writeback.native_records,
        DEGRADED: fetcher.counters.degraded,
        CORRUPT: fetcher.counters.corrupt_fragments,
        UPLOADED: uploader.sender.counters.sealed_bytes,
    }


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
