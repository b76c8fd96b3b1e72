"""Decides which segments belong in the bucket, in passes over the storage nodes' indexes.

A pass first walks the pinned trees. If a node is above its high watermark, one scan then builds a
histogram of idle times, which gives the idle time that frees enough space without sorting the
segments. A second scan evicts. Nothing is stored: a new leader starts a new pass.

Age does not evict from a storage class that descends, since its data goes to the lower class first.
A watermark evicts only from the classes that use the full disks.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

import trio

from cfs.core.api.meta import Empty
from cfs.core.api.methods import STORE_STAT
from cfs.core.api.store import StoreStat
from cfs.core.api.tier import TierConfig, TierPolicy, TierState
from cfs.core.errors import BucketUnavailable, NoSpace
from cfs.core.ids import class_of_segment
from cfs.core.place import classes
from cfs.core.root.settings import read_settings
from cfs.core.times import past_ms
from cfs.fs.root.cluster.health.detector import Detector, used_of
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Shards
from cfs.fs.root.storage.tier.moves import Moved, Moves
from cfs.fs.root.storage.tier.nodes import Located, StorageNodes
from cfs.fs.root.storage.tier.pins import PinBinding
from cfs.fs.root.storage.tier.trees import SegmentFilter, TreeWalk

PERIOD_S_MIN, PERIOD_S_MAX = 2.0, 3600.0
RETRY_S_MAX = 60.0
REST = 10
"""The pause after a pass that moved nothing, as a multiple of the time that the pass took."""
COMMIT_S = 2
"""The time allowed for a new segment to appear in its file, and so in the walk of a pinned tree."""


@dataclass(slots=True)
class _Pass:
    config: TierConfig
    began: float
    pinned: SegmentFilter
    cold_s: float
    descending: Collection[int]
    """The numbers of the storage classes whose cold data moves to another class."""
    thresholds: dict[int, int] = field(default_factory=dict)
    """For each node under pressure, the lowest idle class that must be evicted."""
    moved: Moved = field(default_factory=Moved)
    pins_fit: bool = True

    def is_cold(self, located: Located) -> bool:
        descends = class_of_segment(located.segment) in self.descending
        return located.idle_s >= self.cold_s and not descends

    def may_evict(self, located: Located) -> bool:
        if self.config.pins and located.age_s < trio.current_time() - self.began + COMMIT_S:
            return False
        return bool(located.local) and located.segment not in self.pinned


class Policy:
    """Evicts by idle time and by watermarks, and recalls hot and pinned segments."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        detector: Detector,
        shards: Shards,
        nodes: StorageNodes,
        moves: Moves,
        pins: PinBinding,
    ) -> None:
        self._pins = pins
        self._replica = replica
        self._detector = detector
        self._shards = shards
        self._nodes = nodes
        self._moves = moves
        self._excess: dict[int, float] = {}
        """The bytes above the low watermark, for each node that has passed the high one."""
        self._pressed: dict[int, set[str]] = {}
        """The classes of the disks that are above the low watermark, for each of those nodes."""
        self._revision = 0
        self._due_at = self._rested_at = -math.inf
        self.pins_fit = True

    async def step(self, config: TierConfig) -> None:
        """Run a pass if one is due."""
        began, policy = trio.current_time(), config.policy
        beats = self._detector.beats
        stores = {n: beats[n].heartbeat.store for n in self._nodes.serving() if n in beats}
        self._measure(policy, stores)
        due = began >= self._rested_at and (self._excess or began >= self._due_at)
        if config.state != TierState.ACTIVE or not (due or config.revision != self._revision):
            return
        config = await self._pins.rebind(config)
        try:
            moved = await self._run_pass(config)
        except BucketUnavailable:  # do not scan without pause for as long as the bucket is down
            await trio.sleep(min(RETRY_S_MAX, trio.current_time() - began))
            raise
        now = trio.current_time()
        period_s = min(PERIOD_S_MAX, max(PERIOD_S_MIN, policy.after_s / 10 or PERIOD_S_MAX))
        self._revision, self._due_at = config.revision, now + period_s
        rest_s = min(PERIOD_S_MAX, max(PERIOD_S_MIN, REST * (now - began)))
        self._rested_at = now if moved.segments else now + rest_s

    async def recall_hot(self, config: TierConfig, segments: Collection[bytes]) -> None:
        """Recall segments that clients keep reading, unless their nodes are short of space."""
        for batch in self._moves.batches(await self._nodes.locate(segments)):
            fitting = [s for s in batch if not any(node in self._excess for node, _ in s.stubs)]
            await self._moves.recall(config, fitting, Moved())

    async def _run_pass(self, config: TierConfig) -> Moved:
        now_ms, after_s = self._replica.now_ms(), config.policy.after_s
        tracked_s = (
            now_ms - past_ms(config.added_ms, now_ms)
        ) / 1000  # no earlier read is recorded
        if self._replica.is_time_in_doubt():  # all data would look cold
            tracked_s = 0
        state = _Pass(
            config,
            trio.current_time(),
            SegmentFilter(str(now_ms).encode()),
            cold_s=after_s if 0 < after_s <= tracked_s else math.inf,
            descending={c.number for c in self._replica.cluster().classes if c.descend_after_s},
        )
        await TreeWalk(self._shards, partial(self._keep, state)).run(p.ino for p in config.pins)
        self.pins_fit = state.pins_fit
        if self._excess:
            await self._choose_thresholds(state)
        if state.thresholds or state.cold_s < math.inf:
            await self._nodes.scan(partial(self._evict, state), stubs=False)
        return state.moved

    async def _keep(self, state: _Pass, segments: list[bytes]) -> None:
        """Protect the segments of a pinned tree, and recall any that were moved into it."""
        state.pinned.add(segments)
        try:
            if state.pins_fit:
                await self._moves.recall(
                    state.config, await self._nodes.locate(segments), state.moved
                )
        except NoSpace:
            state.pins_fit = False  # the eviction that follows may make room

    async def _choose_thresholds(self, state: _Pass) -> None:
        histograms: dict[int, Counter[int]] = defaultdict(Counter)

        async def count(page: list[Located]) -> None:
            for located in filter(state.may_evict, page):
                for node in self._relieved(located):
                    histograms[node][idle_class(located.idle_s)] += (
                        located.length // located.profile.data
                    )

        await self._nodes.scan(count, stubs=False)
        state.thresholds = {n: threshold(histograms[n], size) for n, size in self._excess.items()}

    async def _evict(self, state: _Pass, page: list[Located]) -> None:
        coldest_first = sorted(self._wanted(state, page), key=lambda located: -located.idle_s)
        for planned in self._moves.batches(coldest_first):
            if not self._wanted(state, planned):
                continue
            began = trio.current_time()
            stats = await self._nodes.call_all(STORE_STAT, Empty())
            self._measure(state.config.policy, dict(stats))
            batch = self._wanted(state, await self._nodes.locate([s.segment for s in planned]))
            await self._moves.evict(state.config, self._enough(state, batch), state.moved)
            rate = read_settings(self._replica.state).move_rate
            if rate and not self._excess:
                await trio.sleep_until(began + sum(located.length for located in batch) / rate)

    def _wanted(self, state: _Pass, segments: Sequence[Located]) -> list[Located]:
        def relieves(located: Located) -> bool:
            idle = idle_class(located.idle_s)
            return any(idle >= state.thresholds.get(n, math.inf) for n in self._relieved(located))

        return [s for s in filter(state.may_evict, segments) if state.is_cold(s) or relieves(s)]

    def _relieved(self, located: Located) -> list[int]:
        """Return the nodes under pressure on whose full disks a segment may lie."""
        disks = classes.of_segment(self._replica.cluster(), located.segment).disks
        pressed = (node for node, _ in located.local if node in self._excess)
        return [node for node in pressed if not disks or disks in self._pressed[node]]

    def _enough(self, state: _Pass, batch: list[Located]) -> list[Located]:
        """Drop the segments from a batch that would take their nodes below the low watermark."""
        left = defaultdict(float, self._excess)
        chosen = []
        for located in sorted(batch, key=lambda located: -located.idle_s):
            relieved = self._relieved(located)
            if state.is_cold(located) or any(left[node] > 0 for node in relieved):
                chosen.append(located)
                for node in relieved:
                    left[node] -= located.length / located.profile.data
        return chosen

    def _measure(self, policy: TierPolicy, stores: Mapping[int, StoreStat | None]) -> None:
        low, high = policy.low_percent / 100, policy.high_percent / 100
        pressed, self._excess, self._pressed = self._excess, {}, {}
        nodes = {record.node.node_id: record.node for record in self._replica.nodes()}
        for node, store in stores.items():
            disks = [disk for disk in store.disks if disk.usable] if store else []
            if any(used_of(disk) > (low if node in pressed else high) for disk in disks):
                self._excess[node] = sum(
                    max(0.0, used_of(disk) - low) * (disk.size - disk.reserve) for disk in disks
                )
                self._pressed[node] = {
                    classes.disk_class_of(nodes.get(node), disk.disk_id, disk.detected)
                    for disk in disks
                    if used_of(disk) > low
                }


def idle_class(idle_s: int) -> int:
    """Return the histogram class of an idle time; each is 9% longer than the one before."""
    return int(8 * math.log2(1 + idle_s))


def threshold(histogram: Mapping[int, int], excess: float) -> int:
    """Return the highest idle class that, with those above it, holds `excess` bytes."""
    for number in sorted(histogram, reverse=True):
        excess -= histogram[number]
        if excess <= 0:
            return number
    return 0
