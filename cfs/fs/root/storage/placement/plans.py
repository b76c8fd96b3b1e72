"""Plans data movement between storage nodes from the current cluster state.

Plans are also previewed without being run: by operators (`rebalance --dry-run`, `node set`), and by
the `Balancer`, which starts a rebalance when the cluster is uneven.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import NamedTuple

import msgspec

from cfs.core.api.cluster import Node, NodeState, Profile, StorageClass
from cfs.core.errors import Refused
from cfs.core.place import planner, stacking
from cfs.core.place.planner import Moves, Target
from cfs.core.root.map import read_map
from cfs.core.root.settings import read_settings
from cfs.fs.root.cluster.health.detector import Detector
from cfs.fs.root.cluster.health.supply import Supply, supplies, supply_for
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.storage.placement import widening
from cfs.fs.root.storage.placement.mover import Mover
from cfs.fs.root.storage.placement.placer import plan_groups
from cfs.net.ports import Threads

PLAN_STEPS_MAX = 64
_Lists = Sequence[tuple[int, ...]]


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The moves of a rebalance and the resulting placement lists."""

    moves: Moves
    loads: dict[int, tuple[int, int]]
    """Each storage node's number of placement groups before and after the rebalance."""
    lists: list[tuple[int, ...]]
    crowded: int
    """The number of placement groups with more members than necessary in one failure domain."""
    uneven: float
    """The largest relative deviation of a node's load from its fair share of a storage class."""


class _Pool(NamedTuple):
    """The planner's input for the placement groups of one storage class."""

    first: int
    lists: list[tuple[int, ...]]
    targets: list[Target]
    supply: Supply
    unfit: set[int]
    """The nodes in service that have no disk of the class."""

    def numbered(self, moves: Moves) -> Moves:
        return [(self.first + group, old, new) for group, old, new in moves]

    def leaving(
        self, nodes: Collection[int], down: Collection[int], most: int = 0, kept: int = 0
    ) -> Moves:
        """Replace nodes in `most` groups, or in all, except for `kept` positions in each."""
        targets, most = self.supply.targets_without(nodes), most or len(self.lists)
        return self.numbered(
            planner.replace(self.lists, targets, self.supply.width, nodes, most, down, kept)
        )

    def even(self) -> Moves:
        """Plan one round of a rebalance, which first replaces the members without a disk."""
        lists, targets, slots = self.lists, self.targets, self.supply.width
        moves = planner.replace(lists, targets, slots, self.unfit, len(lists)) if self.unfit else []
        return moves or planner.even(lists, targets, slots, len(lists), self._check())

    def _check(self) -> planner.Check:
        """Return a test of whether a list survives as many machines as the weakest one does."""
        survived = partial(stacking.machines_survived, profile=self.supply.storage_class.profile)
        least = min(map(survived, self.lists)) if self.supply.is_stacked else 0
        return lambda members: survived(members) >= least


