"""Finds the segments that the files of a directory tree refer to, in bounded memory."""

from __future__ import annotations

import errno
import stat
from collections.abc import Awaitable, Callable, Iterable
from hashlib import blake2b
from typing import Any

from cfs.core.api import meta
from cfs.core.api.methods import META_GETATTR, META_LAYOUT, META_READDIR, Method, ReplyT
from cfs.core.errors import FsError
from cfs.core.ids import Ino, group_of, shard_of
from cfs.fs.root.runtime.sweep import Shards
from cfs.net.tasks import run_all

CALL_TIMEOUT_S = 15.0
ENTRIES = 256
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

    One page of entries per directory level is in memory. Files that vanish are skipped.
    """

    def __init__(self, shards: Shards, visit: Callable[[list[bytes]], Awaitable[None]]) -> None:
        self._shards = shards
        self._visit = visit
        self._batch: dict[bytes, None] = {}

    async def run(self, inos: Iterable[int]) -> None:
        """Walk files or directory trees."""
        for ino in inos:
            reply = await self._call(META_GETATTR, ino)
            if reply is not None and stat.S_ISDIR(reply.attr.mode):
                await self._tree(ino)
            elif reply is not None and stat.S_ISREG(reply.attr.mode):
                await self._file(ino)
        await self._flush()

    async def _tree(self, top: int) -> None:
        pending = [(top, 0)]
        while pending:
            ino, cookie = pending.pop()
            page = await self._call(META_READDIR, ino, cookie=cookie, limit=ENTRIES, lease=False)
            if page is None or not page.entries:
                continue
            if not page.end:
                pending.append((ino, page.entries[-1].cookie))
            pending += [(entry.ino, 0) for entry in page.entries if entry.kind == stat.S_IFDIR]
            files = [entry.ino for entry in page.entries if entry.kind == stat.S_IFREG]
            await run_all(self._file, files, at_once=FILES_AT_ONCE)

    async def _file(self, ino: int) -> None:
        at = 0
        while reply := await self._call(META_LAYOUT, ino, offset=at, length=LAYOUT_BYTES - at):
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

    async def _call(self, method: Method[Any, ReplyT], ino: int, **fields: Any) -> ReplyT | None:
        shard = shard_of(Ino(ino))
        request = method.request(shard=shard, session=0, ino=ino, **fields)
        try:
            return await self._shards.call(
                group_of(shard), method, request, timeout_s=CALL_TIMEOUT_S
            )
        except FsError as error:
            if error.errno not in (errno.ENOENT, errno.ESTALE):
                raise
            return None
