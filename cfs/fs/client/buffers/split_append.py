"""Keeps a lease recall from coming between the parts of an append that the kernel has split."""

from __future__ import annotations

import trio

WAIT_S = 0.25
"""How long a recall waits for the next part, which may not exist."""


class SplitAppends:
    """The files whose last write may be the first part of a longer append."""

    def __init__(self) -> None:
        self._open: dict[int, tuple[float, trio.Event]] = {}

    def wrote(self, ino: int, *, may_continue: bool) -> None:
        """Record a write through the page cache with O_APPEND."""
        if earlier := self._open.pop(ino, None):
            earlier[1].set()
        if may_continue:
            now = trio.current_time()
            self._open[ino] = now + WAIT_S, trio.Event()
            while (oldest := next(iter(self._open.items())))[1][0] < now:
                del self._open[oldest[0]]

    def is_open(self, ino: int) -> bool:
        """Return whether a write to the file may be the next part of an append."""
        part = self._open.get(ino)
        return part is not None and trio.current_time() < part[0]

    async def finished(self, ino: int) -> None:
        """Wait briefly for a moment between two appends to a file."""
        latest = trio.current_time() + WAIT_S
        while part := self._open.get(ino):
            with trio.move_on_at(min(part[0], latest)) as waiting:
                await part[1].wait()
            if waiting.cancelled_caught:
                return
