"""Tries all mutants of an area, keeps the results, and compares them with the harmless ones.

A result holds for one state of the Python files. After a change it only says which test to try
first, so a run resumes where it was interrupted, and a repeated one costs little.
"""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from pathlib import Path

import msgspec

from tools.mutation.areas import Area, Mutants
from tools.mutation.runner import Runner, Survey

VARIANTS_MAX = 4
"""The most variants of a parametrized test that are tried on one mutant, evenly spaced."""


class Result(msgspec.Struct, array_like=True):
    """The outcome of one mutant, as a line of the record."""

    mutant: str
    killer: str
    """The test that has failed, or "" if the mutant has survived."""
    tree: str


def run_area(top: Path, area: Area, record: Path, *, only_unlisted: bool) -> tuple[str, bool]:
    """Try an area's mutants; return a report, and whether the area has passed.

    With `only_unlisted`, a mutant that was killed or is listed keeps its earlier result. This
    imports the area's modules, so it needs a process of its own. Raises BuildError.
    """
    mutants, tree, results = Mutants(top, area), _digest(top, area), _read(record)
    listed = {name for entry in area.harmless for name in entry.mutants}

    def is_due(name: str) -> bool:
        if (result := results.get(name)) is None:
            return True
        return result.tree != tree and not (only_unlisted and (result.killer or name in listed))

    def work(runner: Runner) -> None:
        surveys = {test: runner.survey(test) for test in runner.tests}
        with record.open("ab", buffering=0) as lines:
            for number, name in due:
                tests = _likeliest_first(name, number, surveys, results)
                killer = next((t for t in tests if runner.kills(t, number, surveys[t])), "")
                results[name] = Result(name, killer, tree)
                lines.write(_line(results[name]))

    record.parent.mkdir(parents=True, exist_ok=True)
    record.write_bytes(b"".join(map(_line, results.values())))
    if due := [(number, name) for number, name in enumerate(mutants.names) if is_due(name)]:
        mutants.install()
        Runner(work).start(area.tests)
    survivors = [name for name in mutants.names if not results[name].killer]
    lines = [f"survived: {name}" for name in survivors if name not in listed]
    for name in sorted(listed.difference(survivors)):
        reason = f"killed by {results[name].killer}" if name in mutants.names else "gone"
        lines.append(f"listed, but {reason}: {name}")
    total, harmless = len(mutants.names), len(listed.intersection(survivors))
    counts = f"{total} mutants, {total - len(survivors)} killed, {harmless} harmless"
    summary = f"{record.stem}: {counts}, {len(survivors) - harmless} unexplained"
    return "\n".join([*lines, summary]), not lines


def _likeliest_first(
    name: str, number: int, surveys: dict[str, Survey], results: dict[str, Result]
) -> list[str]:
    """Order the tests that reach a mutant by their cost and by what they have killed so far."""
    function, merit = name.partition(":")[0], Counter[str]()
    for other in results.values():
        is_near = other.mutant.startswith(f"{function}:")
        merit[other.killer] += 10_000 if other.mutant == name else 20 if is_near else 1
    variants: dict[str, list[str]] = {}
    for test in (test for test, survey in surveys.items() if number in survey.reached):
        variants.setdefault(test.partition("[")[0], []).append(test)
    tests = (t for ts in variants.values() for t in ts[:: math.ceil(len(ts) / VARIANTS_MAX)])
    return sorted(tests, key=lambda test: surveys[test].cpu_s / (1 + merit[test]))


def _digest(top: Path, area: Area) -> str:
    digest = hashlib.sha256(repr(area.tests).encode())
    for path in sorted(
        p for part in ("cfs", "tests", "tools") for p in top.glob(f"{part}/**/*.py")
    ):
        digest.update(path.read_bytes())
    return digest.hexdigest()[:16]


def _line(result: Result) -> bytes:
    return msgspec.json.encode(result) + b"\n"


def _read(record: Path) -> dict[str, Result]:
    lines = record.read_bytes().split(b"\n")[:-1] if record.exists() else []
    results = (msgspec.json.decode(line, type=Result) for line in lines)
    return {result.mutant: result for result in results}
