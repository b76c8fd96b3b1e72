"""Restores a backup into a scratch directory, and reads file data through the restored metadata.

The restored node is never started, because it would take the storage nodes over from the running
cluster. Data is decrypted with the keys in the backup, and the cluster is only read.

Compaction moves chunks after a backup, and a real restore finds them again by their ids
(`cfs.fs.root.storage.segments.relinker`). The drill looks such a chunk up in the live file instead.
A chunk that is gone because its file has since been changed or deleted is counted, but is no
failure.
"""

from __future__ import annotations

import errno
import itertools
import math
import stat
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec
import trio

from cfs.core.api.meta import Extent, ExtentKind, Layout
from cfs.core.api.methods import META_LAYOUT
from cfs.core.data.pipeline import ChunkCipher
from cfs.core.errors import CfsError, FsError, NotFound, Refused
from cfs.core.ids import ROOT_GROUP, Ino, group_of, shard_of
from cfs.core.kv import Reader
from cfs.core.meta import keys, pages
from cfs.core.meta.records import INLINE, INODE
from cfs.core.root import records
from cfs.core.root.machine import read_secret
from cfs.core.root.volume_removal import Removed, removed
from cfs.fs.data.fetcher import Fetcher
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.meta.state.state import State
from cfs.fs.node.process import Process
from cfs.fs.readiness.checklist import backup_obstacle
from cfs.fs.readiness.drill import CALL_TIMEOUT_S, Announce, Outcome
from cfs.fs.recovery.format import find_master_key, read_manifest, root_state
from cfs.fs.recovery.port import Objects, Progress
from cfs.fs.recovery.restore import restore_node
from cfs.fs.recovery.writer import export_root_state
from cfs.fs.root.runtime.vault import Vault
from cfs.net.tasks import open_tasks

