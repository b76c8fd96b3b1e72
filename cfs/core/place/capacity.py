"""Computes the cluster's free space from the storage nodes' heartbeats.

Free space is the amount of new data that still fits: erasure-coded until one storage node is full,
given its share of the placement groups, and then as `m + 1` replicas in the failure domains that
have space.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from cfs.core.api.cluster import ClusterMap, NodeState, Profile
from cfs.core.api.root import FreeSpace, NodeStatus
from cfs.core.api.store import StoreStat

_SERVING = frozenset({NodeState.IN, NodeState.DRAINING})


class Capacity:
    """Sums the free space of storage nodes, caching their shares of the data for each map epoch."""

    def __init__(self) -> None:
        self._shares: tuple[int, dict[int, float]] = (-1, {})

    def measure(self, cluster: ClusterMap, nodes: Sequence[NodeStatus], inodes: int) -> FreeSpace:
        """Return the cluster's capacity and free space according to the nodes' last heartbeats."""
        shares = self._shares_of(cluster)
        beats = {n.node_id: n for n in nodes}
        sharing = Counter(
            disk.device
            for node in nodes
            if node.heartbeat and node.heartbeat.store
            for disk in node.heartbeat.store.disks
            if disk.usable
        )
        free: dict[int, float] = {}
        allocated = 0
        complete = bool(shares)
        age_ms = 0
        for node in (n for n in cluster.nodes if n.node_id in shares):
            serving = node.state in _SERVING
            beat = beats.get(node.node_id)
            store = beat.heartbeat.store if beat and beat.heartbeat else None
            if beat is None or store is None:
                complete = complete and not serving
                store = StoreStat()
            elif serving:
                age_ms = max(age_ms, beat.seen_ms_ago or 0)
            free[node.node_id] = _node_free(store, sharing) if serving and not store.full else 0
            allocated += store.allocated
        domains = {n.node_id: n.domain for n in cluster.nodes}
        up = {n.domain for n in cluster.nodes if n.node_id in shares and n.state in _SERVING}
        if len(up) <= cluster.profile.parity:
            complete = False  # too few failure domains are up, which is not the same as full
        left = _logical_free(free, shares, domains, cluster.profile)
        return FreeSpace(
            capacity=left + allocated * cluster.profile.data // cluster.profile.total,
            free=left,
            inodes=inodes,
            known=complete,
            age_ms=age_ms,
            full_nodes=tuple(
                n.node_id
                for n in nodes
                if n.heartbeat and n.heartbeat.store and n.heartbeat.store.full
            ),
        )

    def _shares_of(self, cluster: ClusterMap) -> dict[int, float]:
        """Return each storage node's fraction of all fragments."""
        if self._shares[0] != cluster.epoch:
            counts: dict[int, int] = {}
            for members in cluster.placement:
                for node in members:
                    counts[node] = counts.get(node, 0) + 1
            total = sum(counts.values())
            self._shares = (cluster.epoch, {n: c / total for n, c in counts.items()})
        return self._shares[1]


def _node_free(store: StoreStat, sharing: Mapping[str, int]) -> float:
    """Return a storage node's free bytes; nodes that share a disk each count an equal part."""
    if not store.disks:
        return store.free
    return sum(disk.free / sharing[disk.device] for disk in store.disks if disk.usable)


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
