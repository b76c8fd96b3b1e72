"""Administrative commands that list nodes and change their records. They move no data."""

from __future__ import annotations

from cfs.core.api import admin
from cfs.core.api.cluster import Node, NodeState, Role
from cfs.core.errors import Malformed, NotFound, Refused
from cfs.core.place import domains
from cfs.core.root import commands, records
from cfs.core.root.processes import require_node
from cfs.core.root.records import NodeRecord
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.replica import RootReplica

_SETTABLE = (NodeState.IN, NodeState.DRAINING, NodeState.OUT)


def find_node(replica: RootReplica, wanted: int | str) -> NodeRecord:
    """Find the first node with an id or name. Raises NotFound, and Refused for a shard process."""
    for record in replica.nodes():
        if wanted in (record.node.node_id, record.node.name):
            require_node(record.node)
            return record
    raise NotFound(f"there is no node {wanted!r}; see cfs node list")


class NodeRecordCommands:
    """Lists nodes, and sets their state, address, failure domain and weight."""

    def __init__(self, replica: RootReplica) -> None:
        self._replica = replica
        self.table: Table = {
            admin.NodeList: self._node_list,
            admin.NodeSetState: self._node_state,
            admin.NodeSet: self._node_set,
        }

    async def _node_list(self, _request: admin.NodeList, _by: str) -> admin.Nodes:
        return admin.Nodes(
            nodes=tuple(
                admin.NodeRow(
                    node=r.node.node_id,
                    name=r.node.name,
                    role=r.node.role.value,
                    host=r.node.host,
                    port=r.node.port,
                    domain=r.node.domain,
                    state=r.node.state.value,
                    weight=r.node.weight,
                    serial=f"{r.node.serial:x}",
                )
                for r in self._replica.nodes()
            )
        )

    async def _node_state(self, request: admin.NodeSetState, _by: str) -> admin.NodeStateReply:
        node, state = find_node(self._replica, request.node).node, request.state
        if state not in _SETTABLE:
            raise Malformed(f"a node can be set in, draining or out, not {state!r}")
        change = commands.StateChange(node.node_id, node.state, state)
        await self._replica.propose(commands.SetStates(changes=(change,)))
        return admin.NodeStateReply(node=node.node_id, state=state)

    async def _node_set(self, request: admin.NodeSet, _by: str) -> admin.NodeId:
        node = find_node(self._replica, request.node).node
        if request.weight is not None and request.weight <= 0:
            raise Malformed("a weight is a number above 0; to empty a node, use cfs node drain")
        if request.host == "":
            raise Malformed("host is missing")
        if request.domain is not None:
            self._check_domain(node, domains.check(request.domain))
        await self._replica.propose(
            commands.SetNode(
                node_id=node.node_id,
                host=request.host,
                port=request.port,
                domain=request.domain,
                weight=request.weight,
            )
        )
        return admin.NodeId(node=node.node_id)

    def _check_domain(self, node: Node, domain: str) -> None:
        """Raise Refused if fewer failure domains would remain than placement groups need."""
        others = [r.node for r in self._replica.nodes() if r.node.node_id != node.node_id]
        left = {n.domain for n in others if n.role == node.role and n.state != NodeState.OUT}
        needed = max((len(members) for members in self._lists()), default=0)
        if node.role == Role.STORAGE and domain in left and len(left) < needed:
            raise Refused(
                f"moving {node.name} to {domain} would leave {len(left)} failure "
                f"domains, and placement groups need {needed}: give the node its own "
                f"subdomain, such as {domain}/{node.name}"
            )

    def _lists(self) -> list[tuple[int, ...]]:
        state = self._replica.state
        placements = records.get_all(state, records.PlacementRecord, records.PLACEMENT_PREFIX)
        return [record.members for record in placements]
