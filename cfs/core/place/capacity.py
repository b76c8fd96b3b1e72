"""Computes the cluster's free space from the storage nodes' heartbeats.

Free space is the amount of new data that still fits: erasure-coded until one storage node is full,
given its share of the placement groups, and then as `m + 1` replicas in the failure domains that
have space. In a stack (`stacking`), devices take the place of failure domains.

Each storage class is measured by its own groups, disks and profile. Classes that share
disks therefore count the same free space.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from cfs.core.api.cluster import ClusterMap, NodeState, Profile, StorageClass
from cfs.core.api.root import ClassSpace, FreeSpace, NodeStatus
from cfs.core.api.store import StoreStat
from cfs.core.place import classes, stacking

_SERVING = frozenset({NodeState.IN, NodeState.DRAINING})


class _Shares(NamedTuple):
    """How a storage class's fragments are divided between the nodes."""

    fractions: dict[int, float]
    depths: dict[int, int]


class Capacity:
    """Sums the free space of storage nodes, caching their shares of the data for each map epoch."""

    def __init__(self) -> None:
        self._shares: tuple[int, dict[int, _Shares]] = (-1, {})

    def measure(self, cluster: ClusterMap, nodes: Sequence[NodeStatus], inodes: int) -> FreeSpace:
        """Return the cluster's capacity and free space according to the nodes' last heartbeats."""
        stores = {n.node_id: n.heartbeat.store for n in nodes if n.heartbeat and n.heartbeat.store}
        shares = self._shares_of(cluster)
        default, *others = (
            _measure(cluster, each, shares[each.number], stores)
            for each in classes.all_classes(cluster)
        )
        serving = {n.node_id for n in cluster.nodes if n.state in _SERVING}
        counted = (
            serving & stores.keys() & {node for pool in shares.values() for node in pool.fractions}
        )
        full = {node for node, store in stores.items() if store.full or store.has_no_disk}
        return FreeSpace(
            capacity=default.capacity,
            free=default.free,
            inodes=inodes,
            known=default.known,
            age_ms=max((n.seen_ms_ago or 0 for n in nodes if n.node_id in counted), default=0),
            full_nodes=tuple(sorted(full | slow_nodes(cluster, stores))),
            classes=tuple(others),
        )

    def _shares_of(self, cluster: ClusterMap) -> dict[int, _Shares]:
        """Return each storage node's fraction of the fragments of each class, by class number."""
        if self._shares[0] != cluster.epoch:
            shares = {}
            for pool in classes.pools(cluster, len(cluster.placement)):
                counts = Counter(n for members in cluster.placement[pool.part] for n in members)
                total = counts.total()
                shares[pool.storage_class.number] = _Shares(
                    {n: c / total for n, c in counts.items()},
                    stacking.depths(cluster.placement[pool.part]),
                )
            self._shares = (cluster.epoch, shares)
        return self._shares[1]


def slow_nodes(cluster: ClusterMap, stores: Mapping[int, StoreStat]) -> set[int]:
    """Return the storage nodes that have only slow disks left for some storage class.

    If that is true of more than a third, the cluster is overloaded and none is returned: avoiding
    them would replicate the data, and so add to the load.
    """
    serving = [n for n in cluster.nodes if n.state in _SERVING and n.node_id in stores]
    slow = {
        node.node_id
        for node in serving
        if any(disk.slow_ms for disk in stores[node.node_id].disks)
        for each in classes.all_classes(cluster)
        if (disks := classes.disks_for(node, stores[node.node_id].disks, each))
        and all(disk.slow_ms for disk in disks)
    }
    return slow if len(slow) <= max(1, len(serving) // 3) else set()


def _measure(
    cluster: ClusterMap,
    storage_class: StorageClass,
    shares: _Shares,
    stores: Mapping[int, StoreStat],
) -> ClassSpace:
    """Measure one storage class. Disks that share a file system each count an equal part of it."""
    disks = {
        node.node_id: classes.disks_for(node, stores[node.node_id].disks, storage_class)
        for node in cluster.nodes
        if node.node_id in stores
    }
    sharing = Counter(disk.device for of_node in disks.values() for disk in of_node)
    members = [node for node in cluster.nodes if node.node_id in shares.fractions]
    serving = [node for node in members if node.state in _SERVING]
    free: dict[int, dict[str, float]] = {node.node_id: {} for node in members}
    for node_id in (node.node_id for node in serving):
        if (store := stores.get(node_id)) is not None and not store.full:
            by_device = free[node_id]
            if not store.disks:
                by_device[""] = store.free
            for disk in disks[node_id]:
                part = disk.free / sharing[disk.device]
                by_device[disk.hardware] = by_device.get(disk.hardware, 0) + part
    allocated = sum(
        sum(disk.stored for disk in disks[n]) if storage_class.disks else stores[n].allocated
        for n in free
        if n in stores
    )
    profile = storage_class.profile
    left = _logical_free(free, shares, {n.node_id: n.domain for n in members}, profile)
    return ClassSpace(
        name=storage_class.name,
        capacity=left + allocated * profile.data // profile.total,
        free=left,
        # Too few failure domains that are up is not the same as full.
        known=all(node.node_id in stores for node in serving)
        and sum({n.domain: shares.depths.get(n.node_id, 1) for n in serving}.values())
        > profile.parity,
    )


def _logical_free(
    free: Mapping[int, Mapping[str, float]],
    shares: _Shares,
    domains: Mapping[int, str],
    profile: Profile,
) -> int:
    """Return how many logical bytes fit, given the free space of each node's devices.

    Data is erasure-coded until one node is full, then replicated.
    """
    if not free:
        return 0
    fractions, depths = shares.fractions, {node: shares.depths.get(node, 1) for node in free}
    coded = min(
        depth * stacking.spread(free[node].values(), depth) / fractions[node]
        for node, depth in depths.items()
    )
    rest: defaultdict[tuple[str, int], float] = defaultdict(float)
    for node, depth in depths.items():
        used, spaces = coded * fractions[node], sorted(free[node].values(), reverse=True)
        if depth == 1:
            spaces = [sum(spaces)]
        for at, space in enumerate(spaces):  # no device can have taken more than one part
            rest[domains[node], at % depth] += max(0.0, space - used / depth)
    copied = stacking.spread(rest.values(), profile.parity + 1)
    return int(coded * profile.data / profile.total + copied)
