"""The command line of the simulator, and the pool of processes that run seeds."""

from __future__ import annotations

import argparse
import dataclasses
import faulthandler
import gc
import os
import pickle
import re
import resource
import select
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import product
from typing import Any

from tests.sim import grant_bugs as _registers_grant_bugs  # noqa: F401
from tests.sim import handoff_bugs as _registers_handoff_bugs  # noqa: F401
from tests.sim import kept
from tests.sim import queue_journal_bugs as _registers_more_bugs  # noqa: F401
from tests.sim.bugs import BUGS, Bug
from tests.sim.cluster import Shape
from tests.sim.kept import minimise
from tests.sim.pairs import bugs as _registers_its_bugs  # noqa: F401
from tests.sim.pairs.deleters import DELETERS, DOUBTS
from tests.sim.pairs.run import FEATURES, PAIR, coverage, warm_up
from tests.sim.run import Options, Report, run_seed, tracing
from tests.sim.versions import ALL, load

BUG_SHAPE = Shape(clients=3)
"""The cluster size for simulations with deliberate bugs: small, so that many runs are quick."""
SEED_S = 60
"""CPU time limit per simulation, several times that of a slow one; catches endless loops."""
STALE_PATCH = re.compile(r"\b(Attribute|Name|Type)Error\b")
"""The errors of a deliberate bug whose replacement function no longer fits its callers."""


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim", description=__doc__)
    parser.add_argument("--seed", type=int, help="run this seed")
    parser.add_argument("--seeds", help="run the seeds A..B")
    parser.add_argument("--minutes", type=float, help="stop after this many minutes")
    parser.add_argument("--trace", action="store_true", help="print every event")
    parser.add_argument("--repeat", type=int, default=1, help="runs per seed, to compare traces")
    parser.add_argument("--jobs", type=int, default=1, help="number of parallel processes")
    parser.add_argument("--work", type=float, default=0.0, help="virtual seconds clients work")
    parser.add_argument("--bugs", nargs="*", metavar="NAME", help="show that seeded bugs are found")
    parser.add_argument("--faults", help="inject only these faults of each seed: 0,2 or none")
    parser.add_argument("--focus", default="", help="draw faults of only these kinds: kill,freeze")
    parser.add_argument("--minimise", action="store_true", help="drop faults while --seed fails")
    parser.add_argument("--keep-going", action="store_true", help="go on after a failing seed")
    parser.add_argument("--kept", action="store_true", help="run the regression seeds")
    parser.add_argument("--no-faults", action="store_true", help="inject no faults")
    parser.add_argument("--cold", action="store_true", help="report where a loop waits for a disk")
    parser.add_argument("--tiny", action="store_true", help="draw tiny caches, pages and batches")
    parser.add_argument("--sites", action="store_true", help="simulate a primary and a secondary")
    parser.add_argument(
        "--pairs",
        nargs="*",
        choices=FEATURES,
        metavar="FEATURE",
        help="combine these features, or random ones",
    )
    parser.add_argument(
        "--deleters",
        nargs="*",
        choices=DELETERS,
        metavar="DELETER",
        help="run these deleters, or all, under doubts",
    )
    parser.add_argument("--doubts", nargs="+", choices=DOUBTS, help="only under these doubts")
    parser.add_argument("--days", type=int, default=0, help="let two sites live through days")
    args = parser.parse_args(arguments)
    if args.bugs is not None:
        further = seed_range(args.seeds or "1..20")
        return hunt(args.bugs or list(BUGS), further, at_once=args.jobs, show=args.trace)
    if args.minimise:
        faults = minimise(
            args.seed, lambda job: fails(dataclasses.replace(job, tiny=args.tiny, cold=args.cold))
        )
        print(f"{args.seed} {faults}")
        return 0
    seeds: Iterable[int] = range(1, 1 << 62)
    if args.seed is not None:
        seeds = [args.seed]
    elif args.seeds:
        seeds = seed_range(args.seeds)
    elif args.minutes is None:
        seeds = [1]

    def options(seed: int) -> Options:
        if args.faults:
            return dataclasses.replace(
                kept.with_faults(seed, args.faults), show=args.trace, tiny=args.tiny, cold=args.cold
            )
        return Options(
            seed=seed,
            show=args.trace,
            work_s=args.work,
            schedule=[] if args.no_faults else None,
            sites=args.sites,
            focus=tuple(args.pairs or filter(None, args.focus.split(","))),
            pairs=args.pairs is not None,
            days=args.days,
            tiny=args.tiny,
            cold=args.cold,
        )

    limit = time.monotonic() + 60 * args.minutes if args.minutes else None
    total = Totals()
    jobs: Iterable[Options] = (options(seed) for seed in seeds for _ in range(args.repeat))
    if args.kept:
        jobs = kept.regression_runs()
    if args.deleters is not None:
        cells = list(product(args.deleters or DELETERS, args.doubts or DOUBTS))
        jobs = (dataclasses.replace(j, deleter=True, focus=cell) for j in jobs for cell in cells)
    if args.pairs is not None or args.deleters is not None or args.days:
        warm_up(tracing)
    for report in run_all(jobs, at_once=args.jobs, limit=limit):
        total.add(report)
        print(line(report), flush=True)
        for violation in report.violations:
            print(f"  VIOLATION {violation}", flush=True)
        if total.has_failed and not args.keep_going:
            break
    print(total.text())
    if args.pairs is not None:
        print(coverage(total.counts))
    return 1 if total.has_failed else 0


