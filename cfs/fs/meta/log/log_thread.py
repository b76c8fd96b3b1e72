"""A thread that runs one blocking call at a time for the event loop.

The two sides wake each other through eventfds, which Python writes without the GIL. A queue would
wake the other side while the GIL is still held, and so double the context switches. The loop may
block for a result, or leave it to the `deliver` task; the one that reads the eventfd reports it.
"""

from __future__ import annotations

import os
import select
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Generic, TypeVar

import trio

_T = TypeVar("_T")


class LogThread(Generic[_T]):
    """Runs calls, which must not raise, and passes each result to `done` in the event loop."""

    def __init__(self, done: Callable[[_T], None]) -> None:
        self._done = done
        self._calls: list[Callable[[], _T]] = []
        self._results: list[_T] = []
        self._stopped = False
        self._started = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_SEMAPHORE)
        self._ended = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._poll = select.poll()
        self._poll.register(self._ended, select.POLLIN)
        self._thread = threading.Thread(target=self._work, name="meta-log", daemon=True)
        self._thread.start()

    def start(self, call: Callable[[], _T]) -> None:
        """Start a call; the previous one must have been reported."""
        self._calls.append(call)
        os.eventfd_write(self._started, 1)

    def wait(self, seconds: float) -> None:
        """Block until the running call has ended and is reported, for at most `seconds`."""
        if self._poll.poll(seconds * 1000):
            self._report()

    async def deliver(self) -> None:
        """Report the results that `wait` has not, until the thread is stopped."""
        while not self._stopped:
            with suppress(trio.ClosedResourceError):
                await trio.lowlevel.wait_readable(self._ended)
            if not self._stopped:
                self._report()

    def stop(self) -> None:
        """Block until the running call has ended, which is not reported, and end the thread."""
        self._stopped = True
        os.eventfd_write(self._started, 1)
        self._thread.join()
        trio.lowlevel.notify_closing(self._ended)
        os.close(self._started)
        os.close(self._ended)

    def _report(self) -> None:
        try:
            os.eventfd_read(self._ended)
        except BlockingIOError:
            return
        self._done(self._results.pop())

    def _work(self) -> None:
        while os.eventfd_read(self._started) and self._calls:
            self._results.append(self._calls.pop()())
            os.eventfd_write(self._ended, 1)
