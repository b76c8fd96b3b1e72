"""The `relink` job, which locates the chunks of a restored backup in their current segments.

A backup refers to chunks by segment, but compaction and profile changes keep rewriting segments.
After a restore, unchanged data therefore still exists in segments that the backup does not know,
which would be mistaken for garbage. So a restored root group starts with this job (`begin`), and
garbage collection and compaction are suspended until it finishes.

The job walks the referenced segments in order. If too few fragments of one remain, it searches for
the chunks by id: first through the dedupe index, then in the tables of all segments. The references
are switched through the shards' logs. A chunk that is in no table is permanently lost and becomes a
finding.

A dedupe entry is trusted only if the segment's own table agrees and enough fragments exist. A node
that was offline when a segment was deleted still lists it, and the restored shards do not know of
the deletion. So the index entries of such segments are dropped in parallel with the search.

A segment of a storage class that the map lacks has no placement group, so no reader could find it.
Nothing is linked to it, and the job fails instead of declaring chunks lost that may be in one.

While a storage node is down but not yet out, no chunk is declared lost and the job does not finish.
Chunks on the other nodes are still found.

One pass over the tables searches for `CHUNKS_MAX` chunks that the index lacks, which limits memory
to about 60 MiB. The cursor is the last finished segment. After a restart, references beyond it that
were already switched are not searched for again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

import trio

from cfs.core.api import scrub, store
from cfs.core.api.cluster import NodeState, Profile, Role
from cfs.core.api.methods import (
    META_INTERNAL,
    STORE_ENTRIES,
    STORE_FORGET,
    STORE_LIST,
    Internal,
    Method,
    ReplyT,
    RequestT,
)
from cfs.core.api.store import ChunkRef
from cfs.core.errors import Condemned, Corrupt, NotFound, Refused, Unavailable
from cfs.core.ids import (
    DEFAULT_VOLUME,
    ShardId,
    class_of_segment,
    group_of,
    segment_before,
    volume_of_key,
    volume_of_segment,
)
from cfs.core.levels import Newer
from cfs.core.meta import queries
from cfs.core.meta.chunk_search import MISSING
from cfs.core.place.classes import group_of_segment, numbers
from cfs.core.root import jobs, rounds
from cfs.core.root.records import JobRecord, JobState, Phase
from cfs.core.root.rollback import RELINK
from cfs.core.root.settings import read_settings
from cfs.core.segment.container import Row
from cfs.fs.data.fragments import Segment
from cfs.fs.data.segment_reader import HEAD_BYTES
from cfs.fs.membership.directory import BEFORE_RESTORE
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import CONCURRENT_QUERIES, Shards
from cfs.fs.root.storage.checks import losses
from cfs.fs.root.storage.segments import kinds
from cfs.fs.root.storage.segments.relocator import DataPath, Relocator
from cfs.net.log import LOG
from cfs.net.ports import Calls
from cfs.net.retry import retry
from cfs.net.tasks import open_tasks, run_all

_T = TypeVar("_T")

KIND = RELINK
CHUNKS_MAX = 131_072
"""Maximum missing chunks searched for in one scan of the storage nodes after a metadata restore.

That is 16 GiB of file data.
"""
REFERRED_PAGE = 64
"""Page size for listing the data segments that a restored metadata shard refers to."""
FRAGMENTS_PAGE = 500
SINGLE_SEGMENT_PAGE = 4
"""Page size for listing one data segment; a node rarely holds even two of its fragments."""
ENTRIES_PAGE = 200
"""Number of data segments per request when listing a node's dedupe index: some 6,000 entries."""
TABLES_AT_ONCE = 16
SWITCHES_AT_ONCE = 4
CALL_TIMEOUT_S = 10.0
RETURN_S = 10.0
"""How long a metadata restore waits to hear from nodes that were out of service at backup time."""
RETRY_S = 2.0
RETRY_TIMEOUT_S = 30.0
"""How long one call is repeated; it allows for several that time out."""
REPORT_MS = 24 * 3_600_000
"""How long the status reports permanently lost data."""
LOSS_DETAIL = "restored metadata refers to this segment, but its data is no longer stored"
_LAST_INDEX = 65535


