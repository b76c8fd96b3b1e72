"""Walks all data segments and has each verified by a storage node that holds one of its fragments.

Three kinds of sorted streams are merged: each storage node's fragments, each storage node's dedupe
entries, and the segments that each shard's extents refer to. A step reads one page of every node's
streams, and enough of the shards' to give every node some work. It processes the ids below the
lowest page end, on all nodes in parallel. Pages shrink as the cluster grows, which bounds memory.

Concurrent writes and garbage collection are not faults. A suspect segment is checked again after
`RECHECK_S`, and counts only if a shard still refers to it. Unreferenced segments are left to the
garbage collector.
"""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator

import msgspec
import trio

from cfs.core.api import meta, scrub, store
from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.methods import (
    META_GETATTR,
    META_INTERNAL,
    META_LAYOUT,
    STORE_ENTRIES,
    STORE_FORGET,
    STORE_LIST,
    STORE_PROVE,
    Internal,
    Method,
    ReplyT,
    RequestT,
)
from cfs.core.api.scrub import Chunk, Finding, Stripe
from cfs.core.errors import suppress_errno
from cfs.core.ids import ShardId, group_of
from cfs.core.meta import queries
from cfs.core.place.classes import group_of_segment
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.runtime.jobs.pace import NodePace
from cfs.fs.root.runtime.sweep import Shards, Sweep
from cfs.fs.root.storage.checks.losses import loss_of
from cfs.fs.root.storage.tree_reader import TreeReader
from cfs.net.ports import Calls
from cfs.net.tasks import open_tasks, run_all

PAGE = 500
REFERRED_PAGE = 32
BATCH = 8
TREE_SEGMENTS = 64
"""The number of segments that the scrub of a directory gathers before it verifies them."""
LISTED_MAX = 32_768
"""The rows of one kind that a step requests from all storage nodes together."""
EXTENTS_MAX = 100_000
"""The number of extents, about 20 MB, after which a step reads no more pages from the shards."""
CALL_TIMEOUT_S = 10.0
VERIFY_TIMEOUT_S = 120.0
RECHECK_S = 2.0
LAYOUT_BYTES = 64 << 20
_REMOVED = (errno.ENOENT, errno.ESTALE)
_SERVING = (NodeState.IN, NodeState.DRAINING)


class Step(msgspec.Struct, kw_only=True):
    """The cursor, bytes read and problems found in one step of a deep scrub."""

    after: bytes
    end: bool
    bytes_read: int = 0
    findings: list[Finding] = []


class _Segment(msgspec.Struct, kw_only=True):
    """The fragments, extents and dedupe entries listed for one data segment."""

    data: int = 0
    parity: int = 0
    length: int = 0
    holders: list[tuple[int, int]] = []
    extents: dict[Chunk, None] = {}
    entries: dict[Chunk, None] = {}
    counts: list[tuple[int, int, int]] = []
    """A data segment's wrong reference counts, as (shard, recorded count, actual count)."""

    def lacks_some(self) -> bool:
        """Return whether the segment is in use but no storage node listed some of its fragments."""
        return bool(self.extents) and len({i for _, i in self.holders}) < self.data + self.parity

    def form(self, data: int, parity: int, length: int) -> None:
        if data:
            self.data, self.parity, self.length = data, parity, length


