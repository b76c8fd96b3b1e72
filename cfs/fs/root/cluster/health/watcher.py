"""The worker that turns the failure detector's verdicts into changes of node states.

It keeps the leader's other workers from resting while a node is late, down or
short of disks. So their timeouts for such faults need no events of their own.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import trio

from cfs.core.api.cluster import NodeState
from cfs.core.errors import Retryable
from cfs.core.place import stacking
from cfs.core.root import commands
from cfs.core.root.records import NodeRecord
from cfs.core.root.settings import read_settings
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.cluster.health.detector import Detector, disks_lacking
from cfs.fs.root.cluster.health.shortfalls import read_shortfalls
from cfs.fs.root.cluster.health.supply import supplies
from cfs.fs.root.cluster.health.survival import data_survives
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.activity import current_activity
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

POLL_S = 0.5
IDLE_POLL_S = 1.0
"""The interval in an idle cluster. A silent node ends it well before the node counts as down."""
LATE_S = 1.5
"""The age of the last heartbeat from which workers may start to distrust it."""


class NodeWatcher:
    """Marks nodes down, out and in again, on the root leader."""

    def __init__(
        self,
        replica: RootReplica,
        view: ClusterView,
        detector: Detector,
        in_maintenance: Callable[[], frozenset[int]],
    ) -> None:
        self.worker = Worker("nodes")
        self._replica = replica
        self._view = view
        self._detector = detector
        self._in_maintenance = in_maintenance
        self._healthy: list[int] = []
        """The nodes that the last complete poll has found in service, or empty if any was not."""

    async def begin(self) -> None:
        """Forget the heartbeats of earlier terms, before any worker reads them."""
        self._detector.begin(trio.current_time())

    async def run(self) -> None:
        """Watch the nodes until cancelled."""
        self.worker.state = "watching"
        await run_periodically(
            self._poll,
            POLL_S,
            rests=True,
            rest_s=IDLE_POLL_S,
            worker=self.worker,
            failure_event="root_worker_failed",
        )

    def _domains_needed(self, nodes: list[NodeRecord]) -> int:
        """Return the failure domains that must remain for a node to be taken out.

        With stacks one is enough, if the others have the devices and can supply the data.
        """
        cluster_map, total = self._view.map, self._replica.cluster().profile.total
        down = [r.node.node_id for r in nodes if r.node.state == NodeState.DOWN]
        if not down or not stacking.is_stacked(cluster_map.placement):
            return total
        state, stores = self._replica.state, self._detector.stores()
        supply = supplies(state, cluster_map, cluster_map.placement, nodes, stores)[0]
        is_readable = (data_survives(cluster_map, down, read_shortfalls(state)) or 0) >= 0
        return 1 if is_readable and supply.places(NodeState.IN) >= total else total

    def _is_late(self, node_id: int) -> bool:
        beat = self._detector.beats.get(node_id)
        return beat is None or trio.current_time() - beat.at > LATE_S

    def _is_healthy(self, record: NodeRecord) -> bool:
        if record.node.state != NodeState.IN or self._is_late(record.node.node_id):
            return False
        store = self._detector.beats[record.node.node_id].heartbeat.store
        return store is None or not disks_lacking(record, store)

    async def _poll(self) -> None:
        activity, now = current_activity(), trio.current_time()
        if self._healthy and activity.is_idle and not any(self._is_late(n) for n in self._healthy):
            self._detector.poll(now, [], 0)  # only to notice a stall of this process
            return
        nodes = self._replica.nodes()
        is_healthy = all(map(self._is_healthy, nodes))
        self._healthy = [record.node.node_id for record in nodes] if is_healthy else []
        if not is_healthy:
            activity.note()
        settings = read_settings(self._replica.state)
        self._detector.configure(grace_s=settings.grace_s, share_max=settings.share_max)
        self._detector.in_maintenance = self._in_maintenance()
        changes = self._detector.poll(now, nodes, self._domains_needed(nodes))
        for change in changes:
            LOG.info("node_state", node=change.node_id, old=change.old, new=change.new)
        if changes:  # together, so that a failed rack causes one new map
            with suppress(Retryable):  # a state has changed meanwhile
                await self._replica.propose(commands.SetStates(changes=changes))
