"""The cores and the memory that this process may use, within the limits of its control groups."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

_OWN_GROUPS, _CGROUPS = Path("/proc/self/cgroup"), Path("/sys/fs/cgroup")
_UNREADABLE = OSError, ValueError
"""A file of limits is missing, or says "max"."""


def usable_cores() -> float:
    """Return the number of cores in the process's affinity, or its CPU quota if that is less."""
    limits: list[float] = [len(os.sched_getaffinity(0))]
    for group in _groups("cpu"):
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            with suppress(*_UNREADABLE):
                quota, period = (
                    int(n) for name in names for n in (group / name).read_bytes().split()
                )
                limits += [quota / period] if quota > 0 else []
    return min(limits)


def usable_memory_bytes() -> int:
    """Return the machine's memory, or the process's limit if that is less."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    for group in _groups("memory"):
        for name in ("memory.max", "memory.high", "memory.limit_in_bytes"):
            with suppress(*_UNREADABLE):
                limits.append(int((group / name).read_bytes()))
    return min(limits)


def _groups(controller: str) -> Iterator[Path]:
    """Yield the process's groups and all above them, in cgroup v2 and in a controller of v1."""
    try:
        lines = os.fsdecode(_OWN_GROUPS.read_bytes()).split("\n")[:-1]
    except OSError:
        return
    for _, controllers, path in (line.split(":", 2) for line in lines):
        if not controllers or controller in controllers.split(","):
            top, group = _CGROUPS / (controllers and controller), Path(path.lstrip("/"))
            yield from (top / directory for directory in (group, *group.parents))
