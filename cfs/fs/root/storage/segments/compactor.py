"""Compaction: rewrites the live chunks of mostly dead segments into new segments.

A segment is freed only as a whole, so one surviving database page can pin megabytes of overwritten
data. This worker of the root leader scans the references of all shards (`survey`) and tracks the
segments that are at least one third dead. A segment is compacted once it has been unchanged for
`STILL_S`, or for `BRIEF_S` if it is nearly dead. Changing segments are not worth the work: one that
is being overwritten dies anyway, and one that is being written fills up. `relocator` rewrites the
live chunks and switches the references, and the collector frees the old segments. Idle files that
use only part of their chunks are passed to `rechunker`. A secondary site leaves those to the
primary, and compacts its own segments between replication passes.

Limits: idle data occupies at most 1.5 times the space that it needs, and at most two bytes are
written for each byte freed.

No state is persisted. A new leader scans again, as does this one after any failure. A shard whose
leader runs older software cannot answer the query, so compaction waits for its upgrade.
"""

from __future__ import annotations

import functools
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from heapq import nsmallest
from typing import Protocol

import trio

from cfs.core.api.cluster import Profile
from cfs.core.api.repack import Source
from cfs.core.errors import CfsError, Malformed
from cfs.core.ids import class_of_segment, volume_of_segment
from cfs.core.meta.secondary import ABSENT
from cfs.core.place import classes
from cfs.core.root import sites
from cfs.core.root.rates import Rate, default_rate, growth
from cfs.core.segment.container import SEGMENT_BYTES_MAX, built_length
from cfs.fs.data.sender import REPLICATE_BYTES_MAX
from cfs.fs.root.runtime.jobs.pace import ClusterPace, Pace
from cfs.fs.root.runtime.jobs.progress import amount
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Shards
from cfs.fs.root.storage.segments.rechunker import Rechunker
from cfs.fs.root.storage.segments.relocator import Relocator
from cfs.fs.root.storage.segments.survey import SegmentUsage, Survey
from cfs.net.log import LOG
from cfs.net.periodic import next_poll_at, run_periodically
from cfs.net.tasks import run_all
from cfs.net.workers import Worker

PERIOD_S = 15.0
"""Interval between full compaction scans. A scan is skipped if no shard has changed."""
QUERY_TIME_SHARE = 0.03
"""The fraction of time that a compaction scan spends querying shards.

100 million files then take a few minutes.
"""
STILL_S = 60.0
BRIEF_S = 10.0
NEARLY_DEAD_RATIO = 8
"""A data segment counts as cheap to compact if at most 1/N of its bytes are still referenced."""
BATCH_BYTES = SEGMENT_BYTES_MAX - built_length(0, 0)
BATCH_SEGMENTS = 256
"""The limits of one compaction batch, in live bytes and in old segments.

A batch makes one full new segment. One batch for each storage node runs at a time.
"""
THIN_BYTES = 1 << 20
"""The minimum bytes wasted in partly used chunks before the affected files are rewritten.

Rechunking them requires starting a client.
"""
THIN_FILES = 256
SEGMENT_COST = 64 << 10
"""Bytes charged to compaction's rate limit for updating the references to one data segment."""
CANDIDATES_MAX = 16_384
"""The most compaction candidates tracked (about 4 MiB); the next scan finds any others."""
VOLUME_CANDIDATES_MAX = CANDIDATES_MAX // 4
"""The share of one volume, whose tenants may refer to segments that can never be compacted."""
TRIES_MAX = 5
RETRY_S = 5.0
UPGRADE_S = 60.0
HURRY_S = 2.0
"""Pause between compaction batches on nearly full disks, so garbage collection can free space."""


class Sweeping(Protocol):
    """The interface through which compaction removes segments from the dedupe index.

    `cfs.fs.root.runtime.sweep.Sweep` implements it.
    """

    async def withhold(self, segments: Iterable[bytes]) -> None:
        """Remove these data segments from the dedupe index."""
        ...


@dataclass(slots=True)
class _Candidate:
    """A data segment that will be compacted unless its amount of referenced data changes."""

    live: int
    cost: float
    """The data segment's raw size on disk, including redundancy."""
    since: float
    """When the data segment became a compaction candidate or last changed."""
    dead: int = 0
    nearly_dead: bool = False
    is_worth_it: bool = False
    """Whether compacting this data segment on its own would free space.

    This accounts for a small segment's overhead.
    """
    scan: int = 0
    """The number of the last compaction scan that found the data segment."""
    tries: int = 0


@dataclass(slots=True)
class _Thin:
    """A file that uses only part of some of its chunks."""

    wasted: int
    since: float
    tries: int = 0


