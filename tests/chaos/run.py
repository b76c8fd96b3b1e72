"""One chaos run: workloads under a fault scenario, then recovery, final reads and checks."""

from __future__ import annotations

import dataclasses
import functools
import random
import shutil
import subprocess
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from tests.chaos.cluster import Cluster
from tests.chaos.jobs import Jobs, stall_clients
from tests.chaos.journal import Journal, sets
from tests.chaos.scenarios import SCENARIOS, Nemesis
from tests.chaos.work import ACCOUNTS, KINDS, REGISTER_BYTES, START, Work, bank_step
from tests.sim.checks import locks, shortest
from tests.sim.linear import Undecided, explain
from tests.sim.sketch import explain_file

LOG_DIRECTORY = Path(__file__).parents[2] / "build/chaos"
JOBS = "jobs"
"""The scenario that has its own workloads and faults; see `jobs`."""
HEAL_S = 120.0
HANG_S = 150.0


@dataclasses.dataclass
class Report:
    """The statistics and violations of one chaos run."""

    scenario: str
    violations: list[str] = dataclasses.field(default_factory=list)
    operations: int = 0
    answered: int = 0
    undecided: int = 0
    healed_s: float = 0.0
    restarts: int = 0
    faults: Counter[str] = dataclasses.field(default_factory=Counter)
    errors: Counter[str] = dataclasses.field(default_factory=Counter)

    def text(self) -> str:
        faults = ", ".join(f"{n} {what}" for what, n in sorted(self.faults.items()))
        errors = ", ".join(f"{what} {n}" for what, n in sorted(self.errors.items())) or "none"
        state = "FAILED" if self.violations else "ok"
        return (
            f"{self.scenario:<12} {state}: {self.answered} of {self.operations} operations "
            f"answered, {self.undecided} objects undecided; {faults}; processes restarted "
            f"{self.restarts}; healthy again after {self.healed_s:.1f} s; errors: {errors}"
        )


def run_all(names: Iterable[str], *, seconds: float, seed: int) -> Iterator[Report]:
    """Run scenarios in turn, reusing the cluster until one finds a violation.

    Product failures are reported, never raised. The logs of a failed cluster are kept in
    `build/chaos`.
    """
    left = deque(names)
    while left:
        name = left.popleft()
        kind = _kind(name)
        try:
            with Cluster(
                kind=kind, log_directory=LOG_DIRECTORY / name.replace(":", "-")
            ) as cluster:
                while True:
                    report = _run_one(cluster, name, seconds=seconds, seed=seed)
                    yield report
                    if report.violations:
                        break
                    cluster.log_directory = None
                    if not left or _kind(left[0]) != kind:
                        break
                    name = left.popleft()
                    cluster.log_directory = LOG_DIRECTORY / name.replace(":", "-")
        except (AssertionError, subprocess.TimeoutExpired) as error:
            yield Report(name, [f"the run ended: {error}"[:2000]])


def _kind(name: str) -> str:
    """Return the file system type of the servers' disks in a scenario."""
    return name.partition(":")[2] or "ext4"


def _run_jobs(cluster: Cluster, *, seconds: float, seed: int) -> Report:
    report, jobs = Report(JOBS), Jobs(cluster, seed, JOBS)
    with jobs.running():
        report.faults = stall_clients(cluster, jobs, random.Random(seed), seconds)
        _heal(cluster, report)
    report.faults += jobs.counts
    report.answered = jobs.result_count
    report.operations = report.answered + len(jobs.failures)
    report.violations += [*jobs.failures, *jobs.check()]
    return report


def _run_one(cluster: Cluster, name: str, *, seconds: float, seed: int) -> Report:
    if name == JOBS:
        return _run_jobs(cluster, seconds=seconds, seed=seed)
    scenario = SCENARIOS[name.partition(":")[0]]
    report = run_scenario(
        cluster, Journal(), scenario, KINDS, seconds=seconds, seed=seed, directory=name
    )
    shutil.rmtree(cluster.clients[0].mount / name, ignore_errors=True)
    return report


