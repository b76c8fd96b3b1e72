"""Locks for an unbounded set of keys, each of which exists only while a task uses it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager

from trio.lowlevel import ParkingLot


class KeyedLocks:
    """First-in, first-out locks by key. Taking a free one is no checkpoint."""

    def __init__(self) -> None:
        self._waiters: dict[Hashable, ParkingLot | None] = {}

    @asynccontextmanager
    async def hold(self, key: Hashable) -> AsyncIterator[None]:
        """Hold the lock of a key during the block."""
        waiters = self._waiters
        if key not in waiters:
            waiters[key] = None
        else:
            if (lot := waiters[key]) is None:
                lot = waiters[key] = ParkingLot()
            await lot.park()
        try:
            yield
        finally:
            if lot := waiters[key]:
                lot.unpark()
            else:
                del waiters[key]
