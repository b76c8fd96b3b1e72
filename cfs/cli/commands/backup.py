"""`cfs admin backup`: the metadata of a running cluster into a directory or bucket, incrementally.

    DEST/pieces/ab/NAME         records of one group, compressed (zstd); NAME: BLAKE2b-256 of them
    DEST/manifests/TIME.json    which pieces make up each group, in order, and its digest

Pieces are cut where the keys say so, not where the bytes fall, so what did not change since the
last backup gives the same pieces, and they are there already. A manifest is written last, durably,
and only after the digest of what was written matched the one the cluster keeps: a backup is whole
or it is not there. Memory: `CONCURRENT_WRITES` pieces. One that was interrupted goes on where it was: what
was written is there. Each group is of one instant; the instants of the groups lie
milliseconds apart, however long the backup takes, so an operation across shards in between may be
half in it: `cfs admin fsck` after a restore says so. A group whose node is restarted meanwhile is
begun again, and of a later instant.

Beside them, if `--with-key` said so: DEST/master.key, the master key, and in DEST/keys those that
it took the place of. A backup opens with the one that was in force when it was made.

What is in it is not encrypted: names, sizes, owners. File contents are not in it, nor the master
key, unless `--with-key` says so.
"""

from __future__ import annotations

import contextlib
import json
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from hashlib import blake2b
from pathlib import Path, PurePosixPath
from typing import Annotated, Any, TypeVar

import msgspec
import trio
import typer
import zstandard

from cfs.cli.ask import run_once
from cfs.cli.commands.jobs import ADMIN
from cfs.cli.commands.jobs import Directory as AdminDirectory
from cfs.cli.output.meter import Meter
from cfs.cli.output.report import Events, report
from cfs.cli.places import Credentials, Endpoint, Region, open_place
from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.insight import KEEP_OPEN, ExportState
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
from cfs.core.formats import Format
from cfs.core.ids import Ino, group_of, shard_of
from cfs.core.kv import MemoryStore, Reader
from cfs.core.root import records
from cfs.core.root.machine import read_secret
from cfs.fs.backup.directory import Directory
from cfs.fs.backup.port import Objects
from cfs.fs.client.numbers import PAST
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.meta.state.group_record import record_hash
from cfs.fs.meta.state.snapshot import piece_of, read_header, records_of
from cfs.fs.node.process import Process, configuration_of
from cfs.fs.node.quantity import parse_rate
from cfs.fs.root.jobs.pace import Pace
from cfs.fs.root.keys.master import mark
from cfs.fs.root.keys.vault import Vault
from cfs.net.pool import Pool
from cfs.net.tasks import open_tasks, run_all
from cfs.net.wrapping import MASTER_KEY_BYTES

PIECE_BYTES_MIN = 64 << 10
PIECE_BYTES_MAX = 1 << 20
UNPACKED_BYTES_MAX = 64 << 20
"""Upper bound on a decompressed piece, whose last record may exceed `PIECE_BYTES_MAX`."""
BOUNDARY_ONE_IN = 256
"""On average, one key in this many is a possible piece boundary."""
ASK_S = 30.0
BEGIN_S = 120.0
"""How long to wait for a Raft group to elect a leader."""
PAUSE_S = 0.25
ATTEMPTS = 40
TRIES = 10
"""Maximum attempts to export one Raft group; each node restart uses up one."""
_FORMAT = Format("a backup", "nothing is restored", levels=())
KEEP_OPEN_S = 30.0
"""Keep-alive interval of export streams: a quarter of the node's idle timeout."""
CONCURRENT_WRITES = 8
"""Number of pieces written concurrently, to hide an object store's latency."""
MASTER_KEY = "master.key"
_OLDER_KEYS = "keys"
_MASK = (1 << 128) - 1

Records = list[tuple[bytes, bytes]]
_T = TypeVar("_T")


