"""What whatever has files shows, a mount or a gateway, and whether it can do its job."""

from __future__ import annotations

from cfs.fs.client.files import Files
from cfs.fs.data.fetcher import Fetcher
from cfs.fs.data.uploader import Uploader
from cfs.fs.gate.kernel.measured import Meter
from cfs.fs.gate.s3.measured import Meter as S3Meter
from cfs.fs.metrics import table
from cfs.fs.metrics.page import Page
from cfs.fs.metrics.process import STARTING

SILENT_S = 5.0
"""A change of leader takes half of that."""


def client(page: Page, files: Files) -> None:
    """Show whatever has files: a mount, a gateway."""
    parts = files.client
    fetcher, uploader = parts.fetches, parts.uploads
    assert isinstance(fetcher, Fetcher)
    assert isinstance(uploader, Uploader)
    page.put(table.SILENT, parts.session.silent_s())
    page.put(table.DIRTY, parts.buffer.used)
    page.put(table.LOST, len(parts.ownership.losses))
    page.put(table.CACHED, len(parts.inodes))
    page.put(table.CACHE_HITS, fetcher.cache_hits)
    page.put(table.CACHE_MISSES, fetcher.cache_misses)
    page.put(table.FETCHED, fetcher.counters.bytes_read)
    page.put(table.DEGRADED, fetcher.counters.degraded)
    page.put(table.CORRUPT, fetcher.counters.corrupt_fragments)
    page.put(table.UPLOADED, uploader.sender.counters.sealed_bytes)


def mount(page: Page, meter: Meter) -> None:
    """Show what the kernel asked of a mount."""
    for operation, answered in meter.operations.items():
        if any(answered.counts):
            page.put(table.OPERATIONS, answered, operation)
    for error, count in meter.errors.items():
        page.put(table.ERRORS, count, error)
    page.put(table.READ, meter.read_bytes)
    page.put(table.WRITTEN, meter.written_bytes)


def s3(page: Page, meter: S3Meter) -> None:
    """Show what an S3 gateway was asked."""
    for method, answered in meter.requests.items():
        page.put(table.S3_REQUESTS, answered, method)
    for status, count in ({500: 0, 503: 0} | meter.errors).items():  # rate() needs the zero
        page.put(table.S3_ERRORS, count, str(status))


def ailment(files: Files | None) -> str:
    """Say why file operations wait; empty: they do not."""
    if files is None:
        return STARTING
    silent_s = files.client.session.silent_s()
    if silent_s < SILENT_S:
        return ""
    return f"the cluster has not answered for {silent_s:.0f} s: file operations wait"
