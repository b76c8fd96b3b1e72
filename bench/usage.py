"""Reads the CPU time and memory of running processes from /proc."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path


def cpu_s(pid):
    """Return the user and system time of a process, and of the children that it has waited for."""
    return sum(map(int, _stat(pid)[11:15])) / os.sysconf("SC_CLK_TCK")


def children(pid):
    """Return the pids of the processes that a process has started and not yet waited for."""
    found = []
    for name in filter(str.isdigit, os.listdir("/proc")):  # noqa: PTH208 - called often
        with contextlib.suppress(OSError):
            if int(_stat(name)[1]) == pid:
                found.append(int(name))
    return found


def machine_cpu_s():
    """Return the CPU time that the whole machine has used, or lost to its hypervisor."""
    user, nice, system, _, _, irq, softirq, steal = map(
        int, Path("/proc/stat").read_text().split()[1:9]
    )
    return (user + nice + system + irq + softirq + steal) / os.sysconf("SC_CLK_TCK")


def memory_mb(pid, field="RssAnon"):
    """Return a memory figure of a process, or 0 if it has exited but was not yet waited for."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith(f"{field}:"):
            return int(line.split()[1]) * 1024 / 1e6
    return 0.0


def written_bytes(pid):
    """Return the bytes that a process has passed to write calls.

    The kernel's `write_bytes` would count a whole folio of the page cache for each dirty block.
    """
    fields = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return int(fields["wchar"])


def _stat(pid):
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
