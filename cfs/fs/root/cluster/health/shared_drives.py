"""Reports the devices that may hold several fragments of a segment, and what their failure costs.

The storage nodes name those devices in `DiskStat.shared`; see `cfs.fs.store.sharing`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from cfs.core.api.cluster import ClusterMap
from cfs.core.api.store import DiskStat
from cfs.core.place import stacking
from cfs.fs.root.cluster.health import kinds
from cfs.fs.root.cluster.health.conditions import join_names
from cfs.fs.root.cluster.health.supply import Stores, Supply
from cfs.fs.root.runtime.problems import Problem


class SharedDrives:
    """The shared devices of the storage nodes that hold stacks, in one status."""

    def __init__(self, supplies: Sequence[Supply], stores: Stores) -> None:
        self._supplies = supplies
        self._disks: dict[tuple[int, str], list[DiskStat]] = {}
        for node_id in sorted({node_id for each in supplies for node_id in each.depths}):
            store = stores.get(node_id)
            for disk in store.disks if store else ():
                if disk.shared:
                    self._disks.setdefault((node_id, disk.shared), []).append(disk)

    def survived(self, cluster_map: ClusterMap, spares: Mapping[int, int]) -> dict[int, int]:
        """Convert the fragments that each placement group can lose into devices."""
        survived = dict(spares)
        for group, spare in spares.items() if self._disks else ():
            members = cluster_map.placement[group]
            costs = [min(len(own), members.count(n)) for (n, _), own in self._disks.items()]
            devices = dict(enumerate([*filter(None, costs), *[1] * spare]))
            survived[group] = stacking.nodes_survived(devices, spare)
        return survived

    def troubles(self) -> Iterator[Problem]:
        """Report the devices whose fragments are being moved apart."""
        for (node_id, _), disks in self._disks.items():
            if not _count_separately(disks):
                advice = "the node moves them apart if it has room (cfs admin jobs --workers)"
                yield _together(self._supplies[0].name_of(node_id), disks, advice)

    def notes(self) -> Iterator[Problem]:
        """Report the layouts that stay as they are, because their nodes have too few devices."""
        for (node_id, _), disks in self._disks.items():
            if _count_separately(disks):
                count = max(1, *(each.drives_lacking(node_id) for each in self._supplies))
                wanted = f"{count} disks on separate drives" if count > 1 else "a separate drive"
                advice = f"add {wanted} (cfs node add-disk)"
                yield _together(self._supplies[0].name_of(node_id), disks, advice)


def _together(node: str, disks: Sequence[DiskStat], advice: str) -> Problem:
    return Problem(
        kinds.FRAGMENTS_TOGETHER,
        f"the disks {join_names(sorted(disk.name for disk in disks))} of {node} share a drive, so "
        f"one failure may take several fragments of the same data: {advice}",
    )


def _count_separately(disks: Sequence[DiskStat]) -> bool:
    return len({disk.hardware for disk in disks}) > 1
