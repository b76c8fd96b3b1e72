"""Proposes the members of placement groups and Raft groups whenever nodes change.

Storage: nothing can have been written before the first client session, so until then every list is
planned from scratch. After that, short lists only grow at their end; moving data is left to other
workers. Replicas: they move to nodes that are in, and off nodes that are out or draining. While a
metadata node is down, replicas move only if some must.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from types import MappingProxyType

from cfs.core.api.cluster import ClusterMap, Node, NodeState, Role, ShardPlacement, StorageClass
from cfs.core.errors import Retryable
from cfs.core.place import classes, planner, replicas
from cfs.core.place.planner import Target
from cfs.core.root import commands, records
from cfs.core.root.map import read_map
from cfs.core.root.settings import read_settings
from cfs.fs.root.cluster.health.supply import Stores, supplies
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.storage.placement.widening import begins_automatically
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.ports import Threads
from cfs.net.workers import Worker

POLL_S = 0.25
STACK_ATTEMPTS = 3


class Placer:
    """Plans which nodes hold data and metadata, and proposes the changes through Raft.

    The state machine rejects stale plans.
    """

    def __init__(
        self,
        replica: RootReplica,
        worker: Worker,
        threads: Threads,
        stores: Callable[[], Stores] = dict,
    ) -> None:
        self._replica = replica
        self._stores = stores
        self._threads = threads
        self.worker = worker
        self._planned: object = None
        """The placement epoch, `meta_replicas` and the devices that need no more changes."""

    async def run(self) -> None:
        """Keep the placement up to date until cancelled."""

        async def step() -> None:
            with suppress(Retryable):  # the plan is stale, and the next poll makes a new one
                await self.poll()

        self._planned = None
        await run_periodically(
            step, POLL_S, rests=True, worker=self.worker, failure_event="root_worker_failed"
        )

    async def poll(self) -> None:
        """Recompute placement if nodes, placement or the replica count have changed."""
        counters = records.get_counters(self._replica.state)
        wanted_count = read_settings(self._replica.state).meta_replicas
        if (counters.placement_epoch, wanted_count, self._basis(counters)) == self._planned:
            return
        cluster_map = read_map(self._replica.state)
        if cluster_map is None:
            return
        self.worker.state = "planning"
        try:
            await self._propose(cluster_map, counters, wanted_count)
        finally:
            self.worker.state = "idle"

    async def stack(self, name: str) -> None:
        """Complete the lists of a storage class with stacks. Raises Retryable."""
        if not records.get_counters(self._replica.state).written:
            await self._replica.propose(commands.IssueSessions())  # nothing is planned afresh now
        for attempts_left in reversed(range(STACK_ATTEMPTS)):
            cluster_map = read_map(self._replica.state)
            assert cluster_map is not None
            try:
                await self._place(cluster_map, records.get_counters(self._replica.state), name)
            except Retryable:  # the poll has appended other nodes meanwhile
                if not attempts_left:
                    raise
            else:
                return

    def _basis(self, counters: records.Counters) -> object:
        """Return what stacks depend on, apart from the cluster map."""
        stores = self._stores().items()
        devices = {n: {d.hardware for d in s.disks if d.usable} for n, s in stores if s}
        return counters.level, counters.written, devices

    async def _place(
        self, cluster_map: ClusterMap, counters: records.Counters, stacked: str | None = None
    ) -> bool:
        """Propose the lists that should change; return whether there were any."""
        state, nodes, written = self._replica.state, self._replica.nodes(), counters.written
        pools = supplies(state, cluster_map, cluster_map.placement, nodes, self._stores())
        if any(each.is_stacked and not each.has_heard_all for each in pools):
            return False
        slots = {
            each.storage_class.number: each.slots()
            for each in pools
            if each.storage_class.name == stacked or begins_automatically(each, written=written)
        }
        # In a thread, because 1024 groups over 100 nodes take a second and Raft shares this event
        # loop. A concurrent change makes the state machine reject the plan.
        lists = await self._threads.run(plan_lists, cluster_map, written, slots)
        if lists:
            LOG.info("placement_change", lists=len(lists))
            command = commands.Place(placement_epoch=counters.placement_epoch, lists=lists)
            await self._replica.propose(command)
        return bool(lists)

    async def _propose(
        self, cluster_map: ClusterMap, counters: records.Counters, wanted_count: int
    ) -> None:
        if not counters.written and _may_hold_replicated_data(cluster_map):
            await self._replica.propose(commands.IssueSessions())  # this sets `written`
            return
        epoch, basis = counters.placement_epoch, self._basis(counters)
        if has_placed := await self._place(cluster_map, counters):
            epoch = records.get_counters(self._replica.state).placement_epoch
        groups = await self._threads.run(plan_groups, cluster_map, wanted_count)
        # All voters of a new group must create it with the same membership.
        groups = tuple(g for g in groups if not cluster_map.is_pending(g.group))
        if groups:
            LOG.info("replicas_change", groups=len(groups))
            await self._replica.propose(commands.PlaceGroups(placement_epoch=epoch, groups=groups))
        if not has_placed and not groups:
            self._planned = epoch, wanted_count, basis
            self.worker.progress = f"as planned at epoch {epoch}"


def _may_hold_replicated_data(cluster_map: ClusterMap) -> bool:
    """Return whether this is a secondary site that can store data, which needs no client."""
    copies = cluster_map.profile.parity + 1
    return bool(cluster_map.follows) and any(len(m) >= copies for m in cluster_map.placement)


def plan_lists(
    cluster_map: ClusterMap,
    written: bool,  # noqa: FBT001 - `Threads.run` passes by position
    slots: Mapping[int, Mapping[int, int]] = MappingProxyType({}),
) -> tuple[tuple[int, tuple[int, ...]], ...]:
    """Return the placement groups whose storage nodes should change.

    `written` means that data may exist. `slots` has the nodes' slots for each storage class that
    may have stacks.
    """
    moving = {move.group for move in cluster_map.moves}
    return tuple(
        (pool.groups[index], members)
        for pool in classes.pools(cluster_map, len(cluster_map.placement))
        for index, members in _plan_pool(
            cluster_map, pool, slots.get(pool.storage_class.number, {}), written=written
        ).items()
        if not written or pool.groups[index] not in moving
    )


def _plan_pool(
    cluster_map: ClusterMap, pool: classes.Pool, slots: Mapping[int, int], *, written: bool
) -> planner.Changes:
    lists, total = cluster_map.placement[pool.part], pool.storage_class.profile.total
    targets = targets_in(cluster_map.nodes, pool.storage_class, slots)
    if not written:
        fresh = planner.fresh([t for t in targets if t.weight], len(lists), total)
        return {index: members for index, members in enumerate(fresh) if members != lists[index]}
    if all(len(members) >= total for members in lists):
        return {}
    return planner.fill(lists, targets, total)


def targets_in(
    nodes: Iterable[Node], storage_class: StorageClass, slots: Mapping[int, int]
) -> list[Target]:
    """Return the storage nodes as candidates for a class; those that take none of it weigh 0."""
    storage = sorted(
        (n for n in nodes if n.role == Role.STORAGE), key=lambda n: n.state != NodeState.IN
    )
    return [
        Target(
            node_id=node.node_id,
            domain=node.domain,
            weight=classes.weight_in(node, storage_class) if node.state == NodeState.IN else 0.0,
            slots=max(1, slots.get(node.node_id, 1)),
        )
        for node in storage
    ]


def plan_groups(
    cluster_map: ClusterMap, wanted_count: int = replicas.AUTO
) -> tuple[ShardPlacement, ...]:
    """Return the Raft groups whose replicas or preferred leader should change."""
    metas = [n for n in cluster_map.nodes if n.is_meta_node]
    staying = [n for n in metas if n.state in (NodeState.IN, NodeState.DOWN)]
    hosts = [replicas.Host(node_id=n.node_id, domain=n.domain) for n in staying]
    parents = {n.node_id: n.parent for n in cluster_map.nodes if n.parent}
    by_node = [
        ShardPlacement(group=g.group, voters=tuple(parents.get(v, v) for v in g.voters))
        for g in cluster_map.groups
    ]
    if any(n.state == NodeState.DOWN for n in staying):
        stay = {n.node_id for n in staying}
        if all(set(g.voters) <= stay for g in by_node):
            return ()
    # A replica that stays on its node stays in its process. A new one starts in the main process.
    process_of = {(g.group, parents.get(v, v)): v for g in cluster_map.groups for v in g.voters}
    return tuple(
        ShardPlacement(
            group=g.group, voters=tuple(process_of.get((g.group, n), n) for n in g.voters)
        )
        for g in replicas.plan(by_node, hosts, wanted_count)
    )
