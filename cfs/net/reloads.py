"""Lets concurrent callers share one reload of a table."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio


class Reloads:
    """Runs `load` for one caller at a time, and at least `pause_s` after its last success."""

    def __init__(self, load: Callable[[], Awaitable[None]], pause_s: float = 0.0) -> None:
        self._load = load
        self._pause_s = pause_s
        self._next_at = float("-inf")
        self._begun = self._loaded = 0
        """The numbers of the last reload that was begun, and of the last one that succeeded."""
        self._lock = trio.Lock()

    @property
    def is_free(self) -> bool:
        """Whether a reload would begin at once."""
        return trio.current_time() >= self._next_at and not self._lock.locked()

    async def reload(self) -> None:
        """Return once the table is as new as this call. Raises as `load`."""
        wanted = self._begun + 1
        async with self._lock:
            if self._loaded >= wanted:
                return
            await trio.sleep_until(self._next_at)
            self._begun += 1
            await self._load()
            self._next_at, self._loaded = trio.current_time() + self._pause_s, self._begun
