"""Rewrites file ranges that use only part of their chunks, so that the rest can be freed.

A chunk is encrypted as a unit. If it was partly overwritten or truncated, all of it stays stored
while a file uses any of its bytes. Splitting it takes a client's keys, so the root leader acts as a
client here, with the same leases as any mount. Under the WRITE lease it reads such ranges and
writes the same bytes back, preserving the timestamps. Only the space usage changes visibly.

Chunks that snapshots use are skipped, because the old chunk would be kept beside the new one. The
old chunks of the others stay while a metadata backup needs them (`retained`).
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager

from cfs.core.api import meta
from cfs.core.api.meta import Extent, ExtentKind
from cfs.core.api.methods import META_LAYOUT
from cfs.core.errors import Corrupt, FsError, Malformed, NotFound, Refused
from cfs.core.ids import Ino, group_of, shard_of
from cfs.core.meta.live import is_thin
from cfs.fs.client.files import Files
from cfs.fs.root.runtime.jobs.pace import Pace
from cfs.fs.root.runtime.sweep import Shards
from cfs.fs.root.storage.segments.retained import NoRoom, Replacing
from cfs.fs.root.storage.segments.survey import SegmentUsage
from cfs.net.log import LOG

WINDOW_BYTES = 16 << 20
PIECE_BYTES = 4 << 20
FILE_BYTES = 256 << 20
"""Maximum bytes rewritten in one file before moving on to the next file."""
JOINED_BYTES = 64 << 10
"""Largest gap, in bytes, across which two file ranges are rewritten as one to reclaim space."""
CALL_TIMEOUT_S = 10.0
TRIES = 3
"""Attempts to rewrite a range when the lease is recalled between read and write."""
_OF_ONE_FILE = (FsError, Corrupt, Malformed, NotFound, Refused)


class Rechunker:
    """Rewrites the partly used chunks of files through an internal client."""

    def __init__(
        self,
        *,
        client: Callable[[], AbstractAsyncContextManager[Files]],
        shards: Shards,
        measure: Callable[[Iterable[bytes]], Awaitable[dict[bytes, SegmentUsage]]],
        replacing: Replacing,
    ) -> None:
        """Set up the rewriting of files that use only part of their stored chunks.

        `client` opens an internal client; `measure` returns the live chunks of segments.
        """
        self._client = client
        self._shards = shards
        self._look_at = measure
        self._replacing = replacing

    async def rewrite(self, inos: Iterable[int], pace: Pace) -> int:
        """Rechunk files and return the bytes written. A deleted or damaged file is skipped."""
        written = 0
        async with self._client() as files:
            if files.beside_exclusive:
                return 0  # an exclusive mount gets no lease recalls
            for ino in inos:
                try:
                    written += await self._file(files, ino, pace)
                except _OF_ONE_FILE as error:
                    LOG.info("not_rechunked", ino=ino, error=str(error))
                except NoRoom as error:
                    LOG.info("not_rechunked", ino=ino, error=str(error))
                    break
        return written

    async def _file(self, files: Files, ino: int, pace: Pace) -> int:
        handle = await files.open(ino, os.O_RDWR | os.O_NOATIME)
        written = at = 0
        try:
            while True:
                extents, end, size = await self._layout(ino, at)
                for start, stop in ranges(extents, await self._thin(extents)):
                    for piece in range(start, min(stop, size), PIECE_BYTES):
                        length = min(stop, size, piece + PIECE_BYTES) - piece
                        await pace.spend(2 * length)
                        async with self._replacing(await self._segments(ino, piece, length)):
                            if not await self._rewrite_range(files, handle, piece, length):
                                return written  # it is in use after all
                        written += length
                at = end
                if at >= size or written >= FILE_BYTES:
                    return written
        finally:
            await files.release(handle)

    async def _layout(self, ino: int, at: int) -> tuple[tuple[Extent, ...], int, int]:
        shard = shard_of(Ino(ino))
        request = meta.Layout(shard=shard, session=0, ino=ino, offset=at, length=WINDOW_BYTES)
        reply = await self._shards.call(
            group_of(shard), META_LAYOUT, request, timeout_s=CALL_TIMEOUT_S
        )
        return reply.extents, reply.end, reply.attr.size

    async def _segments(self, ino: int, at: int, length: int) -> set[bytes]:
        """Return the segments that hold a range of a file."""
        segments: set[bytes] = set()
        stop = at + length
        while at < stop:
            extents, at, size = await self._layout(ino, at)
            segments.update(e.segment for e in extents if e.segment and e.offset < stop)
            stop = min(stop, size)
        return segments

    async def _thin(self, extents: Iterable[Extent]) -> set[tuple[bytes, int]]:
        """Return those chunks of a file's extents whose bytes are mostly unreferenced.

        They are (segment, offset) pairs.
        """
        segments = {e.segment for e in extents if e.kind is ExtentKind.CHUNK and e.length < e.raw}
        usages = await self._look_at(segments) if segments else {}
        return {
            (name, at)
            for name, usage in usages.items()
            for at, stored in usage.chunks.items()
            if not usage.full and is_thin(usage.needs[at], stored)
        }

    @staticmethod
    async def _rewrite_range(files: Files, handle: int, offset: int, length: int) -> bool:
        """Rewrite a file range with its own bytes; return False if its lease is too contended."""
        client, file = files.client, files.handle(handle).file
        for _ in range(TRIES):
            await client.ownership.acquire(file, client.deadline())
            attr = await files.getattr(file.ino)
            lease, changes = file.inode.epoch, file.changes
            data = await files.read(handle, offset, length)
            if not file.inode.writable or file.inode.epoch != lease:
                continue
            # No await until the write, so the data is read and written under the same lease.
            if file.changes != changes or file.unclean:
                continue
            client.writeback.wrote(file, file.write(offset, data, attr.ctime_ns))
            file.mtime_ns = attr.mtime_ns
            await files.fsync(handle)
            return True
        return False


def ranges(extents: Iterable[Extent], thin: set[tuple[bytes, int]]) -> list[tuple[int, int]]:
    """Return the file ranges to rewrite so that mostly unreferenced chunks can be freed.

    They are the extents of those chunks, and short gaps between them.
    """
    result: list[tuple[int, int]] = []
    reached = -1
    for extent in extents:
        if extent.kind is ExtentKind.HOLE:
            reached = -1  # holes are preserved
            continue
        stop = extent.offset + extent.length
        if extent.kind is ExtentKind.CHUNK and (extent.segment, extent.at) in thin:
            if reached >= 0 and extent.offset - reached <= JOINED_BYTES:
                result[-1] = result[-1][0], stop
            else:
                result.append((extent.offset, stop))
            reached = stop
    return result
