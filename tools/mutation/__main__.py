"""Run the mutation tests; fail on a surviving mutant that is not listed, and on a stale entry."""

import argparse
import os
import subprocess
import sys
from pathlib import Path

from tools.mutation import areas
from tools.mutation.campaign import run_area
from tools.shell import run_main

RECORDS = Path("build/mutants")


def main() -> None:
    known = sorted(path.stem for path in areas.DIRECTORY.glob("*.toml"))
    parser = argparse.ArgumentParser(prog="python -m tools.mutation", description=__doc__)
    parser.add_argument(
        "areas", nargs="*", metavar="AREA", help=f"a file, or one of: {', '.join(known)}"
    )
    parser.add_argument(
        "--unlisted", action="store_true", help="try only new mutants and unlisted survivors"
    )
    options = parser.parse_args()
    paths = [
        areas.DIRECTORY / f"{a}.toml" if a in known else Path(a) for a in options.areas or known
    ]
    if missing := [path for path in paths if not path.is_file()]:
        parser.error(f"there is no area '{missing[0]}'; choose from: {', '.join(known)}")
    if len(paths) > 1 or os.environ.get("PYTHONHASHSEED") != "0":
        command = [sys.executable, "-m", "tools.mutation", *["--unlisted"] * options.unlisted]
        environment = {**os.environ, "PYTHONHASHSEED": "0"}
        codes = [subprocess.call([*command, path], env=environment) for path in paths]  # noqa: S603
        sys.exit(any(codes))
    area, record = areas.read(paths[0]), RECORDS / f"{paths[0].stem}.jsonl"
    report, has_passed = run_area(Path.cwd(), area, record, only_unlisted=options.unlisted)
    print(report)
    sys.exit(not has_passed)


if __name__ == "__main__":
    run_main(main)