def backup(
    dest: Annotated[
        str, typer.Argument(help="A directory or s3://BUCKET/PREFIX. Reuse it for every backup.")
    ],
    with_key: Annotated[
        Path | None,
        typer.Option(
            "--with-key", help="Also save the master key from this metadata node directory."
        ),
    ] = None,
    endpoint: Endpoint = "",
    region: Region = "",
    credentials: Credentials = None,
    rate: Annotated[
        str, typer.Option("--max-rate", help="Rate limit in bytes per second: 50M, 1G or none.")
    ] = "none",
    as_json: Events = False,  # noqa: FBT002
    directory: AdminDirectory = ADMIN,
) -> None:
    """Back up the metadata, online and incrementally.

    This is not a backup of your files. It saves directory entries, attributes and extent maps,
    unencrypted, in case all metadata nodes are lost. Restoring it requires the storage nodes and
    the master key.
    """
    section = configuration_of(directory).s3 if dest.startswith("s3://") else None
    objects = open_place(dest, endpoint, region, credentials, section)
    say_proxy(objects)
    summary = run_once(_run, directory, objects, parse_rate(rate), as_json)
    if with_key is not None:
        keep_key(objects, NodeDirectory(with_key).settled_master_key())
    has_key = (
        key_of(objects, root_state(objects, read_manifest(objects, summary["name"]))) is not None
    )
    message = (
        f"{summary['name']}: {summary['records']} records of {summary['groups']} groups in "
        f"{summary['pieces']} pieces, {summary['new']} of them new ({summary['new_bytes']} bytes)\n"
    )
    if summary["later"]:
        message += (
            "metadata nodes restarted during the backup, so some groups were captured "
            "later than others: back up again, or run cfs admin fsck after a restore\n"
        )
    message += (
        f"the master key is in {dest}/{MASTER_KEY}: protect it, because it decrypts all data"
        if has_key
        else "the master key is not in the backup: store it separately (cfs key split)"
    )
    report("backup", message, as_json=as_json, **summary, master_key=has_key)


def keep_key(objects: Objects, key: bytes) -> None:
    """Store the master key with the backups, keeping the previous key for older backups."""
    if objects.has(MASTER_KEY) and (older := objects.get(MASTER_KEY)) != key:
        objects.put(f"{_OLDER_KEYS}/{mark(older)}", older)
    objects.put(MASTER_KEY, key)


def key_of(objects: Objects, state: Reader) -> bytes | None:
    """Return the stored master key that decrypts a backup's secrets, or None."""
    names = [MASTER_KEY] if objects.has(MASTER_KEY) else []
    authority = read_secret(state, records.SECRET_CA)
    for name in (*names, *objects.names(_OLDER_KEYS)):
        key = objects.get(name)
        if len(key) == MASTER_KEY_BYTES and Vault.opens(key, records.SECRET_CA, authority):
            return key
    return None


def root_state(objects: Objects, manifest: dict[str, Any]) -> MemoryStore:
    """Load the root group's state from a backup."""
    state = MemoryStore()
    for page in read_records(objects, manifest["groups"]["0"]["pieces"]):
        state.write(page, sync=False)
    return state


async def _run(directory: Path, objects: Objects, rate: int, as_json: bool) -> dict[str, Any]:  # noqa: FBT001
    process = Process(directory)
    async with open_tasks() as tasks:
        await tasks.start(process.pool.run)
        await process.view.refresh()
        if isinstance(objects, Directory):
            await _check_apart(process, Path(objects.place))
        before = await trio.to_thread.run_sync(objects.names, "manifests")
        total = 0
        if before:
            with contextlib.suppress(Corrupt, Refused):  # only needed for the progress estimate
                manifest = await trio.to_thread.run_sync(read_manifest, objects)
                total = sum(group["records"] for group in manifest["groups"].values())
        with Meter("backup", unit="records", total=total, as_json=as_json) as meter:
            summary = await Backup(
                process, objects, meter, Pace(lambda: rate, lambda: False)
            ).make()
        await process.view.settle()
        tasks.cancel_scope.cancel()
    return summary


async def _check_apart(process: Process, path: Path) -> None:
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
    """Create a temporary file in the nearest existing directory; yield parent inode and name."""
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
        yield existing.stat().st_ino, os.fsencode(Path(mark.name).name)


async def _has_entry(process: Process, parent: int, name: bytes) -> bool:
    """Return whether the cluster has the entry `name` in the directory with inode `parent`."""
    shard = shard_of(Ino(parent))
    if not 0 < parent < PAST or shard >= process.view.map.shard_count:
        return False
    request = meta.Lookup(shard=shard, session=0, parent=parent, name=name, lease=False)
    try:
        _, reply = await process.leader.begin(
            group_of(shard), "meta.lookup", request, timeout_s=BEGIN_S, attempt_s=ASK_S
        )
    except FsError:
        return False  # the cluster has no such directory
    return reply.entry is not None