class Compactor:
    """The worker that finds and compacts mostly dead segments."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        shards: Shards,
        relocator: Relocator,
        rechunker: Rechunker | None,
        sweep: Sweeping,
        free: Callable[[Iterable[bytes]], None],
        worker: Worker,
        busy: Callable[[], bool],
        nearly_full: Callable[[], bool],
        held: Callable[[], bool],
        busy_at: Callable[[int], bool] = lambda _node: False,
    ) -> None:
        """Create the worker that compacts data segments which are mostly unreferenced.

        `busy` returns whether clients are waiting for disks, `busy_at` for those of one node, and
        `held` whether a job is relocating chunks. `free` is `Collector.free`.
        """
        self._replica = replica
        self._shards = shards
        self._relocator = relocator
        self._rechunker = rechunker
        self._sweep = sweep
        self._free = free
        self._worker = worker
        self._nearly_full = nearly_full
        self._held = held
        self._busy, self._busy_at = busy, busy_at
        self._candidates: dict[bytes, _Candidate] = {}
        self._by_volume: Counter[int] = Counter()
        """The candidates of each volume at the start of this scan, and those added since."""
        self._thin: dict[int, _Thin] = {}
        self._thin_seen: dict[int, int] = {}
        """Wasted bytes by inode, as found by the compaction scan in progress."""
        self._survey: Survey | None = None
        self._changes: dict[int, int] = {}
        self._scans = 0
        self._growth = 1.0
        self._next_scan_at = 0.0
        self._freed = 0

    async def run(self) -> None:
        """Scan for and compact segments until cancelled."""
        self._candidates.clear()
        self._thin.clear()
        self._changes = {}
        self._survey, self._next_scan_at = None, trio.current_time()
        pace = ClusterPace(self._rate, self._busy, self._busy_at)
        await self._relocator.ready()
        pause_s = 0.0

        async def step() -> None:
            nonlocal pause_s
            try:
                pause_s = await self._step(pace)
                self._worker.last_error = ""
            except Malformed:
                self._worker.last_error = (
                    "a metadata node runs older software: compaction begins once it is upgraded"
                )
                pause_s = UPGRADE_S
            except CfsError as error:
                self._worker.last_error = str(error)
                LOG.info("compaction_again", error=str(error))
                pause_s = RETRY_S
            except Exception as error:  # noqa: BLE001 - compaction must not crash the node
                self._worker.last_error = f"internal error: {error!r}"
                LOG.exception("compaction_broken")
                pause_s = UPGRADE_S
            self._report()

        await run_periodically(step, lambda: pause_s)

    def _rate(self) -> Rate:
        setting = "move_rate" if self._nearly_full() else "quiet_rate"
        return default_rate(self._replica.state, setting, self._growth)

    def _report(self) -> None:
        waiting = [
            candidate.dead for candidate in self._candidates.values() if candidate.is_worth_it
        ]
        wasted = sum(thin.wasted for thin in self._thin.values())
        waits = []
        if waiting:
            waits.append(f"{amount(sum(waiting))} of dead bytes in {len(waiting)} segments")
        if wasted >= THIN_BYTES:
            waits.append(f"{amount(wasted)} that {len(self._thin)} files no longer use")
        self._worker.state = "waiting" if waits else "idle"
        self._worker.progress = f"{amount(self._freed)} freed so far"
        if waits:
            self._worker.progress = (
                f"to be freed: {', '.join(waits)}; "
                f"at most {amount(self._rate().total)}/s are moved; " + self._worker.progress
            )

    async def _step(self, pace: ClusterPace) -> float:
        """Scan for candidates and compact some data segments; return how long to sleep."""
        pause_s = await self._scan_step()
        if self._held():
            return max(pause_s, RETRY_S)
        if files := self._thin_due():
            await self._rechunk(files, pace.local)
            return 0.0
        if batches := self._due():
            await self._compact(batches, pace)
            return HURRY_S if self._nearly_full() else 0.0
        return pause_s

    # --- scanning

    async def _scan_step(self) -> float:
        began = trio.current_time()
        if self._survey is None:
            if began < self._next_scan_at:
                is_waiting = self._candidates or self._thin  # for their age, or for a hurry
                due = (
                    min(next_poll_at(1.0), self._next_scan_at) if is_waiting else self._next_scan_at
                )
                return due - began
            survey = Survey(self._shards, self._replica.cluster().shard_count)
            if self._changes and await survey.same(self._changes):
                self._next_scan_at = trio.current_time() + PERIOD_S
                return 1.0
            self._survey = survey
            self._scans += 1
            self._by_volume = Counter(map(volume_of_segment, self._candidates))
            self._growth = growth(self._replica.state)
            self._thin_seen = {}
        usages, thin = await self._survey.step()
        for usage in usages:
            if not usage.segment.segment_id.startswith(ABSENT):
                self._track(usage)
        for file in () if sites.follows(self._replica.state) else thin:
            if file.ino in self._thin_seen or len(self._thin_seen) < CANDIDATES_MAX:
                self._thin_seen[file.ino] = self._thin_seen.get(file.ino, 0) + file.wasted
        if self._survey.ended:
            self._track_thin()
            self._changes, self._survey = self._survey.changes, None
            self._candidates = {s: n for s, n in self._candidates.items() if n.scan == self._scans}
            self._next_scan_at = trio.current_time() + PERIOD_S
        return min((trio.current_time() - began) / QUERY_TIME_SHARE, PERIOD_S)

    def _track(self, usage: SegmentUsage) -> None:
        """Track a data segment as a compaction candidate if a third or more of its space is wasted.

        Rewriting its live chunks must also free enough; otherwise the candidate is dropped.
        """
        name, now = usage.segment.segment_id, trio.current_time()
        cost = _raw_bytes(usage.segment.length, usage.segment.profile)
        profile = self._write_profile(name)
        is_needed = usage.full or 3 * _raw_bytes(usage.needed, profile) > 2 * cost
        if is_needed or not _is_gain(_raw_bytes(usage.live, profile), cost):
            self._candidates.pop(name, None)
            return
        candidate = self._candidates.get(name)
        if candidate is None:
            volume = volume_of_segment(name)
            has_its_share = volume and self._by_volume[volume] >= VOLUME_CANDIDATES_MAX
            if has_its_share or len(self._candidates) >= CANDIDATES_MAX:
                return
            self._by_volume[volume] += 1
            candidate = self._candidates[name] = _Candidate(live=usage.live, cost=cost, since=now)
        candidate.is_worth_it = self._frees(name, usage.live, cost)
        candidate.nearly_dead = NEARLY_DEAD_RATIO * usage.live <= usage.segment.length
        if usage.live > candidate.live or (
            usage.live < candidate.live and not candidate.nearly_dead
        ):
            candidate.since = now
        candidate.live, candidate.scan = usage.live, self._scans
        candidate.dead = max(0, usage.segment.length - usage.live)

    def _track_thin(self) -> None:
        """Track the files that waste space in partly used chunks, and when each last changed."""
        now, before = trio.current_time(), self._thin
        self._thin = {}
        for ino, wasted in self._thin_seen.items():
            thin = before.get(ino)
            if thin is None or wasted < thin.wasted:
                thin = _Thin(wasted, now)
            elif wasted > thin.wasted:
                thin = _Thin(wasted, now, thin.tries)  # it is in use
            self._thin[ino] = thin

    def _write_profile(self, segment: bytes) -> Profile:
        """Return the erasure profile with which a segment's storage class is currently written."""
        profile = classes.of_segment(self._replica.cluster(), segment).profile
        return Profile(1, profile.parity) if self._replica.degraded() else profile

    # --- compacting

    def _wait_s(self, candidate: _Candidate) -> float:
        brief = candidate.nearly_dead or self._nearly_full()
        return _backoff_s(BRIEF_S if brief else STILL_S, candidate.tries)

    def _due(self) -> list[list[bytes]]:
        """Choose the next segments to compact, preferring the most space freed per byte written."""
        now = trio.current_time()
        due = [
            (candidate.live / candidate.cost, name)
            for name, candidate in self._candidates.items()
            if now - candidate.since >= self._wait_s(candidate)
        ]
        width = self._relocator.width
        if self._nearly_full():  # the reserves have room for about one new fragment each
            width = max(1, width // self._replica.cluster().profile.total)
        queues: dict[tuple[int, int], deque[bytes]] = {}
        for _, name in nsmallest(width * BATCH_SEGMENTS, due):
            queues.setdefault((class_of_segment(name), volume_of_segment(name)), deque()).append(
                name
            )
        batches: list[list[bytes]] = []
        for queue in queues.values():  # a new segment belongs to one class and volume
            while queue and len(batches) < width and (batch := self._take_batch(queue)):
                batches.append(batch)
        return batches

    def _take_batch(self, queue: deque[bytes]) -> list[bytes]:
        """Dequeue the candidates for one new segment; empty if that would not free space."""
        batch: list[bytes] = []
        live, cost = 0, 0.0
        while queue and len(batch) < BATCH_SEGMENTS:
            candidate = self._candidates[queue[0]]
            if batch and live + candidate.live > BATCH_BYTES:
                break
            batch.append(queue.popleft())
            live, cost = live + candidate.live, cost + candidate.cost
        return batch if self._frees(batch[0], live, cost) else []

    def _frees(self, segment: bytes, live: int, cost: float) -> bool:
        """Return whether rewriting a data segment's referenced bytes on their own saves space.

        `live` is their number, and `cost` the space that the segment takes now.
        """
        profile = self._write_profile(segment)
        if live <= REPLICATE_BYTES_MAX:
            profile = Profile(1, profile.parity)
        return _is_gain(_raw_bytes(built_length(0, live), profile), cost)

    def _thin_due(self) -> list[int]:
        """Choose idle files that together waste enough space to be worth rechunking."""
        now = trio.current_time()
        due = [
            (-thin.wasted, ino)
            for ino, thin in self._thin.items()
            if now - thin.since >= _backoff_s(STILL_S, thin.tries)
        ]
        chosen = nsmallest(THIN_FILES, due)
        wasted = -sum(least for least, _ in chosen)
        if self._rechunker is None or wasted < THIN_BYTES:
            return []
        return [ino for _, ino in chosen]

    async def _rechunk(self, files: Collection[int], pace: Pace) -> None:
        assert self._rechunker is not None
        self._worker.state = "writing parts of chunks again"
        for ino in files:  # back off: rechunking a file that keeps changing gains less each time
            thin = self._thin[ino]
            thin.since, thin.tries = trio.current_time(), min(TRIES_MAX, thin.tries + 1)
        written = await self._rechunker.rewrite(files, pace)
        LOG.info("rechunked", files=len(files), bytes=written)

    async def _compact(self, batches: list[list[bytes]], pace: ClusterPace) -> None:
        """Rewrite the live chunks of some segments, skipping those that changed meanwhile."""
        self._worker.state = "compacting"
        names = [name for batch in batches for name in batch]
        await self._sweep.withhold(names)
        usages = await Survey(self._shards, self._replica.cluster().shard_count).measure(names)
        chosen: dict[bytes, SegmentUsage] = {}
        for name in names:
            since = self._candidates[name].since
            if name not in usages:
                del self._candidates[name]  # now unreferenced: left to the collector
            else:
                self._track(usages[name])
                if name in self._candidates and self._candidates[name].since == since:
                    chosen[name] = usages[name]
        await run_all(
            functools.partial(self._relocate, pace),
            [{name: chosen[name] for name in batch if name in chosen} for batch in batches],
        )

    async def _relocate(self, pace: ClusterPace, chosen: dict[bytes, SegmentUsage]) -> None:
        await pace.spend(sum(2 * usage.live + SEGMENT_COST for usage in chosen.values()))
        copied = await self._relocator.copy(
            list(map(_live_part, chosen.values())),
            lambda ref: ref.segment not in self._candidates,
            pace.spend_at,
        )
        for source in copied.unreadable:
            self._back_off(source.segment)  # it was deleted meanwhile, or the status will report it
            LOG.info("not_compacted", segment=source.segment.hex(), error=source.error)
        chunks, refs = copied.refs, copied.all_refs()
        if not chunks:
            return
        # While some disks are full, chunks may be stored with a profile that takes more space.
        taken = sum(_raw_bytes(ref.stored, Profile(ref.data, ref.parity)) for ref in refs)
        if _is_gain(taken, sum(self._candidates[name].cost for name in chunks)):
            await self._relocator.switch(copied, lambda segment: chosen[segment].shards)
            self._free(chunks)
            self._freed += sum(self._candidates[name].dead for name in chunks)
            LOG.info("compacted", segments=len(chunks), chunks=len(refs))
        else:
            self._free({ref.segment for ref in refs})
        for name in chunks:
            self._back_off(name)

    def _back_off(self, name: bytes) -> None:
        """Postpone the next attempt to compact a data segment.

        It may have a late reference or be unreadable.
        """
        candidate = self._candidates[name]
        candidate.tries = min(TRIES_MAX, candidate.tries + 1)
        candidate.since = trio.current_time()


def _live_part(usage: SegmentUsage) -> Source:
    segment = usage.segment
    return Source(
        segment=segment.segment_id,
        profile=segment.profile,
        segment_length=segment.length,
        size=usage.live,
        offsets=tuple(usage.chunks),
    )


def _backoff_s(wait_s: float, tries: int) -> float:
    """Return how long a segment must stay unchanged before compaction; longer after failures."""
    return max(1.0, wait_s) * float(4**tries) if tries else wait_s


def _is_gain(after: float, before: float) -> bool:
    """Return whether compaction would free at least an eighth of the space used.

    The threshold prevents endless rewriting.
    """
    return 8 * after <= 7 * before


def _raw_bytes(length: int, profile: Profile) -> float:
    return length * profile.total / profile.data
