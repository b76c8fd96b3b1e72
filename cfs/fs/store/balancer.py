"""Moves fragments from a node's fuller disks to its emptier ones, while the node serves.

The root leader calls `store.balance_disks` until a pass over all disks has ended. Each call reads
one page of the fullest disk's log, so the disks take turns, and all of them gain space from the
start. `cfs.core.place.balance` has the rule, and the moves are those of a drain (`drainer`).
"""

from __future__ import annotations

from collections.abc import Mapping

import trio

from cfs.core.api.disks import BalancedDisks, BalanceDisks
from cfs.core.api.methods import STORE_BALANCE_DISKS
from cfs.core.place.balance import Levels, spaces_of
from cfs.fs.store.committer import Committer
from cfs.fs.store.drainer import STEP_BYTES_MAX, STEP_FRAGMENTS_MAX, Drainer, Move
from cfs.fs.store.separation import device_of, devices_of
from cfs.fs.store.service import StorageService
from cfs.fs.store.stats import disk_stats
from cfs.net.handlers import Context, Handler, handles

TURN_SHARE = 0.02
"""The most of a small disk that one step moves, so that the others get their turns."""


class DiskBalancer:
    """The handler of `store.balance_disks`."""

    def __init__(self, storage: StorageService, drainer: Drainer) -> None:
        self._storage, self._drainer = storage, drainer
        self._turn = trio.Lock()
        """A step that the leader has given up on may still run when it sends the next."""
        self.handlers: Mapping[str, Handler] = handles(STORE_BALANCE_DISKS, self._handle)

    async def _handle(
        self, _context: Context, request: BalanceDisks, _payload: object
    ) -> BalancedDisks:
        async with self._turn:
            if drained := next((c for c in self._storage.committers() if c.draining), None):
                self._storage.mark_draining(drained)  # its drain waits for the room
            disks = [c for c in self._storage.committers() if c.disk.is_sound and not c.draining]
            levels = Levels(spaces_of(disk_stats(disks)), request.depth)
            sources = [
                committer
                for committer in disks
                if request.after.get(committer.disk.disk_id, b"") is not None
                and levels.targets(device_of(committer))
            ]
            if not sources:
                return BalancedDisks()
            self._storage.mark_balancing()
            source = min(sources, key=lambda committer: levels.free_share(device_of(committer)))
            return await self._step(source, levels, request)

    async def _step(
        self, source: Committer, levels: Levels, request: BalanceDisks
    ) -> BalancedDisks:
        disk, device = source.disk, device_of(source)
        budget = min(request.bytes_max, STEP_BYTES_MAX, TURN_SHARE * disk.space()[0])
        cursor = request.after.get(disk.disk_id) or b""
        moves: list[Move] = []
        after: bytes | None = None
        for step in await source.call(disk.walk, cursor, STEP_FRAGMENTS_MAX):
            after, segment, index, entry = step
            devices = [] if entry.stub else levels.targets(device, entry.span)
            if (target := self._target(segment, devices)) is not None:
                moves.append(Move(segment, index, entry, target))
                levels.move(device, device_of(target), entry.span)
                budget -= entry.length
            if budget <= 0 or not levels.targets(device):
                break
        moved, errors = await self._drainer.move(source, moves)
        return BalancedDisks(
            moved=moved,
            after=request.after | {disk.disk_id: after},
            error=str(errors[0]) if errors else "",
        )

    def _target(self, segment: bytes, devices: list[str]) -> Committer | None:
        """Return a disk for a fragment on the first of some devices that lacks its segment."""
        if not devices:
            return None
        taken = devices_of(c for c in self._storage.committers() if c.disk.may_hold(segment))
        disks = [
            c for c in self._storage.disks_for(segment) if not (c.draining or c.latency.slow_ms)
        ]
        for device in devices:
            if device not in taken and (own := [c for c in disks if device_of(c) == device]):
                return max(own, key=lambda committer: committer.disk.space()[1])
        return None
