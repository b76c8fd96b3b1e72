"""Simulator seeds that once failed, with minimised faults, listed in `regression_runs.txt`.

Each line is `seed faults reason`. `faults` selects the required faults from the seed's schedule:
`all`, `none`, or comma-separated indexes. Minimising drops faults while the run still fails.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

from tests.sim.faults import Fault
from tests.sim.run import Options, Report, Run

FILE = Path(__file__).with_name("kept.txt")


class _StoppedClock:
    """A stopped clock, used to compute a simulation's fault schedule without running it."""

    now = 0.0


def schedule_of(seed: int) -> list[Fault]:
    """Return the schedule of injected faults that a simulation's random seed produces."""
    report = Report(seed=seed)
    Run(Options(seed=seed), _StoppedClock(), report)
    return report.schedule


def with_faults(seed: int, indexes: str) -> Options:
    """Return the options that rerun a simulation with a subset of its injected faults."""
    if indexes == "all":
        return Options(seed=seed)
    numbers = [] if indexes == "none" else [int(n) for n in indexes.split(",")]
    schedule = schedule_of(seed)
    return Options(seed=seed, schedule=[schedule[n] for n in numbers])


def regression_runs() -> Iterator[Options]:
    """Yield the options of each simulation that once failed and is kept as a regression test."""
    for line in FILE.read_text().splitlines():
        if line and not line.startswith("#"):
            seed, indexes, _why = line.split(maxsplit=2)
            yield with_faults(int(seed), indexes)


def minimise(seed: int, fails: Callable[[Options], bool]) -> str:
    """Return a minimal subset of a failed simulation's faults that still makes it fail."""
    indexes = list(range(len(schedule_of(seed))))
    for index in list(indexes):
        fewer = [p for p in indexes if p != index]
        if fails(with_faults(seed, ",".join(map(str, fewer)) or "none")):
            indexes = fewer
    return ",".join(map(str, indexes)) or "none"
