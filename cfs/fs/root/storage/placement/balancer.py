"""Starts a rebalance automatically when capacity is added or data is unevenly distributed.

The balance is checked once nodes and placement have been unchanged for `SETTLED_S`, so that several
changes (adding three nodes, assigning racks to ten) are considered together. An operator can
rebalance sooner by hand. Nothing starts while a node is down or data is moving. The threshold and
the rate are the settings `uneven_share` and `quiet_rate`. The rebalance is an ordinary job, which
an operator can stop.
"""

from __future__ import annotations

import trio

from cfs.core.api.cluster import NodeState, Role
from cfs.core.root import records
from cfs.core.root.rates import default_rate
from cfs.core.root.settings import read_settings
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.storage.placement.plans import Plans
from cfs.fs.root.storage.placement.repair_scheduler import RepairScheduler
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

POLL_S = 5.0
SETTLED_S = 60.0


class Balancer:
    """Monitors the data distribution and starts a rebalance when it is uneven."""

    def __init__(self, *, replica: RootReplica, plans: Plans, scheduler: RepairScheduler) -> None:
        self.worker = Worker("balancer")
        self._replica = replica
        self._plans = plans
        self._scheduler = scheduler

    async def run(self) -> None:
        """Check the data distribution periodically while this node leads."""
        seen: tuple[object, ...] = ()
        since, checked = trio.current_time(), False

        async def step() -> None:
            nonlocal seen, since, checked
            counters = records.get_counters(self._replica.state)
            share = read_settings(self._replica.state).uneven_share
            now = counters.placement_epoch, share, self._is_quiet(), self._plans.basis()
            if now != seen:
                seen, since, checked = now, trio.current_time(), False
            if checked or trio.current_time() - since < SETTLED_S:
                return
            if share and counters.written and self._is_quiet():
                await self._rebalance_if_uneven(share)
            checked = True

        await run_periodically(
            step,
            POLL_S,
            wait_first=True,
            rests=lambda: checked,
            worker=self.worker,
            failure_event="balance_not_judged",
        )

    def _is_quiet(self) -> bool:
        states = {r.node.state for r in self._replica.nodes() if r.node.role == Role.STORAGE}
        return NodeState.DOWN not in states and not self._scheduler.moving()

    async def _rebalance_if_uneven(self, share: float) -> None:
        plan = await self._plans.rebalance()
        if plan.moves and (plan.uneven > share or plan.crowded):
            LOG.info("data_uneven", furthest=round(plan.uneven, 2), crowded=plan.crowded)
            rate = default_rate(self._replica.state, "quiet_rate")
            await self._scheduler.start("rebalance", {}, rate=rate)
