"""Computes what the storage nodes' disks can take, for the planner and for the status.

Both use this one estimate, so the status promises only the rebuilds that the jobs will run.

A *position* is one place in the list of a placement group. Its size is the average over the nodes
that have all their data. Rebuilds and moves may use a node's space up to the setting
`critical_share`, and leave the rest to clients. That share applies to what the node stores and has
free, so other programs' files on its disks make no difference.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain

from cfs.core.api.cluster import NodeState, Role, StorageClass
from cfs.core.api.store import DiskStat, StoreStat
from cfs.core.place import classes, planner, weights
from cfs.core.place.planner import Target
from cfs.core.root.records import NodeRecord
from cfs.fs.root.cluster.health.detector import disks_lacking

_SERVING = (NodeState.IN, NodeState.DRAINING)

Stores = Mapping[int, StoreStat | None]
"""The storage statistics of each node that has sent a heartbeat to this root leader."""


class Supply:
    """The storage nodes' disks and free space for the placement groups of one storage class."""

    def __init__(
        self,
        storage_class: StorageClass,
        lists: Sequence[tuple[int, ...]],
        records: Iterable[NodeRecord],
        stores: Stores,
        fill_share: float,
    ) -> None:
        self.storage_class = storage_class
        self.lists = lists
        self.width = max([storage_class.profile.total, *map(len, lists)])
        """The members that a group needs. Lists of an earlier profile may be longer."""
        self.loads = Counter(chain.from_iterable(lists))
        self._fill_share = fill_share
        self._records = {r.node.node_id: r for r in records if r.node.role == Role.STORAGE}
        self._disks: dict[int, list[DiskStat]] = {}
        """For each running node that has reported, the disks that its fragments would go to."""
        self._lacking: set[int] = set()
        self._shrunk: set[int] = set()
        """Those nodes that lack disks and have got no others in their place."""
        for node_id, record in self._records.items():
            store = stores.get(node_id)
            if record.node.state in _SERVING and store and (store.disks or store.has_no_disk):
                working = [disk for disk in store.disks if disk.usable and not disk.hung]
                own = classes.disks_for(record.node, working, storage_class)
                self._disks[node_id] = own or working
                if disks_lacking(record, store):
                    self._lacking.add(node_id)
                if len(working) < len(record.disks):
                    self._shrunk.add(node_id)
        self._sharers = Counter(d.device for disks in self._disks.values() for d in disks)
        self.position_bytes = self._average()

    def targets(self) -> list[Target]:
        """Return all storage nodes as candidates; those that hold no share have the weight 0.

        A node that is only down keeps its share, but receives nothing.
        """
        return [self._target(record) for record in self._records.values()]

    @property
    def in_class(self) -> str:
        """The words that name the storage class in a message; empty for the default one."""
        name = self.storage_class.name
        return f" in the storage class {name}" if name else ""

    def name_of(self, node_id: int) -> str:
        """Return a storage node's name."""
        return self._records[node_id].node.name

    def sizes(self) -> dict[int, int]:
        """Return the sizes of the nodes that run with all their disks."""
        return weights.sizes_of({n: d for n, d in self._disks.items() if n not in self._lacking})

    def room(self, node_id: int) -> int | None:
        """Return how many more positions a node can take; None if no limit is known.

        It is negative if the node cannot hold those that it has, once they are rebuilt.
        """
        if self.is_diskless(node_id):
            return -self.loads[node_id]
        if node_id not in self._disks or not self.position_bytes:
            return None
        return self._positions_left(node_id, self._fill_share, rebuilt=node_id in self._lacking)

    def refillable(self, node_id: int) -> int | None:
        """Return how many lost positions a node can rebuild on its own disks now; None if all.

        A disk that replaces another may get as full as that was.
        """
        if self.is_diskless(node_id):
            return 0
        if node_id not in self._shrunk or not self.position_bytes:
            return None
        return max(0, self._positions_left(node_id, self._fill_share, rebuilt=False))

    def is_diskless(self, node_id: int) -> bool:
        """Return whether a node runs without any working disk."""
        return self._disks.get(node_id) == []

    def excess(self, node_id: int) -> int:
        """Return how many positions a node must give up, because it has lost disks."""
        if self.is_diskless(node_id):
            return self.loads[node_id]
        if node_id not in self._lacking or not self.position_bytes:
            return 0
        share = self._fill_share if node_id in self._shrunk else 1.0
        too_many = -self._positions_left(node_id, share, rebuilt=True)
        return min(self.loads[node_id], max(too_many, int(self.refillable(node_id) == 0)))

    def shortage(self, leaving: Collection[int]) -> planner.Shortage:
        """Estimate how many positions of these nodes could not be rebuilt on the others."""
        return planner.shortage(self.lists, self.targets_without(leaving), self.width, leaving)

    def targets_without(self, leaving: Collection[int]) -> list[Target]:
        """Return the candidates, with the weight 0 for the nodes that leave."""
        return [
            Target(node_id=t.node_id, domain=t.domain, weight=0.0) if t.node_id in leaving else t
            for t in self.targets()
        ]

    def _target(self, record: NodeRecord) -> Target:
        node, load = record.node, self.loads[record.node.node_id]
        is_down = node.state == NodeState.DOWN and record.resting == NodeState.IN
        has_share = is_down or (
            node.state == NodeState.IN and (load or not self.is_diskless(node.node_id))
        )
        room = 0 if is_down else self.room(node.node_id)
        return Target(
            node_id=node.node_id,
            domain=node.domain,
            weight=classes.weight_in(node, self.storage_class) if has_share else 0.0,
            load_max=None if room is None else load + room,
        )

    def _positions_left(self, node_id: int, share: float, *, rebuilt: bool) -> int:
        """Return the positions that fit a node now, or once it has `rebuilt` its lost ones."""
        disks = self._disks[node_id]
        free = sum(disk.free / self._sharers[disk.device] for disk in disks if not disk.draining)
        stored = sum(disk.stored for disk in disks)
        needed = max(stored, self.loads[node_id] * self.position_bytes) if rebuilt else stored
        return math.floor((share * (free + stored) - needed) / self.position_bytes)

    def _average(self) -> float:
        members = [node_id for node_id in self._disks if self.loads[node_id]]
        complete = [node_id for node_id in members if node_id not in self._lacking] or members
        stored = sum(disk.stored for node_id in complete for disk in self._disks[node_id])
        return stored / sum(self.loads[node_id] for node_id in complete) if complete else 0.0


def supplies(
    cluster: classes.Cluster,
    lists: Sequence[tuple[int, ...]],
    records: Sequence[NodeRecord],
    stores: Stores,
    fill_share: float,
) -> list[Supply]:
    """Return the supply of each storage class, in the order of their pools."""
    return [
        Supply(pool.storage_class, lists[pool.part], records, stores, fill_share)
        for pool in classes.pools(cluster, len(lists))
    ]
