"""The `reseal` job: creates a volume key, re-encrypts all data and retires the older keys.

Every shard lists the extent pages that refer to chunks under older keys, both live pages (including
the trash) and those of snapshots. The chunks are decrypted, encrypted with the new key and stored
like any others, and the pages are switched (`cfs.core.meta.reencryption`). The collector frees the
segments that become unreferenced, once no metadata backup needs them (`retained`).

Once a pass finds nothing, the shards start rejecting extents under the older keys. If one more pass
also finds nothing, the root group deletes those keys.

The cursor is the version of the new key. No other state is needed, because a later pass on any
leader does not find finished work again.
"""

from __future__ import annotations

import contextlib
from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import trio

from cfs.core import levels
from cfs.core.api.cluster import Profile
from cfs.core.api.meta import Extent, ExtentKind
from cfs.core.api.methods import META_INTERNAL, Internal
from cfs.core.api.store import ChunkRef
from cfs.core.data.pipeline import ChunkCipher, EncryptedChunk
from cfs.core.errors import Condemned, Corrupt, NotFound, Refused, Unavailable
from cfs.core.ids import ChunkId, ShardId, group_of
from cfs.core.levels import Newer
from cfs.core.meta import commands as shard_commands
from cfs.core.meta import queries
from cfs.core.meta.reencryption import OldKeyQuery, OldPage
from cfs.core.place import classes
from cfs.core.root import commands, restore_hold
from cfs.core.root.records import get_counters
from cfs.core.root.settings import read_settings
from cfs.core.root.sites import read_site
from cfs.fs.data.fragments import Segment
from cfs.fs.root.runtime.all_shards import AllShards
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Shards
from cfs.fs.root.runtime.vault import Vault
from cfs.fs.root.storage.segments.relocator import DataPath, Relocator
from cfs.fs.root.storage.segments.retained import Replacing
from cfs.net import native
from cfs.net.ports import Threads

LEVEL = 2
"""The feature level that introduced the metadata shards' re-encryption commands."""
CALL_TIMEOUT_S = 10.0
COMMAND_S = 15.0
QUERY_TIME_SHARE = 0.2
"""Fraction of its time that a metadata shard may spend scanning extents for re-encryption."""
PAUSE_S = 2.0
"""The pause between re-encryption passes, during which clients switch to the new key."""
CACHED_MAX = 65_536
"""Re-encrypted chunks cached (about 30 MiB), so that shared chunks are processed once."""


@dataclass(slots=True)
class _Work:
    """The state of one run of the re-encryption job."""

    context: JobContext
    cipher: ChunkCipher
    chunks: int = 0
    cache: OrderedDict[bytes, ChunkRef] = field(default_factory=OrderedDict)
    """The locations of re-encrypted chunks, by the id of the original chunk."""
    unreadable: set[bytes] = field(default_factory=set)


