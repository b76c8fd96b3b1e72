"""Runs one test on one mutant, in a process that is forked from a pytest which has collected it.

Every run starts from the same state, so no result depends on the order of tests. A run that loops
or blocks forever counts as failed. Both limits rest on CPU time, so they hold on a busy machine.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from typing import NoReturn

import msgspec
import pytest

from tools.mutation import probes
from tools.shell import BuildError

SURVEY_S = 60.0
"""The CPU time that a test may take without a mutant."""
SLACK_S, SLOWDOWN = 1.0, 4
"""With a mutant, it may take `SLACK_S` plus `SLOWDOWN` times as long as without."""
TICK_S, IDLE_TICKS_MAX, IDLE_CPU_S = 0.25, 6, 0.0005
"""A test is blocked once it has used less than `IDLE_CPU_S` in each of so many ticks."""


class Survey(msgspec.Struct):
    """The cost of a test without a mutant, and the mutants that it reaches."""

    cpu_s: float
    reached: set[int]


class Runner:
    """A pytest plugin that hands the collected tests to `work`, instead of running them."""

    def __init__(self, work: Callable[[Runner], None]) -> None:
        self._work = work
        self._error: BuildError | None = None
        self.tests: dict[str, pytest.Item] = {}

    def start(self, arguments: list[str]) -> None:
        """Collect the tests, and call `work`. Raises BuildError."""
        options = "-qq -s --assert=plain -p no:cacheprovider -p no:logging -p no:faulthandler"
        with tempfile.TemporaryDirectory() as directory:
            own = [*options.split(), "-m", "not acceptance", f"--basetemp={directory}/tests"]
            code = pytest.main([*own, *arguments], plugins=[self])
        if self._error or code:
            raise self._error or BuildError(f"pytest ended with {code!r}; see above")

    def survey(self, test: str) -> Survey:
        """Run a test without a mutant. Raises BuildError if it fails."""
        if not (output := self._run(test, -1, SURVEY_S)):
            raise BuildError(f"{test} fails without a mutant; fix that first")
        return msgspec.msgpack.decode(output, type=Survey)

    def kills(self, test: str, mutant: int, survey: Survey) -> bool:
        """Return whether a test fails with a mutant."""
        return not self._run(test, mutant, SLACK_S + SLOWDOWN * survey.cpu_s)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool | None:
        """Call `work`, unless the collection has failed."""
        if session.testsfailed:
            return None
        self.tests = {item.nodeid: item for item in session.items}
        gc.freeze()  # or each child's collector would copy all pages
        try:
            self._work(self)
        except BuildError as error:
            self._error = error
        return True

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> None:
        """End the child at its first failure, which saves the traceback."""
        if call.excinfo and not call.excinfo.errisinstance(pytest.skip.Exception):
            os._exit(1)

    def _run(self, test: str, mutant: int, cpu_s: float) -> bytes:
        """Return the encoded `Survey` of a run, or nothing if it has failed."""
        sys.stdout.flush()
        with tempfile.TemporaryFile() as output:
            if not (child := os.fork()):
                _run_child(self.tests[test], mutant, cpu_s, output.fileno())
            os.waitpid(child, 0)
            output.seek(0)
            return output.read()


def _run_child(item: pytest.Item, mutant: int, cpu_s: float, output: int) -> NoReturn:
    try:
        for stream in (1, 2):
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream)
        signal.setitimer(signal.ITIMER_PROF, cpu_s)  # its signal ends the process
        _exit_when_blocked()
        probes.active = mutant
        item.ihook.pytest_runtest_protocol(item=item, nextitem=None)
        os.write(output, msgspec.msgpack.encode(Survey(time.process_time(), probes.reached)))
    finally:
        os._exit(0)


def _exit_when_blocked() -> None:
    idle_ticks, before_s = 0, 0.0

    def tick(*_: object) -> None:
        nonlocal idle_ticks, before_s
        idle_ticks = idle_ticks + 1 if time.process_time() - before_s < IDLE_CPU_S else 0
        before_s = time.process_time()
        if idle_ticks >= IDLE_TICKS_MAX:
            os._exit(1)

    signal.signal(signal.SIGALRM, tick)
    signal.setitimer(signal.ITIMER_REAL, TICK_S, TICK_S)
