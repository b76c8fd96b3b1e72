"""Copies inodes and directory entries from the shard leaders to the index's writer process.

One page is in flight at a time, so the writer's speed limits the load on the shards. A feeder and
its writer share their position in each change log: if either fails, both are replaced.
"""

from __future__ import annotations

import math
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from types import NoneType
from typing import TypeVar

import trio
from msgspec.structs import replace

from cfs.core.api.reports import Changes, GetChanges
from cfs.core.errors import CfsError, Unavailable
from cfs.fs.index import tasks
from cfs.fs.index.child import Child

_T = TypeVar("_T")

PERIOD_S = 15.0
"""How often every shard's change log is drained, also while another shard is being scanned."""
WRITE_S = 1800.0
RESCANS_MAX = 3
"""How often one update scans the same shard before it gives up."""

Fetch = Callable[[GetChanges], Awaitable[Changes]]


@dataclass
class _Cursor:
    request: GetChanges
    drained_at: float = -math.inf
    """When the index last equalled the shard; minus infinity while pages are outstanding."""
    rescans: int = 0


class Feeder:
    """Builds an index in an empty directory, and keeps it up to date."""

    def __init__(self, directory: Path, shard_count: int, fetch: Fetch) -> None:
        self.writer = Child(directory, "writer")
        self.manifest: tasks.Manifest | None = None
        self.as_of = -math.inf
        """The monotonic time before which all committed changes are in `manifest`."""
        self.in_use: list[tasks.Manifest] = []
        """The versions that queries are reading, whose files must stay."""
        self.broken = False
        self.scanned_records = self.changed_records = 0
        self._fetch = fetch
        self._cursors = [_Cursor(_first_request(shard)) for shard in range(shard_count)]
        self._dirty = False

    def extend(self, shard_count: int) -> None:
        """Include shards that were added to the cluster in the next update."""
        added = range(len(self._cursors), shard_count)
        self._cursors += [_Cursor(_first_request(shard)) for shard in added]

    async def update(self) -> None:
        """Catch up with every shard and publish a new manifest.

        After an error, the next call resumes, unless the feeder is now `broken`.
        """
        cursors = self._cursors
        for cursor in cursors:
            cursor.drained_at, cursor.rescans = -math.inf, 0
        while (as_of := min(cursor.drained_at for cursor in cursors)) == -math.inf:
            for cursor in cursors:
                if cursor.drained_at < trio.current_time() - PERIOD_S:
                    await self._copy_page(cursor)
        if self._dirty:
            versions = filter(None, (self.manifest, *self.in_use))
            keep = frozenset(name for manifest in versions for name in manifest.files)
            self.manifest = await self._write(tasks.Commit(keep), tasks.Manifest)
            self._dirty = False
        self.as_of = as_of

    async def _copy_page(self, cursor: _Cursor) -> None:
        request, asked_at = cursor.request, trio.current_time()
        cursor.drained_at = -math.inf
        page = await self._fetch(request)
        if page.lost:
            cursor.request = _first_request(request.shard)
            cursor.rescans += 1
            if cursor.rescans > RESCANS_MAX:
                raise Unavailable(f"shard {request.shard} changes faster than it can be indexed")
            return
        restart = request.scan_from == b""
        if restart or page.scanned or page.changed:
            self._dirty = True
            await self._write(tasks.Ingest(request.shard, restart, page), NoneType)
        self.scanned_records += len(page.scanned)
        self.changed_records += len(page.changed)
        cursor.request = replace(request, position=page.position, scan_from=page.scan_from)
        if not page.more:
            cursor.drained_at = asked_at

    async def _write(self, task: tasks.Task, result: type[_T]) -> _T:
        try:
            return await self.writer.call(task, result, timeout_s=WRITE_S)
        except CfsError:
            self.broken = True
            raise


def _first_request(shard: int) -> GetChanges:
    return GetChanges(shard=shard, log_id=os.urandom(8))
