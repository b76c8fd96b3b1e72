"""Computes the cluster's free space from the storage nodes' heartbeats.

Free space is the amount of new data that still fits: erasure-coded until one storage node is full,
given its share of the placement groups, and then as `m + 1` replicas in the failure domains that
have space. In a stack (`stacking`), devices take the place of failure domains. Writers choose the
places of replicas without knowing their free space, so that part is a lower bound: a client accepts
data on the strength of this figure. For the same reason, the end of each disk is left out, because
it may be too short for a fragment.

Each storage class is measured by its own groups, disks and profile. Classes that share
disks therefore count the same free space.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from cfs.core.api.cluster import ClusterMap, Node, NodeState, Profile, StorageClass
from cfs.core.api.root import ClassSpace, FreeSpace, NodeStatus
from cfs.core.api.store import SEGMENT_BYTES_MAX, DiskStat, StoreStat
from cfs.core.place import balance, classes, stacking
from cfs.core.segment.record import aligned, record_length

REMAINDER_BYTES = aligned(record_length(SEGMENT_BYTES_MAX))
"""The free space that may stay unused on each disk: that of the largest fragment, a replica."""
REMAINDER_PARTS = 128
"""The remainder is at most this part of a disk, so that a tiny one keeps most of its space."""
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
            pending=default.pending,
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


def remainder_of(size: int) -> int:
    """Return the free bytes that do not count as writable on a disk of this size."""
    return min(REMAINDER_BYTES, size // REMAINDER_PARTS)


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
    members = [node for node in cluster.nodes if node.node_id in shares.fractions]
    serving = [node for node in members if node.state in _SERVING]
    depths = {node.node_id: shares.depths.get(node.node_id, 1) for node in members}
    disks = {
        node.node_id: _disks_for(node, store, storage_class, depths.get(node.node_id, 0))
        for node in cluster.nodes
        if (store := stores.get(node.node_id)) is not None
    }
    sharing = Counter(disk.device for of_node in disks.values() for disk in of_node)
    free: dict[int, dict[str, float]] = {node.node_id: {} for node in members}
    places = {node.domain: 0 for node in serving}
    for node in (node for node in serving if node.node_id in stores):
        store, own = stores[node.node_id], disks[node.node_id]
        is_listed = bool(store.disks or store.has_no_disk)
        devices = len({disk.hardware for disk in own}) if is_listed else depths[node.node_id]
        places[node.domain] = max(places[node.domain], min(devices, depths[node.node_id]))
        if not store.full:
            free[node.node_id] = _by_device(own, sharing) if store.disks else {"": store.free}
    allocated = sum(
        sum(disk.stored for disk in disks[n]) if storage_class.disks else stores[n].allocated
        for n in free
        if n in stores
    )
    profile, domains = storage_class.profile, {node.node_id: node.domain for node in members}
    left = later = _logical_free(free, shares, domains, profile)
    if balancing := [n for n in free if free[n] and stores[n].is_balancing]:
        balanced = {n: _after_moves(disks[n], free[n], depths[n]) for n in balancing}
        later = _logical_free(free | balanced, shares, domains, profile)
    copies = profile.parity + 1
    if sum(places.values()) == 1 and _is_one_pair(cluster, shares, profile):
        left = int(sum(space for of_node in free.values() for space in of_node.values()))
        later, copies = left, 1
    return ClassSpace(
        name=storage_class.name,
        capacity=left + (allocated if copies == 1 else allocated * profile.data // profile.total),
        free=left,
        # Too few failure domains or devices that work is not the same as full.
        known=all(node.node_id in stores for node in serving) and sum(places.values()) >= copies,
        pending=max(0, later - left),
    )


def _is_one_pair(cluster: ClusterMap, shares: _Shares, profile: Profile) -> bool:
    """Return whether one node holds all data, and goes on with a single copy if it has to."""
    members = [node for node in shares.fractions for _ in range(shares.depths.get(node, 1))]
    return len(shares.fractions) == 1 and stacking.takes_single_copies(cluster, members, profile)


def _disks_for(
    node: Node, store: StoreStat, storage_class: StorageClass, depth: int
) -> list[DiskStat]:
    """Return the disks that take a class's fragments: its own, or all if those are too few."""
    working = [disk for disk in store.disks if disk.usable]
    own = classes.disks_for(node, working, storage_class)
    return own if len({disk.hardware for disk in own}) >= depth else working


def _by_device(disks: Sequence[DiskStat], sharing: Mapping[str, int]) -> dict[str, float]:
    free: defaultdict[str, float] = defaultdict(float)
    for disk in disks:
        if not disk.draining:
            free[disk.hardware] += (
                max(0, disk.free - remainder_of(disk.size)) / sharing[disk.device]
            )
    return free


def _after_moves(
    disks: Sequence[DiskStat], free: Mapping[str, float], depth: int
) -> dict[str, float]:
    """Return the free space of a node's devices once they are balanced."""
    stored = balance.spaces_of(disks)
    spaces = {device: space._replace(free=int(free[device])) for device, space in stored.items()}
    return {device: space.free for device, space in balance.balanced(spaces, depth).items()}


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
        part = coded * fractions[node] / depth  # no device can have taken more
        spaces = [sum(free[node].values())] if depth == 1 else free[node].values()
        for at, space in enumerate(_by_position([max(0.0, s - part) for s in spaces], depth)):
            rest[domains[node], at] += space
    copied = _assured(rest.values(), profile.parity + 1)
    return int(coded * profile.data / profile.total + copied)


def _by_position(spaces: Iterable[float], depth: int) -> Iterator[float]:
    """Divide the space of a node's devices among its positions, as evenly as their sizes allow."""
    ordered = sorted(spaces, reverse=True)
    left = sum(ordered)
    for at, largest in enumerate(ordered[:depth]):
        yield (share := max(largest, left / (depth - at)))
        left -= share


def _assured(spaces: Iterable[float], copies: int) -> float:
    """Return the bytes that fit as copies in distinct places, whichever places the writers choose.

    Writes go on until all but `copies - 1` places are full. At worst, those are the largest.
    """
    filled = sorted(spaces, reverse=True)[copies - 1 :]
    return max(filled[0], sum(filled) / copies) if filled else 0.0
