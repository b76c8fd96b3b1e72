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
    full_size: str
    """The test's value of the environment variable CFS_FULL_SIZE, which a rerun needs."""


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Append a test's result to the log; pytest-xdist's controller does so for its workers."""
    path = os.environ.get(VARIABLE)
    if path and "PYTEST_XDIST_WORKER" not in os.environ:
        full_size = os.environ.get("CFS_FULL_SIZE", "")
        result = Result(report.nodeid, str(report.when), report.outcome, report.duration, full_size)
        with Path(path).open("a") as log:
            log.write(json.dumps(result) + "\n")


def read(path: Path) -> list[Result]:
    """Return the test results in a JSON lines log file."""
    return [Result(*json.loads(line)) for line in path.read_text().splitlines()]
