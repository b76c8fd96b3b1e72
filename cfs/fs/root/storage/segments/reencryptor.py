"""The `reseal` job: creates new keys, re-encrypts the data and retires the older keys.

    spec    `volume`: the name of one volume; without it, all volumes in the same passes

Every shard lists the extent pages that refer to chunks under older keys, both live pages (including
the trash) and those of snapshots. The chunks are decrypted, encrypted with the new key and stored
like any others, and the pages are switched (`cfs.core.meta.reencryption`). The collector frees the
segments that become unreferenced, once no metadata backup needs them (`retained`).

Once a pass finds nothing, the shards start rejecting extents under the older keys. If one more pass
also finds nothing, the root group deletes those keys. A volume with unreadable chunks keeps its
keys, and delays no other volume.

The cursor is the first version that the job created. No other state is needed, because a later
pass on any leader does not find finished work again.
"""

from __future__ import annotations

import contextlib
import itertools
from collections import OrderedDict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import trio

from cfs.core import levels
from cfs.core.api.cluster import Profile
from cfs.core.api.meta import Extent, ExtentKind
from cfs.core.api.methods import META_INTERNAL, Internal
from cfs.core.api.store import ChunkRef
from cfs.core.api.volumes import DEFAULT_NAME
from cfs.core.data.pipeline import ChunkCipher, EncryptedChunk, by_volume
from cfs.core.errors import Condemned, Corrupt, Malformed, NotFound, Refused, Unavailable
from cfs.core.ids import (
    ALL_VOLUMES,
    DEFAULT_VOLUME,
    ChunkId,
    ShardId,
    counter_of_key,
    group_of,
    volume_of_key,
)
from cfs.core.levels import Newer
from cfs.core.meta import commands as shard_commands
from cfs.core.meta import queries
from cfs.core.meta.reencryption import OldKeyQuery, OldPage
from cfs.core.place import classes
from cfs.core.root import commands, restore_hold, volume_keys, volumes
from cfs.core.root.records import get_counters
from cfs.core.root.settings import read_settings
from cfs.core.root.sites import read_site
from cfs.core.segment.container import SEGMENT_BYTES_MAX
from cfs.fs.data.fragments import Segment
from cfs.fs.root.cluster.keys.rotation import rotate_keys, volume_number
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
PASSES_MAX = 5
"""The passes for which a volume's clients may delay the job, before the retirement and after it."""
NAMED_MAX = 5
CACHED_MAX = 65_536
"""Re-encrypted chunks cached (about 30 MiB), so that shared chunks are processed once."""


_Chunk = tuple[bytes, int, int]
"""A chunk's id, key version and plaintext length."""


