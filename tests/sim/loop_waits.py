"""Finds the places where the event loop of a serving metadata node could wait for its disk.

The record cache is off. A page counts as cached only if the task, or one that started it, has read
it before, or if the process has used it within `CACHED_S`. Any other read must be restartable or in
a thread, as must every call of the log's disk.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Hashable, Iterator
from pathlib import Path
from typing import Any

import trio

from cfs.fs.kv import prefetch
from cfs.fs.meta.state import state
from tests.sim.disks import SimDisk, SimStore
from tests.sim.engine import CURRENT, INCARNATION
from tests.sim.versions import THIS

CACHED_S = 1.0
STORAGE_MODULES = ("cfs.fs.meta.state", "cfs.fs.disk", "cfs.core", "tests.sim.disks", __name__)
IN_THREADS = {"SimThreads.run", "LogWriter._end_inline"}
NOT_SERVING = {"MetaNode.__init__", "start_groups", "LogWriter.stop", "LogWriter.write_rest"}


class LoopWaits:
    """Adds each such place to `found`, for the rest of the process."""

    def __init__(self) -> None:
        self.found: list[str] = []
        self._used_at: dict[Hashable, float] = {}
        """When a process or a task last used a key or a range."""
        state.CLEAN_BYTES = 0
        _after(state.GroupState, "get", lambda group, key: self._use(group._prefix + key))
        _after(SimStore, "get", lambda _store, key: self._read(key))
        _after(SimStore, "scan", lambda _store, *keys: self._read(keys))
        _after(SimStore, "write", lambda _store, changes: [self._use(key) for key, _ in changes])
        _after(SimDisk, "touch", lambda _disk: self._report("its log"))

    def _use(self, read: Hashable) -> None:
        for user in (INCARNATION.get(None), trio.lowlevel.current_task()):
            self._used_at[user, read] = trio.current_time()

    def _read(self, read: Hashable) -> None:
        age_s = trio.current_time() - self._used_at.get((INCARNATION.get(None), read), -math.inf)
        may_wait = prefetch._thread.work is None and age_s > CACHED_S
        if may_wait and not any((task, read) in self._used_at for task in _tasks()):
            self._report("a page")
        self._use(read)

    def _report(self, what: str) -> None:
        frame, callers = inspect.currentframe(), []
        while frame := frame.f_back:
            name, module = frame.f_code.co_qualname, frame.f_globals["__name__"]
            if name in IN_THREADS or name in NOT_SERVING or module.endswith(".first_start"):
                return
            if module.startswith(STORAGE_MODULES):
                continue
            if module.startswith("cfs."):
                callers.append(f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}")
            elif not callers and module.startswith("tests."):
                return  # a check of the simulator, or its twin of the native engine
        text = f"the event loop waits for {what} at {' < '.join(callers[:6])}"
        if text not in self.found:
            self.found.append(text)


def _tasks() -> Iterator[trio.lowlevel.Task]:
    task = trio.lowlevel.current_task()
    while task.parent_nursery is not None:
        yield task
        task = task.parent_nursery.parent_task


def _after(owner: type, name: str, observe: Any) -> None:
    """Pass the positional arguments of a metadata node's successful calls to `observe`."""
    method = getattr(owner, name)

    def observed(*args: Any, **options: Any) -> Any:
        result = method(*args, **options)
        machine, life = CURRENT.get(None), INCARNATION.get(None)
        is_watched = life and machine and machine.role == "meta" and life.version is THIS
        if is_watched and trio.lowlevel.in_trio_task():
            observe(*args)
        return result

    setattr(owner, name, observed)
