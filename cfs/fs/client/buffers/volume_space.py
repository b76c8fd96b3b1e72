"""Checks that a volume is below its limit of stored bytes before data is buffered for it.

A full volume therefore fails `write` with EDQUOT, not a later `fsync`. The root leader's figure
lags, and other clients write too. So the bytes that this client has accepted, and that the figure
may not include yet, must fit into half of the free space; writes wait until they do.
"""

from __future__ import annotations

import errno
import math
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

import trio
from msgspec.structs import replace

from cfs.core.api.loads import GetStanding, Standing
from cfs.core.api.methods import ROOT_STANDING
from cfs.core.errors import CfsError, FsError
from cfs.core.ids import ROOT_GROUP
from cfs.core.place import classes
from cfs.fs.client.buffers.file import File
from cfs.fs.client.buffers.space import AMPLE, STORED_MAX, Totals
from cfs.fs.client.shards.router import Router

VALID_S = 1.0
AMPLE_VALID_S = 5.0
"""How long a figure admits writes; the second applies while it shows `AMPLE` space."""
LAG_S = 2.0
"""The time until stored data is in the root leader's figure."""
RETRY_S = 0.25
TIMEOUT_S = 2.0
SHARE_BYTES_MIN = 32 << 20
"""A client may use all of the last free space, which is less than the storage nodes' slack."""


@dataclass(slots=True)
class _Room:
    """One volume's free space, in bytes of file data."""

    free: float = math.inf
    left: float = 0.0
    """The bytes that this client may still accept."""
    seen_at: float = -math.inf
    valid_until: float = -math.inf
    flushed: deque[tuple[float, int]] = field(default_factory=lambda: deque(maxlen=STORED_MAX))
    lock: trio.Lock = field(default_factory=trio.Lock)


class VolumeSpace:
    """The free space of the volumes that one client writes to."""

    def __init__(self, router: Router, unclean: Callable[[], Iterable[File]]) -> None:
        self.enabled = False
        """Whether limits apply. The cluster's own clients, which free space, are exempt."""
        self._router = router
        self._unclean = unclean
        self._rooms: dict[int, _Room] = {}

    def admits(self, volume: int, count: int) -> bool:
        """Return whether a recent figure shows space for `count` more bytes."""
        if not self.enabled:
            return True
        room = self._rooms.get(volume)
        return room is not None and room.left >= count and trio.current_time() < room.valid_until

    def accepted(self, volume: int, count: int) -> None:
        """Count bytes that were buffered."""
        if (room := self._rooms.get(volume)) is not None:
            room.left -= count

    def stored(self, volume: int, count: int) -> None:
        """Count bytes that were flushed."""
        if (room := self._rooms.get(volume)) is not None:
            room.flushed.append((trio.current_time(), count))

    async def refresh(self, volume: int, count: int) -> None:
        """Fetch a newer figure, for a write that was not admitted. Raises EDQUOT."""
        room = self._rooms.setdefault(volume, _Room())
        async with room.lock:
            if self.admits(volume, count):
                return
            if room.free >= count:
                await trio.sleep_until(room.seen_at + RETRY_S)
            if room.free >= count or trio.current_time() >= room.seen_at + RETRY_S:
                await self._fetch(volume, room, count)
        if room.free < count:
            raise FsError(errno.EDQUOT, "the volume is at its limit of stored bytes")

    async def cap_totals(self, totals: Totals, volume: int, deadline: float) -> Totals:
        """Return the space under a volume's limit of stored bytes if it is less than `totals`."""
        standing = await self._standing(volume, deadline)
        capacity, free = self._space(standing)
        if free >= totals.available:
            return totals
        left = max(0, int(free))
        return replace(totals, capacity=int(capacity), free=left, available=left)

    async def _standing(self, volume: int, deadline: float) -> Standing:
        request = GetStanding(volume=volume)
        return await self._router.call(ROOT_GROUP, ROOT_STANDING, request, deadline=deadline)

    def _space(self, standing: Standing) -> tuple[float, float]:
        """Return the limit and the free space in bytes of file data; infinite without a limit."""
        limit = standing.limits.stored_bytes or math.inf
        expansion = classes.expansion(self._router.cluster_map())
        return limit / expansion, (limit - standing.stored_bytes) / expansion

    async def _fetch(self, volume: int, room: _Room, count: int) -> None:
        asked_at = trio.current_time()
        try:
            standing = await self._standing(volume, asked_at + TIMEOUT_S)
        except CfsError:
            pass  # the storage nodes still enforce the limit
        else:
            limit, free = self._space(standing)
            room.free = min(free, room.free) if standing.is_partial and limit < math.inf else free
        while room.flushed and room.flushed[0][0] < asked_at - LAG_S:
            room.flushed.popleft()
        pending = sum(size for _, size in room.flushed)
        pending += sum(file.held for file in self._unclean() if file.volume == volume)
        room.left = min(room.free, max(room.free / 2, SHARE_BYTES_MIN, count)) - pending
        room.seen_at = trio.current_time()
        room.valid_until = room.seen_at + (AMPLE_VALID_S if room.left >= AMPLE else VALID_S)
