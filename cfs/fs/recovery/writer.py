"""Writes an incremental metadata backup of a running cluster.

The manifest is written last, durably, and only after the digest of the written records has matched
the cluster's. A backup is therefore either complete or absent. An interrupted backup reuses the
pieces that it has already written. Memory use is limited to `CONCURRENT_WRITES` pieces.

Each Raft group is captured at one instant. The instants are milliseconds apart, however long the
backup takes, so a cross-shard operation between them may be captured only in part. After a restore,
`cfs admin fsck` reports that. If a node restarts, its groups are exported again at a later instant.

The root leader learns of the start and the end, so that it keeps the chunks that the backup needs
(`cfs.fs.root.storage.segments.retained`).
"""

from __future__ import annotations

import contextlib
import json
import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import Any, TypeVar

import trio
import zstandard

from cfs.core import levels
from cfs.core.api import admin, meta
from cfs.core.api.insight import KEEP_OPEN, ExportState
from cfs.core.api.methods import META_EXPORT, META_LOOKUP, ROOT_ADMIN
from cfs.core.errors import (
    CfsError,
    Corrupt,
    DeadlineExceeded,
    FsError,
    NotFound,
    Refused,
    Retryable,
    Unavailable,
)
from cfs.core.ids import ROOT_GROUP, Ino, group_of, shard_of
from cfs.core.kv import MemoryStore
from cfs.core.root.records import CLUSTER_KEY, ClusterRecord, decode
from cfs.fs.client.numbers import SNAPSHOT_BIT, inode_of
from cfs.fs.meta.state.group_record import record_hash
from cfs.fs.meta.state.snapshot import piece_of, read_header, records_of
from cfs.fs.node.process import Process
from cfs.fs.recovery.format import (
    DIGEST_MASK,
    Records,
    backup_names,
    ends_piece,
    manifest_checksum,
    next_name,
    piece_path,
)
from cfs.fs.recovery.port import Objects, Progress
from cfs.fs.root.runtime.jobs.pace import Pace
from cfs.net.periodic import run_periodically
from cfs.net.pool import Pool
from cfs.net.tasks import open_tasks, run_all

CALL_TIMEOUT_S = 30.0
LEADER_TIMEOUT_S = 120.0
"""How long to wait for a Raft group to elect a leader."""
PAUSE_S = 0.25
ATTEMPTS = 40
EXPORTS_MAX = 10
"""Maximum attempts to export one Raft group; each node restart uses up one."""
KEEP_OPEN_S = 30.0
"""Keep-alive interval of metadata export streams: a quarter of the node's idle timeout."""
CONCURRENT_WRITES = 8
"""Number of backup chunks written concurrently, to hide an object store's latency."""
_T = TypeVar("_T")


