"""The soak test's command line: runs workloads and faults for a set time, then reports.

    python -m tests.soak --hours 0.5 --report build/soak.html

Each round works in a directory of its own, with the histories and checks of `tests.chaos`, and
removes it. The first server and the first client are never killed: their final resource usage
reveals leaks. An interrupted run still writes its report. Needs root.
"""

from __future__ import annotations

import argparse
import functools
import os
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

from tests.chaos.cluster import Cluster
from tests.chaos.journal import Journal
from tests.chaos.run import run_scenario
from tests.chaos.scenarios import (
    Nemesis,
    client_once,
    cut_once,
    kill_once,
    power_once,
    stop_once,
)
from tests.chaos.work import BULK, KINDS
from tests.soak.latency import Latencies
from tests.soak.page import Soak, page
from tests.soak.sampler import Sampler
from tests.soak.verdict import growths, latency_trends

ROUND_S = 75.0
REST_S = 12.0
SLICES = 40
SAMPLES = 400
FAULTS = (cut_once, stop_once, kill_once, power_once, client_once)


def main(arguments: list[str]) -> int:
    """Run the soak test; return 1 if a history is inconsistent or a read was wrong."""
    parser = argparse.ArgumentParser(prog="python -m tests.soak", description=__doc__)
    parser.add_argument("--hours", type=float, default=1.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--report", type=Path, default=Path("build/soak.html"))
    args = parser.parse_args(arguments)
    if os.geteuid():
        parser.error("needs root, for namespaces and mounts")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    seconds = args.hours * 3600
    soak = Soak(Latencies(max(15.0, seconds / SLICES)))
    args.report.parent.mkdir(parents=True, exist_ok=True)
    try:
        _work(soak, seconds, args.seed, args.report.with_suffix(""))
    except KeyboardInterrupt:
        soak.violations.append("interrupted")
    except (AssertionError, OSError, subprocess.SubprocessError) as error:
        soak.violations.append(f"the run ended: {error}"[:2000])
    finally:
        args.report.write_text(page(soak))
    _print_findings(soak)
    print(f"report: {args.report}")
    return 1 if soak.violations else 0


def _work(soak: Soak, seconds: float, seed: int, log_directory: Path) -> None:
    with Cluster(log_directory=log_directory) as cluster:
        began = time.monotonic()
        with Sampler(cluster, began, max(1.0, seconds / SAMPLES)) as soak.samples:
            while (soak.seconds or time.monotonic() - began) < seconds:
                try:
                    _round(soak, cluster, began, seed + soak.rounds)
                finally:
                    soak.seconds = time.monotonic() - began
        if not soak.violations:
            cluster.log_directory = None


def _round(soak: Soak, cluster: Cluster, began: float, seed: int) -> None:
    directory = f"round-{soak.rounds}"
    journal = Journal()
    faults = functools.partial(_faults, soak, began)
    report = run_scenario(
        cluster, journal, faults, (*KINDS, *BULK), seconds=ROUND_S, seed=seed, directory=directory
    )
    for at, kind, took in journal.times:
        soak.latencies.add(kind, at - began, took)
    soak.rounds += 1
    soak.operations += report.answered
    soak.healed_s = max(soak.healed_s, report.healed_s)
    soak.errors += report.errors
    soak.violations += [f"{directory}: {violation}" for violation in report.violations]
    shutil.rmtree(cluster.clients[0].mount / directory)
    print(report.text(), flush=True)


def _faults(soak: Soak, began: float, nemesis: Nemesis) -> None:
    """Inject occasional brief faults in a soak test, never killing the first server or client."""
    nemesis.killable = nemesis.cluster.servers[1:]
    nemesis.killable_clients = nemesis.cluster.clients[1:]
    nemesis.sleep(REST_S)
    for _ in nemesis.rounds(rest_s=REST_S):
        before, start = Counter(nemesis.counts), time.monotonic()
        nemesis.rng.choice(FAULTS)(nemesis)
        done = nemesis.counts - before
        soak.faults += done
        soak.fault_spans.append((start - began, time.monotonic() - began, ", ".join(done)))


def _print_findings(soak: Soak) -> None:
    """Print the leaks, slowdowns and violations."""
    for growth in growths(soak.samples):
        if growth.too_much:
            print(
                f"GREW {growth.process}: {growth.metric} from {growth.early} to {growth.late} "
                f"in {growth.life_s / 60:.0f} minutes"
            )
    for pace in latency_trends(soak.latencies, soak.seconds):
        if pace.too_slow:
            print(f"SLOWER {pace.kind}: median {pace.early:.4f} s, later {pace.late:.4f} s")
    for violation in soak.violations:
        print(f"VIOLATION {violation}")
