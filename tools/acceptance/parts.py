"""The named parts of the tests, and their division between the gate and the rotation."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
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
    "providers": "system/real_providers",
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
ROTATION_ONLY = (
    "tests/kubernetes/",
    "tests/guests/",
    "tests/upgrade/test_upgrade.py",
    "tests/system/test_real_providers.py",
)
"""The gate leaves out these modules, and single tests that are marked `rotation`."""
GATE_GUESTS = ("canary_from_release", "kernel_mounts", "one_machine", "packages", "readme", "units")
"""The modules of `tests/guests` that the gate runs nevertheless."""
BY_LEVEL = "tests/upgrade/test_previous_release.py"
"""At full size this module takes hours, so it has a target for each level, such as `PATH[8]`."""


def of_gate(top: Path) -> dict[str, list[str]]:
    """Return the gate's targets in each part, which are single modules."""
    guests = [f"tests/guests/test_{name}.py" for name in GATE_GUESTS]
    parts = {
        part: [
            module
            for path in paths
            for module in _modules(top, path)
            if module in guests or not module.startswith(ROTATION_ONLY)
        ]
        for part, paths in _paths(top).items()
    }
    return {part: modules for part, modules in parts.items() if modules}


def of_rotation(top: Path) -> dict[str, list[str]]:
    """Return the rotation's targets in each part, which get one pytest process each."""
    parts = _paths(top).items()
    return {part: [t for path in paths for t in _split(path)] for part, paths in parts if paths}


def parse(
    parser: argparse.ArgumentParser, arguments: Sequence[str] | None, parts: dict[str, list[str]]
) -> tuple[argparse.Namespace, list[str]]:
    """Parse a command line that may name parts, and return its options and their targets."""
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"of: {', '.join(parts)}")
    options = parser.parse_args(arguments)
    if unknown := [part for part in options.parts if part not in parts]:
        parser.error(f"there is no part '{unknown[0]}'; choose from: {', '.join(parts)}")
    return options, [t for part in dict.fromkeys(options.parts or parts) for t in parts[part]]


def selection(target: str) -> tuple[str, ...]:
    """Return the pytest arguments that select the tests of a target."""
    path, bracket, level = target.partition("[")
    return (path, "-k", bracket + level) if bracket else (path,)


def _paths(top: Path) -> dict[str, list[str]]:
    parts: dict[str, list[str]] = {}
    for part, patterns in PARTS.items():
        found = []
        for pattern in patterns.split():
            directory, _, module = pattern.partition("/")
            glob = f"tests/{directory}/test_{module}.py" if module else f"tests/{directory}"
            found += sorted(str(path.relative_to(top)) for path in top.glob(glob))
        taken = {path for paths in parts.values() for path in paths}
        parts[part] = [path for path in dict.fromkeys(found) if path not in taken]
    return parts


def _modules(top: Path, path: str) -> list[str]:
    return sorted(str(p.relative_to(top)) for p in (top / path).rglob("test_*.py")) or [path]


def _split(path: str) -> list[str]:
    return [f"{path}[{n}]" for n in range(2, levels.newest())] if path == BY_LEVEL else [path]
