"""Proposes the members of placement groups and Raft groups whenever nodes change.

Storage: nothing can have been written before the first client session, so until then every list is
planned from scratch. After that, short lists only grow at their end; moving data is left to other
workers. Replicas: they move to nodes that are in, and off nodes that are out or draining. While a
metadata node is down, replicas move only if some must.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from cfs.core.api.cluster import ClusterMap, Node, NodeState, Role, ShardPlacement, StorageClass
from cfs.core.errors import Retryable
from cfs.core.place import classes, planner, replicas
from cfs.core.place.planner import Target
from cfs.core.root import commands, records
from cfs.core.root.map import read_map
from cfs.core.root.settings import read_settings
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.ports import Threads
from cfs.net.workers import Worker

POLL_S = 0.25


class Placer:
    """Plans which nodes hold data and metadata, and proposes the changes through Raft.

    The state machine rejects stale plans.
    """

    def __init__(self, replica: RootReplica, worker: Worker, threads: Threads) -> None:
        self._replica = replica
        self._threads = threads
        self._worker = worker
        self._planned: tuple[int, int] | None = None
        """The placement epoch and the value of `meta_replicas` that need no more changes."""

    async def run(self) -> None:
        """Keep the placement up to date until cancelled."""

        async def step() -> None:
            with suppress(Retryable):  # the plan is stale, and the next poll makes a new one
                await self.poll()

        self._planned = None
        await run_periodically(
            step, POLL_S, worker=self._worker, failure_event="root_worker_failed"
        )

    async def poll(self) -> None:
        """Recompute placement if nodes, placement or the replica count have changed."""
        counters = records.get_counters(self._replica.state)
        wanted_count = read_settings(self._replica.state).meta_replicas
        if (counters.placement_epoch, wanted_count) == self._planned:
            return
        cluster_map = read_map(self._replica.state)
        if cluster_map is None:
            return
        self._worker.state = "planning"
        try:
            await self._propose(cluster_map, counters, wanted_count)
        finally:
            self._worker.state = "idle"

    async def _propose(
        self, cluster_map: ClusterMap, counters: records.Counters, wanted_count: int
    ) -> None:
        if not counters.written and _may_hold_replicated_data(cluster_map):
            await self._replica.propose(commands.IssueSessions())  # this sets `written`
            return
        epoch = counters.placement_epoch
        # In a thread, because 1024 groups over 100 nodes take a second and Raft shares this event
        # loop. A concurrent change makes the state machine reject the plan.
        lists = await self._threads.run(plan_lists, cluster_map, counters.written)
        if lists:
            LOG.info("placement_change", lists=len(lists))
            await self._replica.propose(commands.Place(placement_epoch=epoch, lists=lists))
            epoch = records.get_counters(self._replica.state).placement_epoch
        groups = await self._threads.run(plan_groups, cluster_map, wanted_count)
        # All voters of a new group must create it with the same membership.
        groups = tuple(g for g in groups if not cluster_map.is_pending(g.group))
        if groups:
            LOG.info("replicas_change", groups=len(groups))
            await self._replica.propose(commands.PlaceGroups(placement_epoch=epoch, groups=groups))
        if not lists and not groups:
            self._planned = epoch, wanted_count
            self._worker.progress = f"as planned at epoch {epoch}"


def _may_hold_replicated_data(cluster_map: ClusterMap) -> bool:
    """Return whether this is a secondary site that can store data, which needs no client."""
    copies = cluster_map.profile.parity + 1
    return bool(cluster_map.follows) and any(len(m) >= copies for m in cluster_map.placement)


def plan_lists(
    cluster_map: ClusterMap,
    written: bool,  # noqa: FBT001 - `Threads.run` passes by position
) -> tuple[tuple[int, tuple[int, ...]], ...]:
    """Return the placement groups whose storage nodes should change.

    `written` means that data may exist.
    """
    moving = {move.group for move in cluster_map.moves}
    return tuple(
        (pool.groups[index], members)
        for pool in classes.pools(cluster_map, len(cluster_map.placement))
        for index, members in _plan_pool(cluster_map, pool, written=written).items()
        if not written or pool.groups[index] not in moving
    )


def _plan_pool(cluster_map: ClusterMap, pool: classes.Pool, *, written: bool) -> planner.Changes:
    lists, total = cluster_map.placement[pool.part], pool.storage_class.profile.total
    targets = targets_in(cluster_map.nodes, pool.storage_class)
    if not written:
        fresh = planner.fresh([t for t in targets if t.weight], len(lists), total)
        return {index: members for index, members in enumerate(fresh) if members != lists[index]}
    if all(len(members) >= total for members in lists):
        return {}
    return planner.fill(lists, targets, total)


def targets_in(nodes: Iterable[Node], storage_class: StorageClass) -> list[Target]:
    """Return the storage nodes as candidates for a class; those that take none of it weigh 0."""
    storage = sorted(
        (n for n in nodes if n.role == Role.STORAGE), key=lambda n: n.state != NodeState.IN
    )
    return [
        Target(
            node_id=node.node_id,
            domain=node.domain,
            weight=classes.weight_in(node, storage_class) if node.state == NodeState.IN else 0.0,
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
