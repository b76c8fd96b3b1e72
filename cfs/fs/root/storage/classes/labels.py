"""Records the class and size of every disk in the cluster map, for the placement of classes.

A disk gets the class that its node detects when it is first seen, and keeps it until an operator
changes it. A cluster without storage classes records only what operators set.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from cfs.core.api import admin
from cfs.core.api.cluster import DiskLabel, Role
from cfs.core.api.store import StoreStat
from cfs.core.errors import Malformed, NotFound, Refused, Retryable, Unavailable
from cfs.core.place import classes
from cfs.core.root import commands
from cfs.core.root.records import NodeRecord
from cfs.fs.root.cluster.nodes import find_node
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

POLL_S = 2.0
SIZE_TOLERANCE = 0.1
"""The change of a disk's size that is worth a new map. On ZFS, the size changes constantly."""


class Labeller:
    """Keeps the disk labels of the storage nodes current, and handles `cfs class label`."""

    def __init__(self, replica: RootReplica, store_of: Callable[[int], StoreStat | None]) -> None:
        self._replica = replica
        self._store_of = store_of
        self.table: Table = {admin.DisksLabel: self._label}

    async def run(self) -> None:
        """Record new and removed disks until cancelled."""

        async def step() -> None:
            with suppress(Retryable):  # an operator was faster
                await self.record_all()

        worker = Worker("disk-classes")
        await run_periodically(step, POLL_S, worker=worker, failure_event="disks_not_labelled")

    async def record_all(self) -> None:
        """Record the disks of all storage nodes that have reported recently."""
        for record in self._replica.nodes():
            if (store := self._store_of(record.node.node_id)) is not None:
                await self._store(record, current_labels(record, store))

    async def _label(self, request: admin.DisksLabel, _by: str) -> admin.ClassChange:
        record = find_node(self._replica, request.node)
        node = record.node
        if node.role != Role.STORAGE:
            raise Refused(f"{node.name} is a {node.role} node: name a storage node")
        if request.disk_class == classes.ANY_DISK:
            raise Malformed(f"'{classes.ANY_DISK}' stands for all disks: choose another disk class")
        if request.disk_class:
            classes.check_name(request.disk_class, "disk class")
        if (store := self._store_of(node.node_id)) is None:
            raise Unavailable(f"{node.name} has not reported its disks recently: start it")
        by_name = {disk.name: disk for disk in store.disks}
        if unknown := [name for name in request.disks if name not in by_name]:
            raise NotFound(f"{node.name} has no disk {unknown[0]}; see cfs node disks")
        chosen = {
            by_name[name].disk_id: request.disk_class or by_name[name].detected
            for name in request.disks or by_name
        }
        labels = tuple(
            replace(label, disk_class=chosen.get(label.disk_id, label.disk_class))
            for label in current_labels(record, store)
        )
        await self._store(record, labels)
        return admin.ClassChange(changed=labels != node.labels)

    async def _store(self, record: NodeRecord, labels: tuple[DiskLabel, ...]) -> None:
        node = record.node
        if labels != node.labels:
            command = commands.LabelDisks(node_id=node.node_id, before=node.labels, labels=labels)
            await self._replica.propose(command)


def current_labels(record: NodeRecord, store: StoreStat) -> tuple[DiskLabel, ...]:
    """Return a node's labels according to its last report.

    A disk that is missing or has failed keeps its weight until its data has been rebuilt. It then
    keeps only its class, in case it returns.
    """
    labels = {label.disk_id: label for label in record.node.labels}
    for disk_id in labels.keys() - {*record.disks, *store.usable_disks}:
        labels[disk_id] = replace(labels[disk_id], size=0)
    for disk in (disk for disk in store.disks if disk.usable):
        new = DiskLabel(disk_id=disk.disk_id, disk_class=disk.detected, size=disk.size)
        label = labels.setdefault(disk.disk_id, new)
        if abs(disk.size - label.size) > SIZE_TOLERANCE * label.size:
            labels[disk.disk_id] = replace(label, size=disk.size)
    return tuple(labels.values())
