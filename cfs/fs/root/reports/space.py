"""The space totals of all storage nodes, from their latest heartbeats."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.root import NodeStatus
from cfs.core.api.store import disk_space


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
