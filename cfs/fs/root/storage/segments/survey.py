"""Finds the live chunks of data segments by merging the references of all metadata shards.

Every shard lists its references in segment order (`cfs.core.meta.live`), one page at a time. A
segment is evaluated once every shard is past it. The shard that is furthest behind is queried next,
so memory use is one page per shard regardless of the cluster's size. The survey only reads, and its
results may already be stale when they are returned.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from cfs.core.api.cluster import Profile
from cfs.core.api.methods import META_INTERNAL, Internal
from cfs.core.ids import SEGMENT_ID_BYTES, ShardId, group_of
from cfs.core.meta import queries
from cfs.core.meta.live import SEGMENTS_MAX, Live, LiveReply, Part, Thin
from cfs.core.segment.container import ROW_BYTES
from cfs.fs.data.fragments import Segment
from cfs.fs.root.runtime.sweep import CONCURRENT_QUERIES, Shards
from cfs.net.retry import pages
from cfs.net.tasks import run_all

CALL_TIMEOUT_S = 10.0


@dataclass(slots=True)
class SegmentUsage:
    """The referenced chunks of one data segment."""

    segment: Segment
    chunks: dict[int, int] = field(default_factory=dict)
    """The encrypted size of each referenced chunk in a data segment, by offset."""
    needs: dict[int, int] = field(default_factory=dict)
    """The bytes of each chunk that files actually use, by offset in the data segment."""
    shards: set[int] = field(default_factory=set)
    full: bool = False
    """Whether one metadata shard alone refers to too much of a data segment to compact it."""

    def add(self, shard: int, part: Part) -> None:
        """Add one metadata shard's chunk references to the measured usage of a data segment."""
        self.shards.add(shard)
        numbers = iter(part.chunks)
        for at, stored, needed in zip(numbers, numbers, numbers, strict=True):
            self.chunks[at] = stored
            self.needs[at] = min(stored, self.needs.get(at, 0) + needed)

    @property
    def live(self) -> int:
        """The encrypted size of a data segment's live chunks, including their chunk table rows."""
        return sum(self.chunks.values()) + ROW_BYTES * len(self.chunks)

    @property
    def needed(self) -> int:
        """The bytes of a data segment that files actually use, including per-chunk overhead.

        These are the used parts of its live chunks, and their chunk table rows.
        """
        return sum(self.needs.values()) + ROW_BYTES * len(self.needs)


@dataclass(slots=True)
class _Stream:
    """A compaction scan's position in one metadata shard, and the chunk references read ahead."""

    after: bytes = b""
    ended: bool = False
    parts: list[Part] = field(default_factory=list)
    full: bytes = b""

    @property
    def bound(self) -> bytes:
        """The lowest data segment id that a compaction scan has not finished in this shard."""
        return self.after[1 : 1 + SEGMENT_ID_BYTES]


class Survey:
    """Measures segment usage, either in a stepwise full scan or for selected segments."""

    def __init__(self, shards: Shards, shard_count: int) -> None:
        self._shards = shards
        self._streams = [_Stream() for _ in range(shard_count)]
        self.changes: dict[int, int] = {}
        """Each metadata shard's modification counter when the compaction scan first queried it."""

    @property
    def ended(self) -> bool:
        """Whether the scan for compaction candidates has returned all its results."""
        return all(stream.ended and not stream.parts for stream in self._streams)

    async def same(self, changes: Mapping[int, int]) -> bool:
        """Return whether no metadata shard has changed since an earlier compaction scan.

        `changes` holds the shards' change counters from that scan.
        """
        for shard in range(len(self._streams)):
            previous = changes.get(shard, -1)
            if (await self._query(shard, Live(changes=previous))).changes != previous:
                return False
        return True

    async def step(self) -> tuple[list[SegmentUsage], list[Thin]]:
        """Continue the compaction scan; return the next data segments and files that waste space.

        The files are those that use little of their chunks.

        Raises a shard leader's error, after which the step can be retried.
        """
        bound = min((s.bound for s in self._streams if not s.ended), default=b"")
        thin: list[Thin] = []

        async def fetch_page(shard: int) -> None:
            stream = self._streams[shard]
            reply = await self._query(shard, Live(after=stream.after))
            self.changes.setdefault(shard, reply.changes)
            stream.parts += reply.parts
            stream.full = reply.full
            stream.after, stream.ended = reply.after, not reply.after
            thin.extend(reply.thin)

        behind = [n for n, s in enumerate(self._streams) if not s.ended and s.bound == bound]
        await run_all(fetch_page, behind, at_once=CONCURRENT_QUERIES)
        return self._complete(), thin

    def _complete(self) -> list[SegmentUsage]:
        """Dequeue the underused data segments whose references all shards have now reported."""
        open_bounds = [s.bound for s in self._streams if not s.ended]
        usages: dict[bytes, SegmentUsage] = {}
        for shard, stream in enumerate(self._streams):
            complete = len(stream.parts)
            if open_bounds:
                bound = min(open_bounds)
                complete = next(
                    (n for n, p in enumerate(stream.parts) if p.segment >= bound), complete
                )
            _add(usages, shard, stream.parts[:complete])
            del stream.parts[:complete]
        return [
            usage
            for name, usage in usages.items()
            if not any(_contains(stream.full, name) for stream in self._streams)
        ]

    async def measure(self, segments: Iterable[bytes]) -> dict[bytes, SegmentUsage]:
        """Return the current usage of some segments, omitting unreferenced ones."""
        usages: dict[bytes, SegmentUsage] = {}
        names = sorted(segments)

        async def fetch(page: tuple[bytes, ...], shard: int) -> None:
            async for reply in pages(
                lambda after: self._query(shard, Live(after=after, segments=page)), b""
            ):
                _add(usages, shard, reply.parts)
                for name in page:
                    if _contains(reply.full, name):
                        usages.setdefault(
                            name, SegmentUsage(Segment(name, Profile(1, 0), 0))
                        ).full = True

        for start in range(0, len(names), SEGMENTS_MAX):
            page = tuple(names[start : start + SEGMENTS_MAX])
            all_shards = range(len(self._streams))
            await run_all(functools.partial(fetch, page), all_shards, at_once=CONCURRENT_QUERIES)
        return usages

    async def _query(self, shard: int, query: Live) -> LiveReply:
        group = group_of(ShardId(shard))
        request = Internal(group=group, command=queries.encode(query), read=True)
        reply = await self._shards.call(group, META_INTERNAL, request, timeout_s=CALL_TIMEOUT_S)
        return queries.decode_live(reply.result)


def _add(usages: dict[bytes, SegmentUsage], shard: int, parts: Iterable[Part]) -> None:
    for part in parts:
        usage = usages.get(part.segment)
        if usage is None:
            profile = Profile(part.data, part.parity)
            usage = usages[part.segment] = SegmentUsage(
                Segment(part.segment, profile, part.segment_length)
            )
        usage.add(shard, part)


def _contains(joined: bytes, segment: bytes) -> bool:
    """Binary-search a byte string of sorted, fixed-size segment ids for one id."""
    size = SEGMENT_ID_BYTES
    low, high = 0, len(joined) // size
    while low < high:
        middle = (low + high) // 2
        if joined[middle * size : (middle + 1) * size] < segment:
            low = middle + 1
        else:
            high = middle
    return joined[low * size : (low + 1) * size] == segment
