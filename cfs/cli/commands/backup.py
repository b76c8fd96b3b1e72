"""`cfs admin backup`: the metadata of a running cluster into a directory or bucket, incrementally.

    DEST/pieces/ab/NAME         records of one group, compressed (zstd); NAME: BLAKE2b-256 of them
    DEST/manifests/TIME.json    which pieces make up each group, in order, and its digest

Pieces are cut where the keys say so, not where the bytes fall, so what did not change since the
last backup gives the same pieces, and they are there already. A manifest is written last, durably,
and only after the digest of what was written matched the one the cluster keeps: a backup is whole
or it is not there. Memory: `AT_ONCE` pieces. One that was interrupted goes on where it was: what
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
"""No piece is as long: its last record may take it beyond `PIECE_BYTES_MAX`."""
CUT_OF = 256
"""One key in so many may end a piece."""
ASK_S = 30.0
BEGIN_S = 120.0
"""How long a group may be without a leader."""
PAUSE_S = 0.25
ATTEMPTS = 40
TRIES = 10
"""Of one group: each node that is restarted meanwhile costs one."""
_FORMAT = Format("a backup", "nothing is restored", levels=())
KEEP_OPEN_S = 30.0
"""A quarter of what a node waits for a silent client."""
AT_ONCE = 8
"""Pieces being written together: a bucket answers after tens of milliseconds."""
MASTER_KEY = "master.key"
_OLDER_KEYS = "keys"
_MASK = (1 << 128) - 1

Records = list[tuple[bytes, bytes]]
_T = TypeVar("_T")


def backup(
    dest: Annotated[
        str, typer.Argument(help="A directory or s3://BUCKET/PREFIX, always the same.")
    ],
    with_key: Annotated[
        Path | None,
        typer.Option("--with-key", help="A metadata node's directory: put its master key in, too."),
    ] = None,
    endpoint: Endpoint = "",
    region: Region = "",
    credentials: Credentials = None,
    rate: Annotated[
        str, typer.Option("--max-rate", help="Bytes a second: 50M, 1G, none.")
    ] = "none",
    as_json: Events = False,  # noqa: FBT002
    directory: AdminDirectory = ADMIN,
) -> None:
    """Back the metadata up, online; only what changed since the last time is written."""
    known = configuration_of(directory).s3 if dest.startswith("s3://") else None
    place = open_place(dest, endpoint, region, credentials, known)
    say_proxy(place)
    made = run_once(_run, directory, place, parse_rate(rate), as_json)
    if with_key is not None:
        keep_key(place, NodeDirectory(with_key).settled_master_key())
    has_key = key_of(place, root_state(place, read_manifest(place, made["name"]))) is not None
    said = (
        f"{made['name']}: {made['records']} records of {made['groups']} groups in "
        f"{made['pieces']} pieces, {made['new']} of them new ({made['new_bytes']} bytes)\n"
    )
    if made["later"]:
        said += (
            "metadata nodes were restarted meanwhile, so some groups are of a later moment than "
            "others: back up again, or run cfs admin fsck after a restore\n"
        )
    said += (
        f"the master key is in {dest}/{MASTER_KEY}: guard it as you guard the cluster"
        if has_key
        else "the master key is not in it: keep it apart (cfs key split)"
    )
    report("backup", said, as_json=as_json, **made, master_key=has_key)


def keep_key(place: Objects, key: bytes) -> None:
    """Keep the master key beside the backups; one that opens older ones stays."""
    if place.has(MASTER_KEY) and (older := place.get(MASTER_KEY)) != key:
        place.put(f"{_OLDER_KEYS}/{mark(older)}", older)
    place.put(MASTER_KEY, key)


def key_of(place: Objects, state: Reader) -> bytes | None:
    """Find the master key that opens a backup among those beside it."""
    names = [MASTER_KEY] if place.has(MASTER_KEY) else []
    authority = read_secret(state, records.SECRET_CA)
    for name in (*names, *place.names(_OLDER_KEYS)):
        key = place.get(name)
        if len(key) == MASTER_KEY_BYTES and Vault.opens(key, records.SECRET_CA, authority):
            return key
    return None


def root_state(place: Objects, manifest: dict[str, Any]) -> MemoryStore:
    """Read the root group's state of a backup."""
    state = MemoryStore()
    for page in read_records(place, manifest["groups"]["0"]["pieces"]):
        state.write(page, sync=False)
    return state


