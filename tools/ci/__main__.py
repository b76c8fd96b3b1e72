"""Run a make target, add its measurements to build/ci/report.html, and exit as it did."""

import argparse
import os
import sys
from pathlib import Path

from tools.ci import report, runs

DIRECTORY = Path("build/ci")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.ci", description=__doc__)
    parser.add_argument("target")
    run = runs.measure(parser.parse_args().target)
    DIRECTORY.mkdir(parents=True, exist_ok=True)
    history = runs.append(DIRECTORY / "history.json", run)
    (DIRECTORY / "report.html").write_text(report.page(history))
    summary = report.summary(history)
    print(summary, end="")
    if path := os.environ.get("GITHUB_STEP_SUMMARY"):
        with Path(path).open("a") as file:
            file.write(summary)
    return run.exit_code


if __name__ == "__main__":
    sys.exit(main())
