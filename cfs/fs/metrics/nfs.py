"""The metrics of a gateway's NFS service."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cfs.fs.metrics.metric import COUNTER, GAUGE, HISTOGRAM, ExportedBy, Metric
from cfs.fs.metrics.page import Page

if TYPE_CHECKING:
    from cfs.fs.gateway.nfs.service import NfsService

REQUESTS = Metric(
    name="cfs_nfs_request_seconds",
    type=HISTOGRAM,
    unit="seconds",
    labels=("procedure",),
    exported_by=ExportedBy.NFS,
    meaning="latency of NFS, mount and lock requests",
)
ERRORS = Metric(
    name="cfs_nfs_errors_total",
    type=COUNTER,
    labels=("error",),
    exported_by=ExportedBy.NFS,
    meaning="failed requests, by errno; clients retransmit those with `ETIMEDOUT`",
)
READ = Metric(
    name="cfs_nfs_read_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.NFS,
    meaning="file data sent to NFS clients",
)
WRITTEN = Metric(
    name="cfs_nfs_written_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.NFS,
    meaning="file data received from NFS clients",
)
RETRANSMISSIONS = Metric(
    name="cfs_nfs_retransmissions_total",
    type=COUNTER,
    exported_by=ExportedBy.NFS,
    meaning="requests answered from the duplicate request cache",
)
MALFORMED = Metric(
    name="cfs_nfs_malformed_messages_total",
    type=COUNTER,
    exported_by=ExportedBy.NFS,
    meaning="messages that were too large or were not RPC calls",
)
BLOCKED = Metric(
    name="cfs_nfs_blocked_locks",
    type=GAUGE,
    exported_by=ExportedBy.NFS,
    meaning="lock requests that wait for another owner",
)


def show(page: Page, service: NfsService) -> None:
    """Add the NFS service's metrics to the Prometheus metrics page."""
    if not service.serving:
        return
    meter = service.meter
    for procedure, latencies in meter.operations.items():
        page.put(REQUESTS, latencies, procedure)
    for error, count in ({"EIO": 0} | meter.errors).items():  # increase() needs the zero
        page.put(ERRORS, count, error)
    page.put(READ, meter.read_bytes)
    page.put(WRITTEN, meter.written_bytes)
    page.put(RETRANSMISSIONS, service.dispatcher.retransmissions)
    page.put(MALFORMED, service.server.malformed)
    page.put(BLOCKED, len(service.locks.blocked))
