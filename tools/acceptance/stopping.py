"""The pytest plugin that lets a run end early without cutting its teardown short.

The daemons of a cluster have their own sessions, so they and their mounts outlive a killed pytest.
"""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Generator
from typing import Any

import pytest

from tools.acceptance import runner


class Stopping:
    """Interrupts the test on `runner.STOP`, and waits for the workers after Ctrl-C."""

    def __init__(self) -> None:
        self.is_requested = False
        self._is_in_test = False
        self._workers: list[Any] = []
        signal.signal(runner.STOP, self._stop)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self) -> Generator[None, object, object]:
        try:
            self._is_in_test = True
            self._interrupt()
            return (yield)
        finally:
            # The test may have wrapped the interruption, as trio does, or failed because of it.
            self._is_in_test = False
            self._interrupt()

    pytest_runtest_setup = pytest_runtest_call

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodeready(self, node: object) -> None:
        self._workers.append(node)

    def pytest_keyboard_interrupt(self, excinfo: pytest.ExceptionInfo[BaseException]) -> None:
        """Wait for the workers, which got Ctrl-C too; xdist would interrupt them again in 5 s."""
        if excinfo.type is KeyboardInterrupt:
            for worker in self._workers:
                with contextlib.suppress(OSError, EOFError, worker.channel.RemoteError):
                    worker.shutdown()
                    worker.channel.waitclose()

    def _stop(self, *_: object) -> None:
        self.is_requested = True
        if self._is_in_test:
            self._interrupt()

    def _interrupt(self) -> None:
        if self.is_requested:
            raise KeyboardInterrupt
