"""Waits for the requests that the kernel has queued on a FUSE device."""

from __future__ import annotations

import select
from collections.abc import Callable

import trio

POLL_S = 0.001
POLLS = 100
"""Ends the wait for a queue that is never empty. The loop serves a burst between two polls."""


def are_queued(device: int) -> bool:
    """Return whether the kernel has a request that nobody has read yet."""
    poll = select.poll()
    poll.register(device, select.POLLIN)
    return bool(poll.poll(0))


async def wait(has_unread: Callable[[], bool]) -> None:
    """Wait until the requests that the kernel has queued so far have been dispatched."""
    for _ in range(POLLS):
        if not has_unread():
            return
        await trio.sleep(POLL_S)
