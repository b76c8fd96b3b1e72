"""A FIFO semaphore that counts bytes."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio


class Budget:
    """Limits the bytes in flight; a request larger than the limit takes the whole budget."""

    def __init__(self, total: int) -> None:
        self._total = total
        self._free = total
        self._waiting: deque[tuple[int, trio.Event]] = deque()

    def take_now(self, count: int) -> bool:
        """Acquire bytes if they are free and no task is waiting; return whether that worked."""
        count = min(count, self._total)
        if self._waiting or self._free < count:
            return False
        self._free -= count
        return True

    async def take(self, count: int) -> None:
        """Reserve part of the limit on bytes in flight, waiting in FIFO order."""
        if self.take_now(count):
            return
        entry = (min(count, self._total), trio.Event())
        self._waiting.append(entry)
        try:
            await entry[1].wait()
        except trio.Cancelled:
            if entry[1].is_set():
                self.release(count)
            else:
                self._waiting.remove(entry)
                self._serve()
            raise

    @asynccontextmanager
    async def taken(self, count: int) -> AsyncIterator[None]:
        """Hold bytes for the duration of a block."""
        await self.take(count)
        try:
            yield
        finally:
            self.release(count)

    def release(self, count: int) -> None:
        """Return acquired bytes to the budget."""
        self._free += min(count, self._total)
        assert self._free <= self._total
        self._serve()

    def _serve(self) -> None:
        while self._waiting and self._waiting[0][0] <= self._free:
            count, event = self._waiting.popleft()
            self._free -= count
            event.set()
