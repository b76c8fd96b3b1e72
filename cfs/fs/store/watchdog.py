"""Turns a hang of the device under `storage.index_dir` into an error of the calls that use it.

A hung disk is left out as a whole (`committer`). That device holds only hints, so the threads of a
disk must not wait for it. Each call therefore runs in a further thread, which its caller can leave.

The device is *hung* from the time when a call has seen no progress for `HUNG_S`, until there is
progress again. As for a disk, that time is counted in ticks, because the process may be suspended.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import outcome
import trio

from cfs.core.errors import Unavailable
from cfs.fs.disk.latency import HUNG_S
from cfs.net.log import LOG

_TICKS = 20
_T = TypeVar("_T")


class Hung(Unavailable):
    """The device does not answer."""


class Watchdog:
    """Watches the calls of one disk to `directory`. Any thread may use it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._progress = object()
        self._hung_at: object = None

    @property
    def is_hung(self) -> bool:
        """Whether a thread was left behind, and still waits for the device."""
        return self._hung_at is self._progress

    def note_progress(self) -> None:
        """Record that a read or write has ended, so that a long call does not count as hung."""
        self._progress = object()

    def run(self, work: Callable[[], _T]) -> _T:
        """Block until `work` has run in another thread, and return its result or raise its error.

        Raises Hung when the device hangs. Work that has begun then goes on once it answers.
        """
        done, results = threading.Event(), list[outcome.Outcome[_T]]()
        is_left = False

        def deliver(result: outcome.Outcome[_T]) -> None:
            results.append(result)
            self.note_progress()
            done.set()
            if is_left and isinstance(result, outcome.Error):
                LOG.warning("dedupe_index_failed", error=repr(result.error))

        if not self.is_hung:
            seen, ticks = self._progress, 0
            trio.lowlevel.start_thread_soon(work, deliver)
            while self._hung_at is not seen:
                if done.wait(HUNG_S / _TICKS):
                    return results.pop().unwrap()
                seen, ticks = (seen, ticks + 1) if seen is self._progress else (self._progress, 0)
                if ticks >= _TICKS:
                    self._hung_at = seen
        is_left = True
        raise Hung(f"{self.directory} does not answer")
