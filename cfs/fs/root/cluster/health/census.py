"""The root leader's present knowledge of the redundancy, for the jobs and commands that need it."""

from __future__ import annotations

from collections.abc import Iterable

import trio

from cfs.core.api.cluster import NodeState
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.cluster.health import survival
from cfs.fs.root.cluster.health.detector import Detector
from cfs.fs.root.cluster.health.shortfalls import Shortfalls, read_shortfalls
from cfs.fs.root.runtime.replica import RootReplica

POLL_S = 0.1
_SERVING = (NodeState.IN, NodeState.DRAINING)


class Census:
    """Applies `survival` to the current map, heartbeats and findings."""

    def __init__(self, replica: RootReplica, view: ClusterView, detector: Detector) -> None:
        self._replica = replica
        self._view = view
        self._detector = detector

    def absent(self) -> set[int]:
        """Return the storage nodes that are offline, may lack fragments, or have not reported."""
        stores = self._detector.stores()
        absent = survival.absences(self._replica.nodes(), stores, ())
        return {*absent, *survival.unheard(self._view.map, stores)}

    def unconfirmed(self) -> set[int]:
        """Return the storage nodes that were not compared since they were marked."""
        return set(survival.unconfirmed(self._replica.nodes()))

    def is_member(self, node_id: int) -> bool:
        """Return whether a storage node belongs to any placement group."""
        return any(node_id in members for members in self._view.map.placement)

    def shortfalls(self) -> Shortfalls:
        """Return what the data lacks apart from the fragments of absent nodes."""
        return read_shortfalls(self._replica.state, self._detector.stores())

    def spares(self, also_absent: Iterable[int] = ()) -> dict[int, int]:
        """Return how many more nodes each placement group can certainly lose."""
        return self.margins(also_absent).nodes

    def margins(self, also_absent: Iterable[int] = ()) -> survival.Margins:
        """Return how many more nodes and fragments each placement group can certainly lose."""
        stores = self._detector.stores()
        lost = survival.lost_positions(survival.absences(self._replica.nodes(), stores, ()))
        whole = survival.unheard(self._view.map, stores).union(also_absent)
        lost |= dict.fromkeys(whole, survival.WHOLE_NODE)
        return survival.Margins(self._view.map, lost, self.shortfalls())

    async def hear_from(self, nodes: Iterable[int]) -> None:
        """Wait until each node has sent another heartbeat, or is down, which takes seconds."""
        beats = self._detector.beats
        before = {node: beats.get(node) for node in nodes}
        while any(beats.get(n) is beat and self._serves(n) for n, beat in before.items()):  # noqa: ASYNC110 - no event
            await trio.sleep(POLL_S)

    def _serves(self, node_id: int) -> bool:
        node = self._view.node(node_id)
        return node is not None and node.state in _SERVING
