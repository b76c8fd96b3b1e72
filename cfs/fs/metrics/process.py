"""Metrics common to all processes, collected locally without network calls."""

from __future__ import annotations

import os
import resource
import time
from collections.abc import Iterable, Mapping
from pathlib import Path

from cfs.core.api.workers import WorkerStatus
from cfs.fs.metrics.metric import COUNTER, GAUGE, HISTOGRAM, ExportedBy, Metric
from cfs.fs.metrics.page import Page
from cfs.net.usage import Usage

STARTING = "the process is starting"
"""The health error of a process that has not finished starting."""
EVENTS_MAX = 100
"""The maximum number of label values of the network event counter metric.

About thirty exist.
"""
_PROCESS = Path("/proc/self")
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")

BUILD = Metric(
    name="cfs_build_info",
    type=GAUGE,
    labels=("version", "role"),
    exported_by=ExportedBy.EVERY,
    meaning="always 1; the labels give the software version and role",
)
WORKER_FAILING = Metric(
    name="cfs_worker_failing_seconds",
    type=GAUGE,
    unit="seconds",
    labels=("worker",),
    exported_by=ExportedBy.EVERY,
    meaning="for how long a background worker has failed; 0 until three attempts in a row fail",
)
STARTED = Metric(
    name="process_start_time_seconds",
    type=GAUGE,
    unit="seconds",
    exported_by=ExportedBy.EVERY,
    meaning="start time of the process, as a Unix timestamp",
)
CPU = Metric(
    name="process_cpu_seconds_total",
    type=COUNTER,
    unit="seconds",
    exported_by=ExportedBy.EVERY,
    meaning="CPU time used",
)
MEMORY = Metric(
    name="process_resident_memory_bytes",
    type=GAUGE,
    unit="bytes",
    exported_by=ExportedBy.EVERY,
    meaning="resident memory, including mapped files",
)
OPEN_FILES = Metric(
    name="process_open_fds",
    type=GAUGE,
    exported_by=ExportedBy.EVERY,
    meaning="open files and sockets",
)
OPEN_FILES_MAX = Metric(
    name="process_max_fds",
    type=GAUGE,
    exported_by=ExportedBy.EVERY,
    meaning="limit on open files and sockets",
)
THREADS = Metric(
    name="process_threads",
    type=GAUGE,
    exported_by=ExportedBy.EVERY,
    meaning="threads, including those of the native engine",
)
EPOCH = Metric(
    name="cfs_map_epoch",
    type=GAUGE,
    exported_by=ExportedBy.EVERY,
    meaning="epoch of the process's cluster map; all processes converge within a second",
)
NETWORK_EVENTS = Metric(
    name="cfs_network_events_total",
    type=COUNTER,
    labels=("event",),
    exported_by=ExportedBy.EVERY,
    meaning="failed connections and requests",
)
REQUESTS = Metric(
    name="cfs_request_seconds",
    type=HISTOGRAM,
    unit="seconds",
    labels=("method",),
    exported_by=ExportedBy.EVERY,
    meaning="latency of RPC requests served by this process",
)
RECEIVED = Metric(
    name="cfs_request_received_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.EVERY,
    meaning="payload received in RPC requests",
)
SENT = Metric(
    name="cfs_request_sent_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.EVERY,
    meaning="payload sent in RPC replies",
)


def resources(page: Page, *, version: str, role: str, started_ms: int, epoch: int) -> None:
    """Add the process's version, start time and resource usage to a scrape; see proc(5)."""
    page.put(BUILD, 1, version, role)
    page.put(STARTED, started_ms / 1000)
    page.put(CPU, time.process_time())
    resident = int((_PROCESS / "statm").read_text().split()[1])
    page.put(MEMORY, resident * _PAGE_BYTES)
    page.put(OPEN_FILES, len(os.listdir(_PROCESS / "fd")))  # noqa: PTH208 - three times faster
    page.put(THREADS, (_PROCESS / "task").stat().st_nlink - 2)
    page.put(OPEN_FILES_MAX, resource.getrlimit(resource.RLIMIT_NOFILE)[0])
    page.put(EPOCH, epoch)


def network(page: Page, events: Mapping[str, int], usage: Usage) -> None:
    """Add the RPC request and connection failure metrics to the Prometheus output."""
    for event, count in list(events.items())[:EVENTS_MAX]:
        page.put(NETWORK_EVENTS, count, event)
    for method, latencies in usage.answered.items():
        if any(latencies.counts):
            page.put(REQUESTS, latencies, method)
    page.put(RECEIVED, usage.received_bytes)
    page.put(SENT, usage.sent_bytes)


def workers(page: Page, statuses: Iterable[WorkerStatus]) -> None:
    """Add the failures of the process's background workers to a scrape."""
    for worker in statuses:
        page.put(WORKER_FAILING, worker.failing_s, worker.name)
