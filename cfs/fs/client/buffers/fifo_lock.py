"""A compact first-in, first-out lock.

It behaves like `trio.Semaphore(1)` but takes 50 bytes instead of 450 while uncontended. Each open
file has two, and 100,000 files may be open.
"""

from __future__ import annotations

from collections.abc import Callable

import trio
from trio.lowlevel import ParkingLot, checkpoint


class FifoLock:
    """A FIFO lock that any task may release, not only the task that acquired it."""

    __slots__ = ("_lot", "on_wanted", "taken")

    def __init__(self) -> None:
        self.taken = False
        self.on_wanted: Callable[[], object] | None = None
        """Callback that notifies the lock's holder of a waiter, so that it can release early."""
        self._lot: ParkingLot | None = None

    @property
    def wanted(self) -> bool:
        """Whether any task is waiting for the lock."""
        return bool(self._lot)

    def acquire_nowait(self) -> None:
        """Acquire the lock without waiting. Raises WouldBlock if it is held."""
        if self.taken:
            raise trio.WouldBlock
        self.taken = True

    def release(self) -> None:
        """Release the lock, passing it to the longest-waiting task."""
        self.on_wanted = None
        if self._lot:
            self._lot.unpark()
        else:
            self.taken = False
            self._lot = None

    async def __aenter__(self) -> None:
        await checkpoint()
        await self.acquire()

    async def acquire(self) -> None:
        """Acquire the lock; this is not a trio checkpoint if the lock is free."""
        if not self.taken:
            self.taken = True
            return
        if self._lot is None:
            self._lot = ParkingLot()
        if self.on_wanted is not None:
            self.on_wanted()
        await self._lot.park()

    async def __aexit__(self, *_: object) -> None:
        self.release()
