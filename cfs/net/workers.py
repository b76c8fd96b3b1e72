"""The status of background workers, and the list of those that a process runs.

Heartbeats, `cfs status`, `cfs admin jobs --workers` and the metrics all read that list. Like the
log, it is found through the task's context, so that a worker deep inside a role needs no reference
to it. The simulator, which runs many processes in one, thereby keeps their lists apart.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import trio

from cfs.core.api.workers import WorkerStatus
from cfs.net.activity import Activity, note_activity

FAILURES_MIN = 3
"""The number of consecutive failures from which a worker counts as failing repeatedly."""


class Worker:
    """The state, progress and last error of a background worker, which the worker updates.

    Workers of one kind, such as one for each shard, share a name and differ in `subject`.
    `has_problem` says that the worker's feature reports its failure as a problem of its own.
    """

    def __init__(self, name: str, *, subject: str = "", has_problem: bool = False) -> None:
        self.name = name
        self.state = "idle"
        self.progress = ""
        self._subject = subject
        self._has_problem = has_problem
        self._error = ""
        self._failures = 0
        self._failing_since = 0.0

    @property
    def last_error(self) -> str:
        """The error of the last attempt. Set it after every attempt, to "" after a success."""
        return self._error

    @last_error.setter
    def last_error(self, error: str) -> None:
        if error or self._error:
            note_activity()  # so that the next heartbeat leaves soon
        if error and not self._error:
            self._failing_since = trio.current_time()
        self._error, self._failures = error, self._failures + 1 if error else 0

    def reset(self) -> None:
        """Forget the state and the failures of a worker that has stopped."""
        self.state, self.progress, self.last_error = "idle", "", ""

    def status(self, node: str) -> WorkerStatus:
        """Return the current status."""
        error, repeated = self._error, self._failures >= FAILURES_MIN
        return WorkerStatus(
            name=self.name,
            node=node,
            state=self.state,
            progress=self.progress,
            last_error=f"{self._subject}: {error}" if error and self._subject else error,
            failing_s=max(1, int(trio.current_time() - self._failing_since)) if repeated else 0,
            has_problem=self._has_problem,
        )


class Workers:
    """The workers that one process runs. Without an `activity` they never rest."""

    def __init__(self, node: str, activity: Activity | None = None) -> None:
        self._activity = activity
        self._node = node
        self.running: Counter[Worker] = Counter()

    def adopt(self) -> None:
        """List the workers of the calling task, and of all tasks that it starts from now on."""
        _CURRENT.set(self)
        if self._activity is not None:
            self._activity.adopt()

    def statuses(self) -> list[WorkerStatus]:
        """Return one status for each name: that of the worker that has failed the longest."""
        worst: dict[str, WorkerStatus] = {}
        for worker in self.running:
            if (other := worst.get(worker.name)) is None:
                worst[worker.name] = worker.status(self._node)
            elif worker.last_error:
                status = worker.status(self._node)
                worst[worker.name] = max(
                    other, status, key=lambda s: (s.failing_s, bool(s.last_error))
                )
        return [worst[name] for name in sorted(worst)]


_CURRENT: ContextVar[Workers | None] = ContextVar("workers", default=None)


@contextmanager
def listed(worker: Worker | None) -> Iterator[None]:
    """List a worker among those of this process for the duration of a block. Blocks may nest."""
    workers = _CURRENT.get()
    if workers is None or worker is None:
        yield
        return
    workers.running[worker] += 1
    try:
        yield
    finally:
        workers.running -= Counter([worker])
