"""Runs the workers of the root Raft leader, one term and one site role at a time."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack

import trio

from cfs.core.root import sites
from cfs.fs.root.runtime.feature import Duty, Run, Scope
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.log import LOG
from cfs.net.periodic import until_due
from cfs.net.supervision import keep_running
from cfs.net.workers import listed

POLL_S = 0.5


async def perform(duty: Duty) -> None:
    """Run a worker until it is cancelled, and list it meanwhile."""
    try:
        with listed(duty.worker):
            await keep_running(duty.run)
    finally:
        duty.worker.reset()


class RootLeadership:
    """Runs the given workers whenever this node leads the root Raft group."""

    def __init__(
        self, replica: RootReplica, on_elected: Sequence[Run], duties: Sequence[Duty]
    ) -> None:
        self._replica = replica
        self._on_elected = on_elected
        self._duties = duties

    async def run(self) -> None:
        """Lead in every term that this node wins, until cancelled."""
        while True:
            term = await self._replica.until_leader()
            LOG.info("root_led", term=term)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._replica.until_lost, term, nursery.cancel_scope.cancel)
                nursery.start_soon(keep_running, self._lead)
            LOG.info("root_left", term=term)

    async def _lead(self) -> None:
        with ExitStack() as stack:
            for duty in self._duties:  # those of the other site role show as idle
                stack.enter_context(listed(duty.worker))
            for step in self._on_elected:
                await step()
            async with trio.open_nursery() as nursery:
                self._start(nursery, Scope.LEADER)
                await self._follow_site_role()

    async def _follow_site_role(self) -> None:
        """Run the primary's or the secondary's workers, switching when the site's role changes."""
        while True:
            primary = sites.follows(self._replica.state)
            async with trio.open_nursery() as nursery:
                self._start(nursery, Scope.SECONDARY if primary else Scope.PRIMARY)
                self._start(nursery, Scope.EITHER_SITE)
                while sites.follows(self._replica.state) == primary:
                    await until_due(POLL_S)
                nursery.cancel_scope.cancel()

    def _start(self, nursery: trio.Nursery, scope: Scope) -> None:
        for duty in self._duties:
            if duty.scope == scope:
                nursery.start_soon(perform, duty)
