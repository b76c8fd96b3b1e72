"""Administrative commands for draining and removing nodes, rebalancing and the erasure profile."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from cfs.core.api import admin
from cfs.core.api.cluster import Node, NodeState, Profile, Role
from cfs.core.errors import Malformed, Refused
from cfs.core.place import classes, domains
from cfs.core.place.replicas import REPLICAS
from cfs.core.root import commands
from cfs.core.root.nodes import check_profile
from cfs.core.root.processes import PROCESSES_MAX
from cfs.core.root.records import JobState, NodeRecord
from cfs.fs.root.cluster.health.census import Census
from cfs.fs.root.cluster.nodes import find_node
from cfs.fs.root.cluster.rollout.progress import KIND as UPGRADE
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.storage.placement.placer import Placer
from cfs.fs.root.storage.placement.plans import Plans
from cfs.fs.root.storage.placement.redundancy import REPLACE_ADVICE, Redundancy

_PORTS = range(1024, 1 << 16)
"""The ports on which an unprivileged process can listen."""


class NodeCommands:
    """Handles the node and profile commands on the root Raft leader."""

    def __init__(
        self,
        replica: RootReplica,
        redundancy: Redundancy,
        plans: Plans,
        jobs: Jobs,
        census: Census,
        placer: Placer,
        disk_moves: Callable[[], dict[str, int]],
    ) -> None:
        self._disk_moves = disk_moves
        self._census = census
        self._placer = placer
        self._replica = replica
        self._plans = plans
        self._redundancy = redundancy
        self._jobs = jobs
        self.table: Table = {
            admin.DrainCheck: self._drain_check,
            admin.DrainUndo: self._drain_undo,
            admin.NodeOut: self._out,
            admin.NodeProcesses: self._processes,
            admin.NodeRemove: self._remove,
            admin.RebalancePlan: self._plan,
            admin.ProfileGet: self._profile_get,
            admin.ProfileSet: self._profile_set,
        }

    async def _drain_check(self, request: admin.DrainCheck, _by: str) -> admin.Done:
        self._redundancy.check_drain({"node": request.node})
        return admin.Done()

    async def _drain_undo(self, request: admin.DrainUndo, _by: str) -> admin.NodeName:
        record = find_node(self._replica, request.node)
        node = record.node
        for job in self._jobs.active("drain"):
            if job.spec.get("node") in (node.name, node.node_id):
                await self._jobs.control(job.number, state=JobState.CANCELLED)
        if record.resting != NodeState.DRAINING:
            raise Refused(f"{node.name} is {node.state} and is not being drained")
        # A node that is still offline is soon marked down again.
        change = commands.StateChange(node.node_id, node.state, NodeState.IN)
        await self._replica.propose(commands.SetStates(changes=(change,)))
        return admin.NodeName(node=node.name)

    async def _out(self, request: admin.NodeOut, _by: str) -> admin.NodeName:
        nodes = [record.node for record in self._replica.nodes() if not record.node.parent]
        node = self._find_newest(request.node)
        if node.state != NodeState.OUT:
            self._check_replaceable(node, nodes)
            # As after the grace period, the node is back in service if it returns.
            change = commands.StateChange(node.node_id, node.state, NodeState.OUT, settled=False)
            await self._replica.propose(commands.SetStates(changes=(change,)))
        return admin.NodeName(node=node.name)

    def _check_replaceable(self, node: Node, nodes: list[Node]) -> None:
        """Raise Refused unless a node is down and the others can take over its data."""
        if node.state != NodeState.DOWN:
            raise Refused(
                f"{node.name} is {node.state}, not down: empty a running node with cfs node drain"
            )
        left = [n for n in nodes if n.role == node.role and n.state == NodeState.IN]
        if node.role == Role.META:
            count, needed, unit = len(left), REPLICAS, "metadata nodes"
        else:
            supply = self._plans.supplies()[0]
            count = supply.places(NodeState.IN)
            unit = "devices" if supply.is_stacked else "failure domains"
            needed = self._replica.cluster().profile.total
        if count < needed:
            raise Refused(
                f"{node.name} cannot be rebuilt: {count} {unit} are in service and {needed} are "
                "needed; start the nodes that are down, or add a replacement (cfs node add)"
            )

    async def _processes(self, request: admin.NodeProcesses, _by: str) -> admin.ProcessAddresses:
        node = self._find_newest(request.node)
        self._check_processes(node, request)
        await self._replica.propose(
            commands.SetProcesses(
                node_id=node.node_id, count=request.count, first_port=request.first_port or 0
            )
        )
        kept = [
            r.node
            for r in self._replica.nodes()
            if r.node.parent == node.node_id and r.resting != NodeState.DRAINING
        ]
        return admin.ProcessAddresses(
            processes={n.name: f"{n.host}:{n.port}" for n in (node, *kept)}
        )

    def _check_processes(self, node: Node, request: admin.NodeProcesses) -> None:
        if not node.is_meta_node:
            raise Refused(f"{node.name} is a {node.role} node: name a metadata node")
        if not 1 <= request.count <= PROCESSES_MAX:
            raise Refused(
                f"{node.name} cannot run {request.count} processes: use 1 to {PROCESSES_MAX}"
            )
        if request.count > (groups := self._replica.cluster().shard_count + 1):
            raise Refused(
                f"{node.name} has no work for {request.count} processes: use at most {groups}, "
                "one for each shard and one for the root group"
            )
        if request.first_port is not None and request.first_port not in _PORTS:
            raise Refused(
                f"a process cannot use port {request.first_port}: use {_PORTS[0]} to {_PORTS[-1]}"
            )
        if any(job.state == JobState.RUNNING for job in self._jobs.active(UPGRADE)):
            raise Refused("an upgrade is in progress: wait until it has ended (cfs admin jobs)")

    async def _remove(self, request: admin.NodeRemove, _by: str) -> admin.NodeName:
        record = find_node(self._replica, request.node)
        node = record.node
        if node.role == Role.STORAGE and not self._census.is_member(node.node_id):
            await self._check_empty(record)
        try:
            await self._replica.propose(commands.RemoveNode(node_id=node.node_id))
        except Refused as error:
            if node.state not in (NodeState.DOWN, NodeState.OUT):
                raise
            raise Refused(f"{node.name} is {node.state}{REPLACE_ADVICE}") from error
        return admin.NodeName(node=node.name)

    async def _check_empty(self, record: NodeRecord) -> None:
        """Raise Refused if files may need fragments on a node that has left its groups."""
        node = record.node
        if node.state == NodeState.DRAINING:
            if (segment := await self._redundancy.needed_segment(node)) is not None:
                raise Refused(
                    f"{node.name} still has a fragment of segment {segment.hex()}, which files "
                    f"use: run cfs node drain {node.name}, and wait until it has ended"
                )
        elif record.stray and node.state != NodeState.IN:
            is_exposed = min(self._census.spares().values(), default=0) < 0
            if is_exposed or self._census.shortfalls().is_storage_at_fault:
                raise Refused(
                    f"some data is or may be lost, and {node.name} may have its last fragments: "
                    "start it, or first resolve what cfs status lists"
                )

    async def _plan(self, request: admin.RebalancePlan, _by: str) -> admin.Plan:
        changed = None if request.node is None else self._changed(request.node, request)
        plan = await self._plans.rebalance(changed)
        nodes = {r.node.node_id: r.node for r in self._replica.nodes()}
        if changed is not None:
            nodes[changed.node_id] = changed
        weights = self._plans.bytes_per_group({source for _, source, _ in plan.moves})
        names = {n: node.name for n, node in nodes.items()}
        paths = {n: node.domain for n, node in nodes.items() if node.role == Role.STORAGE}
        return admin.Plan(
            moves=tuple(
                admin.Move(
                    group=group, source=names.get(old, str(old)), target=names.get(new, str(new))
                )
                for group, old, new in plan.moves
            ),
            nodes=tuple(
                admin.Share(name=names[n], domain=paths[n], now=now, then=then)
                for n, (now, then) in plan.loads.items()
            ),
            bytes=sum(weights[old] for _, old, _ in plan.moves),
            crowded=plan.crowded,
            parity=self._replica.cluster().profile.parity,
            levels=tuple(
                domains.exposure(plan.lists[: self._replica.cluster().placement_count], paths)
            ),
            replicas=0 if changed is None else await self._plans.replicas(changed),
            disk_bytes=self._disk_moves() if changed is None else {},
        )

    def _changed(self, wanted: int | str, request: admin.RebalancePlan) -> Node:
        """Return a copy of a node with the requested failure domain or weight."""
        node = find_node(self._replica, wanted).node
        if request.weight is not None and request.weight <= 0:
            raise Malformed("a weight is a number above 0")
        return msgspec.structs.replace(
            node,
            domain=domains.check(request.domain or node.domain),
            weight=request.weight or node.weight,
        )

    async def _profile_get(self, _request: admin.ProfileGet, _by: str) -> admin.CurrentProfile:
        return self._profile()

    async def _profile_set(self, request: admin.ProfileSet, _by: str) -> admin.CurrentProfile:
        profile = Profile(request.data, request.parity)
        check_profile(profile)
        default = classes.all_classes(self._replica.cluster())[0]
        stacked = self._plans.needs_stacks(msgspec.structs.replace(default, profile=profile))
        self._plans.check_room(profile)
        await self._replica.propose(commands.SetProfile(profile=profile, stacked=stacked))
        if stacked:
            await self._placer.stack(default.name)
        return self._profile()

    def _profile(self) -> admin.CurrentProfile:
        profile = self._replica.cluster().profile
        return admin.CurrentProfile(profile=f"{profile.data}+{profile.parity}")

    def _find_newest(self, wanted: int | str) -> Node:
        """Find the latest node with a name, because that of a node that is out can be reused."""
        first = find_node(self._replica, wanted).node
        nodes = (record.node for record in reversed(self._replica.nodes()))
        return next((n for n in nodes if n.name == wanted and not n.parent), first)
