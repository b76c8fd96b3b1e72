"""Finds the segments that the files of a directory tree refer to, in bounded memory."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import aclosing
from hashlib import blake2b

from cfs.core.api import meta
from cfs.core.api.methods import META_GETATTR, META_LAYOUT
from cfs.fs.root.runtime.sweep import Shards
from cfs.fs.root.storage.tree_reader import TreeReader
from cfs.net.tasks import run_all

CALL_TIMEOUT_S = 15.0
FILES_AT_ONCE = 4
BATCH = 256
LAYOUT_BYTES = 1 << 44
"""The length of a layout request: the largest file. The shard limits the size of each reply."""
FILTER_BYTES = 8 << 20
"""Errs in 1% of the cases with 6 million segments (24 TiB), and in 25% with 20 million."""


class SegmentFilter:
    """A Bloom filter of segment ids. A different `salt` gives different false positives."""

    def __init__(self, salt: bytes) -> None:
        self._salt = salt
        self._bits = bytearray()

    def add(self, segments: Iterable[bytes]) -> None:
        """Add segments to the set."""
        self._bits = self._bits or bytearray(FILTER_BYTES)
        for segment in segments:
            for byte, bit in self._positions(segment):
                self._bits[byte] |= 1 << bit

    def __contains__(self, segment: bytes) -> bool:
        bits = self._bits
        return bool(bits) and all(bits[byte] >> bit & 1 for byte, bit in self._positions(segment))

    def _positions(self, segment: bytes) -> list[tuple[int, int]]:
        hashes = memoryview(blake2b(self._salt + segment, digest_size=16).digest()).cast("I")
        return [divmod(value % (8 * FILTER_BYTES), 8) for value in hashes]


class TreeWalk:
    """Passes the segments of trees to `visit` in batches; a shared segment may come repeatedly.

    Files that vanish are skipped.
    """

    def __init__(self, shards: Shards, visit: Callable[[list[bytes]], Awaitable[None]]) -> None:
        self._tree = TreeReader(shards, timeout_s=CALL_TIMEOUT_S)
        self._visit = visit
        self._batch: dict[bytes, None] = {}

    async def run(self, inos: Iterable[int]) -> None:
        """Walk files or directory trees."""
        for ino in inos:
            if top := await self._tree.find(META_GETATTR, ino):
                async with aclosing(self._tree.files(ino, top.attr.mode)) as pages:
                    async for files in pages:
                        await run_all(self._file, files, at_once=FILES_AT_ONCE)
        await self._flush()

    async def _file(self, ino: int) -> None:
        at = 0
        while reply := await self._tree.find(META_LAYOUT, ino, offset=at, length=LAYOUT_BYTES - at):
            for extent in reply.extents:
                if extent.kind is meta.ExtentKind.CHUNK:
                    self._batch[extent.segment] = None
                    if len(self._batch) >= BATCH:
                        await self._flush()
            at = reply.end
            if at >= reply.attr.size:
                return

    async def _flush(self) -> None:
        batch, self._batch = list(self._batch), {}
        if batch:
            await self._visit(batch)
