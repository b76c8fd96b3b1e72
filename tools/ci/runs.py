"""Runs a make target in the current directory and records what it cost.

Failed tests are repeated once, and those that pass then are recorded as flaky. The run still fails:
in a file system, a rare failure is usually a real race.
"""

from __future__ import annotations

import dataclasses
import json
import os
import subprocess
import tempfile
import time
from collections import defaultdict
from datetime import UTC, datetime
from pathlib import Path

from tools.ci import results

HISTORY_MAX = 200
REPEATS_MAX = 10
"""The maximum number of failed tests that CI reruns to detect flaky ones.

More failures than this have a common cause, and repeating them only takes time.
"""
REPEAT_TIMEOUT_S = 900


@dataclasses.dataclass(frozen=True)
class Run:
    """The measurements of one make target."""

    target: str
    started: str
    exit_code: int
    duration_s: float
    cache_hit: bool | None
    """Whether the workflow restored the dependencies; None if it has no cache."""
    suites_s: dict[str, float]
    failed: list[str]
    flaky: list[str]
    artifact_bytes: dict[str, int]


def measure(target: str) -> Run:
    """Run a make target with its output on the terminal, and return its measurements."""
    started, begin, before = datetime.now(UTC), time.monotonic(), _artifacts()
    exit_code, tests = _run_logged(["make", target])
    duration_s = time.monotonic() - begin
    suites_s: dict[str, float] = defaultdict(float)
    for result in tests:
        suites_s["/".join(Path(result.test.split("::")[0]).parent.parts[:2])] += result.duration_s
    failed = {result.test: result for result in tests if result.outcome == "failed"}
    repeated = failed.values() if len(failed) <= REPEATS_MAX else ()
    return Run(
        target=target,
        started=started.strftime("%Y-%m-%d %H:%M:%S"),
        exit_code=exit_code,
        duration_s=duration_s,
        cache_hit={"true": True, "false": False}.get(os.environ.get("CACHE_HIT", "")),
        suites_s=dict(suites_s),
        failed=list(failed),
        flaky=[result.test for result in repeated if _passes_now(result)],
        artifact_bytes={
            path.name: path.stat().st_size for path, _ in sorted(_artifacts() - before)
        },
    )


def append(path: Path, run: Run) -> list[Run]:
    """Add a run to the history in a file, and return that history, oldest first."""
    earlier = json.loads(path.read_text()) if path.exists() else []
    history = [*earlier, dataclasses.asdict(run)][-HISTORY_MAX:]
    partial = path.with_suffix(".new")
    partial.write_text(json.dumps(history, indent=1))
    partial.replace(path)
    return [Run(**fields) for fields in history]


def _artifacts() -> set[tuple[Path, int]]:
    return {(path, path.stat().st_mtime_ns) for path in Path("dist").glob("*")}


def _passes_now(failure: results.Result) -> bool:
    command = ["timeout", str(REPEAT_TIMEOUT_S), ".venv/bin/pytest", failure.test]
    exit_code, tests = _run_logged(command, **failure.variables)
    return exit_code == 0 and any((t.phase, t.outcome) == ("call", "passed") for t in tests)


def _run_logged(command: list[str], **variables: str) -> tuple[int, list[results.Result]]:
    with tempfile.NamedTemporaryFile() as log:
        environment = {**os.environ, **variables, results.VARIABLE: log.name}
        done = subprocess.run(command, env=environment, check=False)  # noqa: S603 - no shell
        return done.returncode, results.read(Path(log.name))