class Reencryptor:
    """Runs the re-encryption job on the root Raft leader; the caller registers `kind`."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        vault: Vault,
        shards: Shards,
        data: DataPath,
        threads: Threads,
        replacing: Replacing,
    ) -> None:
        self._replica = replica
        self._vault = vault
        self._shards = shards
        self._all = AllShards(shards, lambda: replica.cluster().shard_count)
        self._relocator = Relocator(shards=shards, data=data)
        self._uploader = data.uploader
        self._threads = threads
        self._replacing = replacing
        self.kind = JobKind(
            name="reseal",
            run=self.run,
            key=lambda _spec: "reseal",
            check=self._check,
            rate=lambda: read_settings(replica.state).move_rate,
        )

    def _check(self, _spec: dict[str, Any]) -> None:
        levels.require(LEVEL, self._replica.require().level, "re-encrypting data")
        restore_hold.require_released(self._replica.state, "re-encrypting data")
        site = read_site(self._replica.state)
        if site is not None:
            raise Refused(
                f"site {site.peer} has data encrypted with the same keys, so they cannot be retired"
            )

    async def run(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Re-encrypt all data under older keys, then retire those keys."""
        self._check(job.spec)
        await self._relocator.ready()
        current = int(job.cursor or 0) or await self._new_key()
        context.advance(0, cursor=b"%d" % current)
        keys = self._vault.volume_keys(await self._replica.read())
        work = _Work(context, ChunkCipher(keys, current, engine=native.volume_key))
        while True:
            while await self._pass(work, current):  # noqa: ASYNC110 - mounts switch keys
                await trio.sleep(PAUSE_S)
            if work.unreadable:
                raise Corrupt(
                    f"{len(work.unreadable)} chunks cannot be read, so their keys are kept: "
                    "cfs admin scrub --deep names the files"
                )
            context.message = "retiring older keys"
            command = shard_commands.RetireKeys(below=current)
            await self._all.command(command, timeout_s=COMMAND_S)
            if not await self._pass(work, current) and not work.unreadable:
                break
        retired = await self._replica.propose(commands.RetireVolumeKeys(below=current))
        if self._replica.require().level >= levels.SITE_CONTROLS:
            await self._all.scan(
                lambda at: shard_commands.PurgeRetired(after=at), timeout_s=COMMAND_S
            )
        context.total = context.done
        return {
            "version": current,
            "chunks": work.chunks,
            "bytes": context.done,
            "retired_keys": retired,
        }

    async def _new_key(self) -> int:
        async with self._vault.changing:
            version = get_counters(await self._replica.read()).key_version + 1
            blob = self._vault.new_volume_key(version)
            return await self._replica.propose(commands.AddVolumeKey(version=version, blob=blob))

    async def _pass(self, work: _Work, current: int) -> int:
        """Run one re-encryption pass over all shards; return how many chunks were replaced."""
        switched = 0
        count = self._replica.cluster().shard_count
        for shard in range(count):
            work.context.message = f"shard {shard} of {count}"
            after = b""
            while True:
                began = trio.current_time()
                reply = await self._query(shard, OldKeyQuery(below=current, after=after))
                query_s = trio.current_time() - began
                if reply.pages:
                    switched += await self._reencrypt_pages(work, shard, reply.pages)
                after = reply.after
                if not after:
                    break
                await trio.sleep(query_s / QUERY_TIME_SHARE - query_s)
        return switched

    async def _query(self, shard: int, query: OldKeyQuery) -> Any:
        group = group_of(ShardId(shard))
        request = Internal(group=group, command=queries.encode(query), read=True)
        reply = await self._shards.call(group, META_INTERNAL, request, timeout_s=CALL_TIMEOUT_S)
        return queries.decode_old(reply.result)

    async def _reencrypt_pages(self, work: _Work, shard: int, pages: Sequence[OldPage]) -> int:
        """Re-encrypt the chunks of a batch of file extents, and point the extents at the copies."""
        extents = {bytes(e.chunk_id): e for page in pages for e in page.extents}
        missing = [
            extent
            for chunk_id, extent in extents.items()
            if chunk_id not in work.cache and chunk_id not in work.unreadable
        ]
        await work.context.pace(2 * sum(extent.stored for extent in missing))
        async with self._replacing(None):  # wait for room before writing anything
            pass
        encrypted = await self._read(work, missing)
        if encrypted:
            level = self._replica.require().level
            reencrypted = await self._threads.run(_reencrypt_chunks, work.cipher, encrypted, level)
            damaged = {bytes(chunk.chunk_id) for chunk in encrypted} - reencrypted.keys()
            work.unreadable |= damaged
            work.context.findings += len(damaged)
            work.cache.update(await self._store(reencrypted, extents))
            work.chunks += len(reencrypted)
            work.context.advance(sum(len(chunk.blob) for chunk in encrypted))
        chunks = tuple((c, work.cache[c]) for c in extents if c in work.cache)
        while len(work.cache) > CACHED_MAX:
            work.cache.popitem(last=False)
        if not chunks:
            return 0
        command = shard_commands.Reencrypt(pages=tuple(page.key for page in pages), chunks=chunks)
        try:
            async with self._replacing(None):
                await self._shards.command(group_of(ShardId(shard)), command, timeout_s=COMMAND_S)
        except Condemned as error:
            self._uploader.forget(error.detail.get("segments", ()))
            raise Unavailable("a new segment was collected meanwhile: retrying") from error
        return len(chunks)

    async def _store(
        self, reencrypted: Mapping[bytes, EncryptedChunk], extents: Mapping[bytes, Extent]
    ) -> dict[bytes, ChunkRef]:
        """Store chunks, which are keyed by their old ids, in the classes of their old segments."""
        cluster = self._replica.cluster()
        by_class: dict[str, list[bytes]] = {}
        for old in reencrypted:
            segment = extents[old].segment
            name = classes.of_segment(cluster, segment).name if segment else ""
            by_class.setdefault(name, []).append(old)
        stored: dict[bytes, ChunkRef] = {}
        for name, ids in by_class.items():
            refs = await self._uploader.pack([reencrypted[old] for old in ids], storage_class=name)
            stored.update(zip(ids, refs, strict=True))
        return stored

    async def _read(self, work: _Work, extents: Iterable[Extent]) -> list[EncryptedChunk]:
        """Read encrypted chunks, reporting unreadable ones as problems of the job."""
        encrypted: list[EncryptedChunk] = []
        segments: dict[Segment, dict[int, Extent]] = {}
        for e in extents:
            if e.kind is ExtentKind.INLINE:
                encrypted.append(
                    EncryptedChunk(ChunkId(e.chunk_id), e.key_version, e.raw, e.inline)
                )
            else:
                segment = Segment(e.segment, Profile(e.data, e.parity), e.segment_length)
                segments.setdefault(segment, {})[e.at] = e
        for segment, wanted in segments.items():
            try:
                encrypted += await self._relocator.read(segment, wanted.keys())
            except (Corrupt, NotFound, Newer) as error:
                work.unreadable |= {bytes(e.chunk_id) for e in wanted.values()}
                work.context.findings += len(wanted)
                work.context.last_error = f"segment {segment.segment_id.hex()}: {error}"
        return encrypted


def _reencrypt_chunks(
    cipher: ChunkCipher, chunks: Iterable[EncryptedChunk], level: int
) -> dict[bytes, EncryptedChunk]:
    """Re-encrypt chunks with the current key; return a map from old chunk id to new chunk.

    Chunks that fail to decrypt are omitted. Raises Newer.
    """
    reencrypted: dict[bytes, EncryptedChunk] = {}
    for chunk in chunks:
        with contextlib.suppress(Corrupt):
            plain = cipher.decrypt(chunk.chunk_id, chunk.key_version, chunk.raw, chunk.blob)
            reencrypted[chunk.chunk_id] = cipher.encrypt(plain, framed=level >= levels.FRAMES)
    return reencrypted
