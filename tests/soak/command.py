"""The soak test's command line: runs workloads and faults for a set time, then reports.

    python -m tests.soak --hours 2 --package dist/cfs_VERSION_amd64.deb --report build/soak.html

Each round works in a directory of its own, with the histories and checks of `tests.chaos`, and
removes it. Real programs and an administrator's commands run beside the rounds. The report is
rewritten after each round, and every sample and finding is appended to the `.jsonl` file beside it.
An interrupted run still writes its report. Needs root.
"""

from __future__ import annotations

import argparse
import os
import signal
import tempfile
import traceback
from pathlib import Path

from cfs.net import caches
from tests.chaos.journal import Journal
from tests.chaos.machines import CFS
from tests.chaos.run import run_scenario
from tests.chaos.wires import sh
from tests.chaos.work import BULK, KINDS
from tests.soak.deployment import LEFT_OUT, Deployment
from tests.soak.faults import Faults
from tests.soak.features import Features
from tests.soak.lanes import Lanes
from tests.soak.latency import Latencies
from tests.soak.package import unpack
from tests.soak.page import page
from tests.soak.programs import GatewayClients, MountPrograms
from tests.soak.results import Soak
from tests.soak.sampler import Sampler
from tests.soak.verdict import failures, latency_trends, unjudged

ROUND_S = 100.0
SLICES = 40
SAMPLES = 400
CACHE_DIVISOR = 32
"""Leaves a mount 512 inodes, which the programs of the first round exceed."""
FAILED_ROUNDS_MAX = 5
"""After this many rounds in a row that could not be completed, the cluster counts as unusable."""


def main(arguments: list[str]) -> int:
    """Run the soak test; return 1 after a violation, growth, or a feature that never acted."""
    parser = argparse.ArgumentParser(prog="python -m tests.soak", description=__doc__)
    parser.add_argument("--hours", type=float, default=2.0, help="no round starts after this time")
    parser.add_argument("--package", type=Path, help="a .deb or single file; default: this tree")
    parser.add_argument("--pace", type=float, default=1.0, help="divides the workloads' pauses")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--report", type=Path, default=Path("build/soak.html"))
    args = parser.parse_args(arguments)
    if os.geteuid():
        parser.error("needs root, for namespaces and mounts")
    if min(args.hours, args.pace) <= 0:
        parser.error("--hours and --pace must be above 0")
    if args.package and not args.package.is_file():
        parser.error(f"{args.package} is not a file; build it with make dist")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.environ[caches.VARIABLE] = str(CACHE_DIVISOR)
    os.umask(0o022)  # the users read what root prepares for them
    soak = Soak(Latencies(max(15.0, args.hours * 3600 / SLICES)), args.report.with_suffix(".jsonl"))
    args.report.parent.mkdir(parents=True, exist_ok=True)
    soak.events.unlink(missing_ok=True)
    try:
        with tempfile.TemporaryDirectory(prefix="cfs-package-") as unpacked:
            program = (str(unpack(args.package, Path(unpacked))),) if args.package else CFS
            soak.program = f"{args.package or 'the working tree'}, {sh(*program, '--version')}"
            with Deployment(program, args.report.with_suffix("")) as cluster:
                _work(soak, cluster, args)
    except KeyboardInterrupt:
        soak.violation("interrupted")
    except Exception:  # noqa: BLE001 - recorded as a finding
        soak.violation(f"the run ended: {traceback.format_exc()[-1900:]}")
    soak.violations += failures(soak)
    args.report.write_text(page(soak))
    _print_findings(soak)
    print(f"report: {args.report}")
    return 1 if soak.violations else 0


def _work(soak: Soak, cluster: Deployment, args: argparse.Namespace) -> None:
    seconds, faults = args.hours * 3600, Faults(soak, cluster, args.seed)
    lanes = [
        MountPrograms(cluster, args.seed).lane,
        GatewayClients(cluster, args.seed).lane,
        Features(soak, cluster, args.seed).lane,
    ]
    soak.began += soak.now()
    soak.note("start", program=soak.program, base=str(cluster.base), status=cluster.status())
    failed = 0
    with (
        Sampler(soak, cluster, max(10.0, seconds / SAMPLES)),
        Lanes(soak, cluster, lanes, args.pace),
    ):
        while soak.now() < seconds:
            try:
                if failed:
                    faults.revert()
                _round(soak, cluster, faults, args)
                failed = 0
            except Exception:  # noqa: BLE001 - recorded as a finding
                soak.violation(f"round {soak.rounds} failed: {traceback.format_exc()[-1900:]}")
                failed += 1
            finally:
                soak.seconds = soak.now()
            assert failed < FAILED_ROUNDS_MAX, "the cluster is unusable"
            _note_crashes(soak, cluster)
            args.report.write_text(page(soak))
    for log in sorted(cluster.base.glob("*.log")):
        is_cfs = log.name != "h-bucket.log"
        if is_cfs and (count := log.read_bytes().count(b"Traceback")):
            soak.violation(f"{log.name} has {count} tracebacks")


def _round(soak: Soak, cluster: Deployment, faults: Faults, args: argparse.Namespace) -> None:
    soak.rounds += 1
    directory, journal = f"round-{soak.rounds}", Journal()
    report = run_scenario(
        cluster,
        journal,
        faults,
        (*KINDS, *BULK),
        seconds=ROUND_S,
        seed=args.seed + soak.rounds,
        directory=directory,
        pace=args.pace,
    )
    for at, kind, took in journal.times:
        soak.latencies.add(kind, at - soak.began, took)
    soak.operations += report.answered
    soak.errors.update(report.errors)
    for violation in report.violations:
        soak.violation(f"{directory}: {violation}")
    soak.note("round", text=report.text(), acted=dict(soak.acted), errors=dict(soak.errors))
    print(report.text(), flush=True)
    sh("rm", "-r", cluster.clients[0].mount / directory)


def _note_crashes(soak: Soak, cluster: Deployment) -> None:
    for violation in cluster.unexpected_exits():
        soak.violation(violation)


def _print_findings(soak: Soak) -> None:
    print(f"{soak.program.strip()}: {soak.seconds / 60:.0f} minutes, {soak.operations} operations")
    for title, counts in (("faults", soak.faults), ("acted", soak.acted), ("errors", soak.errors)):
        print(f"{title}: {', '.join(f'{what} {n:.0f}' for what, n in sorted(counts.items()))}")
    print(f"left out: {', '.join(LEFT_OUT)}")
    print(f"lived too briefly to be judged: {', '.join(unjudged(soak.samples)) or 'none'}")
    for pace in latency_trends(soak.latencies, soak.seconds):
        if pace.too_slow:
            print(f"SLOWER {pace.kind}: median {pace.early:.4f} s, later {pace.late:.4f} s")
    for violation in soak.violations:
        print(f"VIOLATION {violation}")
