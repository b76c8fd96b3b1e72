"""Run the acceptance tests in named parts, and record their results for the current commit.

A module that has passed on this commit is not run again, so an interrupted run resumes.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
import xml.etree.ElementTree as ET
from pathlib import Path

import msgspec

from tools.shell import TOP, BuildError, git, run_main

RECORDS = Path("build/acceptance")

PARTS = {
    "unit": "unit",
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


class Outcome(msgspec.Struct):
    """The result of one module or directory."""

    exit_code: int
    seconds: float
    passed: int
    failed: list[str]
    gaps: list[str]
    """Each skipped test, with the reason."""


def targets(top: Path) -> dict[str, list[str]]:
    """Return the paths of each part, which get one pytest process each."""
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


def run_tests(top: Path, target: str) -> Outcome:
    """Run all tests of one module or directory at full size."""
    with tempfile.TemporaryDirectory() as directory:
        report, began = Path(directory, "report.xml"), time.monotonic()
        command = (sys.executable, "-m", "pytest", f"--junitxml={report}", target)
        environment = {**os.environ, "CFS_FULL_SIZE": "1"}
        code = subprocess.call(command, cwd=top, env=environment)  # noqa: S603 - no shell
        outcome = Outcome(code, time.monotonic() - began, 0, [], [])
        cases = ET.parse(report).iter("testcase") if report.exists() else ()  # noqa: S314
        for case in cases:
            name, skipped = f"{target}::{case.get('name')}", case.find("skipped")
            if case.find("failure") is not None or case.find("error") is not None:
                outcome.failed.append(name)
            elif skipped is None:
                outcome.passed += 1
            else:
                outcome.gaps.append(f"{name}: {skipped.get('message')}")
    if outcome.exit_code and not outcome.failed:
        outcome.failed.append(f"{target}: pytest ended with {code}")
    return outcome


def resume(top: Path, record: Path, wanted: list[str]) -> dict[str, Outcome]:
    """Run the targets that `record` does not show as passed; return all recorded outcomes."""
    outcomes: dict[str, Outcome] = {}
    if record.exists():
        outcomes = msgspec.json.decode(record.read_bytes(), type=dict[str, Outcome])
    for target in wanted:
        if target in outcomes and not outcomes[target].exit_code:
            continue
        print(target, flush=True)
        outcomes[target] = run_tests(top, target)
        record.parent.mkdir(parents=True, exist_ok=True)
        record.with_suffix(".new").write_bytes(msgspec.json.encode(outcomes))
        record.with_suffix(".new").replace(record)
    return outcomes


def summary(parts: dict[str, list[str]], outcomes: dict[str, Outcome]) -> str:
    """Return a line for each part, followed by its failures and gaps."""
    lines = []
    for part, paths in parts.items():
        done = [outcomes[path] for path in paths if path in outcomes]
        failed = [f"  failed: {name}" for outcome in done for name in outcome.failed]
        gaps = [f"  gap: {name}" for outcome in done for name in outcome.gaps]
        passed, minutes = sum(o.passed for o in done), sum(o.seconds for o in done) / 60
        state = "failed" if failed else "passed" if len(done) == len(paths) else "incomplete"
        counts = f"{passed} passed, {len(failed)} failed, {len(gaps)} skipped in {minutes:.0f} min"
        lines += [f"{part}: {state}; {counts}" if done else f"{part}: not run", *failed, *gaps]
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tools.acceptance", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"of: {', '.join(PARTS)}")
    parser.add_argument("--report", action="store_true", help="only print the recorded results")
    options, parts = parser.parse_args(), targets(TOP)
    if unknown := [part for part in options.parts if part not in parts]:
        parser.error(f"there is no part '{unknown[0]}'; choose from: {', '.join(parts)}")
    if not options.report and git("status", "--porcelain"):
        raise BuildError("results are recorded by commit, and the tree has changes; commit them")
    wanted = [path for part in options.parts or parts for path in parts[part]]
    record = RECORDS / f"{git('rev-parse', 'HEAD')}.json"
    outcomes = resume(TOP, TOP / record, [] if options.report else wanted)
    print(f"\n{record}:\n{summary(parts, outcomes)}")
    sys.exit(any(path not in outcomes or outcomes[path].exit_code for path in wanted))


if __name__ == "__main__":
    run_main(main)
