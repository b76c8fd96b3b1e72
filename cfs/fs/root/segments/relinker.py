"""Finds the chunks of a restored backup again where they are now: the job `relink`.

A backup names chunks by their segments, and those are written again while the cluster lives: by
compaction, or for another erasure profile. What never changed is there still after a restore, in
segments that the backup does not know; and those would be taken for garbage. So the restored root
group begins with this job (`begin`), and until it is over the collector frees nothing and the
compactor rests.

The job goes through the segments that shards refer to, in order. Where too little of one is left on
the storage nodes, its chunks are looked for by their ids: first where the dedupe index says they
are, then in the tables of all segments. The references are switched in the logs of the shards.
What is in no table is missing for good: a finding.

A hint of the index counts only if the segment's own table agrees and enough fragments are there. A
node that was away when a segment was deleted offers it still, and the restored shards do not know
that it is gone; so what the index says of such segments is dropped beside that search.

Nothing is called missing, and the job does not end, while a storage node is away that was not given
up. What the others have is found without it.

`CHUNKS_MAX` chunks that the index does not know are looked for in one pass over the tables, so
memory is bounded: some 60 MiB. The cursor is the last segment that is done with; whatever was
switched after it is no longer looked for when it is done again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

import msgspec
import structlog
import trio

from cfs.core.api import scrub, store
from cfs.core.api.cluster import NodeState, Profile, Role
from cfs.core.api.methods import Internal
from cfs.core.api.store import ChunkRef
from cfs.core.errors import Condemned, Corrupt, DeadlineExceeded, NotFound, Retryable, Unavailable
from cfs.core.ids import SegmentId, ShardId, group_of
from cfs.core.kv import Writer
from cfs.core.meta import queries
from cfs.core.place.group import placement_group_of
from cfs.core.root import jobs, records, rounds
from cfs.core.root.nodes import read_settings
from cfs.core.root.records import JobRecord, JobState, Phase
from cfs.core.segment.container import Row
from cfs.fs.data.fragments import Segment
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.health import kinds
from cfs.fs.root.health.conditions import RELINK
from cfs.fs.root.health.kinds import Problem
from cfs.fs.root.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.replica import RootReplica
from cfs.fs.root.segments.relocator import HEAD_BYTES, DataPath, Relocator
from cfs.fs.root.segments.sweep import ASKS_AT_ONCE, Shards
from cfs.net.ports import Calls
from cfs.net.tasks import open_tasks, run_all

_LOG = structlog.get_logger()
_T = TypeVar("_T")

KIND = RELINK
CHUNKS_MAX = 131_072
"""Looked for in one pass over all tables: 16 GiB of files."""
REFERRED_PAGE = 64
"""Segments that one shard tells of at once."""
FRAGMENTS_PAGE = 500
ONE = 4
"""Fragments listed to learn about one segment: a node rarely has two of it."""
ENTRIES_PAGE = 200
"""Segments whose dedupe entries a node lists at once: some 6,000 entries."""
TABLES_AT_ONCE = 16
SWITCHES_AT_ONCE = 4
ASK_S = 10.0
RETURN_S = 10.0
"""Nodes that were out when the backup was made have so long to say that they are there."""
TRIES = 4
TOLD_MS = 24 * 3_600_000
"""How long the status tells of what is missing for good."""
_LAST_INDEX = 65535


def begin(state: Writer, now_ms: int) -> None:
    """Have a restored root group begin with this job, and ask again about all that was garbage.

    Shards may be some milliseconds older than the root group: what a round had found out may not
    be so in them.
    """
    for record in rounds.read_rounds(state):
        again = msgspec.structs.replace(record, phase=Phase.CONDEMNING, pending=())
        state.put(records.long_key(records.ROUND_PREFIX, record.number), records.encode(again))
    for job in jobs.read_jobs(state):
        if job.kind == KIND and not jobs.is_over(job):
            state.delete(records.long_key(records.JOB_PREFIX, job.number))
    counters = records.get_counters(state)
    number = counters.next_job
    records.put_counters(state, msgspec.structs.replace(counters, next_job=number + 1))
    job = JobRecord(
        number=number, kind=KIND, spec={}, key=KIND, state=JobState.RUNNING, started_by="restore",
        started_ms=now_ms, updated_ms=now_ms, rate=read_settings(state).move_rate, unit="segments",
    )  # fmt: skip
    state.put(records.long_key(records.JOB_PREFIX, number), records.encode(job))


def told(
    known: Iterable[JobRecord], now_ms: int
) -> tuple[tuple[Problem, ...], tuple[Problem, ...]]:
    """Say what is amiss until the job is over, and what is worth knowing after that."""
    troubles, notes = [], []
    for job in known:
        if job.kind != KIND:
            continue
        if not jobs.is_over(job):
            troubles.append(Problem(kinds.RESTORE_UNFINISHED, _unfinished(job)))
        elif job.result.get("missing") and now_ms - job.updated_ms < TOLD_MS:
            said = (
                f"{job.result['missing']} segments that restored metadata refers to are missing "
                "for good: cfs admin scrub --deep names the files"
            )
            notes.append(Problem(kinds.RESTORE_LOSSES, said))
    return tuple(troubles), tuple(notes)


def _unfinished(job: JobRecord) -> str:
    said = (
        "the metadata was restored: some files cannot be read, and no space is freed, until job "
        f"{job.number} ({KIND}) has found their data again"
    )
    why = f" ({job.last_error})" if job.last_error else ""
    if job.state == JobState.RUNNING:
        return said + why
    state = "failed" if job.state == JobState.FAILED else "is paused"
    return f"{said}; it {state}{why}: cfs admin job resume {job.number}"


@dataclass(slots=True)
class _Referred:
    """A segment that shards refer to."""

    data: int = 1
    """Fragments that are enough."""
    shards: set[int] = field(default_factory=set)
    chunks: dict[bytes, None] = field(default_factory=dict)
    """Ids of those that are referred to, and not found yet."""
    held: set[int] = field(default_factory=set)
    """Indexes of the fragments that storage nodes have."""

    @property
    def is_whole(self) -> bool:
        """Tell whether all of it can be read."""
        return len(self.held) >= self.data


_Missing = dict[bytes, _Referred]


class Relinker:
    """See the module. `kind` is to be registered."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        view: ClusterView,
        calls: Calls,
        shards: Shards,
        data: DataPath,
    ) -> None:
        self._replica = replica
        self._view = view
        self._calls = calls
        self._shards = shards
        self._index = data.uploader
        self._relocator = Relocator(shards=shards, data=data)
        self._refused: set[bytes] = set()
        """Segments that a shard may not refer to any more."""
        self.kind = JobKind(
            name=KIND,
            run=self.run,
            unit="segments",
            key=lambda _spec: KIND,
            rate=lambda: read_settings(replica.state).move_rate,
        )

    async def run(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Find again whatever is not where shards say it is."""
        if any(r.phase != Phase.OWED for r in rounds.read_rounds(self._replica.state)):
            raise Unavailable("segments are still condemned: the collector withdraws that first")
        if not job.cursor and any(n.state == NodeState.OUT for n in self._storage_nodes()):
            await trio.sleep(RETURN_S)
        async with open_tasks() as tasks:
            tasks.start_soon(self._clean_index, context)
            await self._find_again(context, job.cursor)
        return {"found_again": context.done, "missing": context.findings}

    async def _find_again(self, context: JobContext, after: bytes) -> None:
        ended = False
        left: _Missing = {}
        while not ended:
            context.message = "looking for segments that are gone"
            missing, after, ended = await self._look(after)
            left.update(await self._relink(context, missing, await self._hinted(context, missing)))
            if left and (ended or sum(len(m.chunks) for m in left.values()) >= CHUNKS_MAX):
                await self._wait_for_all(context)
                context.message = "looking for chunks in all segments"
                left = await self._relink(context, left, await self._searched(context, left))
                if left and self._away():
                    raise Unavailable(self._awaited())
                for name in left:
                    _LOG.warning("segment_missing", segment=name.hex())
                context.findings += len(left)
                left = {}
            if not left:
                context.advance(0, cursor=after)

    async def _clean_index(self, context: JobContext) -> None:
        """Have the dedupe index forget segments of which too little is there."""
        await self._wait_for_all(context)
        after, ended = b"", False
        while not ended:
            named: _Missing = {}
            bounds: list[bytes] = []
            request = scrub.ListEntries(after=after, limit=ENTRIES_PAGE)

            async def ask(
                node: int, request: scrub.ListEntries = request, named: _Missing = named,
                bounds: list[bytes] = bounds,
            ) -> None:  # fmt: skip
                reply = await self._ask(node, "store.entries", request)
                named.update({row.segment: _Referred() for row in reply.segments})
                if not reply.end and reply.segments:
                    bounds.append(reply.segments[-1].segment)

            await run_all(ask, self._nodes())
            bound, ended = min(bounds, default=max(named, default=after)), not bounds
            named = {name: seen for name, seen in named.items() if name <= bound}
            await self._mark_held(after, bound, named)
            stale = tuple(name for name, seen in named.items() if not seen.is_whole)
            if stale:
                forget = scrub.ForgetEntries(segments=stale)
                await run_all(lambda node, f=forget: self._ask(node, "store.forget", f),  # type: ignore[misc]
                              self._nodes())  # fmt: skip
            after = bound

    # --- what is missing

    async def _look(self, after: bytes) -> tuple[_Missing, bytes, bool]:
        """Give what is missing of the next segments, the last of them, and whether it was the last.

        Shards are asked first: what is written meanwhile is on the nodes before it is referred to.
        """
        referred: _Missing = {}
        bounds: list[bytes] = []

        async def ask(shard: int) -> None:
            group = group_of(ShardId(shard))
            query = queries.encode(queries.Referred(limit=REFERRED_PAGE, after=after))
            request = Internal(group=group, command=query, read=True)
            reply = await self._shards.call(group, "meta.internal", request, timeout_s=ASK_S)
            rows = queries.decode_references(reply.result)
            for row in rows:
                seen = referred.setdefault(row.segment, _Referred(row.data))
                seen.data = max(seen.data, row.data)
                seen.shards.add(shard)
                seen.chunks.update(dict.fromkeys(chunk.chunk_id for chunk in row.chunks))
            if len(rows) == REFERRED_PAGE:
                bounds.append(rows[-1].segment)

        await run_all(ask, range(self._view.map.shard_count), at_once=ASKS_AT_ONCE)
        bound = min(bounds, default=max(referred, default=after))
        referred = {name: seen for name, seen in referred.items() if name <= bound}
        await self._mark_held(after, bound, referred)
        missing = {n: seen for n, seen in referred.items() if seen.chunks and not seen.is_whole}
        return missing, bound, not bounds

    async def _mark_held(
        self, after: bytes, bound: bytes, segments: _Missing, nodes: Iterable[int] | None = None,
        page: int = FRAGMENTS_PAGE,
    ) -> None:  # fmt: skip
        """Note which fragments nodes have of some segments, all after `after` and up to `bound`."""

        async def ask(node: int) -> None:
            last = after, _LAST_INDEX
            while True:
                reply = await self._list(node, *last, page)
                for info in reply.fragments:
                    seen = segments.get(info.segment)
                    if seen is not None:
                        seen.held.add(info.index)
                        seen.data = max(seen.data, info.data)
                if reply.end or not reply.fragments or reply.fragments[-1].segment > bound:
                    return
                last = reply.fragments[-1].segment, reply.fragments[-1].index

        if segments:
            await run_all(ask, self._nodes() if nodes is None else nodes)

    # --- where it is now

    async def _hinted(self, context: JobContext, missing: _Missing) -> dict[bytes, ChunkRef]:
        """Find chunks where the dedupe index says they are."""
        wanted = {chunk for seen in missing.values() for chunk in seen.chunks}
        places: dict[bytes, ChunkRef] = {}
        if wanted:
            refs = (await self._index.find(list(wanted))).values()
            segments = {
                ref.segment: Segment(
                    ref.segment, Profile(ref.data, ref.parity), ref.segment_length
                )
                for ref in refs
            }  # fmt: skip
            await self._read_tables(context, segments.values(), wanted, places)
        return places

    async def _searched(self, context: JobContext, missing: _Missing) -> dict[bytes, ChunkRef]:
        """Find chunks in the tables of all segments that storage nodes have."""
        wanted = {chunk for seen in missing.values() for chunk in seen.chunks}
        places: dict[bytes, ChunkRef] = {}
        after = b""
        while len(places) < len(wanted):
            listed: dict[bytes, Segment] = {}
            bounds: list[bytes] = []

            async def ask(
                node: int, after: bytes = after, listed: dict[bytes, Segment] = listed,
                bounds: list[bytes] = bounds,
            ) -> None:  # fmt: skip
                reply = await self._list(node, after, _LAST_INDEX)
                for info in reply.fragments:
                    form = Profile(info.data, info.parity)
                    listed[info.segment] = Segment(info.segment, form, info.segment_length)
                if not reply.end and reply.fragments:
                    bounds.append(reply.fragments[-1].segment)

            await run_all(ask, self._nodes())
            after = min(bounds, default=b"")
            page = [s for name, s in sorted(listed.items()) if not after or name <= after]
            await self._read_tables(context, page, wanted, places)
            if not after:
                break
        return places

    async def _read_tables(
        self, context: JobContext, segments: Iterable[Segment], wanted: Collection[bytes],
        places: dict[bytes, ChunkRef],
    ) -> None:  # fmt: skip
        """Note where wanted chunks are in some segments, as far as these can be read."""

        async def read(segment: Segment) -> None:
            name, form = segment.segment_id, segment.profile
            if name in self._refused:
                return
            await context.pace(min(HEAD_BYTES, segment.length))
            rows = [r for r in await self._table(segment) if r.chunk_id in wanted]
            if rows and await self._is_whole(segment):
                for row in rows:
                    places[row.chunk_id] = ChunkRef(
                        chunk_id=row.chunk_id, segment=name, data=form.data, parity=form.parity,
                        segment_length=segment.length, at=row.at, stored=row.stored, raw=row.raw,
                        key_version=row.key_version,
                    )  # fmt: skip

        await run_all(read, segments, at_once=TABLES_AT_ONCE)

    async def _table(self, segment: Segment) -> Sequence[Row]:
        """Read a table; empty if too little of the segment is left."""
        try:
            return await _patiently(lambda: self._relocator.table(segment))
        except (Corrupt, NotFound):
            return ()

    async def _is_whole(self, segment: Segment) -> bool:
        """Tell whether enough fragments of a segment are there: at its members, or anywhere."""
        name = segment.segment_id
        lists = self._view.map.placement
        members = set(lists[placement_group_of(SegmentId(name), len(lists))])
        nodes = self._nodes()
        seen = {name: _Referred(segment.profile.data)}
        before = (int.from_bytes(name, "big") - 1).to_bytes(len(name), "big")
        for some in ([n for n in nodes if n in members], [n for n in nodes if n not in members]):
            await self._mark_held(before, name, seen, some, ONE)
            if seen[name].is_whole:
                return True
        return False

    # --- switching

    async def _relink(
        self, context: JobContext, missing: _Missing, places: Mapping[bytes, ChunkRef]
    ) -> _Missing:
        """Have the shards read chunks from where they are now; give what is left to be found."""
        left: _Missing = {}

        async def switch(name: bytes) -> None:
            seen = missing[name]
            found = [places[chunk] for chunk in seen.chunks if chunk in places]
            # what moved between nodes while it was looked for is where it was
            refs = tuple(ref for ref in found if ref.segment != name)
            if refs:
                await self._refer(name, refs, seen.shards)
            for ref in found:
                del seen.chunks[ref.chunk_id]
            if seen.chunks:
                left[name] = seen
            elif refs:
                context.advance(1)

        await run_all(switch, missing, at_once=SWITCHES_AT_ONCE)
        return left

    async def _refer(self, name: bytes, refs: tuple[ChunkRef, ...], shards: Iterable[int]) -> None:
        try:
            await self._relocator.refer(name, refs, shards)
        except Condemned as error:
            self._refused.update(error.detail.get("segments", ()))
            raise Unavailable("a segment was given up before the backup: again without") from error

    # --- reaching out

    def _storage_nodes(self) -> list[Any]:
        return [n for n in self._view.map.nodes if n.role == Role.STORAGE]

    def _nodes(self) -> list[int]:
        """Give the storage nodes to be asked."""
        serving = (NodeState.IN, NodeState.DRAINING)
        return [n.node_id for n in self._storage_nodes() if n.state in serving]

    def _away(self) -> list[str]:
        return [n.name for n in self._storage_nodes() if n.state == NodeState.DOWN]

    def _awaited(self) -> str:
        return (
            f"{', '.join(self._away())} may have what is looked for: start it; it is waited for "
            "until the cluster gives it up"
        )

    async def _wait_for_all(self, context: JobContext) -> None:
        """Wait until every storage node serves or was given up."""
        while self._away():
            context.last_error = self._awaited()
            await trio.sleep(1.0)
        context.last_error = ""

    async def _list(
        self, node: int, after: bytes, index: int, limit: int = FRAGMENTS_PAGE
    ) -> store.ListFragmentsReply:
        request = store.ListFragments(after=after, after_index=index, limit=limit)
        reply = await self._ask(node, "store.list", request)
        assert isinstance(reply, store.ListFragmentsReply)
        return reply

    async def _ask(self, node: int, method: str, request: Any) -> Any:
        async def call() -> Any:
            reply, _ = await self._calls.call(node, method, request, timeout_s=ASK_S)
            return reply

        return await _patiently(call)


async def _patiently(ask: Callable[[], Awaitable[_T]]) -> _T:
    """Ask again a few times: a pass over everything is long, and would begin anew."""
    for attempt in range(TRIES - 1):
        try:
            return await ask()
        except (Retryable, DeadlineExceeded):
            await trio.sleep(2**attempt)
    return await ask()


def under_way(active: Callable[[str], list[JobRecord]]) -> bool:
    """Tell whether data of a restored backup is still looked for: nothing may be freed then."""
    return bool(active(KIND))
