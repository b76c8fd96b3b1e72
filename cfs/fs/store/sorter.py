"""Moves fragments to the disks of their storage class, within one node.

A fragment is on the wrong disk after an operator has relabelled that disk, or if it was written
while the node had no working disk of its class. Both change the node's disks or their labels, so
the indexes are scanned only after such a change, and once after a start. The copies are those of a
drain (`drainer`), which takes precedence.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from cfs.core.api.cluster import ClusterMap
from cfs.core.errors import CfsError, Unavailable
from cfs.fs.store.committer import Committer
from cfs.fs.store.drainer import STEP_FRAGMENTS_MAX, Drainer, Move, require_room
from cfs.fs.store.service import StorageService
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

IDLE_S = 5.0
RETRY_S = 60.0
PAGE_PAUSE_S = 0.02
BYTES_PER_S = 32 << 20


class DiskSorter:
    """The worker of a storage node that keeps fragments on the disks of their class."""

    def __init__(
        self,
        *,
        node_id: int,
        storage: StorageService,
        drainer: Drainer,
        cluster_map: Callable[[], ClusterMap],
    ) -> None:
        self._node_id = node_id
        self._storage, self._drainer = storage, drainer
        self._cluster_map = cluster_map
        self._sorted: object = None
        """The disks and labels with which the last pass left nothing to do."""

    async def run(self) -> None:
        """Sort until cancelled."""
        await run_periodically(
            self.step,
            IDLE_S,
            retry_s=RETRY_S,
            worker=Worker("disk-sorter"),
            failure_event="disks_not_sorted",
        )

    async def step(self) -> None:
        """Make one pass if it may find work. Raises NoSpace, Unavailable."""
        cluster_map = self._cluster_map()
        node = cluster_map.node(self._node_id)
        if node is None or not any(each.disks for each in cluster_map.classes):
            return
        usable = [c for c in self._storage.committers() if c.disk.usable]
        basis = {c.disk.disk_id for c in usable}, {(d.disk_id, d.disk_class) for d in node.labels}
        if len(usable) < 2 or basis == self._sorted:
            return
        for source in usable:
            if not await self._sort(source):
                return
        self._sorted = basis

    async def _sort(self, source: Committer) -> bool:
        """Move the misplaced fragments off one disk; return False if a drain has interrupted."""
        storage, after, errors = self._storage, (b"", 0), list[CfsError]()
        while source in storage.committers() and not any(c.draining for c in storage.committers()):
            page = await source.call(source.disk.after, *after, STEP_FRAGMENTS_MAX)
            if not page and errors:
                raise Unavailable(f"some data cannot leave {source.disk.name}: {errors[0]}")
            if not page:
                return True
            after, moved = page[-1][:2], 0
            if moves := [Move(*row) for row in page if source not in storage.disks_for(row[0])]:
                moved, failed = await self._drainer.move(source, moves)
                require_room(source, failed)
                errors = errors or failed
            await trio.sleep(PAGE_PAUSE_S + moved / BYTES_PER_S)
        return False