class Plans:
    """Computes data movement plans without changing any state."""

    def __init__(
        self, *, replica: RootReplica, mover: Mover, detector: Detector, threads: Threads
    ) -> None:
        self._replica = replica
        self._mover = mover
        self._detector = detector
        self._threads = threads

    def leaving(self, nodes: Collection[int]) -> Moves:
        """Plan the moves that evacuate nodes, most endangered placement groups first.

        Call this in a thread.
        """
        return [move for pool in self._pools() for move in pool.leaving(nodes, self._down())]

    def shedding(self, node_id: int) -> Moves:
        """Plan the moves of the positions that a node's remaining disks cannot hold.

        Call this in a thread.
        """
        return [
            move
            for pool in self._pools()
            if (excess := pool.supply.excess(node_id))
            for move in pool.leaving({node_id}, self._down(), excess, pool.supply.kept(node_id))
        ]

    def basis(self) -> tuple[object, ...]:
        """Return what plans depend on apart from the lists, to detect stale ones."""
        nodes = (record.node for record in self._replica.nodes())
        full = [
            (supply.storage_class, [(_is_full(supply, t), t.slots) for t in supply.targets()])
            for supply in self.supplies()
        ]
        return *((n.domain, n.state, n.weight, n.labels) for n in nodes), *full

    def is_tight(self) -> bool:
        """Return whether the free space of some node may limit a plan."""
        return any(
            (room := supply.room(target.node_id)) is not None and 0 < room < len(supply.lists)
            for supply in self.supplies()
            for target in supply.targets()
        )

    def rooms(self) -> Callable[[int, int], int | None]:
        """Return a function that gives a node's `Supply.room` in the class of a placement group."""
        each = self.supplies()
        return lambda group, node: each[group // len(each[0].lists)].room(node)

    def supplies(self, changed: Node | None = None) -> list[Supply]:
        """Return what the nodes can take of each class, optionally with a change to one node."""
        records = [
            msgspec.structs.replace(record, node=changed)
            if changed is not None and record.node.node_id == changed.node_id
            else record
            for record in self._replica.nodes()
        ]
        cluster, stores = self._replica.cluster(), self._detector.stores()
        return supplies(self._replica.state, cluster, self._lists(), records, stores)

    def needs_stacks(self, wanted: StorageClass) -> bool:
        """Return whether a new or changed storage class needs stacks. Raises Refused."""
        present = self.supplies()
        same = next((each for each in present if each.storage_class.name == wanted.name), None)
        if same is not None:
            widening.check_spread(wanted.profile, same, is_moving=bool(self._mover.open_moves()))
        return widening.needs_stacks(self.supply_for(wanted), same or present[0])

    def check_room(self, profile: Profile) -> None:
        """Raise Refused if the data is known not to fit the disks in another default profile.

        Its size is unknown beside other storage classes, or while some awaits re-encoding.
        """
        supply, *others = self.supplies()
        if others or self._replica.degraded() or profile == supply.storage_class.profile:
            return
        if not supply.has_shared_file_systems and (share := supply.fill_with(profile)) > 1:
            raise Refused(
                f"with the profile {profile.data}+{profile.parity}, the data would need "
                f"{100 * share:.0f} % of the usable space, which the smallest disks limit: add or "
                "enlarge disks, or delete data"
            )

    def supply_for(self, wanted: StorageClass) -> Supply:
        """Return what the nodes could take of a storage class that has no groups yet."""
        state, nodes = self._replica.state, self._replica.nodes()
        return supply_for(state, wanted, (), nodes, self._detector.stores())

    def even(self) -> Moves:
        """Return the next moves of a rebalance. Call this in a thread."""
        return [move for pool in self._pools() for move in pool.numbered(pool.even())]

    async def rebalance(self, changed: Node | None = None) -> Plan:
        """Plan a complete data rebalance, optionally with a hypothetical change to one node."""
        return await self._threads.run(_full_plan, self._pools(changed))

    async def replicas(self, changed: Node) -> int:
        """Count the metadata replicas that a hypothetical change to one node would move."""
        cluster_map = read_map(self._replica.state)
        assert cluster_map is not None
        nodes = tuple(changed if n.node_id == changed.node_id else n for n in cluster_map.nodes)
        wanted_count = read_settings(self._replica.state).meta_replicas
        planned = await self._threads.run(
            plan_groups, msgspec.structs.replace(cluster_map, nodes=nodes), wanted_count
        )
        before = {g.group: set(g.voters) for g in cluster_map.groups}
        return sum(len(set(g.voters) - before[g.group]) for g in planned)

    def bytes_per_group(self, node_ids: Collection[int]) -> dict[int, int]:
        """Estimate each node's bytes per placement group; the average if it is out or unknown."""
        loads = _loads(self._lists())
        out = {r.node.node_id for r in self._replica.nodes() if r.node.state == NodeState.OUT}
        stored = {
            n: beat.heartbeat.store.stored
            for n, beat in self._detector.beats.items()
            if beat.heartbeat.store is not None and loads.get(n) and n not in out
        }
        groups = sum(loads[n] for n in stored)
        average = sum(stored.values()) // groups if groups else 0
        return {n: stored[n] // loads[n] if n in stored else average for n in node_ids}

    def _lists(self) -> list[tuple[int, ...]]:
        return [r.members for r in self._mover.lists()]

    def _down(self) -> list[int]:
        return [r.node.node_id for r in self._replica.nodes() if r.node.state == NodeState.DOWN]

    def _pools(self, changed: Node | None = None) -> list[_Pool]:
        serving = {r.node.node_id for r in self._replica.nodes() if r.node.state == NodeState.IN}
        pools = []
        for number, supply in enumerate(self.supplies(changed)):
            lists, targets = list(supply.lists), supply.targets()
            unfit = {t.node_id for t in targets if not t.weight and t.node_id in serving}
            pools.append(_Pool(number * len(lists), lists, targets, supply, unfit))
        return pools


def _is_full(supply: Supply, target: Target) -> bool:
    return target.load_max is not None and target.load_max <= supply.loads[target.node_id]


def _full_plan(pools: Sequence[_Pool]) -> Plan:
    before = _loads([members for pool in pools for members in pool.lists])
    crowded = sum(planner.crowded(pool.lists, pool.targets, pool.supply.width) for pool in pools)
    moves: Moves = []
    uneven = 0.0
    for pool in pools:
        now = _loads(pool.lists)
        for _ in range(PLAN_STEPS_MAX):
            if not (step := pool.even()):
                break
            moves += pool.numbered(step)
            for group, old, new in step:
                pool.lists[group] = planner.replaced(pool.lists[group], old, new)
        then = _loads(pool.lists)
        deviations = [abs(load - now.get(node, 0)) / load for node, load in then.items()]
        uneven = max([uneven, *deviations, *(1.0 for node in pool.unfit & now.keys())])
    lists = [members for pool in pools for members in pool.lists]
    after = _loads(lists)
    loads = {
        t.node_id: (before.get(t.node_id, 0), after.get(t.node_id, 0)) for t in pools[0].targets
    }
    return Plan(moves=moves, loads=loads, lists=lists, crowded=crowded, uneven=uneven)


def _loads(lists: _Lists) -> dict[int, int]:
    loads: dict[int, int] = {}
    for members in lists:
        for node in members:
            loads[node] = loads.get(node, 0) + 1
    return loads
