"""Run modules at full size for a given time: failed ones first, then the least recently run.

They run one at a time. A module is passed over if its last run took longer than the remaining time.
The exit code is 0 if no module of the chosen parts failed at its last attempt.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path
from time import monotonic

from tools.acceptance import parts, runner, tree
from tools.acceptance.record import Record
from tools.shell import TOP, BuildError, run_main


def main(arguments: Sequence[str] | None = None, top: Path = TOP) -> None:
    parser = argparse.ArgumentParser(
        prog="python -m tools.acceptance.rotation", description=__doc__
    )
    parser.add_argument("--minutes", type=float, required=True, help="0 only prints the results")
    known = parts.of_rotation(top)
    options, wanted = parts.parse(parser, arguments, known)
    end = monotonic() + 60 * options.minutes
    record = Record(top, tree.ROTATION_RECORD)
    for target in sorted(wanted, key=lambda target: _urgency(record, target)):
        if (remaining_s := end - monotonic()) <= 0:
            break
        needed_s = next((a.seconds for a in reversed(record.attempts(target)) if not a.failed), 0)
        if needed_s > remaining_s:
            print(f"{target} is passed over: it needs {needed_s / 60:.0f} min", flush=True)
            continue
        print(target, flush=True)
        run = runner.Run(
            record=str(tree.ROTATION_RECORD), tree=tree.clean_id(top), targets=[target]
        )
        runner.attempt(top, run, parts.selection(target), is_full=True)
    record = Record(top, tree.ROTATION_RECORD)
    print(f"\n{tree.ROTATION_RECORD}:\n{record.summary(known)}", flush=True)
    if failed := [t for t in wanted if (tried := record.attempts(t)) and tried[-1].failed]:
        raise BuildError(
            f"{len(failed)} of {len(wanted)} modules failed at their last attempt, such as "
            f"{failed[0]}; fix them, and run 'make rotation'"
        )


def _urgency(record: Record, target: str) -> tuple[bool, str]:
    """Return the sort key of a target: failures come first, then the oldest results."""
    tried = record.attempts(target)
    return (not tried[-1].failed, tried[-1].started) if tried else (True, "")


if __name__ == "__main__":
    run_main(main)