def status_problems(
    job_records: Iterable[JobRecord], now_ms: int
) -> tuple[tuple[Problem, ...], tuple[Problem, ...]]:
    """Report on the search for chunks after a metadata restore, for the cluster status.

    Returns troubles (an unfinished relink) and notes (data found to be lost).
    """
    troubles, notes = [], []
    for job in job_records:
        if job.kind != KIND:
            continue
        if not jobs.is_over(job):
            troubles.append(Problem(kinds.RESTORE_UNFINISHED, _unfinished(job)))
        elif job.result.get("missing") and now_ms - job.updated_ms < REPORT_MS:
            message = (
                f"{job.result['missing']} segments that restored metadata refers to are "
                "permanently lost: list the affected files with cfs admin scrub --deep"
            )
            notes.append(Problem(kinds.RESTORE_LOSSES, message))
    return tuple(troubles), tuple(notes)


def _unfinished(job: JobRecord) -> str:
    message = (
        "the metadata was restored: some files cannot be read, and no space is freed, "
        f"until job {job.number} ({KIND}) has located their data"
    )
    reason = f" ({job.last_error})" if job.last_error else ""
    if job.state == JobState.RUNNING:
        return message + reason
    state = "failed" if job.state == JobState.FAILED else "is paused"
    return f"{message}; it {state}{reason}: cfs admin job resume {job.number}"


_Chunk = tuple[bytes, int]
"""A chunk's id and key version. Clients choose the ids, so volumes can share one."""


@dataclass(slots=True)
class _Referred:
    """A data segment that the metadata restored from a backup refers to."""

    data: int = 1
    """Number of fragments needed to read the data segment."""
    shards: set[int] = field(default_factory=set)
    chunks: dict[_Chunk, None] = field(default_factory=dict)
    """Ids of the chunks that restored metadata refers to and that have not been found yet."""
    held: set[int] = field(default_factory=set)
    """Indexes of the fragments that storage nodes have."""

    @property
    def is_readable(self) -> bool:
        """Whether enough fragments exist to read the whole segment."""
        return len(self.held) >= self.data


_Missing = dict[bytes, _Referred]


