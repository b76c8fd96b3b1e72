"""Reading a Raft snapshot from LMDB in pieces, and staging and installing it at the receiver.

A snapshot is a Raft group's whole state.

The sender reads an LMDB view (`Outgoing`); the receiver fills a slot that no group uses
(`Incoming`) and compares the digest; the host then points the group to that slot in one
transaction (`install_record`). Memory: one piece at a time on either side. A crash before the
last step leaves records in a slot without a group, which `wipe` removes.

    header, in the first piece's message: msgpack [level, SnapshotMeta, digest 16 bytes]
    piece: records, each
      0   u32 key length     little endian
      4   u32 value length
      8   key, value

All calls block; they run in threads, for one snapshot in one thread at a time.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence

import msgspec

from cfs.core import levels
from cfs.core.errors import Corrupt, Malformed
from cfs.core.formats import UNREADABLE, Format
from cfs.core.kv import ViewableStore
from cfs.core.raft.message import SnapshotMeta
from cfs.fs.meta.state.group_record import (
    KEY_BYTES_USER_MAX,
    SLOT_MAX,
    TRACKER_PREFIX,
    GroupRecord,
    decode_group,
    meta_key,
    record_hash,
    slot_range,
)

_FORMAT = Format("a received Raft snapshot", "the replica does not install it", levels=())
PIECE_BYTES = 1 << 20
_WIPE_RECORDS = 4096
_LENGTHS = struct.Struct("<II")
_DIGEST_MASK = (1 << 128) - 1


class Header(msgspec.Struct, frozen=True, array_like=True):
    """The header of a Raft snapshot: cluster feature level, log position and state digest."""

    level: int
    """The Raft group's feature level.

    Release 0.1 reads it as a version and accepts only 1.
    """
    meta: SnapshotMeta
    digest: bytes


_decode_header = msgspec.msgpack.Decoder(Header).decode
_encode_header = msgspec.msgpack.Encoder().encode


def read_header(data: bytes) -> Header:
    """Decode the header of a Raft snapshot. Raises Malformed."""
    try:
        return _decode_header(data)
    except UNREADABLE as error:
        raise Malformed(f"snapshot header cannot be read: {error}") from error


def records_of(piece: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the key-value pairs in one piece of a Raft snapshot stream. Raises Malformed."""
    offset = 0
    while offset < len(piece):
        start = offset + _LENGTHS.size
        if start > len(piece):
            raise Malformed("a snapshot piece ends inside a record")
        key_length, value_length = _LENGTHS.unpack_from(piece, offset)
        offset = start + key_length + value_length
        if not 0 < key_length <= KEY_BYTES_USER_MAX or offset > len(piece):
            raise Malformed("a snapshot piece holds an invalid length")
        yield piece[start : start + key_length], piece[start + key_length : offset]


def piece_of(records: Sequence[tuple[bytes, bytes]]) -> bytes:
    """Encode key-value pairs as one piece of a Raft snapshot stream."""
    return b"".join(
        part for key, value in records for part in (_LENGTHS.pack(len(key), len(value)), key, value)
    )


class Outgoing:
    """Reads a Raft snapshot, piece by piece, from an LMDB read transaction.

    Only a replica gets the tracker. Raises Unavailable if the map grows meanwhile.
    """

    def __init__(self, store: ViewableStore, group: int, *, for_replica: bool = False) -> None:
        self._view = store.view()
        data = self._view.get(meta_key(group))
        assert data is not None, "flush a group before its first snapshot"
        record = decode_group(data)
        self.meta = SnapshotMeta(index=record.applied, term=record.term, config=record.config)
        self.header = _encode_header(Header(record.level, self.meta, record.digest))
        self._records: Iterator[tuple[bytes, bytes]] = self._view.scan(*slot_range(record.slot))
        if not for_replica:
            self._records = (r for r in self._records if not r[0].startswith(TRACKER_PREFIX, 2))

    def next_piece(self) -> bytes:
        """Return the next piece of the outgoing Raft snapshot; empty at the end."""
        parts: list[bytes] = []
        size = 0
        for key, value in self._records:
            parts += (_LENGTHS.pack(len(key) - 2, len(value)), key[2:], value)
            size += len(key) + len(value) + 6
            if size >= PIECE_BYTES - (PIECE_BYTES >> 4):
                break
        return b"".join(parts)

    def close(self) -> None:
        """Release the LMDB read transaction of the outgoing Raft snapshot."""
        self._view.close()


