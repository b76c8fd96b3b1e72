"""The command line of the chaos tests: selects scenarios and their duration.

    python -m tests.chaos                         every scenario, 60 s each
    python -m tests.chaos partition power:xfs     these; power on XFS
    python -m tests.chaos --seconds 20 mixed
    python -m tests.chaos --seconds 1200 jobs     git, mail and shell jobs while clients stall

Needs root: it creates network namespaces and mounts, and removes them afterwards.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys

from tests.chaos.run import JOBS, run_all
from tests.chaos.scenarios import SCENARIOS

ALL = (*SCENARIOS, "power:xfs", JOBS)


def main(arguments: list[str]) -> int:
    """Run the selected scenarios; return 1 if any found a violation."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.chaos",
        epilog="; ".join(f"{n}: {f.__doc__}" for n, f in SCENARIOS.items()),
    )
    parser.add_argument("scenario", nargs="*", help=f"any of {', '.join(ALL)} (default: all)")
    parser.add_argument("--seconds", type=float, default=60.0, help="duration of each scenario")
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args(arguments)
    unknown = [n for n in args.scenario if n != JOBS and n.partition(":")[0] not in SCENARIOS]
    if unknown:
        parser.error(f"unknown scenario {unknown[0]}: choose from {', '.join(ALL)}")
    if os.geteuid():
        parser.error("needs root, for namespaces and mounts")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that cleanup runs
    failed = []
    for report in run_all(args.scenario or ALL, seconds=args.seconds, seed=args.seed):
        print(report.text(), flush=True)
        for violation in report.violations:
            print(f"  VIOLATION {violation}", flush=True)
        if report.violations:
            failed.append(report.scenario)
    print(f"failed: {', '.join(failed) or 'none'}")
    return 1 if failed else 0
