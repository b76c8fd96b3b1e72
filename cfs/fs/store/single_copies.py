"""Lets the last working disk of a mirrored pair take the writes of clients alone.

A client sends both copies of a segment as always, and the node stores one. It acknowledges them
only after the disk has durably noted a loss. The root leader then shows the missing redundancy, and
the node's ordinary repair makes the second copies once it has two devices again.

A repair may have passed if a heartbeat has shown two devices since the note. The next single copy
then needs a new one. Background writes wait instead, because they replace data that has two copies.
"""

from __future__ import annotations

from collections.abc import Sequence

import trio

from cfs.core.api.cluster import ClusterMap
from cfs.core.api.store import DiskStat, PutFragment
from cfs.core.errors import Unavailable
from cfs.core.place import classes, stacking
from cfs.fs.store.committer import Committer
from cfs.fs.store.separation import devices_of
from cfs.net.ports import WallClock


class SingleCopies:
    """The notes of one storage node about the data that it stores only once."""

    def __init__(self, clock: WallClock) -> None:
        self._clock = clock
        self._latest_ms = 0
        self._whole_reports = 0
        self._noted: tuple[Committer, int] | None = None
        """The disk of the last note, and `_whole_reports` at that time."""
        self._noting = trio.Lock()

    def report(self, disks: Sequence[DiskStat]) -> None:
        """Take note of the statistics that the root leader is about to get."""
        self._latest_ms = max([self._latest_ms, *(disk.lost_ms for disk in disks)])
        self._whole_reports += len({d.hardware for d in disks if d.usable and not d.hung}) > 1

    async def note(self, committer: Committer) -> None:
        """Make sure that a repair follows a single copy, which is durable. Raises CfsError."""
        async with self._noting:
            if self._noted == (now := (committer, self._whole_reports)):
                return
            disk = committer.disk
            self._latest_ms = max(self._latest_ms + 1, self._clock.time_ns() // 1_000_000)
            try:
                await committer.call(disk.note_loss, self._latest_ms)
            except OSError as error:
                raise Unavailable(f"disk {disk.name} failed: {error}") from error
            if not disk.usable:
                raise Unavailable(f"disk {disk.name} accepts no changes now")
            self._noted = now


def is_single(
    cluster_map: ClusterMap | None, request: PutFragment, disks: Sequence[Committer]
) -> bool:
    """Return whether the working `disks` of a node store one copy for both puts of a segment."""
    if cluster_map is None or request.repair or (request.data, request.parity) != (1, 1):
        return False
    members = cluster_map.placement[classes.group_of_segment(cluster_map, request.segment)]
    profile = classes.of_segment(cluster_map, request.segment).profile
    is_pair = stacking.takes_single_copies(cluster_map, members, profile)
    return is_pair and len(devices_of(disks)) == 1