def seed_range(text: str) -> range:
    """Parse `A..B`, or a single seed."""
    first, _, last = text.partition("..")
    return range(int(first), int(last or first) + 1)


def fails(options: Options) -> bool:
    """Return whether a simulation finds a violation."""
    return bool(next(iter(run_all([options]))).violations)


def hunt(names: list[str], seeds: range, *, at_once: int, show: bool) -> int:
    """Run simulations with each deliberate bug until one fails; print a line for each bug."""
    if any(BUGS[name].pairs for name in names):
        warm_up(tracing)
    missed = [n for n in names if not detects(BUGS[n], seeds, at_once=at_once, show=show)]
    print(f"{len(names) - len(missed)} of {len(names)} bugs detected; missed: {missed or 'none'}")
    return 1 if missed else 0


def detects(bug: Bug, seeds: range, *, at_once: int, show: bool) -> bool:
    """Return whether the bug's own seed, or else one of `seeds`, finds a violation.

    It must be the violation that the bug names, and the same run must pass without the bug.
    """
    deleter = bug.pairs and bug.focus[0] in DELETERS and bug.focus[-1] in DOUBTS
    options = Options(
        seed=bug.seed,
        focus=bug.focus,
        plan=bug.plan,
        shape=BUG_SHAPE,
        brief=True,
        work_s=bug.work_s,
        length_s=bug.length_s,
        sites=bug.sites,
        pairs=bug.pairs and not deleter,
        deleter=deleter,
        script=bug.script,
        steps=bug.steps,
        show=show,
    )
    seeds = range(0) if bug.script or bug.steps else seeds  # these must not depend on luck
    jobs = [dataclasses.replace(options, seed=n) for n in dict.fromkeys((bug.seed, *seeds))]
    tried, cpu_s = 0, 0.0
    for report in run_all(jobs, at_once=at_once, before=lambda: enable_bug(bug.name)):
        tried, cpu_s = tried + 1, cpu_s + report.cpu_s
        if report.violations:
            break
    found: list[str] = []
    if not report.violations:
        verdict = "MISSED"
    elif report.crashed:
        verdict = "NO RESULT"
    elif any(STALE_PATCH.search(violation) for violation in report.violations):
        verdict = "DOES NOT FIT THE CODE"
    elif not (found := [v for v in report.violations if re.search(bug.finds, v)]):
        verdict = "FAILS FOR ANOTHER REASON"
    elif fails(dataclasses.replace(options, seed=report.seed)):
        verdict = "ALSO FAILS WITHOUT THE BUG"
    else:
        verdict = "detected"
    finding = " ".join((found or report.violations or [bug.what])[0].split())[:240]
    print(f"{bug.name}: {verdict}; {tried} runs, cpu {cpu_s:.0f}s, seed {report.seed}: {finding}")
    return verdict == "detected"


def enable_bug(name: str) -> None:
    """Enable a deliberate bug in every CFS release that the simulator has loaded."""
    if BUGS[name].apply.__module__ != "tests.sim.bugs":  # it patches the releases that it needs
        BUGS[name].apply()
        return
    for version in ALL:
        version.module("tests.sim.bugs").BUGS[name].apply()


def line(report: Report) -> str:
    """Return a one-line summary of a simulation."""
    state = "FAILED" if report.violations else "ok"
    return (
        f"{report.name or 'seed'} {report.seed} {state} {report.digest[:12]} "
        f"ops {report.operations} checked {report.checked} virtual {report.virtual_s:.1f}s "
        f"cpu {report.cpu_s:.1f}s faults {len(report.schedule)}"
        + (" undecided" if report.undecided else "")
    )


