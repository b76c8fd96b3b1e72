"""Lets a metadata node learn from the other nodes that its own state is not to be trusted.

A Raft majority believes its own logs. So a majority that was removed by a recovery would elect a
leader and form a second cluster, and one that was reverted would overwrite the newer replica. A
starting node therefore takes part in no election until it has called the other nodes, or waited
`CALL_S` for them. It follows a leader meanwhile. Afterwards it keeps calling the nodes that it has
not reached or that are not in service, which is how the real cluster looks to a removed node.

* If a node reports it as removed, it ends.
* If it is about to change its address while its old address answers as the same node, it ends.
* It votes for no log that lacks an entry that a peer has committed (`raft.Floor`).

A storage node cannot speak for the cluster. Its word lasts only for this run, and is ignored while
every metadata node and most storage nodes accept the caller.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from contextlib import suppress

import trio

from cfs.core import levels
from cfs.core.api.cluster import Node, NodeState, Role
from cfs.core.api.incarnations import CheckNode, NodeCheck
from cfs.core.api.meta import Empty
from cfs.core.api.methods import NODE_CHECK, ROOT_MAP, STORE_STAT
from cfs.core.api.root import GetMap
from cfs.core.errors import CfsError, Revoked
from cfs.core.raft import message as raft
from cfs.fs.membership.incarnation import Excluded, ThisIncarnation
from cfs.fs.meta.replicas.host import Host
from cfs.fs.node.process import Process
from cfs.net.periodic import until_due
from cfs.net.tasks import open_tasks

CALL_S = 1.5
PERIOD_S = 1.0
STORAGE_CALLS_MAX = 32
"""The most storage nodes that one round calls."""
_NO_ELECTIONS = 1 << 62
_SERVING = (NodeState.IN, NodeState.DRAINING)


@dataclasses.dataclass
class Answers:
    """The outcome of calling some nodes. Those that did not answer are in neither list."""

    accepting: list[Node] = dataclasses.field(default_factory=list)
    refusing: list[Node] = dataclasses.field(default_factory=list)
    """The nodes for which the caller is no longer a member."""
    checks: list[NodeCheck] = dataclasses.field(default_factory=list)


async def call_nodes(process: Process, nodes: Sequence[Node], timeout_s: float) -> Answers:
    """Ask some nodes at once whether they accept this metadata node. Its pool must be running."""
    pool, cluster_map, answers = process.pool, process.view.map, Answers()
    me = process.member.node_id

    async def accepts(node: Node) -> bool:
        if cluster_map.level >= levels.INCARNATIONS:
            request = CheckNode(caller=me)
            check, _ = await pool.call(node.node_id, NODE_CHECK, request, timeout_s=timeout_s)
            if node.role == Role.META:
                answers.checks.append(check)
            # Its certificate is not revoked if the removed nodes have renewed it among themselves.
            is_later = check.epoch > cluster_map.epoch and cluster_map.node(me) is not None
            return check.knows_caller or not is_later
        if node.role == Role.META:
            have = GetMap(have_epoch=cluster_map.epoch)
            await pool.call(node.node_id, ROOT_MAP, have, timeout_s=timeout_s)
        else:
            await pool.call(node.node_id, STORE_STAT, Empty(), timeout_s=timeout_s)
        return True

    async def call(node: Node) -> None:
        try:
            (answers.accepting if await accepts(node) else answers.refusing).append(node)
        except Revoked:
            answers.refusing.append(node)
        except CfsError:
            return

    async with open_tasks() as tasks:
        for node in nodes:
            tasks.start_soon(call, node)
    return answers


def removal_text(name: str, witness: str) -> str:
    """Return the message for a metadata node that another node has reported as removed."""
    return (
        f"{name} was removed from the cluster, according to {witness}, and must not run again: "
        "disable its service and empty its directory; the machine can then join as a new node"
    )


class RollCall:
    """Calls the other nodes on behalf of one metadata process."""

    def __init__(self, process: Process, incarnation: ThisIncarnation, host: Host) -> None:
        self._process = process
        self._incarnation = incarnation
        self._host = host
        self._me = process.view.node(process.member.node_id)
        self._accepting: set[int] = set()
        """The nodes that accepted this one when they were last called."""
        self._floors = dict.fromkeys(host.groups, 0)
        self._turn = 0

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Hold back the elections, then call the nodes until cancelled. Raises Excluded.

        Start it before the Raft host.
        """
        self._set_floors(dict.fromkeys(self._floors, _NO_ELECTIONS))
        task_status.started()
        async with open_tasks() as tasks:
            tasks.start_soon(self._require_no_original)
            await self._round()
        self._set_floors(self._floors)
        while True:
            await until_due(PERIOD_S, rests=lambda: not self._due())
            if await self._round():
                self._set_floors(self._floors)

    def _due(self) -> list[Node]:
        me = self._process.member.node_id
        others = (n for n in self._process.view.map.nodes if n.node_id != me)
        return [n for n in others if n.node_id not in self._accepting or n.state not in _SERVING]

    async def _round(self) -> bool:
        """Call the nodes that are due, and return whether a floor has risen."""
        view, me = self._process.view, self._process.member.node_id
        others = [n for n in view.map.nodes if n.node_id != me]
        due = self._due()
        called = [n for n in due if n.role == Role.META]
        if self._me is None or not self._me.parent:  # a shard process ends with its main process
            storage = [n for n in due if n.role != Role.META]
            self._turn = (self._turn + STORAGE_CALLS_MAX) % max(1, len(storage))
            called += (storage[self._turn :] + storage[: self._turn])[:STORAGE_CALLS_MAX]
        answers = await call_nodes(self._process, called, CALL_S)
        first = [c for c in answers.checks if c.node_id not in self._accepting]
        self._accepting -= {node.node_id for node in called}
        self._accepting |= {node.node_id for node in answers.accepting}
        if error := self._removal(others, answers.refusing):
            raise error
        return self._raise_floors(first)

    def _removal(self, others: list[Node], refusing: list[Node]) -> Excluded | None:
        """Return the error that ends this node if it was removed and might still act as a voter."""
        me, groups = self._me, self._host.groups.values()
        if me is None or me.parent:
            return None
        if not any(me.node_id in group.config.voters for group in groups):
            return None
        witnesses = [node.name for node in refusing if node.role == Role.META]
        if self._process.view.node(me.node_id) is None:
            witnesses.append("the cluster map")
        if witnesses:
            return self._incarnation.exclusion(removal_text(me.name, witnesses[0]), is_lasting=True)
        has_all_metas = all(n.node_id in self._accepting for n in others if n.is_meta_node)
        accepting = sum(n.role == Role.STORAGE and n.node_id in self._accepting for n in others)
        if not refusing or (has_all_metas and accepting > len(refusing)):
            return None
        return Excluded(removal_text(me.name, refusing[0].name))

    async def _require_no_original(self) -> None:
        """Raise Excluded if this node moves away from an address at which it still runs."""
        view, member = self._process.view, self._process.member
        node = view.map.node(member.node_id)
        if node is None or view.own_move is None or view.map.level < levels.INCARNATIONS:
            return
        check = None
        with suppress(CfsError):
            request = CheckNode(
                caller=node.node_id,
                process=self._incarnation.process,
                moves_to=f"{member.host}:{member.port}",
            )
            check, _ = await self._process.pool.call_address(
                node.host, node.port, NODE_CHECK, request, timeout_s=CALL_S
            )
        if check and check.node_id == node.node_id and check.process != self._incarnation.process:
            raise self._incarnation.duplicate_error(f"{node.host}:{node.port}")

    def _raise_floors(self, checks: list[NodeCheck]) -> bool:
        before = dict(self._floors)
        for check in checks:
            for number, index in check.committed.items():
                group = self._host.groups.get(number)
                if number in before and group is not None and check.node_id in group.config.voters:
                    self._floors[number] = max(self._floors[number], index)
        return self._floors != before

    def _set_floors(self, floors: dict[int, int]) -> None:
        for number, index in floors.items():
            if (group := self._host.groups.get(number)) is not None:
                group.enqueue(raft.Floor(index=index))