CONCURRENT_READS = 8
EXAMPLES_MAX = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The backup to restore, the place for it, and the amount of data to read."""

    backups: Objects
    name: str
    """The name of the backup; empty for the newest."""
    master_key: bytes | None
    """The master key that decrypts the backup; None uses the key stored with the backups."""
    scratch: Path
    sample: int
    """The most extents to read, evenly spread over the backup; 0 reads all."""
    show_progress: Callable[[int], AbstractContextManager[Progress]]
    """A function that opens a progress display, given the number of metadata records."""


@dataclass(frozen=True, slots=True)
class _FileExtent:
    ino: Ino
    data_version: int
    extent: Extent


async def run(process: Process, options: Options, announce: Announce) -> Outcome:
    """Restore and verify a backup. Raises CfsError if it cannot be restored."""
    backups = options.backups
    current = await export_root_state(process)
    began = trio.current_time()
    manifest = await trio.to_thread.run_sync(read_manifest, backups, options.name)
    age_s = max(0.0, time.time() - manifest["made_ms"] / 1000)
    saved = await trio.to_thread.run_sync(root_state, backups, manifest)
    if obstacle := backup_obstacle(saved, current):
        raise Refused(f"the backup in {backups.location} {obstacle}: run cfs admin backup")
    master = await trio.to_thread.run_sync(_master_key, options, saved)
    volume_keys = Vault(master, process.entropy).volume_keys(saved)
    verifier = _Verifier(process, ChunkCipher(volume_keys, max(volume_keys)))
    total = sum(group["records"] for group in manifest["groups"].values())
    with tempfile.TemporaryDirectory(prefix="cfs-drill-", dir=options.scratch) as scratch:
        announce(f"restoring {total} records into {scratch}")
        restore = partial(
            restore_node,
            Path(scratch),
            backups,
            manifest,
            saved,
            master,
            node="",
            log_file="",
            show_progress=partial(options.show_progress, total),
        )
        await trio.to_thread.run_sync(restore)
        rto_s = trio.current_time() - began
        with closing(LmdbStore(Path(scratch, "state"))) as store:
            shards = [state for group, state in State(store).groups.items() if group != ROOT_GROUP]
            gone = removed(current)
            count = sum(1 for _ in _extents(shards, gone))
            step = max(1, math.ceil(count / options.sample)) if options.sample else 1
            announce(f"reading {math.ceil(count / step)} of {count} extents")
            sample = itertools.islice(_extents(shards, gone), 0, None, step)
            async with open_tasks() as tasks:
                for _ in range(CONCURRENT_READS):
                    tasks.start_soon(verifier.verify, sample)
    counts = verifier.counts
    failure = (
        f"{counts['unreadable']} extents of unchanged files cannot be read, for example in inode "
        f"{', '.join(map(str, sorted(verifier.examples)))}"
    )
    return Outcome(
        target=backups.location,
        rpo_s=age_s,
        rto_s=rto_s,
        verified=counts["intact"],
        details={"records": total, "extents": count, "extents_deleted_since": counts["deleted"]},
        failures=(failure,) if counts["unreadable"] else (),
    )


def _master_key(options: Options, saved: Reader) -> bytes:
    location = options.backups.location
    master = options.master_key or find_master_key(options.backups, saved)
    if master is None:
        raise NotFound(f"the master key is not in {location}: specify it with --master-key FILE")
    if not Vault.can_unwrap(master, records.SECRET_CA, read_secret(saved, records.SECRET_CA)):
        raise Refused(
            f"this master key does not decrypt the backup in {location}: use the key that was "
            "current when the backup was taken"
        )
    return master


def _extents(shards: Sequence[Reader], gone: Removed) -> Iterator[_FileExtent]:
    """Yield the extents and inline chunks of every named file, except in removed volumes."""
    for shard in shards:
        for key, value in shard.scan(keys.inode(0), keys.inode((1 << 64) - 1)):
            ino, inode = Ino(keys.number_at(key, 1)), INODE.decode(value)
            if (
                not (stat.S_ISREG(inode.mode) and inode.nlink and inode.size)
                or inode.volume in gone
            ):
                continue
            for extent in pages.read(shard, ino, 0, inode.size):
                if extent.kind is ExtentKind.CHUNK:
                    yield _FileExtent(ino, inode.data_version, extent)
                elif extent.kind is ExtentKind.INLINE:
                    stored = shard.get(keys.inline(ino, extent.inline_id))
                    chunk = INLINE.decode(stored).ciphertext if stored else b""
                    filled = msgspec.structs.replace(extent, inline=chunk)
                    yield _FileExtent(ino, inode.data_version, filled)


class _Verifier:
    """Reads extents of a backup, and counts them as `intact`, `deleted` or `unreadable`."""

    def __init__(self, process: Process, cipher: ChunkCipher) -> None:
        self._process = process
        self._fetcher = Fetcher(
            pool=process.pool,
            cluster_map=lambda: process.view.map,
            cipher=cipher,
            threads=process.threads,
            cache_bytes=0,
            refresh=process.view.refresh,
        )
        self.counts: Counter[str] = Counter()
        self.examples: set[int] = set()
        """The inode numbers of some unreadable files."""

    async def verify(self, items: Iterator[_FileExtent]) -> None:
        for item in items:
            await trio.lowlevel.checkpoint()
            state = "intact" if await self._can_read(item.extent) else await self._look_up(item)
            self.counts[state] += 1
            if state == "unreadable" and len(self.examples) < EXAMPLES_MAX:
                self.examples.add(item.ino)

    async def _look_up(self, item: _FileExtent) -> str:
        """Find out from the live file why an extent is not where the backup has it."""
        shard, extent = shard_of(item.ino), item.extent
        request = Layout(
            shard=shard, session=0, ino=item.ino, offset=extent.offset, length=extent.length
        )
        try:
            _, live = await self._process.leader.begin(
                group_of(shard),
                META_LAYOUT,
                request,
                timeout_s=CALL_TIMEOUT_S,
                attempt_s=CALL_TIMEOUT_S / 3,
            )
        except FsError as error:
            if error.errno in (errno.ENOENT, errno.ESTALE):
                return "deleted"
            raise
        if not live.attr.nlink:
            return "deleted"
        for current in live.extents:
            if current.chunk_id == extent.chunk_id:
                return "intact" if await self._can_read(current) else "unreadable"
        return "unreadable" if live.attr.data_version == item.data_version else "deleted"

    async def _can_read(self, extent: Extent) -> bool:
        try:
            await self._fetcher.read([extent], extent.offset, extent.length)
        except CfsError:
            return False
        return True
