"""Directs the storage nodes' search for fragments that no file references (feature level 5).

The search moves through the segment ids in *windows*. The shards list the referenced segments of a
window as bitmaps. Every storage node gets their union, compares it with its own indexes, and
returns only the difference. The root leader never sees the fragments that are in use.

The results are candidates, not proof: a window is outdated as soon as it is read, and a node may be
wrong. Only the collector's rounds decide what is deleted. Nothing is stored, so a new leader starts
from the beginning, and a window that a node misses is covered by the next search.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from itertools import islice

import msgspec
import trio
from sortedcontainers import SortedDict

from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.garbage import FindOrphans, Orphans, pack_bitmap, unpack_bitmap
from cfs.core.api.methods import META_INTERNAL, STORE_ORPHANS, Internal
from cfs.core.errors import CfsError, Malformed
from cfs.core.ids import ShardId, group_of
from cfs.core.meta import queries
from cfs.core.meta.referenced import ListReferenced, ReferencedPage
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.runtime import sweep
from cfs.fs.root.runtime.jobs.pace import Pace
from cfs.net.activity import note_activity
from cfs.net.log import LOG
from cfs.net.ports import Calls
from cfs.net.retry import any_error, retry
from cfs.net.tasks import run_all
from cfs.net.workers import Worker, listed

NODE_FRAGMENTS_PER_S = 5000
"""The rate at which each storage node compares its fragments."""
REFERENCES_PER_S = 50_000
"""The rate at which all shards together list references; they may share one core with clients."""
ROUTINE_REFERENCES_PER_S = 5000
"""The same rate, averaged over routine searches and their pauses. An idle cluster pays it too."""
CALLS_PER_S = 200
"""The rate of requests to all storage nodes, which bounds the root leader's load."""
WINDOW_BLOCKS = 1024
"""The size of a window: up to 262,144 segments in a request of 51 KiB."""
NODES_AT_ONCE = 32
FOUND_MAX = 65_536
"""The number of uncollected candidates at which the search waits."""
CALL_TIMEOUT_S = 10.0
RETRY_S = 1.0


class OrphanSearch:
    """The worker that finds orphans, and keeps them until the collector takes them."""

    def __init__(
        self, *, view: ClusterView, shards: sweep.Shards, calls: Calls, worker: Worker
    ) -> None:
        self._view = view
        self._shards = shards
        self._calls = calls
        self._worker = worker
        self._slots = trio.Semaphore(NODES_AT_ONCE)
        self._requested = trio.Event()
        self._rest_until = 0.0
        self._found: dict[bytes, None] = {}
        self._scanned = self._references = 0
        self._skipped: set[int] = set()

    def request(self, *, urgent: bool) -> None:
        """Ask for a search. One that is not urgent is skipped if the last is too recent."""
        if urgent or (self._worker.state == "idle" and trio.current_time() >= self._rest_until):
            self._requested.set()

    @property
    def has_results(self) -> bool:
        """Whether candidates are waiting for the collector."""
        return bool(self._found)

    def take(self, limit: int) -> list[bytes]:
        """Remove and return up to `limit` candidates."""
        segments = list(islice(self._found, limit))
        self.discard(segments)
        return segments

    def discard(self, segments: Iterable[bytes]) -> None:
        """Drop candidates, such as those that another node reported while they were collected."""
        for segment in segments:
            self._found.pop(segment, None)

    async def run(self) -> None:
        """Search on request until cancelled; routine searches take at most half of the time."""
        try:
            with listed(self._worker):
                while True:
                    await self._requested.wait()
                    self._requested = trio.Event()
                    began = trio.current_time()
                    await self.search()
                    period_s = self._references / ROUTINE_REFERENCES_PER_S
                    self._rest_until = began + max(period_s, 2 * (trio.current_time() - began))
        finally:
            self._found.clear()

    async def search(self) -> None:
        """Compare all fragments with all references once. Waits for shards that have no leader."""
        worker = self._worker
        worker.state, worker.last_error, self._scanned = "searching", "", 0
        self._skipped.clear()
        windows = ReferenceWindows(self._shards, self._view.map.shard_count)
        calls = _pace(CALLS_PER_S)
        try:
            while True:
                window = await self._next_window(windows)
                storage = (node for node in self._view.map.nodes if node.role == Role.STORAGE)
                serving = [node.node_id for node in storage if node.state == NodeState.IN]
                await run_all(partial(self._search_node, window, calls), serving)
                if not window.end:
                    self._references = windows.keys_read
                    return
        finally:
            worker.state = "idle"

    async def _next_window(self, windows: ReferenceWindows) -> FindOrphans:
        def report(error: CfsError) -> None:
            self._worker.last_error = str(error)

        window = await retry(windows.next, pause_s=RETRY_S, when=any_error, on_error=report)
        self._worker.last_error = ""
        return window

    async def _search_node(self, window: FindOrphans, calls: Pace, node: int) -> None:
        while True:
            await calls.spend(1)
            began = trio.current_time()
            try:
                reply = await self._compare(node, window)
            except CfsError as error:
                LOG.info("orphan_search_skipped", node=node, error=str(error))
                self._skipped.add(node)
                self._report()
                return
            await trio.sleep_until(began + reply.scanned / NODE_FRAGMENTS_PER_S)
            if not reply.resume:
                return
            window = msgspec.structs.replace(window, start=reply.resume)

    async def _compare(self, node: int, window: FindOrphans) -> Orphans:
        """Request one page from a node, once the queue of candidates has space."""
        async with self._slots:
            while len(self._found) >= FOUND_MAX:  # noqa: ASYNC110 - a pass takes seconds
                await trio.sleep(RETRY_S)
            reply, _ = await self._calls.call(node, STORE_ORPHANS, window, timeout_s=CALL_TIMEOUT_S)
            assert isinstance(reply, Orphans)
            self._found.update(dict.fromkeys(reply.segments))
            if reply.segments:
                note_activity()
        if reply.resume and reply.resume <= window.start:
            raise Malformed("its listing does not advance")
        self._scanned += reply.scanned
        self._report()
        return reply

    def _report(self) -> None:
        skipped = f"; nodes that did not answer: {len(self._skipped)}" if self._skipped else ""
        self._worker.progress = f"{self._scanned} fragments checked{skipped}"


