"""A log of test results, to which all pytest processes of one make target append JSON lines."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    import pytest

VARIABLE = "CFS_TEST_RESULTS"
"""The path of the log; nothing is logged without it."""


class Result(NamedTuple):
    """The outcome of a test's setup, call or teardown."""

    test: str
    phase: str
    outcome: str
    duration_s: float
    full_size: str
    """The value of CFS_FULL_SIZE, which is needed to repeat the test."""


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Append a result. The controller of pytest-xdist does so for its workers."""
    path = os.environ.get(VARIABLE)
    if path and "PYTEST_XDIST_WORKER" not in os.environ:
        full_size = os.environ.get("CFS_FULL_SIZE", "")
        result = Result(report.nodeid, str(report.when), report.outcome, report.duration, full_size)
        with Path(path).open("a") as log:
            log.write(json.dumps(result) + "\n")


def read(path: Path) -> list[Result]:
    """Return the results in a log."""
    return [Result(*json.loads(line)) for line in path.read_text().splitlines()]
