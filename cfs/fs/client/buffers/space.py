"""Checks that the cluster has free space for data before it is buffered.

A write is accepted only while the last known free space exceeds, by a margin, all dirty data plus
the data stored since the statistics were taken. A full cluster therefore fails `write` with ENOSPC,
not a later `fsync`. A write waits instead for the space that the balancing of disks is adding.

Free space (`cfs.core.place.capacity`) is fetched at most once a second, and only for writes and
`statfs`.
"""

from __future__ import annotations

import contextlib
import math
from collections import deque
from collections.abc import Callable, Iterable

import msgspec
import trio

from cfs.core import levels
from cfs.core.api import meta, root
from cfs.core.api.cluster import StorageClass
from cfs.core.api.methods import ROOT_SPACE, ROOT_STATUS
from cfs.core.errors import CfsError, DeadlineExceeded
from cfs.core.ids import ROOT_GROUP
from cfs.core.place.capacity import Capacity
from cfs.fs.client.buffers.buffer import Buffer
from cfs.fs.client.limits import Limits
from cfs.fs.client.shards.router import Router

AMPLE = 4 << 30
"""Cluster free space above which writes need not wait for a refresh of free-space statistics."""
STALE_S = 3.0
"""Free-space statistics older than this admit no write, unless they show `VAST` space."""
VAST = 32 << 40
VAST_FACTOR = 10
"""How many times longer statistics admit writes while they show `VAST` free space.

A thousand clients that each write 1 GB/s cannot fill that much before the statistics are stale.
"""
STORED_MAX = 1024
"""Maximum number of recent flushes that free-space accounting tracks individually.

Further flushes are merged into the last one.
"""
BEAT_S = 0.5
"""Seconds added to the age of free-space statistics for the heartbeat that carried them."""
SETTLED_S = 3.0
"""Seconds until newly stored data is reflected in the cluster's free-space statistics.

They lag up to 1 s, and heartbeats 0.5 s.
"""
UNKNOWN_RETRY_S = 0.25
"""Poll interval while a new root Raft leader has not yet received all storage heartbeats."""
INODES_MAX = 1 << 40
"""The inode limit reported by `statfs`; the real limit is disk space."""


class Totals(msgspec.Struct, frozen=True, kw_only=True):
    """Cluster capacity in logical bytes, before compression and dedupe, and inode counts."""

    capacity: int
    """Free plus stored bytes, excluding non-CFS data on the same disks."""
    free: int
    inodes: int
    inodes_max: int = INODES_MAX
    available: int = 0
    """The part of the cluster's free space, in bytes, that new data can actually use.

    Set by `Attributes.statfs`.
    """
    known: bool = True
    """Whether every storage node has reported; unknown free space is not treated as zero."""
    age_s: float = 0.0
    """Age in seconds of the oldest storage node report in the free-space totals, on receipt."""
    pending: int = 0
    """The free space that running moves between disks will add."""


def lifetime_factor(free: int) -> int:
    """Return how many times longer than usual writes may rely on a free-space figure."""
    return VAST_FACTOR if free >= VAST else 1


