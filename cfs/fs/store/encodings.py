"""Keeps each disk's list of the fragments that do not have the cluster's erasure profile.

With that list, re-encoding after a reboot reads only the entries written meanwhile. The index
updates it with every put and delete. This worker builds it from the whole index, a page at a time:
once at feature level 5, and after a change of profile or a rebuild of the index.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from cfs.core.api.moving import Encoding
from cfs.fs.store.committer import Committer
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

PAGE = 1000
"""The entries classified in one step, for which writes to the disk wait about 10 ms."""
PAUSE_S = 0.1
IDLE_S = 5.0


async def track_encoding(
    committers: Callable[[], Sequence[Committer]],
    intended: Callable[[], Encoding | None],
) -> None:
    """Keep the lists current until cancelled. `intended` returns None below feature level 5."""
    pause_s = IDLE_S

    async def step() -> None:
        nonlocal pause_s
        pause_s = IDLE_S
        if (encoding := intended()) is None:
            return
        for committer in committers():
            if (disk := committer.disk).usable and not disk.index.tracks(encoding):
                await committer.call(disk.classify, encoding, PAGE)
                pause_s = PAUSE_S

    await run_periodically(
        step, lambda: pause_s, worker=Worker("encodings"), failure_event="classify_failed"
    )