class Totals:
    """Statistics accumulated over many simulation runs."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.seeds = self.operations = self.checked = self.undecided = 0
        self.virtual_s = self.cpu_s = 0.0
        self.failed: list[int] = []
        self.digests: dict[tuple[str, int], str] = {}
        self.differing: set[int] = set()

    @property
    def has_failed(self) -> bool:
        return bool(self.failed or self.differing)

    def add(self, report: Report) -> None:
        self.seeds += 1
        self.counts += report.counts
        self.operations += report.operations
        self.checked += report.checked
        self.undecided += report.undecided
        self.virtual_s += report.virtual_s
        self.cpu_s += report.cpu_s
        if report.violations:
            self.failed.append(report.seed)
        if self.digests.setdefault((report.name, report.seed), report.digest) != report.digest:
            self.differing.add(report.seed)

    def text(self) -> str:
        rate = self.checked / self.cpu_s if self.cpu_s else 0.0
        shown = sorted(item for item in self.counts.items() if not item[0].startswith(PAIR))
        counts = "\n".join(f"  {n:>10} {name}" for name, n in shown)
        return (
            f"{counts}\n{self.seeds} runs, {self.virtual_s / 3600:.2f} virtual hours, "
            f"{self.checked} of {self.operations} operations checked, {self.undecided} objects "
            f"undecided, {rate:.0f} operations per core-second\n"
            f"failed: {self.failed or 'none'}; traces that differ: {sorted(self.differing) or 0}"
        )


def run_all(
    jobs: Iterable[Options],
    *,
    at_once: int = 1,
    limit: float | None = None,
    before: Callable[[], None] | None = None,
) -> Iterator[Report]:
    """Run each simulation in a child process, and yield the reports.

    Each child calls `before` first.
    """
    running: dict[int, tuple[int, Options, bytearray]] = {}
    jobs = iter(jobs)
    ended = False
    load()
    gc.collect()
    gc.freeze()  # keep these objects out of the collection at the start of each run
    try:
        while True:
            while not ended and len(running) < at_once:
                job = next(jobs, None)
                if job is None or (limit is not None and time.monotonic() > limit):
                    ended = True
                    break
                pid, pipe = _fork(job, before)
                running[pipe] = pid, job, bytearray()
            if not running:
                return
            ready, _, _ = select.select(list(running), [], [], 1.0)
            for pipe in list(running):
                pid, job, data = running[pipe]
                piece = os.read(pipe, 1 << 16) if pipe in ready else None
                if piece:
                    data += piece
                elif piece is not None:
                    del running[pipe]
                    os.close(pipe)
                    yield _reap(pid, job, bytes(data))
    finally:
        for pid, *_ in running.values():
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)


def _fork(job: Options, before: Callable[[], None] | None) -> tuple[int, int]:
    sys.stdout.flush()
    sys.stderr.flush()
    reader, writer = os.pipe()
    pid = os.fork()
    if pid:
        os.close(writer)
        return pid, reader
    try:  # the child
        os.close(reader)
        faulthandler.enable()
        faulthandler.register(signal.SIGXCPU, chain=True)
        resource.setrlimit(resource.RLIMIT_CPU, (_limit_s(job), _limit_s(job) + 10))
        if before is not None:
            before()
        report: Any = run_seed(job)
        data = pickle.dumps(report)
        while data:
            data = data[os.write(writer, data) :]
    finally:
        sys.stdout.flush()
        os._exit(0)


def _limit_s(job: Options) -> int:
    """Return the CPU time after which a run counts as stuck.

    Tiny pages multiply the requests. With pairs of features, readers retry an unreachable bucket
    until their timeouts, which takes nearly a minute of CPU time in seed 124.
    """
    return (SEED_S + 4 * job.days) * (4 if job.tiny or job.pairs else 1)


def _reap(pid: int, job: Options, data: bytes) -> Report:
    _, status = os.waitpid(pid, 0)
    if data:
        return pickle.loads(data)
    why = f"the process ended with status {status}"
    if os.WIFSIGNALED(status) and os.WTERMSIG(status) == signal.SIGXCPU:
        why = f"took more than {_limit_s(job)} s of CPU time"
    return Report(seed=job.seed, violations=[why], crashed=True)
