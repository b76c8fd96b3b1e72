"""The timers of the Raft machines. Clock ticks also report how long the host was suspended.

The leader of a group without other members has no timeouts, so it gets no ticks in an idle process.
"""

from __future__ import annotations

from collections.abc import Mapping

import trio

from cfs.core.raft import message as raft
from cfs.fs.meta.replicas.group import Group
from cfs.net.activity import current_activity
from cfs.net.periodic import next_poll_at

TICK_S = 0.1
IDLE_TICK_S = 1.0
"""How often a process whose groups need no ticks checks whether it has been suspended."""
SPARES_S = 0.008
"""How long entries are withheld from spare followers, and so how long a stalled one delays them."""
LATE_S = 0.25
"""The delay of a Raft clock tick above which the process is taken to have been suspended.

It was not getting CPU time.
"""


async def send_ticks(groups: Mapping[int, Group]) -> None:
    """Send periodic ticks to all Raft groups until cancelled."""
    activity = current_activity()
    due = wakes_at = trio.current_time()
    while True:
        now = trio.current_time()
        # A suspension during a rest may have begun at its start, so all of it counts.
        missed_ms = int((now - due) * 1000) if now - wakes_at > LATE_S else 0
        rests = not missed_ms and activity.is_idle and all(g.is_alone for g in groups.values())
        for group in groups.values():
            if rests:
                group.skip_tick()
                continue
            group.enqueue(raft.Tick(now_ms=int(now * 1000), missed_ms=missed_ms))
            if missed_ms:
                group.stopped(missed_ms / 1000)
        due = wakes_at = trio.current_time() + TICK_S
        if rests:
            wakes_at = next_poll_at(IDLE_TICK_S)
            with activity.resting(wakes_at):
                await trio.sleep_forever()
        else:
            await trio.sleep(TICK_S)


class SpareTimer:
    """Makes the leaders among a node's replicas feed their spare followers, all in one turn."""

    def __init__(self, groups: Mapping[int, Group]) -> None:
        self._groups = groups
        self._started = trio.Event()

    def start(self) -> None:
        """Feed the spares within `SPARES_S`."""
        self._started.set()

    async def run(self) -> None:
        """Run the timer until cancelled."""
        while True:
            await self._started.wait()
            await trio.sleep(SPARES_S)
            self._started = trio.Event()
            for group in self._groups.values():
                if group.machine.withholds:
                    group.enqueue(raft.FeedSpares())
