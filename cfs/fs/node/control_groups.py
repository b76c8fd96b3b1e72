"""Finds the control groups of a process, and so the systemd unit that runs it."""

from __future__ import annotations

import os
from pathlib import Path

CGROUPS = Path("/sys/fs/cgroup")


def unit_of(pid: int) -> str:
    """Return the system-level systemd service or mount unit that runs a process, or ""."""
    group = next(iter(groups_of(pid).values()), "")
    unit = next((name for name in group.split("/") if name and not name.endswith(".slice")), "")
    if not unit.endswith((".service", ".mount")) or unit.startswith("user@"):
        return ""
    return unit.removeprefix("_")  # systemd escapes names that could be taken for a controller's


def groups_of(pid: int) -> dict[Path, str]:
    """Return a process's cgroups in the hierarchies by which systemd tracks units: cgroups(7)."""
    try:
        lines = os.fsdecode(Path(f"/proc/{pid}/cgroup").read_bytes()).split("\n")[:-1]
    except OSError:
        return {}
    groups = dict(line.split(":", 2)[1:] for line in lines)
    hierarchies = {CGROUPS: "", CGROUPS / "unified": "", CGROUPS / "systemd": "name=systemd"}
    return {
        hierarchy: groups[controller]
        for hierarchy, controller in hierarchies.items()
        if controller in groups and (hierarchy / "cgroup.procs").exists()
    }
