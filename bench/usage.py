"""Reads the CPU time and memory of running processes from /proc."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from bench.cpu import own_cpu_s


def cpu_s(pid):
    """Return the user and system time of a process, and of the children that it has waited for."""
    return sum(map(int, _stat(pid)[11:15])) / os.sysconf("SC_CLK_TCK")


def family_cpu_s(pids):
    """Return the CPU time of processes and all their descendants, including those that ended."""
    stats = dict(_stats())
    family, generation = set(), set(pids)
    while generation:
        family |= generation
        generation = {pid for pid, stat in stats.items() if int(stat[1]) in generation} - family
    seconds = 0.0
    for pid in family:
        with contextlib.suppress(OSError, KeyError):
            seconds += own_cpu_s(pid) + sum(map(int, stats[pid][13:15])) / os.sysconf("SC_CLK_TCK")
    return seconds


def children(pid):
    """Return the pids of the processes that a process has started and not yet waited for."""
    return [child for child, stat in _stats() if int(stat[1]) == pid]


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


def _stats():
    for name in filter(str.isdigit, os.listdir("/proc")):  # noqa: PTH208 - called often
        with contextlib.suppress(OSError):
            yield int(name), _stat(name)


def _stat(pid):
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
