"""The worker that turns the failure detector's verdicts into changes of node states."""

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
from cfs.fs.root.cluster.health.detector import Detector
from cfs.fs.root.cluster.health.shortfalls import read_shortfalls
from cfs.fs.root.cluster.health.supply import supplies
from cfs.fs.root.cluster.health.survival import data_survives
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

POLL_S = 0.5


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

    async def begin(self) -> None:
        """Forget the heartbeats of earlier terms, before any worker reads them."""
        self._detector.begin(trio.current_time())

    async def run(self) -> None:
        """Watch the nodes until cancelled."""
        self.worker.state = "watching"
        await run_periodically(
            self._poll, POLL_S, worker=self.worker, failure_event="root_worker_failed"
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

    async def _poll(self) -> None:
        nodes = self._replica.nodes()
        settings = read_settings(self._replica.state)
        self._detector.configure(grace_s=settings.grace_s, share_max=settings.share_max)
        self._detector.in_maintenance = self._in_maintenance()
        changes = self._detector.poll(trio.current_time(), nodes, self._domains_needed(nodes))
        for change in changes:
            LOG.info("node_state", node=change.node_id, old=change.old, new=change.new)
        if changes:  # together, so that a failed rack causes one new map
            with suppress(Retryable):  # a state has changed meanwhile
                await self._replica.propose(commands.SetStates(changes=changes))
