"""The space totals of all storage nodes, from their latest heartbeats."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from cfs.core.api.cluster import ClusterMap, NodeState, Role
from cfs.core.api.root import NodeStatus
from cfs.core.api.store import StoreStat, disk_space
from cfs.core.place import classes


class Space(msgspec.Struct, frozen=True, kw_only=True):
    """Byte counts of the cluster. The first three are raw space, which includes parity."""

    capacity: int
    free: int
    used: int
    deduplicated: int = 0
    compressed: int = 0
    bucket: int = 0
    missing: tuple[str, ...] = ()
    """The storage nodes that have not reported to this leader, and are not counted."""
    disk_classes: dict[str, Space] = {}
    """The raw space of each disk class that a storage class uses."""


def measure(nodes: Iterable[NodeStatus]) -> Space:
    """Sum the space of the storage nodes that are in service."""
    reports = {
        node.name: node.heartbeat.store if node.heartbeat else None
        for node in nodes
        if node.role == Role.STORAGE and node.state not in (NodeState.OUT, NodeState.JOINING)
    }
    stores = [store for store in reports.values() if store is not None]
    disks = disk_space(stores)
    return Space(
        capacity=disks["capacity"],
        free=disks["free"],
        used=sum(store.stored for store in stores),
        deduplicated=sum(store.raw_bytes for store in stores),
        compressed=sum(store.sealed_bytes for store in stores),
        missing=tuple(name for name, store in reports.items() if store is None),
    )


def with_disk_classes(nodes: Sequence[NodeStatus], cluster_map: ClusterMap) -> Space:
    """Return the same as `measure`, and the space of the disk classes."""
    stores = [
        (node, status.heartbeat.store)
        for status in nodes
        if status.heartbeat and status.heartbeat.store and status.state != NodeState.OUT
        if (node := cluster_map.node(status.node_id)) is not None
    ]
    disk_classes = {}
    for each in (c for c in cluster_map.classes if c.disks):
        disks = tuple(
            d for node, store in stores for d in classes.disks_for(node, store.disks, each)
        )
        totals = disk_space([StoreStat(disks=disks)])
        disk_classes[each.disks] = Space(
            capacity=totals["capacity"], free=totals["free"], used=sum(d.stored for d in disks)
        )
    return msgspec.structs.replace(measure(nodes), disk_classes=disk_classes)