class ReferenceWindows:
    """Merges the shards' references into consecutive windows that cover all segment ids.

    The shard that is furthest behind is read next, so at most one page of each is read ahead.
    """

    def __init__(self, shards: sweep.Shards, shard_count: int) -> None:
        self._shards = shards
        self._pace = _pace(REFERENCES_PER_S)
        self._cursors = dict.fromkeys(range(shard_count), b"")
        self._blocks: SortedDict[bytes, int] = SortedDict()
        self._start = b""
        self.keys_read = 0

    async def next(self) -> FindOrphans:
        """Return the next window; the last has no end. May be repeated after a shard's error."""
        blocks, cursors = self._blocks, self._cursors
        # The window ends at the first block that does not fit, so that one must be known too.
        while cursors and blocks.bisect_left(min(cursors.values())) <= WINDOW_BLOCKS:
            await self._read(min(cursors, key=cursors.__getitem__))
        names = list(islice(blocks, WINDOW_BLOCKS))
        referenced = {name: pack_bitmap(blocks.pop(name)) for name in names}
        start, self._start = self._start, next(iter(blocks), b"")
        return FindOrphans(
            start=start, end=self._start, referenced=referenced, age_min_s=sweep.AGE_MIN_S
        )

    async def _read(self, shard: int) -> None:
        group = group_of(ShardId(shard))
        query = queries.encode(ListReferenced(start=self._cursors[shard]))
        request = Internal(group=group, command=query, read=True)
        reply = await self._shards.call(group, META_INTERNAL, request, timeout_s=CALL_TIMEOUT_S)
        page = msgspec.msgpack.decode(reply.result, type=ReferencedPage)
        for name, bitmap in page.segments.items():
            self._blocks[name] = self._blocks.get(name, 0) | unpack_bitmap(bitmap)
        if page.resume:
            self._cursors[shard] = page.resume
        else:
            del self._cursors[shard]
        self.keys_read += page.keys_read
        await self._pace.spend(page.keys_read)


def _pace(per_s: int) -> Pace:
    return Pace(lambda: per_s, busy=lambda: False)
