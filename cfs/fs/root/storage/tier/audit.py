"""Compares the bucket with the cluster, and deletes the objects of collected segments.

An object is deleted only after a round of the garbage collector has deleted its segment. The queue
in between is in memory, so that a failing bucket never delays the freeing of disk space. What the
queue loses, the next listing finds as unreferenced, and hands to the collector again.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import trio

from cfs.core.api.methods import STORE_TIER_DELETE, STORE_TIER_OBJECTS
from cfs.core.api.tier import DeleteObjects, ListObjects, ObjectSizes, TierConfig
from cfs.core.errors import Refused
from cfs.fs.root.runtime.sweep import Sweep
from cfs.fs.root.storage.tier.moves import Moved, Moves
from cfs.fs.root.storage.tier.nodes import Located, StorageNodes
from cfs.fs.store.tier.heat import SegmentQueue

PERIOD_S = 86_400.0
GARBAGE_PERIOD_S = 600.0
"""The pause after a listing that found garbage, of which the collector may have dropped some."""
DELETES = 128


@dataclass(slots=True)
class Usage:
    """A number of objects and their total size."""

    objects: int = 0
    size: int = 0


class Audit:
    """Lists the bucket once a day and in each new leader's term, one page per step."""

    def __init__(
        self,
        nodes: StorageNodes,
        moves: Moves,
        sweep: Sweep,
        free: Callable[[Iterable[bytes]], None],
    ) -> None:
        self._nodes = nodes
        self._moves = moves
        self._sweep = sweep
        self._free = free
        self.reset()

    def reset(self) -> None:
        """Forget everything, and list the bucket at the next step."""
        self.usage = Usage()
        """The result of the last listing, plus the changes since."""
        self.collected = SegmentQueue()
        self._listed = Usage()
        self._cursor, self._after = "", b""
        self._found_garbage = False
        self._due_at = -math.inf

    def count(self, segment: bytes, size: int, sign: int = 1) -> None:
        """Account for an object that was uploaded (`sign` 1) or deleted (-1)."""
        for usage in (self.usage, self._listed) if segment <= self._after else (self.usage,):
            usage.objects += sign
            usage.size += sign * size

    async def step(self, config: TierConfig) -> None:
        """Compare the next page of the bucket if that is due, and delete the queued objects."""
        if trio.current_time() >= self._due_at:
            await self._compare_page(config)
        while not config.restored and (segments := self.collected.take(DELETES)):
            try:
                await self.delete(config, segments)
            except BaseException:
                for segment in segments:
                    self.collected.add(segment)
                raise

    async def page(self, config: TierConfig, cursor: str) -> ObjectSizes:
        """List one page of the bucket."""
        request = ListObjects(revision=config.revision, cursor=cursor)
        return await self._nodes.call_any(STORE_TIER_OBJECTS, request)

    async def delete(self, config: TierConfig, segments: tuple[bytes, ...]) -> None:
        """Delete the objects of collected segments, or of any once the tier is being purged."""
        if config.restored:
            raise Refused("a restored cluster deletes no objects: run cfs tier set --take-over")
        for at in range(0, len(segments), DELETES):
            request = DeleteObjects(revision=config.revision, segments=segments[at : at + DELETES])
            deleted = await self._nodes.call_any(STORE_TIER_DELETE, request)
            for segment, size in deleted.sizes.items():
                self.count(segment, size, -1)

    async def _compare_page(self, config: TierConfig) -> None:
        page = await self.page(config, self._cursor)
        if page.cursor and not page.sizes:
            self._cursor = page.cursor
            return

        async def check(stubs: list[Located]) -> None:
            # A listing can be stale, so it only chooses the objects to download and verify.
            suspects = [s.segment for s in stubs if page.sizes.get(s.segment) != s.length]
            located = await self._nodes.locate(suspects)
            await self._moves.recall(config, located, Moved(), only_if_damaged=True)

        until = max(page.sizes) if page.cursor else b""
        await self._nodes.scan(check, stubs=True, after=self._after, until=until)
        if garbage := await self._sweep.unreferred(list(page.sizes)):
            self._free(garbage)
            self._found_garbage = True
        self._listed.objects += len(page.sizes)
        self._listed.size += sum(page.sizes.values())
        self._cursor, self._after = page.cursor, until
        if not page.cursor:
            self.usage, self._listed = self._listed, Usage()
            pause_s = GARBAGE_PERIOD_S if self._found_garbage else PERIOD_S
            self._due_at, self._found_garbage = trio.current_time() + pause_s, False
