"""Restores a full backup into an empty cluster, record by record.

Chunks are stored again, still encrypted, under the new cluster's profile. Records keep their inode
numbers and all their attributes. The root directory is loaded last, so no client sees a partial
tree. The cluster keeps a cursor, and work after it may be repeated. A restore that has stopped at
damage gives way to the next one; any other stays until it is finished or aborted.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress

import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api import admin, root
from cfs.core.api import backup as api
from cfs.core.api.meta import Extent, ExtentKind
from cfs.core.api.methods import (
    META_LOAD,
    ROOT_ADMIN,
    ROOT_RESTORE_ADVANCE,
    ROOT_RESTORE_BEGIN,
    ROOT_SESSION,
)
from cfs.core.api.store import ChunkRef
from cfs.core.data.pipeline import EncryptedChunk, by_volume
from cfs.core.errors import CfsError, Condemned, NoSpace, Refused, Unavailable
from cfs.core.ids import ROOT_INO, ChunkId, ShardId, group_of, in_volume, volume_of_key
from cfs.core.kv import prefix_end
from cfs.core.meta import keys, pages
from cfs.core.meta.records import INODE, PAGE, Inode
from cfs.core.segment.container import SEGMENT_BYTES_MAX
from cfs.fs.backup import packs
from cfs.fs.backup.cluster import CALL_TIMEOUT_S
from cfs.fs.backup.contents import Contents, Restored
from cfs.fs.backup.store import Damaged, gather
from cfs.fs.backup.tree import END, Record
from cfs.fs.data.uploader import Uploader
from cfs.fs.node.process import Process
from cfs.fs.recovery.connection import cluster_of
from cfs.fs.recovery.protection import SavedProtection
from cfs.net.clocks import format_time
from cfs.net.retry import retry

PAGE_RECORDS = 8192
ENTRY_RECORDS = 1024
ENTRY_BYTES = 256 << 10
"""The limits of one entry in a shard's Raft log."""
ENTRY_DATA_BYTES = 16 << 20
ENTRIES_AT_ONCE = 4
ENTRIES_PER_CURSOR = 32
ATTEMPTS = 5
SPACE_S = 120.0
"""How long a restore waits for full disks, which tiering may relieve."""

_Refs = dict[bytes, ChunkRef]


