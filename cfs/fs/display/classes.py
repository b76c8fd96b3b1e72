"""The disk classes in a cluster status, for the command line and the console."""

from __future__ import annotations

import msgspec

from cfs.core.api.root import Status
from cfs.core.place.classes import disk_class_of


class DiskRow(msgspec.Struct, frozen=True, kw_only=True):
    """A disk with its class, the class that its node detects, and its raw space in bytes."""

    node: str
    disk: str
    disk_class: str
    detected: str
    size: int
    stored: int
    free: int
    drives: tuple[str, ...]
    """The physical drives under the disk; empty if they are unknown."""


def disk_rows(status: Status) -> list[DiskRow]:
    """Return the disks that the storage nodes last reported."""
    known = {node.node_id: node for node in status.map.nodes}
    return [
        DiskRow(
            node=node.name,
            disk=disk.name,
            disk_class=disk_class_of(known.get(node.node_id), disk.disk_id, disk.detected),
            detected=disk.detected,
            size=disk.size,
            stored=disk.stored,
            free=disk.free,
            drives=disk.drives or (),
        )
        for node in status.nodes
        if node.heartbeat is not None and node.heartbeat.store is not None
        for disk in node.heartbeat.store.disks
    ]