async def _run(directory: Path, place: Objects, rate: int, as_json: bool) -> dict[str, Any]:  # noqa: FBT001
    process = Process(directory)
    async with open_tasks() as tasks:
        await tasks.start(process.pool.run)
        await process.view.refresh()
        if isinstance(place, Directory):
            await _check_apart(process, Path(place.place))
        before = await trio.to_thread.run_sync(place.names, "manifests")
        total = 0
        if before:
            with contextlib.suppress(Corrupt, Refused):  # it only says how much is to come
                manifest = await trio.to_thread.run_sync(read_manifest, place)
                total = sum(group["records"] for group in manifest["groups"].values())
        with Meter("backup", unit="records", total=total, as_json=as_json) as meter:
            made = await Backup(process, place, meter, Pace(lambda: rate, lambda: False)).make()
        await process.view.settle()
        tasks.cancel_scope.cancel()
    return made


async def _check_apart(process: Process, path: Path) -> None:
    """Raise Refused for a directory on the file system that is backed up, however it got there.

    Links, bind mounts, other clients and other machines in between may hide it. So a file is made
    there, and the cluster is asked whether it has it.
    """
    with _mark(path) as (parent, name):
        found = await _has_entry(process, parent, name)
    if found:
        raise Refused(
            f"{path} lies on the file system that is backed up, and would be lost with it: choose "
            "a place on another disk, or a bucket"
        )


@contextlib.contextmanager
def _mark(path: Path) -> Iterator[tuple[int, bytes]]:
    """Make a file where a path is or will be; give its directory's inode, and its name."""
    there = path.absolute()
    while not there.is_dir():
        there = there.parent
    try:
        mark = tempfile.NamedTemporaryFile(dir=there, prefix=".cfs-backup-")  # noqa: SIM115 - below
        os.fsync(mark.fileno())
    except OSError as error:
        raise Unavailable(
            f"{there} cannot be written ({error.strerror}); choose another place"
        ) from error
    with mark:
        yield there.stat().st_ino, os.fsencode(Path(mark.name).name)


async def _has_entry(process: Process, parent: int, name: bytes) -> bool:
    """Tell whether the cluster knows a name in the directory with that inode number."""
    shard = shard_of(Ino(parent))
    if not 0 < parent < PAST or shard >= process.view.map.shard_count:
        return False
    request = meta.Lookup(shard=shard, session=0, parent=parent, name=name, lease=False)
    try:
        _, reply = await process.leader.begin(
            group_of(shard), "meta.lookup", request, timeout_s=BEGIN_S, attempt_s=ASK_S
        )
    except FsError:
        return False  # it has no such directory
    return reply.entry is not None


def say_proxy(place: Objects) -> None:
    """Tell who else sees what goes to a place, and comes from it."""
    if place.proxy:
        said = f"{place.place} is reached through the proxy {place.proxy}, as the environment says"
        typer.echo(said, err=True)


