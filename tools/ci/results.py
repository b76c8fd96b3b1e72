"""A log of test results, to which all pytest processes of one make target append JSON lines."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    import pytest

VARIABLE = "CFS_TEST_RESULTS"
"""The environment variable with the path of the test result log; unset disables the log."""


class Result(NamedTuple):
    """The outcome of a test's setup, call or teardown."""

    test: str
    phase: str
    outcome: str
    duration_s: float
    variables: dict[str, str]
    """The environment variables that chose the test's size and cases, which a rerun needs."""


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Append a test's result to the log; pytest-xdist's controller does so for its workers."""
    path = os.environ.get(VARIABLE)
    if path and "PYTEST_XDIST_WORKER" not in os.environ:
        variables = {name: os.environ.get(name, "") for name in ("CFS_ALL_CASES", "CFS_FULL_SIZE")}
        result = Result(report.nodeid, str(report.when), report.outcome, report.duration, variables)
        with Path(path).open("a") as log:
            log.write(json.dumps(result) + "\n")


def read(path: Path) -> list[Result]:
    """Return the test results in a JSON lines log file."""
    return [Result(*json.loads(line)) for line in path.read_text().splitlines()]
