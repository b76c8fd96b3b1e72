"""Virtual time for tests with real sockets and threads: it passes only while the process is idle.

Trio's `MockClock` jumps as soon as all tasks wait, so it would let every timer beat a thread or a
socket. On the real clock, a slow machine lets a timer beat any computation. `IdleClock` takes a
step only after the event loop has waited in vain, and if no other thread runs, waits for a core
or waits for a disk. Work thus takes the same tiny time on every machine, and a timer fires only
when the work before it is done.

Another process counts as idle. Use `all_blocked` instead of a cushion in `wait_all_tasks_blocked`,
because the event loop never waits for longer than one step.
"""

import functools
import io
import math
import os
import threading
import time
from contextlib import suppress
from unittest import mock

import trio

STEP_S = 0.01
TASK_S = 5e-6
"""The time that a task takes until its next `await`, so that a timer ends a polling loop."""
HANG_S = 60.0
"""After this much real time without a step, the clock runs freely: a thread may spin for ever."""


class IdleClock(trio.abc.Clock, trio.abc.Instrument):
    """A clock that stands still while any task or thread works. It must also be an instrument."""

    def __init__(self):
        self._now = self._stepped_at = time.monotonic()
        self._is_idle = False
        """Whether no task has run since the event loop last began to wait."""
        self._wait_ends_at = math.inf

    def start_clock(self):
        pass

    def current_time(self):
        return self._now + max(0.0, time.monotonic() - self._stepped_at - HANG_S)

    def deadline_to_sleep_time(self, deadline):
        real, now = time.monotonic(), self.current_time()
        if self._is_idle and real < self._wait_ends_at:  # a signal or a cushion ended the wait
            return self._wait_ends_at - real
        if self._is_idle and not _is_another_thread_busy():
            self._now = now = max(now, min(now + STEP_S, deadline))
            self._stepped_at = real
        wait_s = min(STEP_S, deadline - now)
        self._is_idle, self._wait_ends_at = True, real + wait_s
        return wait_s

    def before_task_step(self, task):
        del task
        self._is_idle = False
        self._now += TASK_S


async def all_blocked():
    """Wait until all other tasks and threads of this process are blocked."""
    await trio.sleep(STEP_S)


def as_default():
    """Return a context in which `trio.run` uses an `IdleClock`, unless it is given another."""

    @functools.wraps(run := trio.run)
    def run_on_idle_time(*arguments, clock=None, instruments=(), **options):
        if clock is None:
            clock = IdleClock()
            instruments = (*instruments, clock)
        return run(*arguments, clock=clock, instruments=instruments, **options)

    return mock.patch.object(trio, "run", run_on_idle_time)


def _is_another_thread_busy():
    for thread in set(os.listdir("/proc/self/task")) - {str(threading.get_native_id())}:  # noqa: PTH208
        with suppress(FileNotFoundError, ProcessLookupError):  # it has ended
            with io.FileIO(f"/proc/self/task/{thread}/stat") as file:
                stat = file.read(100)
            if stat.rpartition(b") ")[2][:1] in {b"R", b"D"}:  # proc_pid_stat(5)
                return True
    return False