class Backup:
    """One backup."""

    def __init__(self, process: Process, place: Objects, meter: Meter, pace: Pace) -> None:
        self._process = process
        self._place = place
        self._meter = meter
        self._pace = pace
        self._writing = trio.CapacityLimiter(AT_ONCE)
        self._new = self._new_bytes = self._pieces = self._records = 0
        self._later: set[int] = set()
        """Groups that were begun again: they are of a later instant than the others."""

    async def make(self) -> dict[str, Any]:
        """Make it; give what it came to. Raises the error tree, Corrupt when a digest differs."""
        known = self._process.view.map
        numbers = [*range(1, known.shard_count + 1), 0]  # the root last: its numbers only rise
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
            "cluster": known.name, "cluster_id": known.cluster_id.hex(),
            "shards": known.shard_count, "made_ms": time.time_ns() // 1_000_000, "groups": groups,
        }  # fmt: skip
        data = json.dumps(manifest | {"check": _check_of(manifest)}, indent=1).encode()
        await self._threaded(self._place.put, f"manifests/{name}.json", data)
        return {
            "name": name, "groups": len(groups), "records": self._records,
            "pieces": self._pieces, "new": self._new, "new_bytes": self._new_bytes,
            "later": sorted(self._later),
        }  # fmt: skip

    async def _begin(self, group: int) -> _Stream:
        """Begin a stream at the group's leader."""
        node, reply = await self._process.leader.begin(
            group, "meta.export", ExportState(group=group), timeout_s=BEGIN_S, attempt_s=ASK_S
        )
        return _Stream(self._process.pool, group, node, reply.token, reply.header)

    async def _keep_open(self, streams: dict[int, _Stream]) -> None:
        """Keep streams open that wait for their turn, or for the pace; for ever."""
        while True:
            await trio.sleep(KEEP_OPEN_S)
            await run_all(_Stream.keep_open, list(streams.values()))

    async def _group(self, number: int, streams: dict[int, _Stream]) -> dict[str, Any]:
        """Read a group; from its start again when its node lost the stream."""
        for _ in range(TRIES - 1):
            done = self._meter.done
            try:
                return await self._read(number, streams[number])
            except _Lost as error:
                self._meter.advance(done - self._meter.done, f"group {number} again: {error}")
                streams[number] = await self._begin(number)
                self._later.add(number)
        return await self._read(number, streams[number])

    async def _read(self, group: int, stream: _Stream) -> dict[str, Any]:
        head = read_header(stream.header)
        names: list[str] = []
        waiting: Records = []
        size = total = count = 0
        async with open_tasks() as tasks:
            while piece := await stream.next():
                await self._pace.spend(len(piece))
                before = count
                for key, value in records_of(piece):
                    waiting.append((key, value))
                    size += len(key) + len(value) + 8
                    total += record_hash(key, value)
                    count += 1
                    if ends_piece(key, size):
                        names.append(await self._put(tasks, waiting))
                        waiting, size = [], 0
                self._meter.advance(count - before, f"group {group}")
            if waiting:
                names.append(await self._put(tasks, waiting))
        digest = (total & _MASK).to_bytes(16, "little")
        if digest != head.digest:
            raise Corrupt(
                f"group {group}: what arrived has another digest than the cluster keeps: "
                "run cfs admin scrub --deep, then back up again"
            )
        self._records += count
        self._pieces += len(names)
        return {
            "index": head.meta.index, "term": head.meta.term, "level": head.level,
            "digest": digest.hex(),
            "records": count, "pieces": names,
        }  # fmt: skip

    async def _put(self, tasks: trio.Nursery, records: Records) -> str:
        """Begin to write a piece once few others are being written; give its name."""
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
        """Write a piece unless it is there; give how many bytes that took."""
        at = _piece(name)
        if self._place.has(at):
            return 0
        packed = zstandard.ZstdCompressor(level=3).compress(data)
        self._place.put(at, packed)
        return len(packed)

    async def _threaded(self, function: Callable[[str, bytes], _T], name: str, data: bytes) -> _T:
        return await self._process.threads.run(function, name, data)


class _Lost(Unavailable):
    """A node does not know a stream any more: it was restarted, or silent for long."""


class _Stream:
    """A group's state as its leader streams it; the other side of `cfs.fs.meta.state.exporter`."""

    def __init__(self, pool: Pool, group: int, node: int, token: int, header: bytes) -> None:
        self.header = header
        self._pool = pool
        self._group = group
        self._node = node
        self._token = token
        self._sequence = 0

    async def next(self) -> bytes:
        """Give the next piece; empty at the end. Raises _Lost."""
        error: CfsError | None = None
        for _ in range(ATTEMPTS):
            try:
                _, piece = await self._ask(self._sequence)
            except NotFound as gone:
                error = gone
                break
            except (Retryable, DeadlineExceeded) as passing:
                error = passing
                await trio.sleep(PAUSE_S)
                continue
            self._sequence += 1
            return bytes(piece)
        raise _Lost(str(error))

    async def keep_open(self) -> None:
        """Say that it is still wanted. A node that does not answer, or know this, tells later."""
        with contextlib.suppress(CfsError):
            await self._ask(KEEP_OPEN)

    async def _ask(self, sequence: int) -> tuple[Any, Any]:
        request = ExportState(group=self._group, token=self._token, sequence=sequence)
        return await self._pool.call(self._node, "meta.export", request, timeout_s=ASK_S)