class FullRestore:
    """One run of a restore into an empty cluster."""

    def __init__(self, process: Process, contents: Contents) -> None:
        self._process = process
        self._cluster = cluster_of(process)
        self._contents = contents
        header = contents.manifest.header
        self._name = f"backup {header.number} of {header.cluster} ({format_time(header.taken_ms)})"
        self._versions: dict[int, int] = {}
        self._uploader: Uploader
        self._result = Restored()
        self._fence = 0
        self._classes: set[str] = set()
        """The names of the storage classes that the backup's directories have."""

    @property
    def has_begun(self) -> bool:
        """Whether the cluster has accepted this restore."""
        return bool(self._versions)

    async def run(self) -> Restored:
        """Restore the file system, or resume doing so. Raises Refused, Damaged, NoSpace."""
        cursor = await self._begin()
        try:
            return await self._restore(cursor)
        except Damaged as error:
            failed = api.AdvanceRestore(
                backup=self._name, cursor=b"", fence=self._fence, failed=True
            )
            with suppress(CfsError):
                await self._cluster.call_root(ROOT_RESTORE_ADVANCE, failed)
            raise Damaged(f"{error}; restore another backup instead, or add --abort") from error

    async def _restore(self, cursor: bytes) -> Restored:
        tree, settings = self._contents.tree, self._contents.manifest.body.settings
        if cursor:  # an earlier run has restored these
            async for page in tree.pages(b"", min(cursor + b"\0", packs.PACK), PAGE_RECORDS):
                inodes = (INODE.decode(value) for key, value in page if packs.kind_of(key) == b"i")
                self._classes.update(inode.storage_class for inode in inodes if inode.nlink)
        async for page in tree.pages(cursor + b"\0", packs.PACK, PAGE_RECORDS):
            others = [record for record in page if _ino_of(record[0]) != ROOT_INO]
            entries = list(_log_entries(await self._linked(others)))
            for at in range(0, len(entries), ENTRIES_PER_CURSOR):
                group = entries[at : at + ENTRIES_PER_CURSOR]
                await gather(self._load, group, ENTRIES_AT_ONCE)
                await self._advance(group[-1][-1][0])
        for kind in (b"x", b"i", b"d") if cursor < END else ():
            prefix = packs.tree_key(kind + keys.u64(ROOT_INO))
            async for page in tree.pages(prefix, prefix_end(prefix)):
                for entry in _log_entries(await self._linked(page)):
                    await self._load(entry)
        await self._advance(END, api.FileSystemSettings(secrets=settings.secrets))
        for record in settings.records:
            await self._advance(END, api.FileSystemSettings(records=(record,)))
        await self._advance(END, finish=True)
        saved = SavedProtection(self._contents)
        self._result.not_restored = await saved.apply_to_cluster(self._cluster, self._classes)
        return self._result

    async def _begin(self) -> bytes:
        """Prepare the cluster and the uploader; return the last key that is already restored."""
        process, (header, body) = self._process, self._contents.manifest
        cluster_map = process.view.map
        levels.require(header.level, cluster_map.level, self._name)
        if cluster_map.shard_count < header.shards or cluster_map.site != header.site:
            raise Refused(
                f"{self._name} has {header.shards} shards, and this cluster has "
                f"{cluster_map.shard_count}: run cfs admin shards set {header.shards} first"
            )
        await self._contents.inodes([ROOT_INO])  # fail before changing the cluster
        request = api.BeginRestore(backup=self._name, volume_keys=body.volume_keys)
        deadline = trio.current_time() + CALL_TIMEOUT_S
        while not self._versions:
            try:
                state: api.RestoreState = await self._cluster.call_root(ROOT_RESTORE_BEGIN, request)
                self._versions, self._fence = state.versions, state.fence
            except Refused as error:
                if error.detail.get("stopped") and await abort_restore(process, only_failed=True):
                    continue
                if not error.detail.get("wait") or trio.current_time() > deadline:
                    raise
                await trio.sleep(1)
        await process.view.refresh()
        session = await self._cluster.call_root(ROOT_SESSION, root.NewSession(client="restore"))
        self._uploader = Uploader(
            pool=process.pool,
            cluster_map=self._cluster.map,
            threads=process.threads,
            cipher=packs.cipher_of({self._versions[v]: k for v, k in body.volume_keys.items()}),
            session=lambda: session.session,
            refresh=process.view.refresh,
        )
        return state.cursor

    async def _advance(
        self, cursor: bytes, settings: api.FileSystemSettings | None = None, *, finish: bool = False
    ) -> None:
        step = api.AdvanceRestore(
            backup=self._name, cursor=cursor, settings=settings, finish=finish, fence=self._fence
        )
        await self._cluster.call_root(ROOT_RESTORE_ADVANCE, step)

    async def _linked(self, records: list[Record]) -> list[Record]:
        """Leave out deleted inodes and the extents beyond the end of truncated files."""
        owners = {_ino_of(key) for key, _ in records if packs.kind_of(key) in b"ex"}
        inodes = await self._contents.inodes(owners)
        kept = []
        for key, value in records:
            kind, ino = packs.kind_of(key), _ino_of(key)
            if kind == b"i":
                inode = INODE.decode(value)
                if inode.nlink:
                    self._result.inodes += 1
                    self._classes.add(inode.storage_class)
                    unsettled = inode.doomed or inode.charged
                    kept.append((key, await self._settled(ino, inode) if unsettled else value))
            elif kind == b"d" or (
                ino in inodes and (kind == b"x" or keys.number_at(key, 11) < inodes[ino].size)
            ):
                kept.append((key, value))
        return kept

    async def _settled(self, ino: int, inode: Inode) -> bytes:
        """Encode an inode without its unfinished truncation and its quota reservation."""
        allocated = 0
        async for extents in self._contents.extents(ino, inode):
            allocated += sum(extent.length for extent in extents)
        return INODE.encode(replace(inode, doomed=0, charged=0, allocated=allocated), 0)

    async def _load(self, records: list[Record]) -> None:
        """Store the data of records from one shard, and then the records."""
        shard = ShardId(int.from_bytes(records[0][0][:2], "big"))
        decoded = {key: page for key, value in records if (page := packs.extents_of(key, value))}
        extents = [e for page in decoded.values() for e in page if e.kind is ExtentKind.CHUNK]
        extents = [
            e for e in extents if not self._contents.is_removed(volume_of_key(e.key_version))
        ]
        for _ in range(ATTEMPTS):
            refs = {v: await self._store(some) for v, some in by_volume(extents).items()}

            def ref_of(extent: Extent, refs: Mapping[int, _Refs] = refs) -> ChunkRef | None:
                return refs.get(volume_of_key(extent.key_version), {}).get(extent.chunk_id)

            moved = {
                key: pages.encode([self._moved(e, ref_of(e)) for e in page], 0)
                for key, page in decoded.items()
            }
            loaded = tuple((key[2:], moved.get(key, value)) for key, value in records)
            request = api.LoadRecords(shard=shard, records=loaded, fence=self._fence)
            try:
                await self._cluster.call(group_of(shard), META_LOAD, request)
            except Condemned as error:
                self._uploader.forget(error.detail.get("segments", ()))
            else:
                self._result.bytes += sum(extent.length for extent in extents)
                self._result.lost_extents += sum(ref_of(e) is None for e in extents)
                return
        raise Unavailable("restored data keeps being garbage-collected: run the command again")

    async def _store(self, extents: list[Extent]) -> _Refs:
        """Store the missing chunks of one volume; return the locations of all that exist."""

        def chunk(extent: Extent, blob: memoryview) -> EncryptedChunk:
            data = bytes(packs.authentic(self._contents.cipher, extent, blob))
            version = self._versions[extent.key_version]
            return EncryptedChunk(ChunkId(extent.chunk_id), version, extent.raw, data)

        volume = volume_of_key(extents[0].key_version)
        refs = await self._uploader.find(list({extent.chunk_id for extent in extents}), volume)
        chunks = await self._contents.chunks((e for e in extents if e.chunk_id not in refs), chunk)
        stored = await retry(
            lambda: self._uploader.pack(list(chunks.values())),
            pause_s=1,
            deadline=trio.current_time() + SPACE_S,
            when=lambda error: isinstance(error, NoSpace),
        )
        return refs | {ref.chunk_id: ref for ref in stored}

    def _moved(self, extent: Extent, ref: ChunkRef | None) -> Extent:
        if extent.kind is ExtentKind.HOLE:
            return extent
        if ref is None:  # reading it fails, and scrub names the file
            volume = volume_of_key(extent.key_version)
            versions = (v for v in self._versions.values() if volume_of_key(v) == volume)
            return replace(
                extent,
                segment=in_volume(packs.LOST, volume),
                data=1,
                at=0,
                segment_length=SEGMENT_BYTES_MAX,
                key_version=max(versions, default=extent.key_version),
            )
        return replace(
            extent,
            segment=ref.segment,
            data=ref.data,
            parity=ref.parity,
            at=ref.at,
            segment_length=ref.segment_length,
            stored=ref.stored,
            key_version=ref.key_version,
            frames=ref.frames,
        )