@dataclass(slots=True)
class _Work:
    """The state of one run of the re-encryption job."""

    context: JobContext
    cipher: ChunkCipher
    chunks: int = 0
    cache: OrderedDict[_Chunk, ChunkRef] = field(default_factory=OrderedDict)
    """The locations of re-encrypted chunks, by the original chunk."""
    unreadable: set[_Chunk] = field(default_factory=set)

    @property
    def damaged(self) -> set[int]:
        """The volumes that have unreadable chunks."""
        return {volume_of_key(version) for _, version, _ in self.unreadable}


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
            key=lambda spec: f"reseal {spec.get('volume', '')}".strip(),
            check=self._check,
            rate=lambda: read_settings(replica.state).move_rate,
        )

    def _check(self, spec: dict[str, Any]) -> None:
        if spec.keys() - {"volume"} or not isinstance(spec.get("volume", ""), str):
            raise Malformed("a reseal job takes only the name of a volume")
        volume_number(self._replica.state, spec.get("volume", ""))
        levels.require(LEVEL, self._replica.require().level, "re-encrypting data")
        restore_hold.require_released(self._replica.state, "re-encrypting data")
        site = read_site(self._replica.state)
        if site is not None:
            raise Refused(
                f"site {site.peer} has data encrypted with the same keys, so they cannot be retired"
            )

    async def run(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Re-encrypt all data under older keys, then retire those keys.

        The cursor has the new key's version and, from level 13, the number of older keys.
        """
        self._check(job.spec)
        await self._relocator.ready()
        number = volume_number(self._replica.state, job.spec.get("volume", ""))
        first, _, counted = job.cursor.partition(b" ")
        version = int(first or 0) or (await rotate_keys(self._replica, self._vault, number))[0]
        keys = self._vault.volume_keys(await self._replica.read())
        floors = self._floors(number)
        older = int(counted or sum(v < floors.get(volume_of_key(v), 0) for v in keys))
        has_count = self._replica.require().level >= levels.RESEAL_COUNTS
        context.advance(0, cursor=b"%d" % version + b" %d" % older * has_count)
        current = get_counters(self._replica.state).key_version
        work = _Work(context, ChunkCipher(keys, current, engine=native.volume_key))
        for passes in itertools.count(1):
            busy = await self._pass(work, floors) - work.damaged
            if not busy or (passes >= PASSES_MAX and DEFAULT_VOLUME not in busy):
                break
            await trio.sleep(PAUSE_S)  # mounts switch keys
        context.message = "retiring older keys"
        clean = await self._close(work, {v: f for v, f in floors.items() if v not in work.damaged})
        retired = await self._retire(clean)
        if kept := floors.keys() & self._floors(number).keys() - clean.keys():  # unless removed
            raise self._failure(work, kept)
        context.total = context.done
        return {
            "version": counter_of_key(version),
            "chunks": work.chunks,
            "bytes": context.done,
            "retired_keys": max(retired, older),  # an earlier leader may have retired them
        }

    def _floors(self, number: int) -> dict[int, int]:
        """Return the current key version of one volume, or of each that has older ones."""
        state = self._replica.state
        floors = {v: known[-1] for v, known in volume_keys.versions(state).items() if known[1:]}
        floors[DEFAULT_VOLUME] = get_counters(state).key_version
        return {v: floor for v, floor in floors.items() if number in (v, ALL_VOLUMES)}

    async def _close(self, work: _Work, floors: Mapping[int, int]) -> dict[int, int]:
        """Make the shards refuse older keys; return the floors below which they have nothing."""
        if floors:
            below, others = _split(floors)
            command = shard_commands.RetireKeys(below=below, floors=others)
            await self._all.command(command, timeout_s=COMMAND_S)
        left, passes = dict(floors), 0
        while left.keys() - work.damaged and passes < PASSES_MAX:
            left, passes = {v: left[v] for v in await self._pass(work, left)}, passes + 1
        return {v: floor for v, floor in floors.items() if v not in left}

    async def _retire(self, floors: Mapping[int, int]) -> int:
        """Delete the keys below these versions, and return their number."""
        (below, others), retired = _split(floors), 0
        async with self._vault.changing:  # a rotation of the master key would store them again
            if below:
                retired += await self._replica.propose(commands.RetireVolumeKeys(below=below))
            if others:
                retired += await self._replica.propose(commands.RetireOldKeys(floors=others))
        if floors and self._replica.require().level >= levels.SITE_CONTROLS:
            await self._all.scan(
                lambda at: shard_commands.PurgeRetired(after=at), timeout_s=COMMAND_S
            )
        return retired

    def _failure(self, work: _Work, kept: Collection[int]) -> Corrupt | Unavailable:
        """Return the error that explains why some volumes keep their older keys."""
        if not work.damaged.issuperset(kept):
            return Unavailable("data under the older keys keeps moving: retrying")
        names = {v.number: v.name for v in volumes.read_all(self._replica.state)}
        shown = ", ".join(names.get(v, DEFAULT_NAME) for v in sorted(kept)[:NAMED_MAX])
        where = f" in {len(kept)} of the volumes ({shown})" if names else ""
        return Corrupt(
            f"{len(work.unreadable)} chunks{where} cannot be read, so their keys are kept: "
            "cfs admin scrub --deep names the files"
        )

    async def _pass(self, work: _Work, floors: Mapping[int, int]) -> set[int]:
        """Run one pass over all shards; return the volumes that had chunks under older keys."""
        found: set[int] = set()
        count, (below, others) = self._replica.cluster().shard_count, _split(floors)
        for shard in range(count):
            work.context.message = f"shard {shard} of {count}"
            after = b""
            while True:
                began = trio.current_time()
                query = OldKeyQuery(below=below, after=after, floors=others)
                reply = await self._query(shard, query)
                query_s = trio.current_time() - began
                for volume, pages in by_volume(reply.pages).items():
                    found.add(volume)
                    await self._reencrypt_pages(work, shard, volume, pages)
                after = reply.after
                if not after:
                    break
                await trio.sleep(query_s / QUERY_TIME_SHARE - query_s)
        return found

    async def _query(self, shard: int, query: OldKeyQuery) -> Any:
        group = group_of(ShardId(shard))
        request = Internal(group=group, command=queries.encode(query), read=True)
        reply = await self._shards.call(group, META_INTERNAL, request, timeout_s=CALL_TIMEOUT_S)
        return queries.decode_old(reply.result)

    async def _reencrypt_pages(
        self, work: _Work, shard: int, volume: int, pages: Sequence[OldPage]
    ) -> None:
        """Re-encrypt the chunks of some pages of one volume, and point the pages at the copies."""
        extents = {_name(e): e for page in pages for e in page.extents}
        missing = {
            name: extent
            for name, extent in extents.items()
            if name not in work.cache and name not in work.unreadable
        }
        await work.context.pace(2 * sum(min(e.stored, SEGMENT_BYTES_MAX) for e in missing.values()))
        async with self._replacing(None):  # wait for room before writing anything
            pass
        encrypted = [c for c in await self._read(work, missing.values()) if _name(c) in missing]
        if encrypted:
            level, cipher = self._replica.require().level, work.cipher.of(volume)
            reencrypted = await self._threads.run(_reencrypt_chunks, cipher, encrypted, level)
            work.cache.update(await self._store(reencrypted, extents))
            work.chunks += len(reencrypted)
            work.context.advance(sum(len(chunk.blob) for chunk in encrypted))
        damaged = missing.keys() - work.cache.keys()
        work.unreadable |= damaged
        work.context.findings += len(damaged)
        chunks = tuple((name[0], work.cache[name]) for name in extents if name in work.cache)
        while len(work.cache) > CACHED_MAX:
            work.cache.popitem(last=False)
        if not chunks:
            return
        command = shard_commands.Reencrypt(pages=tuple(page.key for page in pages), chunks=chunks)
        try:
            async with self._replacing(None):
                await self._shards.command(group_of(ShardId(shard)), command, timeout_s=COMMAND_S)
        except Condemned as error:
            self._uploader.forget(error.detail.get("segments", ()))
            raise Unavailable("a new segment was collected meanwhile: retrying") from error

    async def _store(
        self, reencrypted: Mapping[_Chunk, EncryptedChunk], extents: Mapping[_Chunk, Extent]
    ) -> dict[_Chunk, ChunkRef]:
        """Store chunks, keyed by their originals, in the classes of their old segments."""
        cluster = self._replica.cluster()
        by_class: dict[str, list[_Chunk]] = {}
        for old in reencrypted:
            segment = extents[old].segment
            name = classes.of_segment(cluster, segment).name if segment else ""
            by_class.setdefault(name, []).append(old)
        stored: dict[_Chunk, ChunkRef] = {}
        for name, ids in by_class.items():
            refs = await self._uploader.pack([reencrypted[old] for old in ids], storage_class=name)
            stored.update(zip(ids, refs, strict=True))
        return stored

    async def _read(self, work: _Work, extents: Iterable[Extent]) -> list[EncryptedChunk]:
        """Read encrypted chunks, leaving out unreadable ones."""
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
                work.context.last_error = f"segment {segment.segment_id.hex()}: {error}"
        return encrypted


def _name(chunk: Extent | EncryptedChunk) -> _Chunk:
    return bytes(chunk.chunk_id), chunk.key_version, chunk.raw


def _split(floors: Mapping[int, int]) -> tuple[int, tuple[int, ...]]:
    """Return the default volume's floor, or 0, and those of the other volumes."""
    others = tuple(floor for volume, floor in sorted(floors.items()) if volume != DEFAULT_VOLUME)
    return floors.get(DEFAULT_VOLUME, 0), others


def _reencrypt_chunks(
    cipher: ChunkCipher, chunks: Iterable[EncryptedChunk], level: int
) -> dict[_Chunk, EncryptedChunk]:
    """Re-encrypt chunks with the current key, omitting those that fail to decrypt."""
    reencrypted: dict[_Chunk, EncryptedChunk] = {}
    for chunk in chunks:
        with contextlib.suppress(Corrupt, Newer):
            plain = cipher.decrypt(chunk.chunk_id, chunk.key_version, chunk.raw, chunk.blob)
            reencrypted[_name(chunk)] = cipher.encrypt(plain, framed=level >= levels.FRAMES)
    return reencrypted
