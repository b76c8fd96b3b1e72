"""Uploads file data as durable extents, and encrypted chunks as durable references.

`flow` has the write pipeline, and `sender` stores segments. Extents are returned only when all data
they refer to is durable. Chunks are published to the dedupe index afterwards: in the nursery passed
to the constructor, or else before `write` returns.
"""

from __future__ import annotations

import errno
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial

import trio

from cfs.core import levels
from cfs.core.api.cluster import ClusterMap
from cfs.core.api.meta import Extent, ExtentKind
from cfs.core.api.store import ChunkRef
from cfs.core.data.pipeline import ChunkCipher, EncryptedChunk
from cfs.core.errors import CfsError, FsError
from cfs.core.ids import chunk_key, volume_of_key
from cfs.core.meta.extents import extent_of
from cfs.core.place import classes
from cfs.fs.data.dedupe import Dedupe
from cfs.fs.data.flow import Cut, Engine, Flow, Limits
from cfs.fs.data.fragment_client import Buffer, FragmentClient
from cfs.fs.data.nodes import Nodes
from cfs.fs.data.references import References
from cfs.fs.data.sender import Sender
from cfs.fs.data.source import Feed, Run, Runs, Stream
from cfs.fs.data.write_batcher import SMALL_BYTES_MAX, WriteBatcher
from cfs.net.ports import Calls, Threads
from cfs.net.tasks import run_until_error

__all__ = ["Limits", "Run", "Uploader"]

_STREAM_BYTES = 4 << 20
"""Writes of at least this size are treated as streams and use fast compression."""
_VOLUMES_AT_ONCE = 8
_PUBLISHING_MAX = 64
"""Maximum concurrent dedupe index updates; more are dropped, which only costs space."""