async def abort_restore(process: Process, *, only_failed: bool = False) -> bool:
    """Remove an unfinished restore of the whole file system; return whether there was one."""
    cluster, request = cluster_of(process), admin.RestoreAbort(only_failed=only_failed)
    if only_failed:
        status = admin.BackupStatus()
        reply = admin.unpack(status, await cluster.call_root(ROOT_ADMIN, admin.pack(status)))
        if not reply.restoring or cluster.map().level < levels.RESTORE_HOLD:
            return False
    levels.require(request.rules.level, cluster.map().level, request.rules.feature)
    while True:  # each request removes records, of which there is a finite number
        step = admin.unpack(request, await cluster.call_root(ROOT_ADMIN, admin.pack(request)))
        if not step.more:
            return step.found


def _ino_of(key: bytes) -> int:
    return keys.number_at(key, 3)


def _log_entries(records: list[Record]) -> Iterator[list[Record]]:
    """Divide records into batches for one shard each, limited in size and in file data."""
    entry: list[Record] = []
    size = data = 0
    for key, value in records:
        full = len(entry) >= ENTRY_RECORDS or size >= ENTRY_BYTES or data >= ENTRY_DATA_BYTES
        if entry and (full or key[:2] != entry[0][0][:2]):
            yield entry
            entry, size, data = [], 0, 0
        entry.append((key, value))
        size += len(key) + len(value)
        if packs.kind_of(key) == b"e":
            data += sum(tile.stored for tile in PAGE.decode(value).tiles)
    if entry:
        yield entry
