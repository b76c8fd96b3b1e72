"""The `reencode` job, which converts segments to the current erasure profile.

Data written while nodes were missing is replicated, and older data may use an earlier profile.
`relocator` rewrites the chunks of such segments, and the collector frees the old ones like any
others. The job waits for that, because an unreferenced segment may belong to a write that commits
later, or hold a chunk that a client has just found in the dedupe index. Either the next scan finds
it referenced and rewrites it, or it is condemned and the late client uploads its data again.

Storage nodes list only the segments to convert, so the job needs no cursor, and its cost at the
root leader is proportional to them. Later scans cover only the ids where the last one found any.

On nearly full disks the job waits for the collector and for the balancing of disks. Its writes are
spread evenly, but the old segments may free only a few disks.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, filterfalse
from typing import Any

import trio

from cfs.core.api.cluster import NodeState, Profile, Role
from cfs.core.api.repack import Source
from cfs.core.api.store import ChunkRef
from cfs.core.errors import BucketUnavailable, Unavailable
from cfs.core.ids import class_of_segment
from cfs.core.place import classes
from cfs.core.root import commands
from cfs.core.root.rates import default_rate
from cfs.core.root.records import NodeRecord, get_counters
from cfs.core.segment.container import built_length
from cfs.fs.data.fragments import Segment
from cfs.fs.data.sender import REPLICATE_BYTES_MAX, intended_encoding
from cfs.fs.root.cluster.health.supply import Supply
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Shards
from cfs.fs.root.storage.placement.fragments import Fragments
from cfs.fs.root.storage.placement.mover import Mover
from cfs.fs.root.storage.segments.relocator import DataPath, Relocator
from cfs.net.tasks import run_until_error

__all__ = ["DataPath", "Rewriter", "batches", "profile_for"]


BATCH_BYTES = 4 << 20
"""Bytes of small data segments that are re-encoded together in one batch."""
WAIT_S_MIN = 2.0
WAIT_S_MAX = 30.0
ROOM_WAITS_MAX = 15
"""How often a batch waits `WAIT_S_MIN` for free space. It then tries the disks' reserves."""


@dataclass(slots=True)
class _Scope:
    """The placement groups and segment ids that a scan covers."""

    groups: set[int] = field(default_factory=set)
    ranges: list[tuple[bytes, bytes | None]] = field(default_factory=list)
    """Ascending ranges of ids, without their start and with their end; None is unbounded."""


@dataclass(slots=True)
class _Work:
    """The state of one run of the re-encoding job."""

    context: JobContext
    rewritten: int = 0
    unreadable: set[bytes] = field(default_factory=set)
    """The data segments with too few fragments left to read, which the job reports as problems."""
    room: dict[int, float] = field(default_factory=dict)
    """By storage class, the bytes that may be written before the free space is measured again."""
    measuring: trio.Lock = field(default_factory=trio.Lock)


