"""The metrics of a mount's FUSE requests."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cfs.fs.metrics.metric import COUNTER, HISTOGRAM, ExportedBy, Metric
from cfs.fs.metrics.page import Page

if TYPE_CHECKING:
    from cfs.fs.gateway.fuse.kernel.metering import Meter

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


def show(page: Page, meter: Meter) -> None:
    """Add a mount's FUSE request metrics to the Prometheus output."""
    for operation, latencies in meter.operations.items():
        if any(latencies.counts):
            page.put(OPERATIONS, latencies, operation)
    for error, count in meter.errors.items():
        page.put(ERRORS, count, error)
    page.put(READ, meter.read_bytes)
    page.put(WRITTEN, meter.written_bytes)
