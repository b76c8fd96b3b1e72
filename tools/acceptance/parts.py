"""The named parts of the acceptance run."""

from __future__ import annotations

from pathlib import Path

from cfs.core import levels

PARTS = {
    "unit": "static unit",
    "models": "contract model scenario",
    "pairs": "sim/pairs",
    "simulator": "sim/*",
    "crash": "crash/*",
    "upgrade": "upgrade/*",
    "sites": "system/*site* system/failover system/secondary system/volume_life",
    "gateways": "system/s3* system/nfs* system/smb* system/*_gateways",
    "backups": "system/*backup* system/restores system/snapshot* system/*trash system/tier",
    "programs": "system/containers system/databases system/programs system/data_interface",
    "suites": "system/suites",
    "workloads": "system/workloads",
    "sharing": "system/locks system/races system/two_mounts",
    "limits": "system/limits system/memory",
    "faults": "system/chaos system/crash system/damaged_meta system/full_disk system/lost_data "
    "system/prefix system/repair system/revival system/scrub system/stalls",
    "packages": "system/arm64 system/image system/old_glibc system/release",
    "system-1": "system/[a-l]*",
    "system-2": "system/*",
    "kubernetes": "kubernetes/*",
    "readme": "guests/readme",
    "guest-gateways": "guests/gateway* guests/rdma",
    "guest-kernels": "guests/kernel_* guests/cgroups",
    "guest-smb": "guests/domain guests/smb*",
    "guest-upgrades": "guests/canary* guests/rollback",
    "guests": "guests/*",
}
"""The directories or modules of each part. A module belongs to the first part that matches it."""
BY_LEVEL = "tests/upgrade/test_previous_release.py"
"""This module takes hours, so it has a target for each earlier feature level, such as `PATH[8]`."""


def targets(top: Path) -> dict[str, list[str]]:
    """Return the targets of each part, which get one pytest process each."""
    parts: dict[str, list[str]] = {}
    for part, patterns in PARTS.items():
        found = []
        for pattern in patterns.split():
            directory, _, module = pattern.partition("/")
            glob = f"tests/{directory}/test_{module}.py" if module else f"tests/{directory}"
            found += sorted(str(path.relative_to(top)) for path in top.glob(glob))
        taken = {path for paths in parts.values() for path in paths}
        parts[part] = [path for path in dict.fromkeys(found) if path not in taken]
    return {part: [t for path in paths for t in _split(path)] for part, paths in parts.items()}


def selection(target: str) -> tuple[str, ...]:
    """Return the pytest arguments that select the tests of a target."""
    path, bracket, level = target.partition("[")
    return (path, "-k", bracket + level) if bracket else (path,)


def _split(path: str) -> list[str]:
    return [f"{path}[{n}]" for n in range(2, levels.newest())] if path == BY_LEVEL else [path]