def _piece(name: str) -> str:
    return f"pieces/{name[:2]}/{name}"


def ends_piece(key: bytes, size: int) -> bool:
    """Tell whether a piece ends with this record: by its key, or because it is full."""
    chosen = blake2b(key, digest_size=2).digest()
    return size >= PIECE_BYTES_MAX or (
        size >= PIECE_BYTES_MIN and int.from_bytes(chosen, "big") % CUT_OF == 0
    )


def read_manifest(place: Objects, name: str = "") -> dict[str, Any]:
    """Read the newest manifest, or the one of that name. Raises Refused, Corrupt."""
    found = [PurePosixPath(path).stem for path in place.names("manifests")]
    chosen = [one for one in found if not name or one == name]
    if not chosen:
        cure = f"choose one of {', '.join(found)}" if found else "name what was backed up into"
        raise Refused(f"{place.place} holds no backup{f' {name}' if name else ''}; {cure}")
    at = f"manifests/{chosen[-1]}.json"
    try:
        manifest: dict[str, Any] = json.loads(place.get(at))
        kept = manifest.pop("check", None)
        is_whole = kept is None or kept == _check_of(manifest)
        level = msgspec.convert(manifest["version"], int)
        if level <= levels.newest():
            msgspec.convert(manifest, _Manifest)
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        is_whole = False
    if not is_whole:
        raise Corrupt(
            f"{place.place}/{at} is damaged: restore from another copy, or choose another backup "
            "with --backup"
        )
    levels.follow(level, f"{_FORMAT.name}, {chosen[-1]},")
    return manifest


def _check_of(manifest: dict[str, Any]) -> str:
    """Give the digest of a manifest, which it holds itself; those of older programs hold none."""
    return blake2b(json.dumps(manifest, sort_keys=True).encode(), digest_size=16).hexdigest()


_Number = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
_GroupNumber = Annotated[str, msgspec.Meta(pattern=r"\A[0-9]{1,5}\Z")]
_PieceName = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]
"""It becomes a path."""


class _Group(msgspec.Struct):
    index: _Number
    term: _Number
    digest: str
    records: _Number
    pieces: list[_PieceName]
    level: _Number = levels.OLDEST


class _Manifest(msgspec.Struct):
    """What has to be in a manifest."""

    cluster: str
    cluster_id: str
    shards: int
    made_ms: _Number
    groups: dict[_GroupNumber, _Group]

    def __post_init__(self) -> None:
        if "0" not in self.groups:
            raise ValueError  # no root group: `read_manifest` says that it is damaged


def read_records(place: Objects, names: list[str]) -> Iterator[Records]:
    """Yield the records of pieces, checked. Raises Corrupt, Malformed, Unavailable."""
    for name in names:
        at = f"{place.place}/{_piece(name)}"
        try:
            data = _unpacked(place.get(_piece(name)))
        except (NotFound, zstandard.ZstdError) as error:
            raise Corrupt(f"{at} cannot be read ({error}): restore from another copy") from error
        if blake2b(data, digest_size=32).hexdigest() != name:
            raise Corrupt(f"{at} is damaged: restore from another copy of the backup")
        yield list(records_of(data))


def _unpacked(packed: bytes) -> bytes:
    """Decompress a piece, if it says that it is as long as one may be. Raises ZstdError."""
    size = zstandard.frame_content_size(packed)
    if not 0 <= size <= UNPACKED_BYTES_MAX:
        raise zstandard.ZstdError(f"it is damaged: it would be {size} bytes long")
    return zstandard.ZstdDecompressor(max_window_size=UNPACKED_BYTES_MAX).decompress(packed)
