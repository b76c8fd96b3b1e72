"""Run the release gate: every test outside the rotation, at a small size and in one queue.

A module that has passed on this tree is not run again, so an interrupted run resumes. The exit code
is 0 if all modules of the chosen parts have passed.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path

from tools.acceptance import parts, runner, tree
from tools.acceptance.record import Record
from tools.shell import TOP, BuildError, run_main


def main(arguments: Sequence[str] | None = None, top: Path = TOP) -> None:
    parser = argparse.ArgumentParser(prog="python -m tools.acceptance.gate", description=__doc__)
    parser.add_argument("--report", action="store_true", help="only print the recorded results")
    known = parts.of_gate(top)
    options, wanted = parts.parse(parser, arguments, known)
    tree_id = tree.clean_id(top)
    if not options.report and (missing := Record(top, tree.RECORD).missing(wanted, tree_id)):
        run = runner.Run(record=str(tree.RECORD), tree=tree_id, targets=missing)
        runner.attempt(top, run, ("-n", "auto", "-m", "not rotation", *missing), is_full=False)
    record = Record(top, tree.RECORD)
    print(f"\n{tree.RECORD}, tree {tree_id}:\n{record.summary(known, tree_id)}", flush=True)
    if missing := record.missing(wanted, tree_id):
        raise BuildError(
            f"{len(missing)} of {len(wanted)} modules have not passed on this tree, such as "
            f"{missing[0]}; run 'make acceptance'"
        )


if __name__ == "__main__":
    run_main(main)
