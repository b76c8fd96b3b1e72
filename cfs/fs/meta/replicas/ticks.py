"""Clock ticks for the Raft machines, which also report how long the host was suspended."""

from __future__ import annotations

from collections.abc import Mapping

import trio

from cfs.core.raft import message as raft
from cfs.fs.meta.replicas.group import Group

TICK_S = 0.1
LATE_S = 0.25
"""The delay of a Raft clock tick above which the process is taken to have been suspended.

It was not getting CPU time.
"""


async def send_ticks(groups: Mapping[int, Group]) -> None:
    """Send periodic ticks to all Raft groups until cancelled."""
    due = trio.current_time()
    while True:
        now = trio.current_time()
        missed_ms = int((now - due) * 1000) if now - due > LATE_S else 0
        for group in groups.values():
            group.enqueue(raft.Tick(now_ms=int(now * 1000), missed_ms=missed_ms))
            if missed_ms:
                group.stopped(missed_ms / 1000)
        due = trio.current_time() + TICK_S
        await trio.sleep(TICK_S)
