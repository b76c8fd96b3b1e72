"""The manifest of a full backup, which is written last and so makes the backup atomic.

    one line of JSON    `format` (1) and the fields of `Header`
    a wrapped secret    `Body` as a msgpack map; the line above is its purpose (`cfs.net.wrapping`)
    4 bytes             CRC-32C of everything before

The wrapping key is derived from the master key. Every later version keeps the first line's `format`
and the checksum.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import msgspec
from blake3 import blake3

from cfs.core import formats, levels
from cfs.core.api.backup import BACKUP_LEVEL, FileSystemSettings
from cfs.core.errors import Corrupt, NotFound, Refused
from cfs.core.formats import Format
from cfs.fs.backup.store import BACKUPS, Damaged, Store
from cfs.net.system import SystemEntropy
from cfs.net.wrapping import unwrap, wrap

_FORMAT = Format("a full backup", "it is not restored, extended or pruned", levels=(BACKUP_LEVEL,))

Keyring = Mapping[str, bytes]
"""The keys of manifests, by the fingerprint of the master key that they derive from."""


class Header(msgspec.Struct, kw_only=True):
    """The description of a backup that can be read without a key."""

    number: int
    cluster: str
    cluster_id: str
    site: int
    shards: int
    level: int
    master_key: str = ""
    """The fingerprint of the master key that opens the backup."""
    taken_ms: int
    full_ms: int
    """The time of the last backup that reused nothing. No object of this backup is older."""
    inodes: int = 0
    data_bytes: int = 0
    """The size of all packs that the backup uses."""
    added_bytes: int = 0
    """The bytes that this backup wrote."""
    changed_records: int = 0
    unreadable_extents: int = 0
    """The number of extents whose data the cluster had lost."""


class Body(msgspec.Struct, kw_only=True):
    """The encrypted part of a manifest."""

    root: bytes
    """The reference to the tree of records."""
    volume_keys: dict[int, bytes]
    settings: FileSystemSettings
    snapshot: str
    """The name of the snapshot that the backup was read from."""
    parent: str
    """The snapshot name of the previous backup; empty if there is none."""
    incremental: bool
    """Whether only the differences from `parent` were read, instead of all records."""
    cursor: bytes = bytes(2)
    """In a checkpoint, the last key of the tree that is up to date."""
    earlier: list[int] = []
    """From level 6, the backups that the repository had before this one, or had lost."""


class Manifest(NamedTuple):
    """An opened manifest or checkpoint."""

    header: Header
    body: Body


def derive_key(master_key: bytes) -> bytes:
    """Derive the key of backup manifests from a master key."""
    return blake3(master_key, derive_key_context="cfs 2026 master key: backup manifest").digest()


def manifest_name(number: int) -> str:
    """Return the object name of a backup's manifest."""
    return f"{BACKUPS}/{number:010d}"


def encode(manifest: Manifest, keyring: Keyring) -> bytes:
    """Encode and encrypt a manifest."""
    header, body = manifest
    line = msgspec.json.encode({"format": _FORMAT.version, **msgspec.structs.asdict(header)})
    fields = {k: v for k, v in msgspec.structs.asdict(body).items() if k != "earlier" or v}
    secret = wrap(
        keyring[header.master_key],
        msgspec.msgpack.encode(fields),
        purpose=line.decode(),
        entropy=SystemEntropy(),
    )
    return formats.with_check(line + b"\n" + secret)


async def numbers(store: Store) -> list[int]:
    """Return the numbers of the repository's backups, oldest first."""
    return [int(name[-10:]) for name in await store.names(BACKUPS, r"\d{10}")]


async def select(store: Store, number: int | None = None) -> int:
    """Return `number` if that backup exists, or by default the newest. Raises NotFound."""
    existing = await numbers(store)
    if not existing:
        raise NotFound(f"{store.location} holds no backups; take one with cfs backup create")
    if number is not None and number not in existing:
        raise NotFound(f"{store.location} has no backup {number}; see cfs backup list")
    return number or existing[-1]


async def read_header(store: Store, number: int) -> Header:
    """Read a backup's header without authenticating it. Raises Damaged, Newer."""
    return (await store.read(manifest_name(number), _split))[0]


async def read(store: Store, number: int, keyring: Keyring, name: str = "") -> Manifest:
    """Open a backup's manifest, or its checkpoint `name`. Raises Damaged, Refused, Newer."""
    name = name or manifest_name(number)
    header, line, secret = await store.read(name, _split)
    levels.require_supported(header.level, f"backup {number}")
    if header.master_key not in keyring:
        raise Refused(
            f"backup {number} needs the master key {header.master_key} of the cluster "
            f"{header.cluster}: give it, or its shares, with --master-key",
            reason="key",
        )
    try:
        body = unwrap(keyring[header.master_key], secret, purpose=line.decode())
    except Corrupt:
        raise Damaged(f"{store.location}/{name} was modified") from None
    if header.number != number:
        raise Damaged(f"{store.location}/{name} is a copy of backup {header.number}")
    return Manifest(header, msgspec.msgpack.decode(body, type=Body))


def _split(data: bytes) -> tuple[Header, bytes, bytes]:
    if not formats.has_check(data):
        raise Corrupt("a manifest does not match its checksum")
    line, _, secret = data[: -formats.CHECK_BYTES].partition(b"\n")
    try:
        fields = msgspec.json.decode(line, type=dict)
        if fields.get("format") != _FORMAT.version:
            raise _FORMAT.later(fields.get("format", 0))
        return msgspec.convert(fields, Header), line, secret
    except formats.UNREADABLE as error:
        raise Corrupt(f"a manifest cannot be decoded: {error}") from error