def say_proxy(objects: Objects) -> None:
    """Print a notice if traffic to the object store goes through a proxy."""
    if objects.proxy:
        message = (
            f"{objects.place} is reached through the proxy {objects.proxy}, set in the environment"
        )
        typer.echo(message, err=True)


class Backup:
    """One run of a metadata backup."""

    def __init__(self, process: Process, objects: Objects, meter: Meter, pace: Pace) -> None:
        self._process = process
        self._place = objects
        self._meter = meter
        self._pace = pace
        self._writing = trio.CapacityLimiter(CONCURRENT_WRITES)
        self._new = self._new_bytes = self._pieces = self._records = 0
        self._later: set[int] = set()
        """Raft groups whose export was restarted, and so captured later than the others."""

    async def make(self) -> dict[str, Any]:
        """Write the backup and return its statistics. Raises Corrupt on a digest mismatch."""
        cluster_map = self._process.view.map
        numbers = [*range(1, cluster_map.shard_count + 1), 0]  # root last: its counters only rise
        streams = {n: await self._begin(n) for n in numbers}
        groups: dict[str, Any] = {}
        async with open_tasks() as tasks:
            tasks.start_soon(self._keep_open, streams)
            for number in numbers:
                if number == 0 and self._later:
                    streams[0] = await self._begin(0)
                groups[str(number)] = await self._group(number, streams)
                del streams[number]
            tasks.cancel_scope.cancel()
        name = time.strftime("%Y%m%dT%H%M%S", time.gmtime()) + f"-{time.time_ns() % 10**6:06d}"
        manifest = {
            "version": max(group["level"] for group in groups.values()),
            "cluster": cluster_map.name,
            "cluster_id": cluster_map.cluster_id.hex(),
            "shards": cluster_map.shard_count,
            "made_ms": time.time_ns() // 1_000_000,
            "groups": groups,
        }
        data = json.dumps(manifest | {"check": _check_of(manifest)}, indent=1).encode()
        await self._threaded(self._place.put, f"manifests/{name}.json", data)
        return {
            "name": name, "groups": len(groups), "records": self._records,
            "pieces": self._pieces, "new": self._new, "new_bytes": self._new_bytes,
            "later": sorted(self._later),
        }  # fmt: skip

    async def _begin(self, group: int) -> _Stream:
        """Open an export stream at a Raft group's leader."""
        node, reply = await self._process.leader.begin(
            group, "meta.export", ExportState(group=group), timeout_s=BEGIN_S, attempt_s=ASK_S
        )
        return _Stream(self._process.pool, group, node, reply.token, reply.header)

    async def _keep_open(self, streams: dict[int, _Stream]) -> None:
        """Send keep-alives on queued or throttled export streams, until cancelled."""
        while True:
            await trio.sleep(KEEP_OPEN_S)
            await run_all(_Stream.keep_open, list(streams.values()))

    async def _group(self, number: int, streams: dict[int, _Stream]) -> dict[str, Any]:
        """Back up one Raft group, restarting from the beginning if its export stream is lost."""
        for _ in range(TRIES - 1):
            done = self._meter.done
            try:
                return await self._read(number, streams[number])
            except _StreamLost as error:
                self._meter.advance(done - self._meter.done, f"retrying group {number}: {error}")
                streams[number] = await self._begin(number)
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
                    pending.append((key, value))
                    size += len(key) + len(value) + 8
                    total += record_hash(key, value)
                    count += 1
                    if ends_piece(key, size):
                        names.append(await self._put(tasks, pending))
                        pending, size = [], 0
                self._meter.advance(count - before, f"group {group}")
            if pending:
                names.append(await self._put(tasks, pending))
        digest = (total & _MASK).to_bytes(16, "little")
        if digest != head.digest:
            raise Corrupt(
                f"group {group}: the exported records do not match the cluster's "
                "digest: run cfs admin scrub --deep, then back up again"
            )
        self._records += count
        self._pieces += len(names)
        return {
            "index": head.meta.index, "term": head.meta.term, "level": head.level,
            "digest": digest.hex(),
            "records": count, "pieces": names,
        }  # fmt: skip

    async def _put(self, tasks: trio.Nursery, records: Records) -> str:
        """Start writing a piece as soon as a write slot is free, and return the piece's name."""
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
        """Write a piece unless it already exists, and return the number of bytes written."""
        at = _piece(name)
        if self._place.has(at):
            return 0
        packed = zstandard.ZstdCompressor(level=3).compress(data)
        self._place.put(at, packed)
        return len(packed)

    async def _threaded(self, function: Callable[[str, bytes], _T], name: str, data: bytes) -> _T:
        return await self._process.threads.run(function, name, data)


