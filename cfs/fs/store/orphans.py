"""Serves `store.orphans`: compares the node's fragments with the segments that files reference.

It only reads the indexes. What it reports is deleted, if at all, by a garbage collection round.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Mapping

from cfs.core.api.garbage import SCANNED_MAX, FindOrphans, Orphans, contains
from cfs.core.api.methods import STORE_ORPHANS
from cfs.fs.store.committer import Committer
from cfs.fs.store.entry import recent_ns
from cfs.fs.store.index import FragmentIndex
from cfs.net.handlers import Context, Handler, handles
from cfs.net.ports import Threads, WallClock


class OrphanFinder:
    """The handler of `store.orphans`."""

    def __init__(
        self, committers: Callable[[], list[Committer]], threads: Threads, clock: WallClock
    ) -> None:
        self._committers = committers
        self._threads, self._clock = threads, clock
        self.handlers: Mapping[str, Handler] = handles(STORE_ORPHANS, self._handle)

    async def _handle(self, _context: Context, request: FindOrphans, _payload: object) -> Orphans:
        indexes = [committer.disk.index for committer in self._committers()]
        return await self._threads.run(find_orphans, indexes, request, self._clock.time_ns())


def find_orphans(indexes: Iterable[FragmentIndex], request: FindOrphans, now_ns: int) -> Orphans:
    """Compare one page of the disks' fragments with the request. Blocks."""
    recent = recent_ns(now_ns, request.age_min_s)
    rows = heapq.merge(*(index.write_times(request.start, request.end) for index in indexes))
    found: dict[bytes, None] = {}
    scanned, resume = 0, b""
    for segment, written_ns in rows:
        if scanned == SCANNED_MAX:
            resume = segment
            break
        scanned += 1
        if written_ns not in recent and not contains(request.referenced, segment):
            found[segment] = None
    return Orphans(segments=tuple(found), scanned=scanned, resume=resume)