class Backup:
    """One run of a metadata backup."""

    def __init__(self, process: Process, objects: Objects, progress: Progress, pace: Pace) -> None:
        self._process = process
        self._objects = objects
        self._progress = progress
        self._pace = pace
        self._writing = trio.CapacityLimiter(CONCURRENT_WRITES)
        self._new = self._new_bytes = self._pieces = self._records = 0
        self._shard_count = 0
        """The number of shards according to the exported root group."""
        self._later: set[int] = set()
        """The Raft groups backed up later than the others because their export had to restart."""

    async def make(self) -> dict[str, Any]:
        """Write the backup and return its statistics. Raises Corrupt on a digest mismatch."""
        with suppress(Unavailable):  # the export waits for leaders
            await self._process.view.refresh()
        # The name has the time of the start, so that the newest name has the newest contents.
        existing = await self._process.threads.run(backup_names, self._objects)
        name = next_name(existing, self._process.time.time_ns())
        begun = None
        if self._process.view.map.level >= levels.CHECKED_BACKUPS:
            begun = await self._administer(admin.MetadataBackupBegin())
        groups = await self._all_groups(self._process.view.map.shard_count)
        while len(groups) <= self._shard_count:  # shards were added before the root was exported
            self._pieces = self._records = 0
            groups = await self._all_groups(self._shard_count)
        summary = await self._write_manifest(name, groups)
        if begun is not None:
            await self._administer(admin.MetadataBackupEnd(generation=begun.generation))
        return summary

    async def _administer(self, request: admin.Request[admin.A]) -> admin.A:
        _, reply = await self._process.leader.begin(
            ROOT_GROUP,
            ROOT_ADMIN,
            admin.pack(request),
            timeout_s=LEADER_TIMEOUT_S,
            attempt_s=CALL_TIMEOUT_S,
        )
        return admin.unpack(request, reply)

    async def _all_groups(self, shard_count: int) -> dict[str, Any]:
        numbers = [*range(1, shard_count + 1), 0]  # root last: its counters only rise
        streams = {n: await _open_stream(self._process, n) for n in numbers}
        groups: dict[str, Any] = {}
        async with open_tasks() as tasks:
            tasks.start_soon(self._keep_open, streams)
            for number in numbers:
                if number == 0 and self._later:
                    streams[0] = await _open_stream(self._process, 0)
                groups[str(number)] = await self._group(number, streams)
                del streams[number]
            tasks.cancel_scope.cancel()
        return groups

    async def _write_manifest(self, name: str, groups: dict[str, Any]) -> dict[str, Any]:
        cluster_map = self._process.view.map
        manifest = {
            "version": max(group["level"] for group in groups.values()),
            "cluster": cluster_map.name,
            "cluster_id": cluster_map.cluster_id.hex(),
            "shards": len(groups) - 1,
            "made_ms": self._process.time.now_ms(),
            "groups": groups,
        }
        data = json.dumps(manifest | {"check": manifest_checksum(manifest)}, indent=1).encode()
        await self._threaded(self._objects.put, f"manifests/{name}.json", data)
        return {
            "name": name,
            "groups": len(groups),
            "records": self._records,
            "pieces": self._pieces,
            "new": self._new,
            "new_bytes": self._new_bytes,
            "later": sorted(self._later),
        }

    async def _keep_open(self, streams: dict[int, _Stream]) -> None:
        """Send keep-alives on queued or throttled metadata export streams, until cancelled."""
        await run_periodically(
            lambda: run_all(_Stream.keep_open, list(streams.values())), KEEP_OPEN_S, wait_first=True
        )

    async def _group(self, number: int, streams: dict[int, _Stream]) -> dict[str, Any]:
        """Back up one Raft group, restarting from the beginning if its export stream is lost."""
        for _ in range(EXPORTS_MAX - 1):
            done = self._progress.done
            try:
                return await self._read(number, streams[number])
            except _Lost as error:
                self._progress.advance(
                    done - self._progress.done, f"retrying group {number}: {error}"
                )
                streams[number] = await _open_stream(self._process, number)
                self._later.add(number)
        return await self._read(number, streams[number])

    async def _read(self, group: int, stream: _Stream) -> dict[str, Any]:
        head = read_header(stream.header)
        names: list[str] = []
        pending: Records = []
        size = total = count = 0
        async with open_tasks() as tasks:
            while piece := await stream.next():
                await self._pace.spend(len(piece))
                before = count
                for key, value in records_of(piece):
                    if group == ROOT_GROUP and key == CLUSTER_KEY:
                        self._shard_count = decode(ClusterRecord, value).shard_count
                    pending.append((key, value))
                    size += len(key) + len(value) + 8
                    total += record_hash(key, value)
                    count += 1
                    if ends_piece(key, size):
                        names.append(await self._put(tasks, pending))
                        pending, size = [], 0
                self._progress.advance(count - before, f"group {group}")
            if pending:
                names.append(await self._put(tasks, pending))
        digest = (total & DIGEST_MASK).to_bytes(16, "little")
        if digest != head.digest:
            raise Corrupt(
                f"group {group}: the exported records do not match the cluster's "
                "digest: run cfs admin scrub --deep, then back up again"
            )
        self._records += count
        self._pieces += len(names)
        return {
            "index": head.meta.index,
            "term": head.meta.term,
            "level": head.level,
            "digest": digest.hex(),
            "records": count,
            "pieces": names,
        }

    async def _put(self, tasks: trio.Nursery, records: Records) -> str:
        """Start writing a backup chunk once the concurrency limit allows, and return its name."""
        data = piece_of(records)
        name = blake2b(data, digest_size=32).hexdigest()
        slot = object()
        await self._writing.acquire_on_behalf_of(slot)

        async def write() -> None:
            try:
                written = await self._threaded(self._write, name, data)
            finally:
                self._writing.release_on_behalf_of(slot)
            self._new += bool(written)
            self._new_bytes += written

        tasks.start_soon(write)
        return name

    def _write(self, name: str, data: bytes) -> int:
        """Write a backup chunk unless it already exists, and return the number of bytes written."""
        at = piece_path(name)
        if self._objects.has(at):
            return 0
        packed = zstandard.ZstdCompressor(level=3).compress(data)
        self._objects.put(at, packed)
        return len(packed)

    async def _threaded(self, function: Callable[[str, bytes], _T], name: str, data: bytes) -> _T:
        return await self._process.threads.run(function, name, data)