class Rewriter:
    """Runs the `reencode` job, which converts segments to the current erasure profile.

    The caller registers `kind`; `free` is `Collector.free`.
    """

    def __init__(
        self,
        *,
        replica: RootReplica,
        mover: Mover,
        fragments: Fragments,
        shards: Shards,
        data: DataPath,
        free: Callable[[Iterable[bytes]], None],
        supplies: Callable[[], Sequence[Supply]],
    ) -> None:
        self._supplies = supplies
        self._replica = replica
        self._mover = mover
        self._fragments = fragments
        self._relocator = Relocator(shards=shards, data=data)
        self._free = free
        self.kind = JobKind(
            name="reencode",
            run=self.run,
            key=lambda _spec: "reencode",
            rate=lambda: default_rate(replica.state, "move_rate"),
        )

    async def run(self, _job: Job, context: JobContext) -> dict[str, Any]:
        """Rewrite every data segment that does not match the current erasure profile."""
        await self._relocator.ready()
        self._require_members()
        # While a node is down, clients go on replicating data behind the scan.
        is_final = all(r.node.state != NodeState.DOWN for r in self._storage_nodes())
        degraded = self._replica.degraded() if is_final else 0
        epoch = get_counters(self._replica.state).epoch
        nodes = {r.node.node_id for r in self._replica.nodes()}
        await self._fragments.fence(nodes, epoch)  # no write with an older profile can follow
        count = len(self._mover.lists())
        work = _Work(context)
        context.message = "scanning for segments to re-encode"
        left = await self._scan(work, _Scope(set(range(count)), [(b"", None)]))
        wait_s = WAIT_S_MIN
        while left.groups:
            context.message = f"{len(left.groups)} groups wait for the collector"
            await trio.sleep(wait_s)
            wait_s = min(1.5 * wait_s, WAIT_S_MAX)
            left = await self._scan(work, left)
        if degraded:
            await self._replica.propose(commands.MarkFullyEncoded(epoch=degraded))
        context.total = context.done
        return {"segments": work.rewritten, "bytes": context.done}

    def _storage_nodes(self) -> list[NodeRecord]:
        return [record for record in self._replica.nodes() if record.node.role == Role.STORAGE]

    def _require_members(self) -> None:
        """Raise Unavailable while placement groups have too few members for the erasure profile."""
        groups = zip(self._mover.lists(), self._mover.widths(), strict=True)
        short = sum(len(record.members) < width for record, width in groups)
        if short:
            raise Unavailable(f"{short} groups have fewer members than the profile needs")

    async def _scan(self, work: _Work, scope: _Scope) -> _Scope:
        """Re-encode the segments within a scope; return the part to scan again."""
        left = _Scope()
        after = b""
        for start, end in scope.ranges:
            after = max(after, start)
            while end is None or after < end:
                old, last = await self._old_segments(sorted(scope.groups), after)
                if groups := await self._reencode(work, old):
                    left.groups |= groups
                    left.ranges.append((after, last))
                if last is None:
                    return left
                after = last
        return left

    async def _reencode(self, work: _Work, old: dict[bytes, tuple[int, Segment]]) -> set[int]:
        """Rewrite live segments of an old erasure profile; return placement groups to rescan."""
        context = work.context
        garbage = await self._fragments.garbage(list(old))
        self._free(garbage)
        skipped = garbage | work.unreadable
        due = [segment for name, (_, segment) in sorted(old.items()) if name not in skipped]
        context.total = max(context.total, context.done + sum(s.length for s in due))

        async def rewrite(batch: list[Segment]) -> None:
            while batch:
                count = await self._await_room(work, batch)
                part, batch = batch[:count], batch[count:]
                context.message = f"{work.rewritten} segments re-encoded"
                await context.pace(2 * sum(s.length for s in part))
                await self._rewrite(work, part)
                context.advance(sum(s.length for s in part))

        await run_until_error(rewrite, batches(due), at_once=self._relocator.width)
        return {group for name, (group, _) in old.items() if name not in work.unreadable}

    async def _await_room(self, work: _Work, batch: list[Segment]) -> int:
        """Wait for the space of a batch's first segments, and return how many may be written.

        A refused write would leave fragments that take more space.
        """
        number = class_of_segment(batch[0].segment_id)
        sizes = list(accumulate(segment.length for segment in batch))
        async with work.measuring:
            for _ in range(ROOM_WAITS_MAX):
                if work.room.get(number, 0) >= sizes[0]:
                    break
                if number in work.room:  # the heartbeats must show the last writes
                    work.context.message = "waiting for free space"
                    await trio.sleep(WAIT_S_MIN)
                own = (each for each in self._supplies() if each.storage_class.number == number)
                room = min((each.coded_room() for each in own), default=math.inf)
                work.room[number] = max(room / 2, min(room, sizes[0]))  # clients write too
            count = max(1, bisect_right(sizes, work.room[number]))
            work.room[number] -= sizes[count - 1]
            return count

    async def _old_segments(
        self, groups: Sequence[int], after: bytes
    ) -> tuple[dict[bytes, tuple[int, Segment]], bytes | None]:
        """Return the next segments with an old erasure profile, and the end of their window.

        Each comes with its placement group.
        """
        lists = self._mover.lists()
        current = intended_encoding(self._replica.cluster())
        parties = {group: lists[group].members for group in groups}
        listing, last = await self._fragments.window(parties, after, current)
        old: dict[bytes, tuple[int, Segment]] = {}
        for group, segments in listing.items():
            for name, copies in segments.items():
                first = copies.held[0][1]
                actual = Profile(first.data, first.parity)
                is_current = current.matches(name, first.data, first.parity, first.segment_length)
                if not is_current and not copies.is_on_failed_disks:
                    old[name] = group, Segment(name, actual, first.segment_length)
        return old, last

    async def _rewrite(self, work: _Work, batch: list[Segment]) -> None:
        """Re-encode data segments with the current erasure profile, and update all references."""
        # An earlier attempt may have left copies with another profile, which must not be reused.
        copied = await self._relocator.copy(
            list(map(_whole, batch)), self._has_current_profile, work.context.pace_node
        )
        for source in copied.unreadable:
            if source.bucket_down or await self._fragments.garbage([source.segment]):
                continue  # it is retried, or was deleted meanwhile
            work.unreadable.add(source.segment)
            work.context.findings += 1
            work.context.last_error = f"segment {source.segment.hex()}: {source.error}"
        for ref in filterfalse(self._has_current_profile, copied.all_refs()):
            profile = classes.of_segment(self._replica.cluster(), ref.segment).profile
            raise Unavailable(
                f"{profile.data}+{profile.parity} cannot be written now: nodes are missing, or "
                "groups wait for members"
            )
        all_shards = range(self._replica.cluster().shard_count)
        await self._relocator.switch(copied, lambda _segment: all_shards)
        work.rewritten += len(copied.refs)
        for source in copied.unreadable:
            if source.bucket_down:
                raise BucketUnavailable(source.error)

    def _has_current_profile(self, ref: ChunkRef) -> bool:
        profile = classes.of_segment(self._replica.cluster(), ref.segment).profile
        expected = profile_for(ref.segment_length, profile)
        return (ref.data, ref.parity) == _pair(expected)


def profile_for(length: int, profile: Profile) -> Profile:
    """Return the erasure profile that a data segment of this length should use."""
    return Profile(1, profile.parity) if length <= REPLICATE_BYTES_MAX else profile


def batches(segments: Iterable[Segment]) -> list[list[Segment]]:
    """Group the segments to re-encode into batches of about `BATCH_BYTES`."""
    result: list[list[Segment]] = []
    size = BATCH_BYTES
    for segment in segments:
        if size + segment.length > BATCH_BYTES:
            result.append([])
            size = 0
        result[-1].append(segment)
        size += segment.length
    return result


def _whole(segment: Segment) -> Source:
    return Source(
        segment=segment.segment_id,
        profile=segment.profile,
        segment_length=segment.length,
        size=segment.length - built_length(0, 0),
    )


def _pair(profile: Profile) -> tuple[int, int]:
    return profile.data, profile.parity
