"""The metrics of a gateway's NFS service."""

from __future__ import annotations

from cfs.fs.gateway.nfs.service import NfsService
from cfs.fs.metrics import table
from cfs.fs.metrics.page import Page


def show(page: Page, service: NfsService) -> None:
    """Add the NFS service's metrics to the Prometheus metrics page."""
    if not service.serving:
        return
    meter = service.meter
    for procedure, latencies in meter.operations.items():
        page.put(table.NFS_REQUESTS, latencies, procedure)
    for error, count in ({"EIO": 0} | meter.errors).items():  # increase() needs the zero
        page.put(table.NFS_ERRORS, count, error)
    page.put(table.NFS_READ, meter.read_bytes)
    page.put(table.NFS_WRITTEN, meter.written_bytes)
    page.put(table.NFS_RETRANSMISSIONS, service.dispatcher.retransmissions)
    page.put(table.NFS_MALFORMED, service.server.malformed)
    page.put(table.NFS_BLOCKED, len(service.locks.blocked))
