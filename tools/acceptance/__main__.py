"""Run the acceptance tests in named parts, and record every attempt.

A module that has passed on this tree is not run again, so an interrupted run resumes. The exit code
is 0 if all modules of the chosen parts have passed.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from tools.acceptance import runner, tree
from tools.acceptance.parts import PARTS, targets
from tools.acceptance.record import Record
from tools.shell import TOP, BuildError, run_main


def main(arguments: Sequence[str] | None = None, top: Path = TOP) -> None:
    parser = argparse.ArgumentParser(prog="python -m tools.acceptance", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"of: {', '.join(PARTS)}")
    instead = parser.add_mutually_exclusive_group()
    instead.add_argument("--report", action="store_true", help="only print the recorded results")
    instead.add_argument(
        "--carry-over",
        metavar="REASON",
        help="count the parts' last results for this tree, because its changes cannot affect them",
    )
    options = parser.parse_args(arguments)
    parts = {part: paths for part, paths in targets(top).items() if paths}
    if unknown := [part for part in options.parts if part not in parts]:
        parser.error(f"there is no part '{unknown[0]}'; choose from: {', '.join(parts)}")
    wanted = [path for part in options.parts or parts for path in parts[part]]
    tree_id, record = tree.clean_id(top), Record(top)
    if options.carry_over is not None:
        if not options.carry_over.strip():
            parser.error("--carry-over needs a reason")
        record.carry_over(wanted, tree_id, options.carry_over)
    elif not options.report:
        for target in record.missing(wanted, tree_id):
            print(target, flush=True)
            runner.attempt(top, record, target, tree_id)
    print(f"\n{tree.RECORD}, tree {tree_id}:\n{record.summary(parts, tree_id)}")
    sys.stdout.flush()
    if missing := record.missing(wanted, tree_id):
        raise BuildError(
            f"{len(missing)} of {len(wanted)} modules have not passed on this tree, such as "
            f"{missing[0]}; run 'make acceptance'"
        )


if __name__ == "__main__":
    run_main(main)
