"""Runs one module at full size, and records the attempt."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
import xml.etree.ElementTree as ET
from datetime import UTC, datetime
from fnmatch import fnmatchcase
from pathlib import Path

import msgspec

from tools.acceptance import tree
from tools.acceptance.parts import selection
from tools.acceptance.record import UNFINISHED, Attempt, Record
from tools.shell import BuildError

SKIPS = Path("tests/acceptance-skips.txt")


def attempt(top: Path, record: Record, target: str, tree_id: str) -> None:
    """Run all tests of a module or directory. Raises BuildError if the tree changes meanwhile."""
    started = Attempt(
        target=target,
        tree=tree_id,
        started=datetime.now(UTC).isoformat(),
        failed=(f"{target}: {UNFINISHED}",),
    )
    record.append(started)
    result = _run(top, started)
    try:
        is_unchanged = tree.clean_id(top) == tree_id
    except BuildError:
        is_unchanged = False
    if not is_unchanged:
        failed = (*result.failed, f"{target}: the tree changed during the run")
        record.append(msgspec.structs.replace(result, failed=failed))
        raise BuildError(f"the tree changed while {target} ran; see git status, and start again")
    record.append(result)


def _run(top: Path, started: Attempt) -> Attempt:
    target, permitted, began = started.target, _permitted_skips(top), time.monotonic()
    passed, failed, gaps = 0, [], []
    with tempfile.TemporaryDirectory() as directory:
        report = Path(directory, "report.xml")
        command = (sys.executable, "-m", "pytest", f"--junitxml={report}", *selection(target))
        # PYTEST_ADDOPTS could deselect tests, which the report would not show.
        environment = {**os.environ, "CFS_FULL_SIZE": "1", "PYTEST_ADDOPTS": ""}
        code = subprocess.call(command, cwd=top, env=environment)  # noqa: S603 - no shell
        for case in ET.parse(report).iter("testcase") if report.exists() else ():  # noqa: S314
            name, skipped = f"{target}::{case.get('name')}", case.find("skipped")
            if case.find("failure") is not None or case.find("error") is not None:
                failed.append(name)
            elif skipped is None:
                passed += 1
            elif any(fnmatchcase(gap := f"{name}: {skipped.get('message')}", p) for p in permitted):
                gaps.append(gap)
            else:
                failed.append(f"{name}: skipped ({skipped.get('message')}), and not in {SKIPS}")
    if not failed and (code or not (passed or gaps)):
        failed.append(f"{target}: pytest ended with {code}, and {passed} tests passed")
    seconds = round(time.monotonic() - began)
    return msgspec.structs.replace(
        started, seconds=seconds, passed=passed, failed=tuple(failed), gaps=tuple(gaps)
    )


def _permitted_skips(top: Path) -> list[str]:
    lines = (top / SKIPS).read_text().splitlines()
    return [line for line in lines if line and not line.startswith("#")]