class Stripes:
    """Verifies the stripes of all data segments in batches, keeping no state between steps."""

    def __init__(self, *, view: ClusterView, calls: Calls, shards: Shards, sweep: Sweep) -> None:
        self._repairers: dict[bytes, int] = {}
        self._view = view
        self._calls = calls
        self._shards = shards
        self._sweep = sweep
        self._tree = TreeReader(shards, timeout_s=CALL_TIMEOUT_S)

    async def step(self, after: bytes, *, repair: bool, pace: NodePace | None = None) -> Step:
        """Verify the next batch of data segments after the cursor `after`.

        `pace` is charged with the bytes that each node reads. Raises a shard leader's error.
        """
        segments: dict[bytes, _Segment] = {}
        bounds: list[bytes] = []
        nodes = self._serving()
        await self._fragments(after, nodes, segments, bounds)
        await self._entries(after, nodes, segments, bounds)
        await self._referred(after, 2 * BATCH * len(nodes), segments, bounds)
        bound = min(bounds) if bounds else None
        chosen = {s: segments[s] for s in sorted(segments) if bound is None or s < bound}
        await self._relist([s for s, state in chosen.items() if state.lacks_some()], chosen)
        lost = [s for s, state in chosen.items() if state.extents and not state.holders]
        if lost:
            await trio.sleep(RECHECK_S)
            await self._relist(lost, chosen)
        step = Step(after=max(chosen, default=after), end=bound is None)
        await self._check(chosen, step, pace, repair=repair)
        return step

    async def repair(self, stripe: Stripe) -> scrub.VerifyStripesReply:
        """Verify a segment on its first holder, which rebuilds the faulty fragments."""
        return await self._prove(stripe.holders[0][0], (stripe,), repair=True)

    def repairer(self, segment: bytes) -> int:
        """Return the storage node that is currently repairing a data segment, or 0."""
        return self._repairers.get(segment, 0)

    async def of_tree(
        self, ino: int, *, repair: bool, pace: NodePace | None = None
    ) -> AsyncIterator[Step]:
        """Verify the data segments of one file, or of every file below a directory."""
        async for segments in self._files(ino):
            step = Step(after=b"", end=False)
            await self._relist(list(segments), segments)
            await self._check(segments, step, pace, repair=repair)
            yield step

    # --- the streams

    async def _fragments(
        self, after: bytes, nodes: list[int], segments: dict[bytes, _Segment], bounds: list[bytes]
    ) -> None:
        async def list_node(node: int) -> None:
            request = store.ListFragments(after=after, after_index=65535, limit=_page(nodes))
            reply = await self._call(node, STORE_LIST, request)
            for info in reply.fragments:
                state = segments.setdefault(info.segment, _Segment())
                state.form(info.data, info.parity, info.segment_length)
                state.holders.append((node, info.index))
            if not reply.end and reply.fragments:
                bounds.append(reply.fragments[-1].segment)

        await run_all(list_node, nodes)

    async def _entries(
        self, after: bytes, nodes: list[int], segments: dict[bytes, _Segment], bounds: list[bytes]
    ) -> None:
        async def list_node(node: int) -> None:
            request = scrub.ListEntries(after=after, limit=_page(nodes))
            reply = await self._call(node, STORE_ENTRIES, request)
            for row in reply.segments:
                state = segments.setdefault(row.segment, _Segment())
                state.entries.update(dict.fromkeys(row.chunks))
            if not reply.end and reply.segments:
                bounds.append(reply.segments[-1].segment)

        await run_all(list_node, nodes)

    async def _referred(
        self, after: bytes, wanted: int, segments: dict[bytes, _Segment], bounds: list[bytes]
    ) -> None:
        """Read the shards' extents until about `wanted` segments are complete, or a bound."""
        cursors = dict.fromkeys(range(self._view.map.shard_count), after)
        listed = min(bounds, default=None)
        pages_left, extents = len(cursors) + wanted // REFERRED_PAGE, 0
        while cursors:
            shard = min(cursors, key=cursors.__getitem__)
            at = cursors.pop(shard)
            is_enough = pages_left <= 0 or extents >= EXTENTS_MAX or (listed and at >= listed)
            if at > after and is_enough:
                bounds.append(at)
                return
            query = queries.Referred(limit=REFERRED_PAGE, after=at)
            rows = queries.decode_references(await self._query(shard, query))
            for row in rows:
                state = segments.setdefault(row.segment, _Segment())
                state.form(row.data, row.parity, row.segment_length)
                state.extents.update(dict.fromkeys(row.chunks))
                if row.counted != row.found:
                    state.counts.append((shard, row.counted, row.found))
            pages_left -= 1
            extents += sum(len(row.chunks) for row in rows)
            if len(rows) == REFERRED_PAGE:
                cursors[shard] = rows[-1].segment

    async def _relist(self, segments: list[bytes], chosen: dict[bytes, _Segment]) -> None:
        """Ask the storage nodes again which fragments of some data segments they hold.

        The segments may have been written or moved meanwhile.
        """
        for segment in segments:
            chosen[segment].holders = []

        async def list_node(node: int) -> None:
            for segment in segments:
                await self._holders_of(node, segment, chosen[segment])

        await run_all(list_node, self._serving())

    async def _holders_of(self, node: int, segment: bytes, state: _Segment) -> None:
        request = store.ListFragments.of_segment(segment)
        reply = await self._call(node, STORE_LIST, request)
        state.holders += [(node, i.index) for i in reply.fragments if i.segment == segment]

    async def _files(self, ino: int) -> AsyncIterator[dict[bytes, _Segment]]:
        """Yield the data segments of the files at or below an inode, in batches.

        Thousands of small files can share a segment, and a batch reads it only once.
        """
        segments: dict[bytes, _Segment] = {}
        extents = 0
        top = await self._tree.call(META_GETATTR, ino)
        async for files in self._tree.files(ino, top.attr.mode):
            for file in files:
                with suppress_errno(*_REMOVED):
                    extents += await self._add_file(file, segments)
                if len(segments) >= TREE_SEGMENTS or extents >= EXTENTS_MAX:
                    yield segments
                    segments, extents = {}, 0
        yield segments

    async def _add_file(self, ino: int, segments: dict[bytes, _Segment]) -> int:
        """Add a file's chunks to `segments`, and return the number of its extents."""
        at, size, count = 0, 1 << 62, 0
        while at < size:
            reply = await self._tree.call(META_LAYOUT, ino, offset=at, length=LAYOUT_BYTES)
            for extent in reply.extents:
                if extent.kind is not meta.ExtentKind.CHUNK:
                    continue
                state = segments.setdefault(extent.segment, _Segment())
                state.form(extent.data, extent.parity, extent.segment_length)
                chunk = Chunk(
                    chunk_id=extent.chunk_id,
                    at=extent.at,
                    stored=extent.stored,
                    raw=extent.raw,
                    key_version=extent.key_version,
                )
                state.extents[chunk] = None
            size, at = min(size, reply.attr.size), reply.end
            count += len(reply.extents)
        return count

    # --- verification

    async def _check(
        self, chosen: dict[bytes, _Segment], step: Step, pace: NodePace | None, *, repair: bool
    ) -> None:
        nodes = self._serving()
        work: dict[int, list[Stripe]] = {}
        suspects: dict[bytes, list[Finding]] = {}
        for segment, state in chosen.items():
            if state.extents and (loss := self._loss(segment, state)):
                suspects[segment] = [loss]
            elif state.entries and not state.holders:
                await self._drop_entries(segment, step, repair=repair)
            elif state.extents:
                *_, verifier = min((len(work.get(n, ())), index, n) for n, index in state.holders)
                work.setdefault(verifier, []).append(_stripe(segment, state))
            for shard, counted, actual in state.counts:
                suspects.setdefault(segment, []).append(_count(segment, shard, counted, actual))
        async with open_tasks() as nursery:
            for node, stripes in work.items():
                nursery.start_soon(self._verify, node, stripes, step, pace, suspects, repair)
        complete = len(nodes) == sum(n.role == Role.STORAGE for n in self._view.map.nodes)
        if suspects:
            await trio.sleep(RECHECK_S)
            gone = set(await self._sweep.unreferred(list(suspects)))
            for segment, findings in suspects.items():
                if segment not in gone:
                    step.findings += [f for f in findings if complete or f.kind != "stripe"]

    def _loss(self, segment: bytes, state: _Segment) -> Finding | None:
        """Report a segment without fragments, or one that needs fragments which no read finds."""
        if not state.holders:
            return _lost(segment)
        expected = self._view.map.holders(group_of_segment(self._view.map, segment))
        found = {index for node, index in state.holders if node in expected}
        if not len(found) < state.data <= len({index for _, index in state.holders}):
            return None
        strangers = sorted({node for node, _ in state.holders}.difference(expected))
        names = ", ".join(self._view.name_of(node) or str(node) for node in strangers)
        detail = f"its fragments are outside its placement group, on {names}: drain those nodes"
        return loss_of(segment, detail)

    async def _verify(
        self,
        node: int,
        stripes: list[Stripe],
        step: Step,
        pace: NodePace | None,
        suspects: dict[bytes, list[Finding]],
        repair: bool,  # noqa: FBT001 - a nursery's arguments
    ) -> None:
        for at in range(0, len(stripes), BATCH):
            reply = await self._prove(node, tuple(stripes[at : at + BATCH]), repair=repair)
            step.bytes_read += reply.bytes_read
            for finding in reply.findings:
                suspects.setdefault(finding.segment, []).append(finding)
            if pace is not None:
                await pace(node, reply.bytes_read)

    async def _prove(
        self, node: int, batch: tuple[Stripe, ...], *, repair: bool
    ) -> scrub.VerifyStripesReply:
        announced = {s.segment: node for s in batch} if repair else {}
        self._repairers |= announced
        try:
            request = scrub.VerifyStripes(stripes=batch, repair=repair)
            return await self._call(node, STORE_PROVE, request, VERIFY_TIMEOUT_S)
        finally:
            for segment in announced:
                self._repairers.pop(segment, None)

    async def _drop_entries(self, segment: bytes, step: Step, *, repair: bool) -> None:
        """Confirm that no storage node holds a data segment that the dedupe index refers to.

        With `repair`, its dedupe entries are dropped.
        """
        for node in self._serving():
            state = _Segment()
            await self._holders_of(node, segment, state)
            if state.holders:
                return
        if repair:
            for node in self._serving():
                await self._call(node, STORE_FORGET, scrub.ForgetEntries(segments=(segment,)))
        step.findings.append(
            Finding(
                kind="dedupe",
                key=f"dedupe {segment.hex()}",
                where="",
                segment=segment,
                detail="dedupe entries refer to a segment that does not exist"
                + "; dropped" * repair,
                repaired=repair,
            )
        )

    # --- remote calls

    def _serving(self) -> list[int]:
        return [
            n.node_id
            for n in self._view.map.nodes
            if n.role == Role.STORAGE and n.state in _SERVING
        ]

    async def _call(
        self,
        node: int,
        method: Method[RequestT, ReplyT],
        request: RequestT,
        timeout_s: float = CALL_TIMEOUT_S,
    ) -> ReplyT:
        reply, _ = await self._calls.call(node, method, request, timeout_s=timeout_s)
        return reply

    async def _query(self, shard: int, query: queries.Query) -> bytes:
        group = group_of(ShardId(shard))
        request = Internal(group=group, command=queries.encode(query), read=True)
        reply = await self._shards.call(group, META_INTERNAL, request, timeout_s=CALL_TIMEOUT_S)
        answer: bytes = reply.result
        return answer


def _page(nodes: list[int]) -> int:
    return min(PAGE, max(REFERRED_PAGE, LISTED_MAX // len(nodes)))


def _stripe(segment: bytes, state: _Segment) -> Stripe:
    return Stripe(
        segment=segment,
        data=state.data,
        parity=state.parity,
        segment_length=state.length,
        holders=tuple(sorted(state.holders)),
        extents=tuple(state.extents),
        entries=tuple(state.entries),
    )


def _lost(segment: bytes) -> Finding:
    detail = (
        "files refer to this segment, but no storage node has a fragment of it: its data is lost"
    )
    return loss_of(segment, detail)


def _count(segment: bytes, shard: int, counted: int, actual: int) -> Finding:
    detail = f"shard {shard} counts {counted} extents of this segment but has {actual}"
    key = f"count {segment.hex()} {shard}"
    return Finding(kind="extent", key=key, where=f"shard {shard}", detail=detail, segment=segment)