class Space:
    """The cluster's free space as this client knows it."""

    def __init__(
        self,
        router: Router,
        buffer: Buffer,
        limits: Limits,
        spare: Callable[[Iterable[int]], None] = lambda _nodes: None,
    ) -> None:
        """Create the client's tracker of the cluster's free space.

        `spare` is called with the nearly full storage nodes.

        See `Uploads.spare`.
        """
        self._router = router
        self._spare = spare
        self._buffer = buffer
        self._limits = limits
        self._totals = Totals(capacity=0, free=0, inodes=0, known=False)
        self._seen_at = -math.inf
        self._sampled_at = -math.inf
        self._lock = trio.Lock()
        self._capacity = Capacity()
        self._classes: dict[str, root.ClassSpace] = {}
        self._classes_at_request: tuple[StorageClass, ...] = ()
        self._full_until: dict[str, float] = {}
        self._nursery: trio.Nursery | None = None
        self._stored: deque[tuple[float, int]] = deque()
        self._stored_bytes = 0

    def start(self, nursery: trio.Nursery) -> None:
        """Enable background refresh of the free-space statistics."""
        self._nursery = nursery

    def admits(self, count: int, storage_class: str = "") -> bool:
        """Return whether recent free-space statistics show space for `count` more bytes."""
        now = trio.current_time()
        age_s = (now - self._seen_at) / lifetime_factor(self.of_class(storage_class).free)
        if age_s >= STALE_S or now < self._full_until.get(storage_class, -math.inf):
            return False
        self._forget_stored()
        left = self.headroom(storage_class) - self._stored_bytes - count
        if age_s < self._limits.space_age_s:
            return left >= 0
        if left < AMPLE:
            return False
        if self._nursery is not None and not self._lock.locked():
            self._nursery.start_soon(self._refresh)
        return True

    async def _refresh(self) -> None:
        with contextlib.suppress(CfsError):
            await self.totals()

    def stored(self, count: int) -> None:
        """Record flushed bytes that the cached free-space statistics may not include yet."""
        self._stored_bytes += count
        if len(self._stored) >= STORED_MAX:
            count += self._stored.pop()[1]
        self._stored.append((trio.current_time(), count))

    def _forget_stored(self) -> None:
        """Stop deducting flushed bytes from free space once the cluster statistics include them."""
        included_until = self._sampled_at - self._totals.age_s - BEAT_S
        while self._stored and self._stored[0][0] < included_until:
            self._stored_bytes -= self._stored.popleft()[1]

    def of_class(self, storage_class: str) -> Totals | root.ClassSpace:
        """Return the last known space of the class that takes the data for a class's name."""
        return self._classes.get(storage_class, self._totals)

    def refused(self, storage_class: str = "") -> None:
        """Treat a storage class as full for a second after a storage node reported no space."""
        self._full_until[storage_class] = trio.current_time() + 1.0

    def refusing(self) -> list[str]:
        """Return the storage classes for which data has just been refused for lack of space."""
        horizon = trio.current_time() - SETTLED_S
        return [name for name, until in self._full_until.items() if until > horizon]

    async def check(self, count: int, storage_class: str = "") -> bool:
        """Refresh stale free-space statistics, then return whether `count` bytes may be buffered.

        If the result depends on recently stored data, which may be counted twice, this waits for
        newer statistics. Raises DeadlineExceeded if free space stays unknown for the whole
        operation timeout.
        """
        deadline = trio.current_time() + self._limits.timeout_s
        while not (await self.totals()).known:
            if trio.current_time() >= deadline:
                raise DeadlineExceeded(
                    "too few storage nodes are online for writes, or too few of their disks: "
                    "bring back what cfs status lists"
                )
            await trio.sleep(UNKNOWN_RETRY_S)
        until = trio.current_time() + SETTLED_S
        while not (admitted := self.admits(count, storage_class)):
            pending = self.of_class(storage_class).pending
            has_waited = trio.current_time() >= (deadline if pending else until)
            if has_waited or self.headroom(storage_class) + pending < count:
                break
            await trio.sleep(UNKNOWN_RETRY_S)
            await self.totals()
        return admitted

    def headroom(self, storage_class: str) -> int:
        """Return the cluster's reported free space minus a margin and this client's dirty data.

        That much may be buffered if the statistics include all stored data.
        """
        space = self.of_class(storage_class)
        margin = min(self._limits.space_margin, space.capacity // 50)
        return space.free - margin - self._buffer.used

    async def totals(self) -> Totals:
        """Return the cluster's space statistics.

        Unless the root group is unreachable, they are at most 1 s old, and newer than the last
        change of the storage classes.
        """
        async with self._lock:
            classes = self._router.cluster_map().classes
            is_recent = trio.current_time() < self._seen_at + self._limits.space_age_s
            if is_recent and classes == self._classes_at_request:
                return self._totals
            timeout_s = self._limits.call_s if self._seen_at == -math.inf else 5.0
            requested_at = trio.current_time()
            try:
                space = await self._fetch(requested_at + timeout_s)
            except CfsError:
                if self._seen_at == -math.inf:
                    raise
            else:
                self._spare(space.full_nodes)
                self._classes = {
                    c.name: c if c.known else self._classes[c.name]
                    for c in space.classes
                    if c.known or c.name in self._classes
                }
                totals = Totals(
                    capacity=space.capacity,
                    free=space.free,
                    inodes=space.inodes,
                    known=space.known,
                    age_s=space.age_ms / 1000,
                    pending=space.pending,
                )
                if totals.known or not self._totals.known:
                    self._totals = totals
                    self._sampled_at = (
                        requested_at  # a lower bound: the reply may have been delayed
                    )
            self._classes_at_request = classes
            if self._totals.known:
                self._seen_at = trio.current_time()
            return self._totals

    async def _fetch(self, deadline: float) -> root.FreeSpace:
        """Ask the root leader for the free space; an older one only offers its entire status."""
        call = self._router.call
        if self._router.level() >= levels.LARGE_CLUSTERS:
            space = await call(ROOT_GROUP, ROOT_SPACE, meta.Empty(), deadline=deadline)
            assert isinstance(space, root.FreeSpace)
            return space
        status = await call(ROOT_GROUP, ROOT_STATUS, root.GetStatus(), deadline=deadline)
        assert isinstance(status, root.Status)
        return self._capacity.measure(status.map, status.nodes, status.inodes)
