"""The pytest plugin that records each target as soon as its last test has ended.

An interruption therefore loses only the targets in progress. A target passes only if all of its
collected tests have ended, on an unchanged tree. With pytest-xdist, the controller records.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path

import msgspec
import pytest

from tools.acceptance import parts, runner, tree
from tools.acceptance.record import Attempt, Record
from tools.acceptance.stopping import Stopping

SKIPS = Path("tests/acceptance-skips.txt")


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):
        run = msgspec.json.decode(os.environ[runner.VARIABLE], type=runner.Run)
        stopping = Stopping()
        config.pluginmanager.register(stopping)
        config.pluginmanager.register(Recorder(config, run, stopping))


@dataclass
class _Progress:
    """The results of a target so far."""

    waiting: set[str] = field(default_factory=set)
    """The collected tests that have not ended."""
    started: str = ""
    began_s: float = 0
    passed: int = 0
    failed: list[str] = field(default_factory=list)
    gaps: list[str] = field(default_factory=list)


class Recorder:
    """Turns the reports of a pytest session into attempts."""

    def __init__(self, config: pytest.Config, run: runner.Run, stopping: Stopping) -> None:
        top = config.invocation_params.dir
        self._config, self._top, self._tree, self._stopping = config, top, run.tree, stopping
        self._record = Record(top, Path(run.record))
        self._targets = {parts.selection(target)[0]: target for target in run.targets}
        self._progress = {target: _Progress() for target in run.targets}
        self._is_collected = False
        lines = (top / SKIPS).read_text().splitlines()
        self._permitted_skips = [line for line in lines if line and not line.startswith("#")]

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed and (target := self._target(report.nodeid)):
            self._progress[target].failed.append(f"{report.nodeid}: collection {report.outcome}")

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self._expect(item.nodeid for item in session.items)

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids: list[str]) -> None:
        self._expect(ids)

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        if (target := self._target(nodeid)) and not self._progress[target].started:
            self._begin(target)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not (target := self._target(report.nodeid)):
            return
        progress = self._progress[target]
        if report.failed:
            progress.failed.append(report.nodeid)
            # pytest's own report comes only at the end, which may be more than an hour away.
            text = f"\n{report.nodeid} failed:\n{report.longrepr}\n"
            self._config.get_terminal_writer().write(text, flush=True)
        elif report.skipped:
            self._count_skip(progress, report)
        elif report.when == "call":
            progress.passed += 1
        if report.when not in ("setup", "call"):  # the teardown, or the crash of a worker
            progress.waiting.discard(report.nodeid)
            if not progress.waiting:
                self._end(target)

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionfinish(self) -> None:
        for target, progress in self._progress.items():
            if self._stopping.is_requested and progress.started and progress.waiting:
                self._end(target)

    def _target(self, nodeid: str) -> str | None:
        path = Path(nodeid.partition("::")[0])
        return next(filter(None, (self._targets.get(str(p)) for p in (path, *path.parents))), None)

    def _expect(self, tests: Iterable[str]) -> None:
        if self._is_collected:  # every worker reports the same tests
            return
        self._is_collected = True
        for test in tests:
            if target := self._target(test):
                self._progress[target].waiting.add(test)
        for target, progress in self._progress.items():
            if not progress.waiting:
                progress.failed.append(f"{target}: no test was collected")
                self._begin(target)
                self._end(target)

    def _count_skip(self, progress: _Progress, report: pytest.TestReport) -> None:
        detail = report.longrepr[2] if isinstance(report.longrepr, tuple) else "expected to fail"
        reason = detail.removeprefix("Skipped: ")
        gap = f"{report.nodeid}: {reason}"
        if any(fnmatchcase(gap, pattern) for pattern in self._permitted_skips):
            progress.gaps.append(gap)
        else:
            progress.failed.append(f"{report.nodeid}: skipped ({reason}), and not in {SKIPS}")

    def _begin(self, target: str) -> None:
        progress = self._progress[target]
        progress.started, progress.began_s = self._record.now(target), time.monotonic()
        failed = (f"{target}: the run did not end",)
        self._record.append(
            Attempt(target=target, tree=self._tree, started=progress.started, failed=failed)
        )

    def _end(self, target: str) -> None:
        progress = self._progress[target]
        if not (is_unchanged := tree.is_unchanged(self._top, self._tree)):
            progress.failed.append(f"{target}: the tree changed during the run")
        self._record.append(
            Attempt(
                target=target,
                tree=self._tree,
                started=progress.started,
                seconds=round(time.monotonic() - progress.began_s),
                passed=progress.passed,
                failed=tuple(dict.fromkeys(progress.failed)),
                gaps=tuple(progress.gaps),
                stopped=bool(progress.waiting),
            )
        )
        if not is_unchanged:
            pytest.exit("the tree has changed")