class Uploader:
    """Writes chunks to the cluster's storage nodes."""

    def __init__(
        self,
        *,
        pool: Calls,
        cluster_map: Callable[[], ClusterMap],
        cipher: ChunkCipher | None,
        threads: Threads,
        session: Callable[[], int],
        refresh: Callable[[], Awaitable[object]],
        limits: Limits | None = None,
        nodes: Nodes | None = None,
        nursery: trio.Nursery | None = None,
        keep: Callable[[bytes, bytes], None] = lambda _key, _plain: None,
        keys: Callable[[], Awaitable[Mapping[int, bytes]]] | None = None,
    ) -> None:
        """Create an uploader; without the keys in `cipher` it can only store encrypted chunks.

        `keep` receives the chunks of small writes, by `chunk_key`, as they are often read next.
        `session` returns a session id under which no other writer has ever stored segments; it may
        change to another such id. `cipher` may be replaced when a volume key changes, and
        `keys` fetches those of a new volume.
        """
        self.cipher = cipher
        client = FragmentClient(pool)
        self.nodes = nodes or Nodes(cluster_map)
        self.references = References(client, self.nodes, threads, lambda: self.cipher)
        self.dedupe = Dedupe(client, self.nodes, self.references)
        self.sender = Sender(
            client=client,
            nodes=self.nodes,
            threads=threads,
            session=session,
            refresh=refresh,
        )
        self._engine = Engine(
            dedupe=self.dedupe,
            sender=self.sender,
            threads=threads,
            limits=limits or Limits(),
            published=self._published,
        )
        self._batchers: dict[tuple[str, int], WriteBatcher] = {}
        """One for each storage class and volume, because a segment belongs to one of each."""
        self._unknown: dict[str, int] = {}
        """The names that are no storage class, with the epoch of the map that showed it."""
        self._nursery = nursery
        self._keep = keep
        self._keys = keys
        self._keys_epoch = 0
        self._publishing = 0

    def sent_bytes(self) -> int:
        """Return the size of all chunks stored so far, after deduplication and compression."""
        return self._engine.sent_bytes

    def progress(self) -> dict[str, bool]:
        """Return the storage classes with data in flight; False if only this process is cut off."""
        return self.sender.progress()

    def has_key(self, volume: int) -> bool:
        """Return whether data of a volume can be encrypted."""
        return self.cipher is not None and self.cipher.encrypts_for(volume)

    async def fetch_key(self, volume: int) -> None:
        """Fetch the key of a volume that is newer than the cipher. Raises ESTALE if it has none."""
        if self._keys is not None and self.cipher is not None:
            keys = await self._keys()
            self.cipher.learn(keys)
        if not self.has_key(volume):
            raise FsError(errno.ESTALE, f"volume {volume} was removed")

    async def write(
        self,
        runs: Sequence[Run],
        *,
        avoid: Collection[bytes] = (),
        storage_class: str = "",
        volume: int = 0,
    ) -> list[list[Extent]]:
        """Store byte ranges durably and return each range's extents, in order.

        Dedupe hits in the segments `avoid` are ignored. Waits while fewer than `m + 1` failure
        domains are live. Raises NoSpace. A cancelled or failed write leaves only unreferenced data.
        """
        size = sum(len(run.data) for run in runs)
        name = await self._known(storage_class)
        if avoid or size > SMALL_BYTES_MAX:
            return await self._write(runs, avoid, name, volume)
        if (name, volume) not in self._batchers:
            write = partial(self._write, storage_class=name, volume=volume)
            self._batchers[name, volume] = WriteBatcher(write)
        return await self._batchers[name, volume].write(runs, size)

    async def _known(self, storage_class: str) -> str:
        """Return the class that takes the data for a name, which may be newer than the map."""
        if not storage_class or classes.by_name(self.nodes.map, storage_class).name:
            return storage_class
        if self._unknown.get(storage_class) != self.nodes.map.epoch:
            await self.sender.refresh_quietly()
            self._unknown[storage_class] = self.nodes.map.epoch
        return classes.by_name(self.nodes.map, storage_class).name

    async def _write(
        self,
        runs: Sequence[Run],
        avoid: Collection[bytes] = (),
        storage_class: str = "",
        volume: int = 0,
    ) -> list[list[Extent]]:
        assert self.cipher is not None
        fast = sum(len(run.data) for run in runs) >= _STREAM_BYTES
        flow = Flow(
            self._engine, avoid, fast=fast, framed=self._framed, storage_class=storage_class
        )
        cuts: list[Cut] = []
        await flow.write(self.cipher.of(volume), Runs(runs, self._engine.limits.batch_bytes), cuts)
        extents: list[list[Extent]] = [[] for _ in runs]
        for cut in cuts:
            extent = extent_of(cut.offset, flow.refs[cut.chunk_id])
            extents[cut.run].append(extent)
            if len(runs[cut.run].data) <= SMALL_BYTES_MAX:
                self._keep(chunk_key(cut.chunk_id, extent.key_version), bytes(cut.plain))
        return extents

    async def stream(
        self, feed: Feed, *, avoid: Collection[bytes] = (), storage_class: str = "", volume: int = 0
    ) -> None:
        """Upload a stream of file data, reporting its extents as they become durable.

        Otherwise as `write`.
        """
        assert self.cipher is not None
        cuts: deque[Cut] = deque()

        def report_durable() -> None:
            durable = []
            while cuts and (ref := flow.refs.get(cuts[0].chunk_id)) is not None:
                durable.append(extent_of(cuts.popleft().offset, ref))
            if durable:
                feed.on_durable(durable)

        flow = Flow(
            self._engine,
            avoid,
            fast=True,
            framed=self._framed,
            storage_class=await self._known(storage_class),
            settled=report_durable,
        )
        await flow.write(
            self.cipher.of(volume), Stream(feed, self._engine.limits.batch_bytes), cuts
        )
        report_durable()  # the last chunks may all be duplicates of chunks stored earlier
        assert not cuts

    async def pack(
        self,
        encrypted: Sequence[EncryptedChunk],
        *,
        avoid: Collection[bytes] = (),
        accept: Callable[[ChunkRef], bool] = lambda _ref: True,
        storage_class: str = "",
    ) -> list[ChunkRef]:
        """Store already encrypted chunks durably and return their references, in order.

        Needs no key. Compaction passes the segments that it is emptying in `avoid`. A dedupe hit is
        used only if `accept` allows it. Raises as `write`.
        """
        name = await self._known(storage_class)
        await self._learn_keys({chunk.key_version for chunk in encrypted})
        refs: dict[tuple[bytes, int, int], ChunkRef] = {}

        async def store(group: list[EncryptedChunk]) -> None:
            flow = Flow(self._engine, avoid, repair=True, storage_class=name)
            await flow.pack(group, accept)
            refs.update((_identity(chunk), flow.refs[chunk.chunk_id]) for chunk in group)

        await run_until_error(store, _groups(encrypted), at_once=_VOLUMES_AT_ONCE)
        return [refs[_identity(chunk)] for chunk in encrypted]

    async def _learn_keys(self, versions: Iterable[int]) -> None:
        """Try to fetch the keys with which the dedupe hits of new volumes are verified."""
        cipher, epoch = self.cipher, self.nodes.map.volume_epoch
        if (
            cipher
            and self._keys
            and epoch != self._keys_epoch
            and not all(map(cipher.knows, versions))
        ):
            self._keys_epoch = epoch
            with suppress(CfsError):
                cipher.learn(await self._keys())

    async def find(
        self, chunk_ids: Sequence[bytes], volume: int = 0, *, complete: bool = True
    ) -> dict[bytes, ChunkRef]:
        """Look up a volume's chunks in the dedupe index; a miss does not prove their absence.

        With `complete`, a segment that lacks a fragment is a miss.
        """
        hits = await self.dedupe.find(chunk_ids, volume=volume)
        return await self.dedupe.complete(hits) if complete else hits

    def inline(self, offset: int, data: Buffer, volume: int = 0) -> Extent:
        """Encrypt up to 256 KiB (normally 16 KiB) into an extent embedded in metadata."""
        assert self.cipher is not None
        encrypted = self.cipher.of(volume).encrypt(data)
        self._keep(chunk_key(encrypted.chunk_id, encrypted.key_version), bytes(data))
        return Extent(
            offset=offset,
            length=encrypted.raw,
            kind=ExtentKind.INLINE,
            chunk_id=encrypted.chunk_id,
            raw=encrypted.raw,
            key_version=encrypted.key_version,
            stored=len(encrypted.blob),
            inline=encrypted.blob,
        )

    def spare(self, nodes: Iterable[int]) -> None:
        """Avoid writing to these nearly full nodes unless there is no alternative."""
        self.nodes.spare(nodes)

    def forget(self, segments: Iterable[bytes]) -> None:
        """Stop deduplicating against segments that garbage collection is about to delete."""
        self.dedupe.forget(segments)

    @property
    def _framed(self) -> bool:
        return self.nodes.map.level >= levels.FRAMES

    async def _published(self, refs: Sequence[ChunkRef]) -> None:
        if self._nursery is None:
            await self.dedupe.publish(refs)
        elif self._publishing < _PUBLISHING_MAX:
            self._publishing += 1
            self._nursery.start_soon(self._publish, refs)

    async def _publish(self, refs: Sequence[ChunkRef]) -> None:
        try:
            await self.dedupe.publish(refs)
        finally:
            self._publishing -= 1


def _identity(chunk: EncryptedChunk) -> tuple[bytes, int, int]:
    return chunk.chunk_id, chunk.key_version, chunk.raw


def _groups(chunks: Iterable[EncryptedChunk]) -> list[list[EncryptedChunk]]:
    """Divide chunks by volume. Different chunks to which a client gave one id are kept apart."""
    groups: dict[tuple[int, int], list[EncryptedChunk]] = {}
    uses: Counter[bytes] = Counter()
    for chunk in {_identity(chunk): chunk for chunk in chunks}.values():
        key = chunk_key(chunk.chunk_id, chunk.key_version)
        groups.setdefault((volume_of_key(chunk.key_version), uses[key]), []).append(chunk)
        uses[key] += 1
    return list(groups.values())
