"""Copies chunks into new data segments, and updates all file extents that refer to them.

Segments are immutable. Re-encoding one (`rewriter`) or dropping its dead chunks (`compactor`) takes
three steps, provided here: read the encrypted chunks, store them in new segments, and switch the
references through the shards' logs. The old segment is then garbage.

From feature level 5 the storage nodes read and store (`dispatcher`); below it, this process does.
Only ciphertext moves, so no key is needed. A crash between any two steps loses nothing. Chunks that
are stored but not yet referenced are found through the dedupe index or become garbage, and a retry
completes a switch that reached only some shards.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from itertools import islice
from typing import NamedTuple, Protocol

from cfs.core.api.repack import Source
from cfs.core.api.store import ChunkRef
from cfs.core.data.pipeline import EncryptedChunk
from cfs.core.errors import Condemned, Unavailable
from cfs.core.ids import ShardId, group_of
from cfs.core.meta import commands as shard_commands
from cfs.core.meta import results
from cfs.fs.data.segment_reader import Reader, SegmentReader
from cfs.fs.root.runtime.jobs.pace import NodePace
from cfs.fs.root.runtime.sweep import Shards
from cfs.fs.root.storage.segments.dispatcher import Copied, Dispatcher
from cfs.net.tasks import run_all

COMMAND_S = 15.0


class Packs(Protocol):
    """Stores chunks in segments; implemented by `cfs.fs.data.uploader.Uploader`."""

    async def pack(
        self,
        sealed: Sequence[EncryptedChunk],
        *,
        avoid: Collection[bytes] = (),
        accept: Callable[[ChunkRef], bool] = ...,
        storage_class: str = "",
    ) -> list[ChunkRef]:
        """Store encrypted chunks durably and return their locations."""
        ...

    async def find(
        self, chunk_ids: Sequence[bytes], volume: int = 0, *, complete: bool = True
    ) -> dict[bytes, ChunkRef]:
        """Look up chunks in the dedupe index. The result is only a hint.

        With `complete`, a segment that lacks a fragment is a miss.
        """
        ...

    def forget(self, segments: Iterable[bytes]) -> None:
        """Exclude these data segments from all later deduplication lookups."""
        ...


class DataPath(NamedTuple):
    """The components with which this process reads and writes data on the storage nodes.

    `ready` waits until it may write.
    """

    reader: Reader
    uploader: Packs
    ready: Callable[[], Awaitable[None]]
    dispatcher: Dispatcher | None = None


class Relocator(SegmentReader):
    """Moves encrypted chunks to new segments and updates the references to them."""

    def __init__(self, *, shards: Shards, data: DataPath) -> None:
        super().__init__(data.reader)
        self._shards = shards
        _, self._uploader, self.ready, self._dispatcher = data

    @property
    def width(self) -> int:
        """The number of batches that can be copied at the same time."""
        return self._dispatcher.width if self._dispatcher and self._dispatcher.available else 1

    async def copy(
        self, sources: Sequence[Source], accept: Callable[[ChunkRef], bool], pace: NodePace
    ) -> Copied:
        """Store the chunks of some segments durably elsewhere. Raises Unavailable, NoSpace.

        An existing copy outside these segments may be reused if `accept` approves it.
        """
        if self._dispatcher is not None and self._dispatcher.available:
            return await self._dispatcher.copy(sources, pace)
        chunks, unreadable = await self.read_sources(sources)
        sealed = [chunk for of_segment in chunks.values() for chunk in of_segment]
        avoid = frozenset(chunks)
        stored = await self._uploader.pack(sealed, avoid=avoid, accept=accept) if sealed else []
        in_order = iter(stored)
        refs = {
            segment: tuple(dict.fromkeys(islice(in_order, len(of_segment))))
            for segment, of_segment in chunks.items()
        }
        return Copied(refs, unreadable)

    async def move(self, sources: Sequence[Source], storage_class: str, pace: NodePace) -> Copied:
        """Store the chunks of some segments in another storage class. Raises as `copy`."""
        assert self._dispatcher is not None
        return await self._dispatcher.copy(sources, pace, storage_class)

    async def switch(self, copied: Copied, shards: Callable[[bytes], Iterable[int]]) -> None:
        """Update the file extents in the metadata shards to the new locations of copied chunks.

        Raises a shard's error, or Unavailable if a new segment was collected meanwhile.
        """
        for segment, refs in copied.refs.items():
            try:
                await self.refer(segment, refs, shards(segment))
            except Condemned as error:
                self._uploader.forget(error.detail.get("segments", ()))
                raise Unavailable("a new segment was collected meanwhile: retrying") from error

    async def refer(
        self, segment: bytes, refs: tuple[ChunkRef, ...], shards: Iterable[int]
    ) -> None:
        """Update the file extents that refer to one data segment to its chunks' new locations.

        Raises a shard's error.

        Condemned names the segments that a shard may not refer to.
        """

        async def switch(shard: int) -> None:
            group, after = group_of(ShardId(shard)), b""
            while True:
                command = shard_commands.Relocate(segment=segment, refs=refs, after=after)
                result = await self._shards.command(group, command, timeout_s=COMMAND_S)
                assert isinstance(result, results.Relocated)
                after = result.after
                if not after:
                    return

        await run_all(switch, shards)
