"""Metrics common to all processes, collected locally without network calls."""

from __future__ import annotations

import os
import resource
import time
from collections.abc import Mapping
from pathlib import Path

from cfs.fs.metrics import table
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


def resources(page: Page, *, version: str, role: str, started_ms: int, epoch: int) -> None:
    """Add the process's version, start time and resource usage to a scrape; see proc(5)."""
    page.put(table.BUILD, 1, version, role)
    page.put(table.STARTED, started_ms / 1000)
    page.put(table.CPU, time.process_time())
    resident = int((_PROCESS / "statm").read_text().split()[1])
    page.put(table.MEMORY, resident * _PAGE_BYTES)
    page.put(table.OPEN_FILES, len(os.listdir(_PROCESS / "fd")))  # noqa: PTH208 - three times faster
    page.put(table.THREADS, (_PROCESS / "task").stat().st_nlink - 2)
    page.put(table.OPEN_FILES_MAX, resource.getrlimit(resource.RLIMIT_NOFILE)[0])
    page.put(table.EPOCH, epoch)


def network(page: Page, events: Mapping[str, int], usage: Usage) -> None:
    """Add the RPC request and connection failure metrics to the Prometheus output."""
    for event, count in list(events.items())[:EVENTS_MAX]:
        page.put(table.NETWORK_EVENTS, count, event)
    for method, latencies in usage.answered.items():
        if any(latencies.counts):
            page.put(table.REQUESTS, latencies, method)
    page.put(table.RECEIVED, usage.received_bytes)
    page.put(table.SENT, usage.sent_bytes)
