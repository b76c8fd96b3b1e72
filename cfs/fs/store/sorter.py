"""Moves fragments to the disks of their storage class, and off shared drives, within one node.

A fragment is on the wrong disk after an operator has relabelled that disk, or if it was written
while the node had no working disk of its class. Both change the node's disks or their labels, so
the indexes are scanned only after such a change, and once after a start. The copies are those of a
drain (`drainer`), which takes precedence.

A device of several disks is scanned in the same way for segments that it holds twice (`sharing`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from cfs.core.api.cluster import ClusterMap
from cfs.core.errors import CfsError, Unavailable
from cfs.fs.store.committer import Committer
from cfs.fs.store.drainer import STEP_FRAGMENTS_MAX, Drainer, Move, require_room
from cfs.fs.store.engine import Disk
from cfs.fs.store.jobs import Delete
from cfs.fs.store.separation import Stack
from cfs.fs.store.service import StorageService
from cfs.fs.store.verify import Row
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

IDLE_S = 5.0
RETRY_S = 60.0
PAGE_PAUSE_S = 0.02
BYTES_PER_S = 32 << 20

_IsMisplaced = Callable[[Committer, Row], Awaitable[bool]]


class DiskSorter:
    """The worker of a storage node that keeps fragments on suitable disks."""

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
        errors: list[CfsError] = []
        for disks in list(self._storage.sharing.unchecked):
            try:
                await self._separate(disks)
            except CfsError as error:
                errors.append(error)
        await self._sort_classes()
        if errors:
            raise errors.pop()

    async def _separate(self, disks: frozenset[Disk]) -> None:
        """Move fragments off a device, and confirm it after a pass that has found none to move."""
        storage, found = self._storage, False

        async def collides(source: Committer, row: Row) -> bool:
            nonlocal found
            segment, index, entry = row
            if not any(disk.may_hold(segment) for disk in disks if disk is not source.disk):
                return False
            places = [(each.committer, each.number) for each in await storage.held(segment)]
            stack = Stack(self._cluster_map(), self._node_id, segment)
            is_colliding = stack.collides((source, index), entry.data, places)
            found |= is_colliding
            return is_colliding

        def members() -> list[Committer]:
            return [c for c in storage.committers() if c.disk in disks and c.disk.is_sound]

        for committer in members():
            await committer.submit(Delete(segments=()))  # earlier puts knew of no shared drive
        # Of two fragments, at least one is not on the fullest disk.
        for source in sorted(members(), key=lambda c: c.disk.counts().total.fragments)[:-1]:
            if not await self._sort(source, collides):
                return
        if not found and len(members()) == len(disks):
            storage.sharing.confirm(disks)

    async def _is_in_wrong_class(self, source: Committer, row: Row) -> bool:
        return source not in self._storage.disks_for(row[0])

    async def _sort_classes(self) -> None:
        cluster_map = self._cluster_map()
        node = cluster_map.node(self._node_id)
        if node is None or not any(each.disks for each in cluster_map.classes):
            return
        usable = [c for c in self._storage.committers() if c.disk.usable]
        basis = {c.disk.disk_id for c in usable}, {(d.disk_id, d.disk_class) for d in node.labels}
        if len(usable) < 2 or basis == self._sorted:
            return
        for source in usable:
            if not await self._sort(source, self._is_in_wrong_class):
                return
        self._sorted = basis

    async def _sort(self, source: Committer, is_misplaced: _IsMisplaced) -> bool:
        """Move the misplaced fragments off one disk; return False if a drain has interrupted."""
        storage, after, errors = self._storage, (b"", 0), list[CfsError]()
        while source in storage.committers() and not any(c.draining for c in storage.committers()):
            page = await source.call(source.disk.after, *after, STEP_FRAGMENTS_MAX)
            if not page and errors:
                raise Unavailable(f"some data cannot leave {source.disk.name}: {errors[0]}")
            if not page:
                return True
            after, moved = page[-1][:2], 0
            if moves := [Move(*row) for row in page if await is_misplaced(source, row)]:
                moved, failed = await self._drainer.move(source, moves)
                require_room(source, failed)
                errors = errors or failed
            await trio.sleep(PAGE_PAUSE_S + moved / BYTES_PER_S)
        return False
