"""Probes whether nodes can reach each other, which heartbeats alone do not show.

A node whose address is unusable (it listens on loopback, a firewall blocks it, its host name is
wrong) still sends heartbeats. So each node is probed by `PROBERS` others, on other machines if
there are any, which report failures in their own heartbeats. The assignment of probers follows from
the cluster map alone.

A node counts as unreachable after `TRIES` consecutive failures, because one slow reply proves
nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from cfs.core.api import meta, root
from cfs.core.api.cluster import Node, NodeState, Role
from cfs.core.errors import CfsError, DeadlineExceeded, Unavailable
from cfs.net.activity import note_activity
from cfs.net.ports import Calls
from cfs.net.tasks import open_tasks

PERIOD_S = 1.0
PROBE_TIMEOUT_S = 1.5
TRIES = 3
PROBERS = 3
ERROR_MAX = 200
_SERVING = (NodeState.IN, NodeState.DRAINING)


class ReachabilityProbe:
    """Probes the nodes assigned to this one and tracks which of them do not respond."""

    def __init__(self, node_id: int) -> None:
        self._node_id = node_id
        self._failures: dict[int, tuple[int, str]] = {}
        self._reached: int | None = None
        self._map_nodes: tuple[Node, ...] = ()
        self._chosen: list[Node] = []

    @property
    def unreached(self) -> dict[int, str]:
        """The last error for each node that this node cannot reach."""
        return {n: error for n, (tries, error) in self._failures.items() if tries >= TRIES}

    def note_reached(self, node_id: int | None) -> None:
        """Take a node's answer to another call for the answer to its next probe."""
        self._reached = node_id

    async def poll(self, nodes: Sequence[Node], calls: Calls, epoch: int) -> None:
        """Test once whether each node that this node monitors is reachable."""
        if tuple(nodes) != self._map_nodes:
            self._map_nodes, self._chosen = tuple(nodes), probe_targets(self._node_id, nodes)
        due = {node.node_id: node for node in self._chosen if node.node_id != self._reached}
        self._reached = None
        had_failures = bool(self._failures)
        self._failures = {n: f for n, f in self._failures.items() if n in due}
        if due:
            async with open_tasks() as tasks:
                for node in due.values():
                    tasks.start_soon(self._call, node, calls, epoch)
        if had_failures or self._failures:
            note_activity()

    async def _call(self, node: Node, calls: Calls, epoch: int) -> None:
        request = (
            ("root.map", root.GetMap(have_epoch=epoch))
            if node.role == Role.META
            else ("store.stat", meta.Empty())
        )
        try:
            await calls.call(node.node_id, *request, timeout_s=PROBE_TIMEOUT_S)
        except (Unavailable, DeadlineExceeded) as error:
            tries, _ = self._failures.get(node.node_id, (0, ""))
            self._failures[node.node_id] = (tries + 1, str(error)[:ERROR_MAX])
        except CfsError:  # it answered
            self._failures.pop(node.node_id, None)
        else:
            self._failures.pop(node.node_id, None)


def probe_targets(node_id: int, nodes: Iterable[Node]) -> list[Node]:
    """Return the nodes whose network reachability the given node must monitor.

    Each node is probed by its `PROBERS` predecessors in the ring of ids. Predecessors on the same
    machine are skipped if the cluster has several machines.
    """
    ring = sorted((n for n in nodes if n.state in _SERVING), key=lambda n: n.node_id)
    several = len({n.host for n in ring}) > 1
    chosen = []
    for at, node in enumerate(ring):
        left = PROBERS
        for step in range(1, len(ring)):
            before = ring[at - step]
            if several and before.host == node.host:
                continue
            if before.node_id == node_id:
                chosen.append(node)
            left -= 1
            if not left:
                break
    return chosen
