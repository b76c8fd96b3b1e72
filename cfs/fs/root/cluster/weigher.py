"""Keeps the weights of the storage nodes in proportion to their disks.

A new node is weighed at once, before it receives data. After that, a size must have been different
for `SETTLED_S`, and a node that lacks a disk keeps its weight until it has been repaired. A weight
only directs moves, which never lower the redundancy. See `cfs.core.place.weights`.
"""

from __future__ import annotations

from contextlib import suppress

import trio

from cfs.core import levels
from cfs.core.api import admin
from cfs.core.api.cluster import Node, NodeState
from cfs.core.errors import Refused, Retryable
from cfs.core.place import weights
from cfs.core.root import commands, records
from cfs.fs.root.cluster.health.detector import Detector, disks_lacking
from cfs.fs.root.cluster.nodes import find_node
from cfs.fs.root.runtime.feature import Duty, Feature
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

POLL_S = 0.5
SETTLED_S = 60.0


class Weigher:
    """Derives the storage nodes' weights from their heartbeats, on the root leader."""

    def __init__(self, replica: RootReplica, detector: Detector) -> None:
        self._worker = Worker("weights")
        self._replica = replica
        self._detector = detector
        self._outdated_since: dict[int, float] = {}
        self.feature = Feature(
            commands={admin.NodeWeigh: self._weigh}, workers=[Duty(self._worker, self.run)]
        )

    async def run(self) -> None:
        """Weigh new and resized nodes until cancelled."""

        async def step() -> None:
            with suppress(Retryable):  # an administrator was faster
                await self.poll()

        self._outdated_since = {}
        await run_periodically(
            step,
            POLL_S,
            rests=lambda: not self._outdated_since,
            worker=self._worker,
            failure_event="root_worker_failed",
        )

    async def poll(self) -> None:
        """Store the weights that are due."""
        counters = records.get_counters(self._replica.state)
        if counters.level < levels.DISK_WEIGHTS:
            return
        now, stored = trio.current_time(), self._replica.nodes()
        sizes = self._sizes(stored)
        outdated = [r.node for r in stored if weights.is_outdated(r.node, sizes[r.node.node_id])]
        since = {n.node_id: self._outdated_since.get(n.node_id, now) for n in outdated}
        self._outdated_since = since
        wait_s = SETTLED_S if counters.written else 0
        if due := [n for n in outdated if not n.weighed or now - since[n.node_id] >= wait_s]:
            await self._replica.propose(self._command(due, stored))

    def automatic(self, node: Node) -> commands.SetWeights:
        """Return the command that makes a node's weight follow its disks again. Raises Refused."""
        stored = self._replica.nodes()
        if not self._sizes(stored)[node.node_id]:
            raise Refused(
                f"{node.name} is no storage node that runs with all its disks: see cfs status"
            )
        return self._command([node], stored)

    async def _weigh(self, request: admin.NodeWeigh, _by: str) -> admin.AutomaticWeight:
        command = self.automatic(find_node(self._replica, request.node).node)
        if not request.dry_run:
            await self._replica.propose(command)
        return admin.AutomaticWeight(weight=command.weighings[0].weight)

    def _sizes(self, stored: list[records.NodeRecord]) -> dict[int, int]:
        """Return the size of each node; 0 unless it is in service with all its disks."""
        stores = self._detector.stores()
        sizes = weights.sizes_of({n: store.disks for n, store in stores.items() if store})
        return {
            record.node.node_id: sizes[record.node.node_id]
            if (store := stores.get(record.node.node_id))
            and record.node.state == NodeState.IN
            and not disks_lacking(record, store)
            else 0
            for record in stored
        }

    def _command(self, due: list[Node], stored: list[records.NodeRecord]) -> commands.SetWeights:
        sizes, state = self._sizes(stored), self._replica.state
        lists = records.get_all(state, records.PlacementRecord, records.PLACEMENT_PREFIX)
        members = {member for record in lists for member in record.members}
        unit = weights.unit_of([record.node for record in stored], sizes, members)
        return commands.SetWeights(
            weighings=tuple(
                commands.Weighing(
                    node_id=node.node_id,
                    before=node.weighed,
                    size=sizes[node.node_id],
                    weight=weights.weight_for(node, sizes[node.node_id], unit),
                )
                for node in due
            )
        )
