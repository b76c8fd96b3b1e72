"""Run modules at full size for a given time: failed ones first, then the least recently run.

They run one at a time. A module is passed over if it needs more than the remaining time, and is
stopped when the time ends; either way it keeps its place. A module is overdue if it is next in turn
but needs more than the whole time. The exit code is 0 if no module of the chosen parts is overdue
or failed at its last attempt.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Sequence
from itertools import takewhile
from pathlib import Path
from time import monotonic

from tools.acceptance import parts, runner, tree
from tools.acceptance.record import Record
from tools.shell import TOP, BuildError, run_main

MARGIN = 1.5
"""The factor for an uncertain duration. Without it, a stopped module could use up every run."""


def main(arguments: Sequence[str] | None = None, top: Path = TOP) -> None:
    parser = argparse.ArgumentParser(
        prog="python -m tools.acceptance.rotation", description=__doc__
    )
    parser.add_argument("--minutes", type=float, required=True, help="0 only prints the results")
    known = parts.of_rotation(top)
    options, wanted = parts.parse(parser, arguments, known)
    if not options.minutes >= 0:
        parser.error("--minutes must be 0 or more")
    limit_s = 60 * options.minutes
    _rotate(top, wanted, limit_s)
    record = Record(top, tree.ROTATION_RECORD)
    queue = sorted(wanted, key=lambda target: _urgency(record, target))
    overdue = list(takewhile(lambda target: 0 < limit_s <= _needed_s(record, target), queue))
    print(f"\n{tree.ROTATION_RECORD}:\n{record.summary(known, overdue=overdue)}", flush=True)
    problems = []
    if failed := [t for t in wanted if (tried := record.results(t)) and tried[-1].failed]:
        problems.append(
            f"{len(failed)} of {len(wanted)} modules failed at their last attempt, such as "
            f"{failed[0]}; fix them, and run 'make rotation'"
        )
    if overdue:
        minutes = math.ceil(MARGIN * sum(_needed_s(record, target) for target in overdue) / 60)
        problems.append(
            f"{len(overdue)} of {len(wanted)} modules are overdue and too long for this run, such "
            f"as {overdue[0]}; run it again with MINUTES={minutes}"
        )
    if problems:
        raise BuildError("\n".join(problems))


def _rotate(top: Path, targets: list[str], limit_s: float) -> None:
    record = Record(top, tree.ROTATION_RECORD)
    end = monotonic() + limit_s
    for target in sorted(targets, key=lambda target: _urgency(record, target)):
        if (remaining_s := end - monotonic()) <= 0:
            break
        if (needed_s := _needed_s(record, target)) > remaining_s:
            print(f"{target} is passed over: it needs {needed_s / 60:.0f} min", flush=True)
            continue
        print(target, flush=True)
        run = runner.Run(
            record=str(tree.ROTATION_RECORD), tree=tree.clean_id(top), targets=[target]
        )
        runner.attempt(top, run, parts.selection(target), is_full=True, limit_s=remaining_s)


def _needed_s(record: Record, target: str) -> float:
    """Estimate the duration of a target from its last pass and all later attempts."""
    needed_s = 0.0
    for attempt in reversed(record.attempts(target)):
        needed_s = max(needed_s, attempt.seconds * (MARGIN if attempt.stopped else 1))
        if not attempt.failed and not attempt.stopped:
            break
    return needed_s


def _urgency(record: Record, target: str) -> tuple[bool, str]:
    """Return the sort key of a target: failures come first, then the oldest results."""
    tried = record.results(target)
    return (not tried[-1].failed, tried[-1].started) if tried else (True, "")


if __name__ == "__main__":
    run_main(main)
