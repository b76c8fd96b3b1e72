"""Records which clients wait for a shard's inodes, and how often the inodes change hands.

This is only for diagnosis. It lives in the leader's memory, so a new leader counts from zero.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import trio

from cfs.core.api.insight import CONTENTION_WINDOW_S
from cfs.core.api.locking import Lock, LockKind

STEP_S = 5
"""The resolution with which events leave the window."""
INODES_MAX = 4096
"""How many inodes are counted; those that changed hands least recently are dropped."""
LOCKED_MAX = 1024
"""How many files remember the last client that locked them."""


class Request(NamedTuple):
    """A request in progress: a read of `inos`, or a change by `ops`."""

    session: int
    since: float
    inos: Sequence[int]
    ops: Sequence[Any]


class Handover(NamedTuple):
    """The time step in which a session gave up a lease, or was followed by another's lock."""

    step: int
    session: int
    is_lock: bool


class Contention:
    """The waiting requests and recent handovers of one metadata shard."""

    def __init__(self) -> None:
        self.requests: dict[object, Request] = {}
        self._handovers: OrderedDict[int, dict[Handover, int]] = OrderedDict()
        self._lockers: OrderedDict[int, int] = OrderedDict()

    @contextmanager
    def waiting(
        self, session: int, *, inos: Sequence[int] = (), ops: Sequence[Any] = ()
    ) -> Iterator[None]:
        """List a read of `inos`, or a change by `ops`, until the block ends."""
        key = object()
        self.requests[key] = Request(session, trio.current_time(), inos, ops)
        try:
            yield
        finally:
            del self.requests[key]

    def recalled(self, session: int, inos: Iterable[int]) -> None:
        """Count a recall of a session's leases."""
        handover = Handover(_step(), session, is_lock=False)
        for ino in inos:
            self._count(ino, handover)

    def locked(self, session: int, lock: Lock) -> None:
        """Count a lock that the shard has granted, if another session took the one before."""
        if lock.kind == LockKind.NONE:
            return
        ino = lock.ino
        previous = self._lockers.pop(ino, session)
        self._lockers[ino] = session
        if len(self._lockers) > LOCKED_MAX:
            self._lockers.popitem(last=False)
        if previous != session:
            self._count(ino, Handover(_step(), previous, is_lock=True))

    def handovers(self, ino: int) -> dict[Handover, int]:
        """Return the counts of an inode's handovers within the window."""
        oldest = _step() - CONTENTION_WINDOW_S // STEP_S
        return {h: count for h, count in self._handovers.get(ino, {}).items() if h.step > oldest}

    def busiest(self, limit: int) -> list[int]:
        """Return the inodes that changed hands most often within the window, and more than once."""
        totals = ((sum(self.handovers(ino).values()), ino) for ino in self._handovers)
        return [ino for total, ino in heapq.nlargest(limit, totals) if total > 1]

    def _count(self, ino: int, handover: Handover) -> None:
        counts = self._handovers.get(ino)
        if counts is None or handover not in counts:
            counts = self._handovers[ino] = self.handovers(ino)
        counts[handover] = counts.get(handover, 0) + 1
        self._handovers.move_to_end(ino)
        if len(self._handovers) > INODES_MAX:
            self._handovers.popitem(last=False)


def _step() -> int:
    return int(trio.current_time() // STEP_S)
