"""A Raft group's header record in LMDB, and its key layout and record hashes; see `state`."""

from __future__ import annotations

import hashlib
import struct
from typing import Any, Final

import msgspec

from cfs.core import levels
from cfs.core.formats import Format
from cfs.core.raft.message import Config
from cfs.fs.kv.lmdb_store import KEY_BYTES_MAX

_FORMAT = Format("the metadata of this node", "the metadata node does not start", levels=())
KEY_BYTES_USER_MAX: Final = KEY_BYTES_MAX - 2
META_PREFIX = b"\xff\xff"
TRACKER_PREFIX = b"\xff\xfftracker"
"""Keys of a slot that differ between replicas, and belong to neither the digest nor backups."""
SLOT_MAX = 0xFFFE

pack_slot = struct.Struct(">H").pack
_pack_length = struct.Struct("<I").pack


class GroupRecord(msgspec.Struct, frozen=True, array_like=True):
    """A Raft group's header in LMDB: key range (slot), applied position, membership and digest."""

    level: int
    """The Raft group's feature level.

    Release 0.1 reads it as a version and accepts only 1.
    """
    slot: int
    applied: int
    term: int
    config: Config
    digest: bytes


_decode_head = msgspec.msgpack.Decoder(list[Any]).decode
_decode_group = msgspec.msgpack.Decoder(GroupRecord).decode
_encode_group = msgspec.msgpack.Encoder().encode


def record_hash(key: bytes, value: bytes) -> int:
    """Return one record's contribution to the state digest."""
    digest = hashlib.blake2b(_pack_length(len(key)) + key + value, digest_size=16).digest()
    return int.from_bytes(digest, "little")


def slot_range(slot: int) -> tuple[bytes, bytes]:
    """Return the LMDB key range of a slot, the numbered key prefix that holds a replica's state."""
    return pack_slot(slot), pack_slot(slot + 1)


def meta_key(group: int) -> bytes:
    """Return the LMDB key of a Raft group's header record."""
    return META_PREFIX + group.to_bytes(2, "big")


def encode_group(record: GroupRecord) -> bytes:
    """Encode a Raft group's header record."""
    return _encode_group(record)


def decode_group(data: bytes) -> GroupRecord:
    """Decode a Raft group's header record. Raises Newer for an unknown cluster feature level."""
    levels.require_supported(_decode_head(data)[0], _FORMAT.name)
    return _decode_group(data)
