"""Splits placement groups as storage nodes are added, or on an operator's command.

`cfs.core.root.splits` has the rules. A split moves no data; the `Balancer` spreads the new groups.
"""

from __future__ import annotations

import trio

from cfs.core import levels
from cfs.core.api import admin
from cfs.core.api.cluster import NodeState, Role
from cfs.core.root import commands, records, splits
from cfs.core.root.settings import read_settings
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.jobs.runner import POLL_S as JOB_POLL_S
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

POLL_S = 10.0
"""Well below the delay of the `Balancer`, so that a split precedes the rebalance."""


class Splitter:
    """Keeps the number of placement groups in proportion to the number of storage nodes."""

    def __init__(self, replica: RootReplica, jobs: Jobs) -> None:
        self.worker = Worker("splitter")
        self._replica = replica
        self._jobs = jobs
        self.table: Table = {admin.GroupsGet: self._get, admin.GroupsSet: self._set}

    async def run(self) -> None:
        """Check the number of placement groups periodically while this node leads."""
        await run_periodically(
            self.poll, POLL_S, wait_first=True, worker=self.worker, failure_event="split_failed"
        )

    async def poll(self) -> None:
        """Split the placement groups if there are too few and nothing prevents it."""
        status = self._status()
        if status.target > status.groups and not status.blocked_by:
            await self._split(status.target)

    async def _get(self, _request: admin.GroupsGet, _by: str) -> admin.PlacementGroups:
        return self._status()

    async def _set(self, request: admin.GroupsSet, _by: str) -> admin.PlacementGroups:
        await self._split(request.count)
        return self._status()

    async def _split(self, count: int) -> None:
        # The state machine sees only job records, and a task briefly outlives a pause or cancel.
        while self._jobs.is_stopping(splits.GROUP_JOBS):  # noqa: ASYNC110 - polls another task
            await trio.sleep(JOB_POLL_S)
        await self._replica.propose(commands.SplitGroups(count=count))

    def _status(self) -> admin.PlacementGroups:
        count = self._replica.cluster().placement_count
        limit = splits.limit(self._replica.cluster())
        per_node = read_settings(self._replica.state).groups_per_node
        nodes = sum(
            r.node.role == Role.STORAGE
            and r.resting == NodeState.IN
            and r.node.state != NodeState.OUT
            for r in self._replica.nodes()
        )
        target = splits.target_count(count, nodes, per_node, limit)
        return admin.PlacementGroups(
            groups=count,
            limit=limit,
            storage_nodes=nodes,
            groups_per_node=per_node,
            target=target,
            blocked_by=self._obstacle() if target > count else "",
        )

    def _obstacle(self) -> str:
        counters = records.get_counters(self._replica.state)
        if counters.level < levels.SPLITS:
            return f"the cluster is below feature level {levels.SPLITS} (cfs admin upgrade finish)"
        if not counters.written:  # until then, every new node makes the placer plan all groups
            return "no client has used the cluster"
        return splits.obstacle(self._replica.state)