class Incoming:
    """An incoming Raft snapshot, written to a spare LMDB key range (`slot`) until installed."""

    def __init__(self, store: ViewableStore, slot: int, header: bytes) -> None:
        try:
            decoded = _decode_header(header)
        except UNREADABLE as error:
            raise Malformed(f"snapshot header cannot be read: {error}") from error
        if len(decoded.digest) != 16:
            raise Malformed("a snapshot's header has no digest")
        self._level = levels.require_supported(decoded.level, _FORMAT.name)
        self.meta = decoded.meta
        self.slot = slot
        self._digest = decoded.digest
        self._store = store
        self._sum = 0

    def take(self, piece: bytes | bytearray | memoryview) -> None:
        """Write one piece of an incoming Raft snapshot to its spare LMDB key range.

        Raises Malformed.
        """
        prefix = slot_range(self.slot)[0]
        changes: list[tuple[bytes, bytes | None]] = []
        total = 0
        for key, value in records_of(bytes(piece)):
            if not key.startswith(TRACKER_PREFIX):
                total += record_hash(key, value)
            changes.append((prefix + key, value))
        self._store.write(changes, sync=False)
        self._sum = self._sum + total & _DIGEST_MASK

    def record(self) -> GroupRecord:
        """Return the LMDB header that, once written, activates the received Raft snapshot.

        Raises Corrupt on a bad digest.
        """
        if self._sum.to_bytes(16, "little") != self._digest:
            raise Corrupt(f"snapshot at {self.meta.index} arrived with another digest")
        meta = self.meta
        return GroupRecord(self._level, self.slot, meta.index, meta.term, meta.config, self._digest)


def check_digest(store: ViewableStore, group: int) -> SnapshotMeta | None:
    """Read all of a Raft group's records from LMDB and verify them against the stored digest.

    Returns the log position, or None if it was never flushed. Raises Corrupt when records are
    missing, superfluous or damaged; Unavailable when the map grew meanwhile.
    """
    view = store.view()
    try:
        data = view.get(meta_key(group))
        if data is None:
            return None
        record = decode_group(data)
        total = 0
        for key, value in view.scan(*slot_range(record.slot)):
            if not key.startswith(TRACKER_PREFIX, 2):
                total += record_hash(key[2:], value)
    finally:
        view.close()
    if record.digest and (total & _DIGEST_MASK).to_bytes(16, "little") != record.digest:
        raise Corrupt(
            f"group {group}: the records at {record.applied} do not match the stored digest",
            group=group,
        )
    return SnapshotMeta(index=record.applied, term=record.term, config=record.config)


def wipe(store: ViewableStore, slot: int) -> None:
    """Delete one replica's key range (slot) from LMDB, a few thousand records per transaction."""
    start, end = slot_range(slot)
    while True:
        changes: list[tuple[bytes, bytes | None]] = []
        for key, _ in store.scan(start, end):
            changes.append((key, None))
            if len(changes) == _WIPE_RECORDS:
                break
        if not changes:
            return
        store.write(changes, sync=False)


def wipe_orphans(store: ViewableStore, used: set[int]) -> None:
    """Delete all LMDB key ranges (slots) that no replica uses."""
    slot = 0
    while slot <= SLOT_MAX:
        first = next(iter(store.scan(slot_range(slot)[0], b"\xff\xff")), None)
        if first is None:
            return
        slot = int.from_bytes(first[0][:2], "big")
        if slot not in used:
            wipe(store, slot)
        slot += 1
