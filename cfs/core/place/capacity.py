"""Computes the cluster's free space from the storage nodes' heartbeats.

Free space is the amount of new data that still fits: erasure-coded until one storage node is full,
given its share of the placement groups, and then as `m + 1` replicas in the failure domains that
have space. Each storage class is measured by its own groups, disks and profile. Classes that share
disks therefore count the same free space.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from cfs.core.api.cluster import ClusterMap, NodeState, Profile, StorageClass
from cfs.core.api.root import ClassSpace, FreeSpace, NodeStatus
from cfs.core.api.store import StoreStat
from cfs.core.place import classes

_SERVING = frozenset({NodeState.IN, NodeState.DRAINING})


class Capacity:
    """Sums the free space of storage nodes, caching their shares of the data for each map epoch."""

    def __init__(self) -> None:
        self._shares: tuple[int, dict[int, dict[int, float]]] = (-1, {})

    def measure(self, cluster: ClusterMap, nodes: Sequence[NodeStatus], inodes: int) -> FreeSpace:
        """Return the cluster's capacity and free space according to the nodes' last heartbeats."""
        stores = {n.node_id: n.heartbeat.store for n in nodes if n.heartbeat and n.heartbeat.store}
        shares = self._shares_of(cluster)
        default, *others = (
            _measure(cluster, each, shares[each.number], stores)
            for each in classes.all_classes(cluster)
        )
        serving = {n.node_id for n in cluster.nodes if n.state in _SERVING}
        counted = serving & stores.keys() & {node for pool in shares.values() for node in pool}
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

    def _shares_of(self, cluster: ClusterMap) -> dict[int, dict[int, float]]:
        """Return each storage node's fraction of the fragments of each class, by class number."""
        if self._shares[0] != cluster.epoch:
            shares = {}
            for pool in classes.pools(cluster, len(cluster.placement)):
                counts = Counter(n for members in cluster.placement[pool.part] for n in members)
                total = counts.total()
                shares[pool.storage_class.number] = {n: c / total for n, c in counts.items()}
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
    shares: Mapping[int, float],
    stores: Mapping[int, StoreStat],
) -> ClassSpace:
    """Measure one storage class. Disks that share a file system each count an equal part of it."""
    disks = {
        node.node_id: classes.disks_for(node, stores[node.node_id].disks, storage_class)
        for node in cluster.nodes
        if node.node_id in stores
    }
    sharing = Counter(disk.device for of_node in disks.values() for disk in of_node)
    members = [node for node in cluster.nodes if node.node_id in shares]
    serving = [node for node in members if node.state in _SERVING]
    free = dict.fromkeys((node.node_id for node in members), 0.0)
    for node_id in (node.node_id for node in serving):
        if (store := stores.get(node_id)) is not None and not store.full:
            parts = (disk.free / sharing[disk.device] for disk in disks[node_id])
            free[node_id] = sum(parts) if store.disks else store.free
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
        and len({node.domain for node in serving}) > profile.parity,
    )


def _logical_free(
    free: Mapping[int, float],
    shares: Mapping[int, float],
    domains: Mapping[int, str],
    profile: Profile,
) -> int:
    """Return how many logical bytes fit, given the free space of each node.

    Data is erasure-coded until one node is full, then replicated. `n` replicas in different failure
    domains fit as long as, for every `j < n`, the space outside the `j` largest domains holds the
    other `n - j` replicas.
    """
    if not free:
        return 0
    coded = min(free[node] / shares[node] for node in free)
    rest: dict[str, float] = {}
    for node, count in free.items():
        domain = domains[node]
        rest[domain] = rest.get(domain, 0.0) + count - coded * shares[node]
    remaining = sorted(rest.values(), reverse=True)
    copies = profile.parity + 1
    copied = min(sum(remaining[j:]) / (copies - j) for j in range(copies))
    return int(coded * profile.data / profile.total + copied)
