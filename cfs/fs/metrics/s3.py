"""The metrics of an S3 gateway's requests."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cfs.fs.metrics.metric import COUNTER, HISTOGRAM, ExportedBy, Metric
from cfs.fs.metrics.page import Page

if TYPE_CHECKING:
    from cfs.fs.gateway.s3.metering import Meter

REQUESTS = Metric(
    name="cfs_s3_request_seconds",
    type=HISTOGRAM,
    unit="seconds",
    labels=("method",),
    exported_by=ExportedBy.S3,
    meaning="latency of S3 requests, until the response starts",
)
ERRORS = Metric(
    name="cfs_s3_errors_total",
    type=COUNTER,
    labels=("status",),
    exported_by=ExportedBy.S3,
    meaning="S3 requests that were refused or failed",
)


def show(page: Page, meter: Meter) -> None:
    """Add an S3 gateway's request metrics to the page."""
    for method, latencies in meter.operations.items():
        page.put(REQUESTS, latencies, method)
    for status, count in ({500: 0, 503: 0} | meter.errors).items():  # rate() needs the zero
        page.put(ERRORS, count, str(status))
