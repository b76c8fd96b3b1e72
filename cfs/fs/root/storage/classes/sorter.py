"""Moves the chunks that are in another storage class than their files.

A pass asks each shard for the segments that files of another class refer to, and then all shards
where they want each chunk of those. A chunk goes to the strongest class that wants it. The storage
nodes copy it, and the shards switch their extents, as for compaction (`relocator`). What remains of
the old segment is left to the collector and the compactor.

Nothing is stored. Answers may be stale, so a chunk can land in the wrong class; the next pass then
moves it again. A class receives data only while it can store it with its full profile.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import trio

from cfs.core.api.cluster import Profile, StorageClass
from cfs.core.api.repack import Source
from cfs.core.errors import NoSpace, Unavailable
from cfs.core.ids import class_of_segment
from cfs.core.meta.misplaced import Misplaced, MisplacedPage, Rules, WantedPart, Wants, WantsPage
from cfs.core.place import classes
from cfs.core.segment.container import ROW_BYTES
from cfs.fs.root.runtime.jobs.pace import NodePace
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import CONCURRENT_QUERIES
from cfs.fs.root.storage.classes.tree import Queries
from cfs.fs.root.storage.segments.compactor import BATCH_BYTES, BATCH_SEGMENTS
from cfs.fs.root.storage.segments.relocator import Relocator
from cfs.net.tasks import run_all, run_until_error


class Pacing(NamedTuple):
    """The rate limits of a pass, and the callback for its progress in bytes."""

    total: Callable[[int], Awaitable[None]]
    node: NodePace
    moved: Callable[[int], None]


@dataclass(slots=True)
class Outcome:
    """The data that a pass had to leave where it is."""

    waiting: Counter[str] = field(default_factory=Counter)
    """The bytes that belong in each class which cannot take them now."""
    reasons: dict[str, str] = field(default_factory=dict)
    unreadable: str = ""
    """The last error of a segment that could not be read."""

    def defer(self, target: StorageClass, size: int, reason: str) -> None:
        """Leave some data to a later pass, and with it all further data for that class."""
        self.waiting[target.name] += size
        self.reasons[target.name] = reason


@dataclass(slots=True)
class _Segment:
    """The classes in which all shards want the chunks of one segment."""

    form: WantedPart
    shards: set[int] = field(default_factory=set)
    stored: dict[int, int] = field(default_factory=dict)
    wanted: defaultdict[int, set[int]] = field(default_factory=lambda: defaultdict(set))
    """The numbers of the classes that want each chunk, by offset."""


class Sorter:
    """Runs the passes that move chunks between storage classes, one at a time."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        relocator: Relocator,
        free: Callable[[Iterable[bytes]], None],
        obstacle: Callable[[StorageClass], str],
        tiered: Callable[[Collection[bytes]], Awaitable[set[bytes]]],
    ) -> None:
        """`obstacle` says why a class cannot take data, and `tiered` finds evicted segments."""
        self._replica = replica
        self._relocator = relocator
        self._free = free
        self._obstacle = obstacle
        self._tiered = tiered
        self._lock = trio.Lock()

    async def run(self, ask: Queries, pacing: Pacing) -> Outcome:
        """Make one pass over all shards. Raises Unavailable, and the errors of shard leaders."""
        outcome = Outcome()
        await self._relocator.ready()
        async with self._lock:
            for shard in range(self._replica.cluster().shard_count):
                after = b""
                while True:
                    query = Misplaced(rules=self._rules(), after=after)
                    page = await ask.ask(shard, query, MisplacedPage)
                    if page.segments:
                        await self._sort(await self._measure(ask, page.segments), pacing, outcome)
                    if not (after := page.after):
                        break
        return outcome

    def _rules(self) -> Rules:
        cluster = self._replica.cluster()
        if any(c.descend_after_s for c in cluster.classes) and self._replica.is_time_in_doubt():
            raise Unavailable("the age of files is unknown while the cluster's time is in doubt")
        return rules_of(cluster, self._replica.now_ms())

    async def _measure(self, ask: Queries, names: tuple[bytes, ...]) -> dict[bytes, _Segment]:
        segments: dict[bytes, _Segment] = {}
        rules = self._rules()

        async def measure(shard: int) -> None:
            after = b""
            while True:
                query = Wants(rules=rules, segments=names, after=after)
                page = await ask.ask(shard, query, WantsPage)
                for part in page.parts:
                    segment = segments.setdefault(part.segment, _Segment(part))
                    segment.shards.add(shard)
                    for at, stored, numbers in part.chunks:
                        segment.stored[at] = stored
                        segment.wanted[at].update(numbers)
                if not (after := page.after):
                    return

        shards = range(self._replica.cluster().shard_count)
        await run_all(measure, shards, at_once=CONCURRENT_QUERIES)
        return segments

    async def _sort(
        self, segments: dict[bytes, _Segment], pacing: Pacing, outcome: Outcome
    ) -> None:
        cluster = self._replica.cluster()
        moves = [
            (target, source)
            for _, segment in sorted(segments.items())
            for target, source in _moves(cluster, segment)
        ]
        # Moving a tiered segment would recall it. It moves once it has been recalled for a reason.
        tiered = await self._tiered(
            {s.segment for _, s in moves if not classes.of_segment(cluster, s.segment).closed}
        )
        for target in dict.fromkeys(target for target, _ in moves):
            sources = [s for t, s in moves if t == target and s.segment not in tiered]
            move = partial(self._move, target, segments, pacing, outcome)
            await run_until_error(move, _batches(sources), at_once=self._relocator.width)

    async def _move(
        self,
        target: StorageClass,
        segments: dict[bytes, _Segment],
        pacing: Pacing,
        outcome: Outcome,
        batch: list[Source],
    ) -> None:
        size = sum(source.size for source in batch)
        if reason := outcome.reasons.get(target.name) or self._obstacle(target):
            outcome.defer(target, size, reason)
            return
        await pacing.total(2 * size)
        try:
            copied = await self._relocator.move(batch, target.name, pacing.node)
        except (NoSpace, Unavailable) as error:  # the other classes need not wait for this one
            outcome.defer(target, size, str(error))
            return
        if any(class_of_segment(ref.segment) != target.number for ref in copied.all_refs()):
            raise Unavailable(f"the storage class {target.name} was closed meanwhile")
        await self._relocator.switch(copied, lambda name: segments[name].shards)
        self._free(copied.refs)
        pacing.moved(sum(source.size for source in batch if source.segment in copied.refs))
        for source in copied.unreadable:
            outcome.unreadable = f"segment {source.segment.hex()}: {source.error}"


