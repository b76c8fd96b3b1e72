"""Orders the reads that repairs and moves make on one disk, so that its head sweeps upwards.

One read runs at a time. The next is the nearest one ahead of it, or else the lowest. The reads of
clients bypass the elevator, so they compete with one of these reads instead of queueing behind all.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from cfs.fs.store.entry import FragmentEntry

WAIT_S = 2.0
"""How long a read waits before it runs out of turn, well within its caller's timeout.

A bad sector, a slow disk or a long sweep therefore delays other reads by no more than this.
"""

_Position = tuple[int, int]


class Elevator:
    """The background reads that wait for one disk. Their callers limit their number."""

    def __init__(self) -> None:
        self._waiting: dict[trio.Event, _Position] = {}
        self._head: _Position | None = None
        """The position of the read that has the turn."""

    @asynccontextmanager
    async def turn(self, entry: FragmentEntry) -> AsyncIterator[None]:
        """Wait for the turn to read a fragment, and hold it."""
        granted = trio.Event()
        self._waiting[granted] = entry.log_file, entry.offset
        if self._head is None:
            self._grant_next()
        try:
            with trio.move_on_after(WAIT_S):
                await granted.wait()
            self._waiting.pop(granted, None)
            yield
        finally:
            self._waiting.pop(granted, None)
            if granted.is_set():
                self._grant_next()

    def _grant_next(self) -> None:
        head, self._head, waiting = self._head or (0, 0), None, self._waiting
        if waiting:
            granted = min(waiting, key=lambda each: (waiting[each] < head, waiting[each]))
            self._head = waiting.pop(granted)
            granted.set()
