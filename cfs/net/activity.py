"""Tells the workers of a process whether anything has happened that could give them work.

Whatever can do so calls `note`: a Raft entry, a new cluster map, a heartbeat with news, a write.
After `AWAKE_S` without such an event the process is *idle*, and its workers may *rest* instead of
polling (`cfs.net.periodic`). The next event ends every rest at once. So a worker need not know
which events concern it, and a busy process pays only for a counter.

Like the list of workers, the object is found through the task's context. A task outside any
process gets one that is never idle.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from contextvars import ContextVar
from types import TracebackType

import trio

AWAKE_S = 2.0
"""How long workers poll after an event, so that they also see what the others make of it."""


class Activity:
    """The events of one process, and the workers that rest until the next one."""

    def __init__(self) -> None:
        self.count = 0
        """The number of events so far."""
        self._judged = -1
        self._idle_at = 0.0
        self._resting: dict[trio.CancelScope, None] = {}

    def adopt(self) -> None:
        """Make this the activity of the calling task, and of all that it starts from now on."""
        _CURRENT.set(self)

    def note(self) -> None:
        """Note an event, and wake the resting workers. Only the event loop may call this."""
        self.count += 1
        while self._resting:
            self._resting.popitem()[0].cancel()

    @property
    def is_idle(self) -> bool:
        """Whether there has been no event for `AWAKE_S`."""
        now = trio.current_time()
        if self._judged != self.count:
            self._judged, self._idle_at = self.count, now + AWAKE_S
        return now >= self._idle_at

    def resting(self, deadline: float) -> AbstractContextManager[None]:
        """End the block at the next event, or at the deadline."""
        return _Rest(self._resting, deadline)


class _Rest:
    """A cancel scope that is listed as resting while its block runs.

    It is no generator: in Python 3.13, one that swallows `Cancelled` leaves a reference cycle,
    which holds the frames of the task that woke it, and so their buffers.
    """

    def __init__(self, resting: dict[trio.CancelScope, None], deadline: float) -> None:
        self._resting = resting
        self._scope = trio.CancelScope(deadline=deadline)

    def __enter__(self) -> None:
        self._resting[self._scope.__enter__()] = None

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        self._resting.pop(self._scope, None)
        return self._scope.__exit__(kind, error, traceback)


class _Unknown(Activity):
    """The activity of code whose events are not noted."""

    @property
    def is_idle(self) -> bool:
        return False


_UNKNOWN = _Unknown()
_CURRENT: ContextVar[Activity] = ContextVar("activity", default=_UNKNOWN)


def current_activity() -> Activity:
    """Return the activity of the calling task's process."""
    return _CURRENT.get()


def note_activity() -> None:
    """Note an event in the calling task's process."""
    _CURRENT.get().note()