def rules_of(cluster: classes.Cluster, now_ms: int) -> Rules:
    """Return the rules by which shards decide where the data of a file belongs now."""
    chains = {}
    for first in (c for c in cluster.classes if not c.closed):
        chain = classes.descent(cluster, first.name)
        ages_s = [0, *(c.descend_after_s for c in chain[:-1])]
        chains[first.name] = tuple(
            (c.number, max(0, now_ms - 1000 * age_s) * 1_000_000)
            for c, age_s in zip(chain, ages_s, strict=True)
        )
    return Rules(chains=chains)


def _moves(cluster: classes.Cluster, segment: _Segment) -> list[tuple[StorageClass, Source]]:
    """Return the chunks of a segment that belong in other classes, by class."""
    form = segment.form
    current = classes.of_segment(cluster, form.segment)
    offsets: defaultdict[StorageClass, list[int]] = defaultdict(list)
    for at, numbers in sorted(segment.wanted.items()):
        target = classes.strongest((classes.by_number(cluster, n) for n in numbers), current)
        if target != current:
            offsets[target].append(at)
    return [
        (
            target,
            Source(
                segment=form.segment,
                profile=Profile(form.data, form.parity),
                segment_length=form.segment_length,
                size=sum(segment.stored[at] + ROW_BYTES for at in chosen),
                offsets=tuple(chosen),
            ),
        )
        for target, chosen in offsets.items()
    ]


def _batches(sources: Iterable[Source]) -> list[list[Source]]:
    """Divide sources into batches that each make one new segment."""
    batches: list[list[Source]] = []
    size = 0
    for source in sources:
        if not batches or size + source.size > BATCH_BYTES or len(batches[-1]) >= BATCH_SEGMENTS:
            batches.append([])
            size = 0
        batches[-1].append(source)
        size += source.size
    return batches
