"""The format of a metadata backup, and the functions that read and verify one.

    DEST/pieces/ab/NAME       zstd-compressed records of one Raft group; NAME is their BLAKE2b-256
    DEST/manifests/TIME.json  the pieces of each group, in order, and the group's digest
    DEST/master.key           the master key, only with `--with-key`
    DEST/keys/                the master keys that it has replaced

Piece boundaries depend on record keys, not on byte offsets. Unchanged ranges therefore produce the
same pieces as in the previous backup, and are stored only once.

Names, sizes and owners are not encrypted. File contents are not part of a backup. Restoring a
backup requires the master key that was current when it was taken.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from hashlib import blake2b
from pathlib import PurePosixPath
from typing import Annotated, Any

import msgspec
import zstandard

from cfs.core import levels
from cfs.core.errors import (
    Corrupt,
    NotFound,
    Refused,
)
from cfs.core.formats import Format
from cfs.core.kv import MemoryStore, Reader
from cfs.core.root import records
from cfs.core.root.machine import read_secret
from cfs.fs.meta.state.snapshot import records_of
from cfs.fs.recovery.port import Objects
from cfs.fs.root.cluster.keys.master import fingerprint
from cfs.fs.root.runtime.vault import Vault
from cfs.net.wrapping import MASTER_KEY_BYTES

PIECE_BYTES_MIN = 64 << 10
PIECE_BYTES_MAX = 1 << 20
UNPACKED_BYTES_MAX = 64 << 20
"""Maximum size of a decompressed backup chunk, whose last record may exceed the target size.

The target is `PIECE_BYTES_MAX`.
"""
BOUNDARY_ONE_IN = 256
"""On average, one key in this many is a possible backup chunk boundary."""
MASTER_KEY = "master.key"
DIGEST_MASK = (1 << 128) - 1
_FORMAT = Format("a backup", "nothing is restored", levels=())
_OLDER_KEYS = "keys"
_NAME = "%Y%m%dT%H%M%S-%f"
Records = list[tuple[bytes, bytes]]


def backup_names(objects: Objects) -> list[str]:
    """Return the names of the backups, oldest first."""
    return [PurePosixPath(path).stem for path in objects.names("manifests")]


def next_name(existing: Iterable[str], now_ns: int) -> str:
    """Name a new backup after the time, but so that it sorts last even if a clock was ahead."""
    moment = datetime.fromtimestamp(0, UTC) + timedelta(microseconds=now_ns // 1000)
    for name in existing:
        with suppress(ValueError, OverflowError):  # a name that a user has chosen
            taken = datetime.strptime(name, _NAME).replace(tzinfo=UTC)
            moment = max(moment, taken + timedelta(microseconds=1))
    return moment.strftime(_NAME)


def read_manifest(objects: Objects, name: str = "") -> dict[str, Any]:
    """Read the named backup manifest, by default the newest. Raises Refused, Corrupt."""
    names = backup_names(objects)
    chosen = [candidate for candidate in names if not name or candidate == name]
    if not chosen:
        advice = (
            f"choose one of {', '.join(names)}" if names else "specify the backup's destination"
        )
        raise Refused(f"{objects.location} holds no backup{f' {name}' if name else ''}; {advice}")
    at = f"manifests/{chosen[-1]}.json"
    try:
        manifest: dict[str, Any] = json.loads(objects.get(at))
        checksum = manifest.pop("check", None)
        is_intact = checksum is None or checksum == manifest_checksum(manifest)
        level = msgspec.convert(manifest["version"], int)
        if level <= levels.newest():
            msgspec.convert(manifest, _Manifest)
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        is_intact = False
    if not is_intact:
        raise Corrupt(
            f"{objects.location}/{at} is damaged: use another copy, or choose another backup "
            "with --backup"
        )
    levels.require_supported(level, f"{_FORMAT.name}, {chosen[-1]},")
    return manifest


def read_records(objects: Objects, names: list[str]) -> Iterator[Records]:
    """Yield the verified metadata records of each backup chunk.

    Raises Corrupt, Malformed, Unavailable.
    """
    for name in names:
        at = f"{objects.location}/{piece_path(name)}"
        try:
            data = _decompress(objects.get(piece_path(name)))
        except (NotFound, zstandard.ZstdError) as error:
            raise Corrupt(f"{at} cannot be read ({error}): restore from another copy") from error
        if blake2b(data, digest_size=32).hexdigest() != name:
            raise Corrupt(f"{at} is damaged: restore from another copy of the backup")
        yield list(records_of(data))


def root_state(objects: Objects, manifest: dict[str, Any]) -> MemoryStore:
    """Load the cluster-control Raft group's state from a backup."""
    state = MemoryStore()
    for page in read_records(objects, manifest["groups"]["0"]["pieces"]):
        state.write(page, sync=False)
    return state


def save_master_key(objects: Objects, key: bytes) -> None:
    """Store the master key with the backups, keeping the previous key for older backups."""
    older = objects.get(MASTER_KEY) if objects.has(MASTER_KEY) else None
    if older == key:  # in a locked bucket, each copy would be one more version that must stay
        return
    if older is not None:
        objects.put(f"{_OLDER_KEYS}/{fingerprint(older)}", older)
    objects.put(MASTER_KEY, key)


def find_master_key(objects: Objects, state: Reader) -> bytes | None:
    """Return the stored master key that decrypts a backup's secrets, or None."""
    names = [MASTER_KEY] if objects.has(MASTER_KEY) else []
    authority = read_secret(state, records.SECRET_CA)
    for name in (*names, *objects.names(_OLDER_KEYS)):
        key = objects.get(name)
        if len(key) == MASTER_KEY_BYTES and Vault.can_unwrap(key, records.SECRET_CA, authority):
            return key
    return None


def piece_path(name: str) -> str:
    """Return the object name under which a backup chunk is stored."""
    return f"pieces/{name[:2]}/{name}"


def ends_piece(key: bytes, size: int) -> bool:
    """Return whether to end the current backup chunk at this metadata record.

    The key's hash or the chunk's size decides.
    """
    chosen = blake2b(key, digest_size=2).digest()
    return size >= PIECE_BYTES_MAX or (
        size >= PIECE_BYTES_MIN and int.from_bytes(chosen, "big") % BOUNDARY_ONE_IN == 0
    )


def manifest_checksum(manifest: dict[str, Any]) -> str:
    """Compute the checksum of a backup manifest.

    Manifests of older releases do not store one.
    """
    return blake2b(json.dumps(manifest, sort_keys=True).encode(), digest_size=16).hexdigest()


_Number = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
_GroupNumber = Annotated[str, msgspec.Meta(pattern=r"\A[0-9]{1,5}\Z")]
_PieceName = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]
"""A backup chunk's name, validated strictly because it becomes part of a path."""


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


def _decompress(packed: bytes) -> bytes:
    """Decompress a backup chunk after checking its declared size. Raises ZstdError."""
    size = zstandard.frame_content_size(packed)
    if not 0 <= size <= UNPACKED_BYTES_MAX:
        raise zstandard.ZstdError(f"the piece is damaged: it declares a size of {size} bytes")
    return zstandard.ZstdDecompressor(max_window_size=UNPACKED_BYTES_MAX).decompress(packed)
