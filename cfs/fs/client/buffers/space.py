"""Checks that the cluster has free space for data before it is buffered.

A write is accepted only while the last known free space exceeds, by a margin, all dirty data plus
the data stored since the statistics were taken. A full cluster therefore fails `write` with ENOSPC,
not a later `fsync`.

Free space is the amount of new data that still fits: erasure-coded until one storage node is full,
given its share of the placement groups, and then as `m + 1` replicas in the failure domains that
have space. It is fetched at most once a second, and only for writes and `statfs`.
"""

from __future__ import annotations

import contextlib
import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping

import msgspec
import trio

from cfs.core.api import root
from cfs.core.api.cluster import ClusterMap, NodeState, Profile
from cfs.core.api.store import StoreStat
from cfs.core.errors import CfsError, DeadlineExceeded
from cfs.core.ids import ROOT_GROUP
from cfs.fs.client.buffers.buffer import Buffer
from cfs.fs.client.limits import Limits
from cfs.fs.client.shards.router import Router

AMPLE = 4 << 30
"""Cluster free space above which writes need not wait for a refresh of free-space statistics."""
STALE_S = 3.0
"""Free-space statistics older than this never admit a write."""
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
_SERVING = frozenset({NodeState.IN, NodeState.DRAINING})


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
        self._shares: tuple[int, dict[int, float]] = (-1, {})
        self._full_until = -math.inf
        self._nursery: trio.Nursery | None = None
        self._stored: deque[tuple[float, int]] = deque()
        self._stored_bytes = 0

    def start(self, nursery: trio.Nursery) -> None:
        """Enable background refresh of the free-space statistics."""
        self._nursery = nursery

    def admits(self, count: int) -> bool:
        """Return whether recent free-space statistics show space for `count` more bytes."""
        now = trio.current_time()
        age_s = now - self._seen_at
        if age_s >= STALE_S or now < self._full_until:
            return False
        self._forget_stored()
        left = self._headroom() - self._stored_bytes - count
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

    def refused(self) -> None:
        """Treat the cluster as full for a second after a storage node reported no space."""
        self._full_until = trio.current_time() + 1.0

    async def check(self, count: int) -> bool:
        """Refresh stale free-space statistics, then return whether `count` bytes may be buffered.

        If the result depends on recently stored data, which may be counted twice, this waits for
        newer statistics. Raises DeadlineExceeded if free space stays unknown for the whole
        operation timeout.
        """
        deadline = trio.current_time() + self._limits.timeout_s
        while not (await self.totals()).known:
            if trio.current_time() >= deadline:
                raise DeadlineExceeded(
                    "too few storage nodes are online for writes: start the missing nodes"
                )
            await trio.sleep(UNKNOWN_RETRY_S)
        until = trio.current_time() + SETTLED_S
        while not (admitted := self.admits(count)):
            if trio.current_time() >= until or self._headroom() < count:
                break
            await trio.sleep(UNKNOWN_RETRY_S)
            await self.totals()
        return admitted

    def _headroom(self) -> int:
        """Return the cluster's reported free space minus a margin and this client's dirty data.

        That much may be buffered if the statistics include all stored data.
        """
        margin = min(self._limits.space_margin, self._totals.capacity // 50)
        return self._totals.free - margin - self._buffer.used

    async def totals(self) -> Totals:
        """Return the cluster's space statistics.

        They are at most 1 s old unless the root group is unreachable.
        """
        async with self._lock:
            if trio.current_time() < self._seen_at + self._limits.space_age_s:
                return self._totals
            timeout_s = self._limits.timeout_s if self._seen_at == -math.inf else 5.0
            requested_at = trio.current_time()
            try:
                status = await self._router.call(
                    ROOT_GROUP,
                    "root.status",
                    root.GetStatus(),
                    deadline=trio.current_time() + timeout_s,
                )
            except CfsError:
                if self._seen_at == -math.inf:
                    raise
            else:
                assert isinstance(status, root.Status)
                self._spare(
                    node.node_id
                    for node in status.nodes
                    if node.heartbeat and node.heartbeat.store and node.heartbeat.store.full
                )
                totals = self._sum(status)
                if totals.known or not self._totals.known:
                    self._totals = totals
                    self._sampled_at = (
                        requested_at  # a lower bound: the reply may have been delayed
                    )
            if self._totals.known:
                self._seen_at = trio.current_time()
            return self._totals

    def _sum(self, status: root.Status) -> Totals:
        cluster = status.map
        shares = self._shares_of(cluster)
        beats = {n.node_id: n for n in status.nodes}
        sharing = Counter(
            disk.device
            for node in status.nodes
            if node.heartbeat and node.heartbeat.store
            for disk in node.heartbeat.store.disks
            if disk.usable
        )
        free: dict[int, float] = {}
        allocated = 0
        complete = bool(shares)
        age_ms = 0
        for node in (n for n in cluster.nodes if n.node_id in shares):
            serving = node.state in _SERVING
            beat = beats.get(node.node_id)
            store = beat.heartbeat.store if beat and beat.heartbeat else None
            if beat is None or store is None:
                complete = complete and not serving
                store = StoreStat()
            elif serving:
                age_ms = max(age_ms, beat.seen_ms_ago or 0)
            free[node.node_id] = _node_free(store, sharing) if serving and not store.full else 0
            allocated += store.allocated
        domains = {n.node_id: n.domain for n in cluster.nodes}
        up = {n.domain for n in cluster.nodes if n.node_id in shares and n.state in _SERVING}
        if len(up) <= cluster.profile.parity:
            complete = False  # too few failure domains are up, which is not the same as full
        left = _logical_free(free, shares, domains, cluster.profile)
        return Totals(
            capacity=left + allocated * cluster.profile.data // cluster.profile.total,
            free=left,
            inodes=status.inodes,
            known=complete,
            age_s=age_ms / 1000,
        )

    def _shares_of(self, cluster: ClusterMap) -> dict[int, float]:
        """Return each storage node's fraction of all fragments."""
        if self._shares[0] != cluster.epoch:
            counts: dict[int, int] = {}
            for members in cluster.placement:
                for node in members:
                    counts[node] = counts.get(node, 0) + 1
            total = sum(counts.values())
            self._shares = (cluster.epoch, {n: c / total for n, c in counts.items()})
        return self._shares[1]


def _node_free(store: StoreStat, sharing: Mapping[str, int]) -> float:
    """Return a storage node's free bytes; nodes that share a disk each count an equal part."""
    if not store.disks:
        return store.free
    return sum(disk.free / sharing[disk.device] for disk in store.disks if disk.usable)


def _logical_free(
    free: Mapping[int, float],
    shares: Mapping[int, float],
    domains: Mapping[int, str],
    profile: Profile,
) -> int:
    """Return how many logical bytes fit, given the free space of each node.

    Data is erasure-coded until one node is full, then replicated. `n` replicas in different failure
    domains fit as long as, for every `j < n`, the space outside the `j` largest domains holds the
    other `n - j` replicas.
    """
    if not free:
        return 0
    coded = min(free[node] / shares[node] for node in free)
    rest: dict[str, float] = {}
    for node, count in free.items():
        domain = domains[node]
        rest[domain] = rest.get(domain, 0.0) + count - coded * shares[node]
    remaining = sorted(rest.values(), reverse=True)
    copies = profile.parity + 1
    copied = min(sum(remaining[j:]) / (copies - j) for j in range(copies))
    return int(coded * profile.data / profile.total + copied)