class Relinker:
    """Runs the `relink` job, which locates the chunks of a restored metadata backup.

    It runs on the root leader; the caller registers `kind`.
    """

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
        """Data segments being garbage-collected, to which metadata shards refuse new references."""
        self._unknown_classes: set[int] = set()
        """The numbers of the storage classes that are newer than the map, but have segments."""
        self.kind = JobKind(
            name=KIND,
            run=self.run,
            unit="segments",
            key=lambda _spec: KIND,
            rate=lambda: read_settings(replica.state).move_rate,
        )

    async def run(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Locate and relink every chunk that is no longer in its recorded segment."""
        if any(r.phase != Phase.OWED for r in rounds.read_rounds(self._replica.state)):
            raise Unavailable(
                "segments are still condemned: waiting for the collector to withdraw them"
            )
        if not job.cursor and any(n.state == NodeState.OUT for n in self._storage_nodes()):
            await trio.sleep(RETURN_S)
        async with open_tasks() as tasks:
            tasks.start_soon(self._clean_index, context)
            await self._relink_all(context, job.cursor)
        return {"found_again": context.done, "missing": context.findings}

    async def _relink_all(self, context: JobContext, after: bytes) -> None:
        ended = False
        left: _Missing = {}
        while not ended:
            context.message = "looking for missing segments"
            missing, after, ended = await self._scan_page(after)
            left.update(
                await self._relink(context, missing, await self._locate_by_index(context, missing))
            )
            if left and (ended or sum(len(m.chunks) for m in left.values()) >= CHUNKS_MAX):
                await self._wait_for_all(context)
                context.message = "looking for chunks in all segments"
                left = await self._relink(context, left, await self._locate_by_scan(context, left))
                if left and self._offline():
                    raise Unavailable(self._waiting_message())
                if left and self._unknown_classes:
                    raise Refused(
                        "missing chunks may be in a storage class that was created after the "
                        "restored map: abort the restore, and repeat it with --map-from and the "
                        f"directory {BEFORE_RESTORE} of a storage node that knows the class"
                    )
                for name in left:
                    LOG.warning("segment_missing", segment=name.hex())
                lost = [name for name in left if not name.startswith(MISSING)]
                await losses.record(self._replica, lost, LOSS_DETAIL, is_explained=True)
                context.findings += len(left)
                left = {}
            if not left:
                context.advance(0, cursor=after)

    async def _clean_index(self, context: JobContext) -> None:
        """Drop the dedupe entries of data segments that have too few fragments left."""
        await self._wait_for_all(context)
        after, ended = b"", False
        while not ended:
            named: _Missing = {}
            bounds: list[bytes] = []
            request = scrub.ListEntries(after=after, limit=ENTRIES_PAGE)

            async def fetch(
                node: int,
                request: scrub.ListEntries = request,
                named: _Missing = named,
                bounds: list[bytes] = bounds,
            ) -> None:
                reply = await self._call(node, STORE_ENTRIES, request)
                named.update({row.segment: _Referred() for row in reply.segments})
                if not reply.end and reply.segments:
                    bounds.append(reply.segments[-1].segment)

            await run_all(fetch, self._nodes())
            bound, ended = min(bounds, default=max(named, default=after)), not bounds
            named = {name: state for name, state in named.items() if name <= bound}
            await self._mark_held(after, bound, named)
            stale = tuple(name for name, state in named.items() if not state.is_readable)
            if stale:
                forget = scrub.ForgetEntries(segments=stale)
                await run_all(
                    lambda node, f=forget: self._call(node, STORE_FORGET, f),  # type: ignore[misc]
                    self._nodes(),
                )
            after = bound

    # --- finding missing segments

    async def _scan_page(self, after: bytes) -> tuple[_Missing, bytes, bool]:
        """Check the next batch of data segments that restored metadata refers to for missing ones.

        Returns the missing segments, the cursor and whether the scan is done.

        Shards are queried first, because new data reaches the nodes before it is referenced.
        """
        referred: _Missing = {}
        bounds: list[bytes] = []

        async def fetch(shard: int) -> None:
            group = group_of(ShardId(shard))
            query = queries.encode(queries.Referred(limit=REFERRED_PAGE, after=after))
            request = Internal(group=group, command=query, read=True)
            reply = await self._shards.call(group, META_INTERNAL, request, timeout_s=CALL_TIMEOUT_S)
            rows = queries.decode_references(reply.result)
            for row in rows:
                state = referred.setdefault(row.segment, _Referred(row.data))
                state.data = max(state.data, row.data)
                state.shards.add(shard)
                state.chunks.update(dict.fromkeys((c.chunk_id, c.key_version) for c in row.chunks))
            if len(rows) == REFERRED_PAGE:
                bounds.append(rows[-1].segment)

        await run_all(fetch, range(self._view.map.shard_count), at_once=CONCURRENT_QUERIES)
        bound = min(bounds, default=max(referred, default=after))
        referred = {name: state for name, state in referred.items() if name <= bound}
        await self._mark_held(after, bound, referred)
        missing = {
            n: state for n, state in referred.items() if state.chunks and not state.is_readable
        }
        return missing, bound, not bounds

    async def _mark_held(
        self,
        after: bytes,
        bound: bytes,
        segments: _Missing,
        nodes: Iterable[int] | None = None,
        page: int = FRAGMENTS_PAGE,
    ) -> None:
        """Record which fragments the storage nodes hold for a range of data segment ids.

        The range is (`after`, `bound`], and only the given segments are updated.
        """

        async def fetch(node: int) -> None:
            last = after, _LAST_INDEX
            while True:
                reply = await self._list(node, *last, page)
                for info in reply.fragments:
                    state = segments.get(info.segment)
                    if state is not None:
                        state.held.update(range(info.data) if info.tiered else (info.index,))
                        state.data = max(state.data, info.data)
                if reply.end or not reply.fragments or reply.fragments[-1].segment > bound:
                    return
                last = reply.fragments[-1].segment, reply.fragments[-1].index

        if segments:
            await run_all(fetch, self._nodes() if nodes is None else nodes)

    # --- locating chunks

    async def _locate_by_index(
        self, context: JobContext, missing: _Missing
    ) -> dict[_Chunk, ChunkRef]:
        """Locate missing chunks through the dedupe index."""
        wanted = {chunk for state in missing.values() for chunk in state.chunks}
        locations: dict[_Chunk, ChunkRef] = {}
        by_volume: dict[int, list[bytes]] = {}
        for chunk_id, version in sorted(wanted):
            by_volume.setdefault(volume_of_key(version), []).append(chunk_id)
        for volume, chunk_ids in by_volume.items():
            refs = (await self._index.find(chunk_ids, volume, complete=False)).values()
            segments = {
                ref.segment: Segment(ref.segment, Profile(ref.data, ref.parity), ref.segment_length)
                for ref in refs
            }
            await self._read_tables(context, segments.values(), wanted, locations)
        return locations

    async def _locate_by_scan(
        self, context: JobContext, missing: _Missing
    ) -> dict[_Chunk, ChunkRef]:
        """Locate missing chunks by reading the chunk table of every stored data segment."""
        wanted = {chunk for state in missing.values() for chunk in state.chunks}
        locations: dict[_Chunk, ChunkRef] = {}
        after = b""
        while len(locations) < len(wanted):
            listed: dict[bytes, Segment] = {}
            bounds: list[bytes] = []

            async def fetch(
                node: int,
                after: bytes = after,
                listed: dict[bytes, Segment] = listed,
                bounds: list[bytes] = bounds,
            ) -> None:
                reply = await self._list(node, after, _LAST_INDEX)
                for info in reply.fragments:
                    profile = Profile(info.data, info.parity)
                    listed[info.segment] = Segment(info.segment, profile, info.segment_length)
                if not reply.end and reply.fragments:
                    bounds.append(reply.fragments[-1].segment)

            await run_all(fetch, self._nodes())
            after = min(bounds, default=b"")
            page = [s for name, s in sorted(listed.items()) if not after or name <= after]
            await self._read_tables(context, page, wanted, locations)
            if not after:
                break
        return locations

    async def _read_tables(
        self,
        context: JobContext,
        segments: Iterable[Segment],
        wanted: Collection[_Chunk],
        locations: dict[_Chunk, ChunkRef],
    ) -> None:
        """Search the chunk tables of readable data segments for missing chunks; record the hits."""

        async def read(segment: Segment) -> None:
            name, profile = segment.segment_id, segment.profile
            cluster_map, number = self._view.map, class_of_segment(name)
            if number > cluster_map.last_class:
                self._unknown_classes.add(number)
            if name in self._refused or number not in (0, *numbers(cluster_map)):
                return
            await context.pace(min(HEAD_BYTES, segment.length))
            rows = [
                row
                for row in await self._table(segment)
                if (row.chunk_id, row.key_version) in wanted
                and volume_of_key(row.key_version) == volume_of_segment(name)
            ]
            if rows and await self._is_readable(segment):
                for row in rows:
                    locations[row.chunk_id, row.key_version] = ChunkRef(
                        chunk_id=row.chunk_id,
                        segment=name,
                        data=profile.data,
                        parity=profile.parity,
                        segment_length=segment.length,
                        at=row.at,
                        stored=row.stored,
                        raw=row.raw,
                        key_version=row.key_version,
                    )

        await run_all(read, segments, at_once=TABLES_AT_ONCE)

    async def _table(self, segment: Segment) -> Sequence[Row]:
        """Read a data segment's chunk table; empty if too few fragments remain."""
        try:
            return await _with_retries(lambda: self._relocator.table(segment))
        except (Corrupt, NotFound):
            return ()
        except Newer:
            if volume_of_segment(segment.segment_id) == DEFAULT_VOLUME:
                raise
            return ()  # a tenant may have made it up

    async def _is_readable(self, segment: Segment) -> bool:
        """Return whether a data segment has enough fragments, on its members or on other nodes."""
        name = segment.segment_id
        lists = self._view.map.placement
        members = set(lists[group_of_segment(self._view.map, name)])
        nodes = self._nodes()
        state = {name: _Referred(segment.profile.data)}
        before = segment_before(name)
        for some in ([n for n in nodes if n in members], [n for n in nodes if n not in members]):
            await self._mark_held(before, name, state, some, SINGLE_SEGMENT_PAGE)
            if state[name].is_readable:
                return True
        return False

    # --- switching

    async def _relink(
        self, context: JobContext, missing: _Missing, locations: Mapping[_Chunk, ChunkRef]
    ) -> _Missing:
        """Update restored metadata with the chunks' new locations; return those still missing."""
        left: _Missing = {}

        async def switch(name: bytes) -> None:
            state = missing[name]
            located = [locations[chunk] for chunk in state.chunks if chunk in locations]
            # A segment that only moved between nodes during the scan needs no relinking.
            refs = tuple(ref for ref in located if ref.segment != name)
            if refs:
                await self._refer(name, refs, state.shards)
            for ref in located:
                del state.chunks[ref.chunk_id, ref.key_version]
            if state.chunks:
                left[name] = state
            elif refs:
                context.advance(1)

        await run_all(switch, missing, at_once=SWITCHES_AT_ONCE)
        return left

    async def _refer(self, name: bytes, refs: tuple[ChunkRef, ...], shards: Iterable[int]) -> None:
        try:
            await self._relocator.refer(name, refs, shards)
        except Condemned as error:
            self._refused.update(error.detail.get("segments", ()))
            raise Unavailable(
                "a segment was condemned before the backup: retrying without it"
            ) from error

    # --- remote calls

    def _storage_nodes(self) -> list[Any]:
        return [n for n in self._view.map.nodes if n.role == Role.STORAGE]

    def _nodes(self) -> list[int]:
        """Return the storage nodes that are in service or draining."""
        serving = (NodeState.IN, NodeState.DRAINING)
        return [n.node_id for n in self._storage_nodes() if n.state in serving]

    def _offline(self) -> list[str]:
        return [n.name for n in self._storage_nodes() if n.state == NodeState.DOWN]

    def _waiting_message(self) -> str:
        return (
            f"{', '.join(self._offline())} may hold missing chunks: start it; the job "
            "waits until it is up or marked out"
        )

    async def _wait_for_all(self, context: JobContext) -> None:
        """Wait until every storage node is either up or marked out."""
        while self._offline():
            context.last_error = self._waiting_message()
            await trio.sleep(1.0)
        context.last_error = ""

    async def _list(
        self, node: int, after: bytes, index: int, limit: int = FRAGMENTS_PAGE
    ) -> store.ListFragmentsReply:
        request = store.ListFragments(after=after, after_index=index, limit=limit)
        reply = await self._call(node, STORE_LIST, request)
        assert isinstance(reply, store.ListFragmentsReply)
        return reply

    async def _call(self, node: int, method: Method[RequestT, ReplyT], request: RequestT) -> ReplyT:
        async def call() -> Any:
            reply, _ = await self._calls.call(node, method, request, timeout_s=CALL_TIMEOUT_S)
            return reply

        return await _with_retries(call)


async def _with_retries(call: Callable[[], Awaitable[_T]]) -> _T:
    """Retry an RPC, so that a transient failure does not restart a long scan."""
    return await retry(call, pause_s=RETRY_S, deadline=trio.current_time() + RETRY_TIMEOUT_S)


def in_progress(active: Callable[[str], list[JobRecord]]) -> bool:
    """Return whether chunks are still being located after a restore, so nothing may be freed."""
    return bool(active(KIND))