class _StreamLost(Unavailable):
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
        """Return the next batch of exported records, empty at the end. Raises `_StreamLost`."""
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
        raise _StreamLost(str(error))

    async def keep_open(self) -> None:
        """Send a keep-alive for the export stream; failures surface at the next read."""
        with contextlib.suppress(CfsError):
            await self._call(KEEP_OPEN)

    async def _call(self, sequence: int) -> tuple[Any, Any]:
        request = ExportState(group=self._group, token=self._token, sequence=sequence)
        return await self._pool.call(self._node, "meta.export", request, timeout_s=ASK_S)


def _piece(name: str) -> str:
    return f"pieces/{name[:2]}/{name}"


def ends_piece(key: bytes, size: int) -> bool:
    """Return whether a backup piece ends at this record, by key hash or by size."""
    chosen = blake2b(key, digest_size=2).digest()
    return size >= PIECE_BYTES_MAX or (
        size >= PIECE_BYTES_MIN and int.from_bytes(chosen, "big") % BOUNDARY_ONE_IN == 0
    )


def read_manifest(objects: Objects, name: str = "") -> dict[str, Any]:
    """Read the named backup manifest, by default the newest. Raises Refused, Corrupt."""
    names = [PurePosixPath(path).stem for path in objects.names("manifests")]
    chosen = [candidate for candidate in names if not name or candidate == name]
    if not chosen:
        advice = (
            f"choose one of {', '.join(names)}" if names else "specify the backup's destination"
        )
        raise Refused(f"{objects.place} holds no backup{f' {name}' if name else ''}; {advice}")
    at = f"manifests/{chosen[-1]}.json"
    try:
        manifest: dict[str, Any] = json.loads(objects.get(at))
        checksum = manifest.pop("check", None)
        is_intact = checksum is None or checksum == _check_of(manifest)
        level = msgspec.convert(manifest["version"], int)
        if level <= levels.newest():
            msgspec.convert(manifest, _Manifest)
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        is_intact = False
    if not is_intact:
        raise Corrupt(
            f"{objects.place}/{at} is damaged: restore from another copy, or choose another backup "
            "with --backup"
        )
    levels.follow(level, f"{_FORMAT.name}, {chosen[-1]},")
    return manifest


def _check_of(manifest: dict[str, Any]) -> str:
    """Return the checksum of a manifest. Manifests of older releases do not store one."""
    return blake2b(json.dumps(manifest, sort_keys=True).encode(), digest_size=16).hexdigest()


_Number = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
_GroupNumber = Annotated[str, msgspec.Meta(pattern=r"\A[0-9]{1,5}\Z")]
_PieceName = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]
"""A piece's name, validated strictly because it becomes part of a path."""


class _Group(msgspec.Struct):
    index: _Number
    term: _Number
    digest: str
    records: _Number
    pieces: list[_PieceName]
    level: _Number = levels.OLDEST


class _Manifest(msgspec.Struct):
    """The required fields of a backup manifest."""

    cluster: str
    cluster_id: str
    shards: int
    made_ms: _Number
    groups: dict[_GroupNumber, _Group]

    def __post_init__(self) -> None:
        if "0" not in self.groups:
            raise ValueError  # no root group: `read_manifest` reports the manifest as damaged


def read_records(objects: Objects, names: list[str]) -> Iterator[Records]:
    """Yield the verified records of each piece. Raises Corrupt, Malformed, Unavailable."""
    for name in names:
        at = f"{objects.place}/{_piece(name)}"
        try:
            data = _decompress(objects.get(_piece(name)))
        except (NotFound, zstandard.ZstdError) as error:
            raise Corrupt(f"{at} cannot be read ({error}): restore from another copy") from error
        if blake2b(data, digest_size=32).hexdigest() != name:
            raise Corrupt(f"{at} is damaged: restore from another copy of the backup")
        yield list(records_of(data))


def _decompress(packed: bytes) -> bytes:
    """Decompress a piece after checking its declared size. Raises ZstdError."""
    size = zstandard.frame_content_size(packed)
    if not 0 <= size <= UNPACKED_BYTES_MAX:
        raise zstandard.ZstdError(f"the piece is damaged: it declares a size of {size} bytes")
    return zstandard.ZstdDecompressor(max_window_size=UNPACKED_BYTES_MAX).decompress(packed)
