"""Sets the number of processes of a metadata node.

Each additional *shard process* has a node record of its own, with `Node.parent` set, because Raft
and RPC address it like a node. A surplus one is only marked as draining here;
`cfs.fs.root.storage.placement.processes` moves its replicas and then removes it.
"""

from __future__ import annotations

from itertools import islice
from typing import ClassVar

from msgspec.structs import replace

from cfs.core.api.cluster import Node, NodeState
from cfs.core.errors import NotFound, Refused
from cfs.core.kv import Writer
from cfs.core.levels import META_PROCESSES
from cfs.core.root import records
from cfs.core.root.command import Command
from cfs.core.root.records import NodeRecord

PROCESSES_MAX = 16
"""The most processes of one node. Each adds a heartbeat, and a connection for every client."""
_PORT_END = 1 << 16


class SetProcesses(Command, frozen=True, kw_only=True, tag="processes"):
    """Set how many processes a metadata node runs, including its main process."""

    LEVEL: ClassVar[int] = META_PROCESSES

    node_id: int
    count: int
    first_port: int = 0
    """The lowest port for new processes; 0 selects the one after the node's."""
    now_ms: int = 0


def set_processes(kv: Writer, command: SetProcesses) -> int:
    """Add the missing shard processes of a node, and mark the surplus ones as draining."""
    stored = records.get_all(kv, NodeRecord, records.NODE_PREFIX)
    parent = next((r.node for r in stored if r.node.node_id == command.node_id), None)
    if parent is None or not parent.is_meta_node:
        raise NotFound(f"there is no metadata node {command.node_id}")
    wanted = [parent.process_name(number) for number in range(2, command.count + 1)]
    existing = {r.node.name: r for r in stored if r.node.parent == parent.node_id}
    missing = [name for name in wanted if name not in existing]
    for record in stored:
        if record.node.name in missing and not record.node.parent:
            raise Refused(f"a node named {record.node.name} exists already: remove it first")
    ports = _choose_ports(parent, [r.node for r in stored], len(missing), command.first_port)
    first_id = records.get_counters(kv).next_node
    for node_id, (name, port) in enumerate(zip(missing, ports, strict=True), first_id):
        node = replace(
            parent,
            node_id=node_id,
            name=name,
            port=port,
            state=NodeState.JOINING,
            serial=0,
            parent=parent.node_id,
        )
        records.put_node(kv, NodeRecord(node=node, resting=NodeState.JOINING))
    for name, record in existing.items():
        if name not in wanted:
            records.put_node(kv, _with_state(record, NodeState.DRAINING))
        elif record.resting == NodeState.DRAINING:
            records.put_node(kv, _with_state(record, NodeState.IN))
    records.bump(kv, placed=True, next_node=first_id + len(missing))
    return command.count


def require_node(node: Node) -> None:
    """Raise Refused if an operator has named a shard process instead of its node."""
    if node.parent:
        raise Refused(
            f"{node.name} is a process of metadata node {node.member_name}: name that node, or "
            f"run cfs node processes {node.member_name} COUNT"
        )


def _choose_ports(parent: Node, nodes: list[Node], count: int, first_port: int) -> list[int]:
    if first_port and not count:
        raise Refused(
            f"{parent.name} gets no new process, so no port is assigned: to change its ports, "
            "first reduce it to one process and wait until the others are gone"
        )
    taken = {node.port for node in nodes if node.host == parent.host}
    candidates = range(first_port or parent.port + 1, _PORT_END)
    ports = list(islice((port for port in candidates if port not in taken), count))
    if len(ports) < count:
        raise Refused(f"too few ports are left from {candidates.start}: give a lower --first-port")
    return ports


def _with_state(record: NodeRecord, state: NodeState) -> NodeRecord:
    """Return a record with a new state, which an offline process assumes when it returns."""
    if record.node.state in (NodeState.DOWN, NodeState.OUT):
        return replace(record, resting=state)
    return replace(record, resting=state, node=replace(record.node, state=state))