def run_scenario(
    cluster: Cluster,
    journal: Journal,
    scenario: Callable[[Nemesis], None],
    kinds: tuple[str, ...],
    *,
    seconds: float,
    seed: int,
    directory: str,
    pace: float = 1.0,
) -> Report:
    """Run workloads in a directory while injecting faults, then heal and check consistency.

    The workloads' pauses are divided by `pace`.
    """
    report = Report(directory)
    restarts = cluster.restarts
    work = Work(cluster.clients, journal, kinds, seed, directory, pace)
    work.start()
    nemesis = Nemesis(cluster, random.Random(seed), seconds)
    try:
        scenario(nemesis)
        _heal(cluster, report)
    except BaseException:
        work.stop(0)
        raise
    work.stop(HANG_S)
    report.violations += work.failures + cluster.unexpected_exits()
    _read_all(cluster, journal, kinds, report, directory)
    report.faults, report.restarts = nemesis.counts, cluster.restarts - restarts
    report.errors = journal.errors
    if not nemesis.counts:
        report.violations.append("no fault was injected, so the run proves nothing")
    if not work.failures:
        _check(cluster, journal, report)
    return report


def _heal(cluster: Cluster, report: Report) -> None:
    began = time.monotonic()
    cluster.end_relays()
    cluster.held.clear()
    try:
        cluster.settle(HEAL_S)
    except AssertionError as error:
        report.violations.append(str(error))
    report.healed_s = time.monotonic() - began
    if report.healed_s > HEAL_S and not report.violations:
        report.violations.append(f"healthy after {report.healed_s:.0f} s, not within {HEAL_S:.0f}")
    time.sleep(2.0)  # let the workloads run briefly on the healthy cluster


def _read_all(
    cluster: Cluster, journal: Journal, kinds: tuple[str, ...], report: Report, directory: str
) -> None:
    """Read all test data on both mounts, as the final operations of the checked history."""
    for client in cluster.clients:
        base, life = client.mount / directory, f"{client.life}.end"
        for kind, call in (
            ("register", lambda b=base: (b / "register/value").read_bytes()[:REGISTER_BYTES]),
            ("append", lambda b=base: (b / "append/lines").read_bytes()),
            ("set", lambda b=base: frozenset(p.name for p in (b / "set").iterdir())),
            ("swap", lambda b=base: (b / "swap/value").read_bytes()),
            (
                "bank",
                lambda b=base: tuple(int((b / f"bank/{n}").read_bytes()) for n in range(ACCOUNTS)),
            ),
        ):
            if kind not in kinds:
                continue
            op = journal.begin(life, kind, "read")
            try:
                journal.end(op, ("ok", call()))
            except OSError as error:
                journal.end(op, None)
                report.violations.append(f"{life} cannot read {kind}: {error}")


def _check(cluster: Cluster, journal: Journal, report: Report) -> None:
    alive = {client.life for client in cluster.clients}
    for life in sorted({op.client for op in journal.ops} - alive):
        journal.lost(life, ended=not life.endswith(".end"))
    report.operations, report.answered = len(journal.ops), journal.done()
    explain_bank = functools.partial(explain, initial=(START,) * ACCOUNTS, step=bank_step)
    for name, ops in sorted(journal.by_object().items()):
        if name == "set":
            report.violations += sets(ops)[:20]
            continue
        if name in journal.unchecked:
            report.undecided += 1
            continue
        solve = explain_bank if name == "bank" else explain_file
        try:
            if solve(ops) is None:
                why = shortest(ops, solve)
                report.violations.append(
                    f"{name}: its {len(ops)} operations are not linearizable{why}"
                )
        except Undecided:
            report.undecided += 1
    report.violations += locks(journal.held)
