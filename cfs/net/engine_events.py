"""Connects an object of the native engine to the event loop.

Engine threads never call Python. They queue events and statistics and signal a descriptor. An
engine that is not used therefore causes no wakeups.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

import trio

from cfs.net.tasks import open_tasks

REPORT_S = 0.1
"""How long the engine accumulates statistics before Python collects them."""
TRIM_S = 11.0
"""Interval for releasing unused resources; the engine keeps idle connections for 10 s."""


class EventSource(Protocol):
    """An engine object with threads of its own."""

    def fileno(self) -> int:
        """Return a descriptor that is readable when there are events or new statistics."""
        ...

    def trim(self) -> None:
        """Release unused connections, files and buffers."""
        ...


async def follow(
    source: EventSource, dispatch: Callable[[], None], collect: Callable[[], None]
) -> None:
    """Until cancelled, call `dispatch` at each signal and `collect` shortly after it."""
    active = trio.Event()

    async def report() -> None:
        nonlocal active
        trimmed_at = trio.current_time()
        while True:
            with trio.move_on_after(TRIM_S):
                await active.wait()
            if not active.is_set() or trio.current_time() >= trimmed_at + TRIM_S:
                trimmed_at = trio.current_time()
                source.trim()
            await active.wait()
            await trio.sleep(REPORT_S)
            active = trio.Event()
            collect()

    async with open_tasks() as nursery:
        nursery.start_soon(report)
        while True:
            await trio.lowlevel.wait_readable(source.fileno())
            dispatch()
            active.set()