async def export_root_state(process: Process) -> MemoryStore:
    """Return the current records of the root group, as a backup would save them."""
    stream, state = await _open_stream(process, ROOT_GROUP), MemoryStore()
    while piece := await stream.next():
        state.write(records_of(piece), sync=False)
    return state


async def require_external(process: Process, path: Path) -> None:
    """Raise Refused if the backup directory is on the file system being backed up.

    Symbolic links, bind mounts, other clients and re-exports can hide that. The check therefore
    creates a file in the directory and looks it up in the cluster.
    """
    with _probe_file(path) as (parent, name):
        is_inside = await _has_entry(process, parent, name)
    if is_inside:
        raise Refused(
            f"{path} is on the file system that is backed up, and would be lost with "
            "it: choose another disk, or a bucket"
        )


@contextlib.contextmanager
def _probe_file(path: Path) -> Iterator[tuple[int, bytes]]:
    """Create a temporary file that reveals which file system a backup destination is on.

    It is created in the nearest existing directory. Yields its parent inode and name.
    """
    existing = path.absolute()
    while not existing.is_dir():
        existing = existing.parent
    try:
        mark = tempfile.NamedTemporaryFile(dir=existing, prefix=".cfs-backup-")  # noqa: SIM115 - below
        os.fsync(mark.fileno())
    except OSError as error:
        raise Unavailable(
            f"{existing} cannot be written ({error.strerror}); choose another destination"
        ) from error
    with mark:
        yield inode_of(existing.stat().st_ino), os.fsencode(Path(mark.name).name)


async def _has_entry(process: Process, parent: int, name: bytes) -> bool:
    """Return whether the cluster has the entry `name` in the directory with inode `parent`."""
    shard = shard_of(Ino(parent))
    if not 0 < parent < SNAPSHOT_BIT or shard >= process.view.map.shard_count:
        return False
    request = meta.Lookup(shard=shard, session=0, parent=parent, name=name, lease=False)
    try:
        _, reply = await process.leader.begin(
            group_of(shard),
            META_LOOKUP,
            request,
            timeout_s=LEADER_TIMEOUT_S,
            attempt_s=CALL_TIMEOUT_S,
        )
    except FsError:
        return False  # the cluster has no such directory
    return reply.entry is not None


async def _open_stream(process: Process, group: int) -> _Stream:
    """Open an export stream at a Raft group's leader."""
    node, reply = await process.leader.begin(
        group,
        META_EXPORT,
        ExportState(group=group),
        timeout_s=LEADER_TIMEOUT_S,
        attempt_s=CALL_TIMEOUT_S,
    )
    return _Stream(process.pool, group, node, reply.token, reply.header)


class _Lost(Unavailable):
    """An export stream was lost because its node restarted or did not respond."""


class _Stream:
    """The client side of a Raft group's state export (`cfs.fs.meta.state.exporter`)."""

    def __init__(self, pool: Pool, group: int, node: int, token: int, header: bytes) -> None:
        self.header = header
        self._pool = pool
        self._group = group
        self._node = node
        self._token = token
        self._sequence = 0

    async def next(self) -> bytes:
        """Return the next batch of exported metadata records, empty at the end. Raises `_Lost`."""
        error: CfsError | None = None
        for _ in range(ATTEMPTS):
            try:
                _, piece = await self._call(self._sequence)
            except NotFound as gone:
                error = gone
                break
            except (Retryable, DeadlineExceeded) as transient:
                error = transient
                await trio.sleep(PAUSE_S)
                continue
            self._sequence += 1
            return bytes(piece)
        raise _Lost(str(error))

    async def keep_open(self) -> None:
        """Send a keep-alive for the metadata export stream; failures surface at the next read."""
        with contextlib.suppress(CfsError):
            await self._call(KEEP_OPEN)

    async def _call(self, sequence: int) -> tuple[Any, Any]:
        request = ExportState(group=self._group, token=self._token, sequence=sequence)
        return await self._pool.call(self._node, META_EXPORT, request, timeout_s=CALL_TIMEOUT_S)
