"""The stored dedupe entries of one disk, from feature level 9: about 115 bytes for each chunk.

Owns the keys of a store of its own. Numbers big endian:

    C segment(16) id(8)    an entry, under the first bytes of its chunk id; byte table below
    K id(6) [volume(2)]    a *pointer* to the entry: msgpack of the two halves of its segment id
    G segment(16)          id(8) of each deleted entry whose pointer may still exist
    N                      version 1 (1), then msgpack `_Totals`

    Entry: flags(1): the length of the proof, plus 128 if the entry has a pointer
           data(1) parity(1) segment length(3) at(3) stored(3) raw(3) key counter(2) proof frames

A writer numbers its segments consecutively, so entries are written, listed and deleted with few
seeks. Each pointer costs one, so pointers are written within a budget. Those of *hooks*, one chunk
in 256, come first. On a busy hard disk most other entries get none, and are found only as the
neighbours of a hook (`following`).

A lookup compares only the first bytes of an id. That is enough for a hint, because a client checks
the proof against the whole id.

Call from one thread at a time. Calls raise what the store raises, and Corrupt for a bad value.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from itertools import islice

import msgspec

from cfs.core.api.store import ChunkRef
from cfs.core.errors import Corrupt
from cfs.core.formats import UNREADABLE, Format
from cfs.core.ids import CHUNK_ID_BYTES, KEY_COUNTER_BITS, counter_of_key, volume_of_segment
from cfs.core.kv import Store, prefix_end
from cfs.core.levels import LARGE_DISKS
from cfs.fs.store.buffered import segments_in
from cfs.fs.store.dedupe.budget import Budget

_FORMAT = Format(
    "the dedupe index of a disk", "it stays as it is, out of use", levels=(LARGE_DISKS,)
)
ID_BYTES = 8
ENTRY_BYTES = 256
"""The space that an entry counts as, in the limit of its volume."""
WAITING_MAX = 30_000
"""The pointers that wait in memory to be written, in 4 MB. Hooks have as many places again."""
BATCH_MIN = 32
"""The pointers that are written together on a hard disk. The batch doubles while it is fast."""
SMALL_BYTES = 8 << 20
"""In a table below this size, the pages are so close together that writes need no budget."""
_POINTER_ID_BYTES = 6
_WRITE_BURST_S = 0.5
_SYNC_S, _POINTER_S = 0.05, 0.001
"""A batch that takes longer than one sync, and this much for each pointer, has been seeking."""
_HAS_POINTER = 128
_NUMBER_BYTES = 3
_head = struct.Struct(">BBB3s3s3s3sH")
_halves = struct.Struct(">QQ")
_TOTALS = b"N"

_Changes = dict[bytes, bytes | None]


class _Totals(msgspec.Struct, array_like=True):
    buckets: bytes = bytes(32)
    """One bit for each first byte that a chunk id in the table has had, little endian."""
    space: dict[int, int] = {}


class Table:
    """The entries of one disk. Their `chunk_id` has only `ID_BYTES`."""

    def __init__(self, store: Store) -> None:
        self.store = store
        stored = store.get(_TOTALS)
        if stored and stored[0] > _FORMAT.version:
            raise _FORMAT.later(stored[0])
        try:
            totals = msgspec.msgpack.decode(stored[1:], type=_Totals) if stored else _Totals()
        except UNREADABLE as error:
            raise Corrupt(f"its totals cannot be read ({error})") from error
        self.buckets = int.from_bytes(totals.buckets, "little")
        self.space = totals.space
        """The bytes that the entries of each volume but the default one count as."""
        self._hooks: dict[bytes, bytes] = {}
        self._others: dict[bytes, bytes] = {}
        self._may_have_garbage = True
        self._batch = BATCH_MIN
        self._budget = Budget(_WRITE_BURST_S)

    @property
    def is_settled(self) -> bool:
        """Whether all pointers are up to date."""
        return not (self._hooks or self._others or self._may_have_garbage)

    def find(self, key: bytes) -> ChunkRef | None:
        """Look up a chunk by `cfs.core.ids.chunk_key`. A miss reads one page, and a hit two."""
        pointer = b"K" + key[:_POINTER_ID_BYTES] + key[CHUNK_ID_BYTES:]
        segment = self._waiting(key).get(pointer) or self._target(pointer)
        value = segment and self.store.get(entry := b"C" + segment + key[:ID_BYTES])
        return _decode(entry, value) if value else None

    def following(self, start: bytes) -> Iterator[ChunkRef]:
        """Yield the entries in the order of their segments, from `start` on."""
        return (_decode(key, value) for key, value in self.store.scan(b"C" + start, b"D"))

    def change(self, forgotten: Collection[bytes], refs: Iterable[ChunkRef]) -> None:
        """Remove the entries of some segments, and then add new ones."""
        changes: _Changes = {}
        space, buckets = Counter(self.space), self.buckets
        for segment in segments_in(self.store, b"C", forgotten):
            space[volume_of_segment(segment)] -= ENTRY_BYTES * self._remove(segment, changes)
        has_removed = bool(changes)
        for ref in refs:
            if _fits(ref):
                space[volume_of_segment(ref.segment)] += ENTRY_BYTES * self._add(ref, changes)
                buckets |= 1 << ref.chunk_id[0]
        totals = {volume: size for volume, size in space.items() if volume and size > 0}
        if (buckets, totals) != (self.buckets, self.space):
            encoded = msgspec.msgpack.encode(_Totals(buckets.to_bytes(32, "little"), totals))
            changes[_TOTALS] = bytes([_FORMAT.version]) + encoded
        if changes:
            self.store.write(changes.items(), sync=has_removed)
        self.buckets, self.space = buckets, totals

    def settle(self, *, urgently: bool = False) -> None:
        """Write and delete a batch of pointers, if the budget allows it or it is urgent."""
        if self.is_settled:
            return
        if self.store.bytes_used() < SMALL_BYTES:
            self._write_pointers(2 * WAITING_MAX, sync=False)
        elif urgently or not self._budget.is_spent:
            before, count = self._budget.charged_at, self._batch
            with self._budget.writing(_SYNC_S + count * _POINTER_S):
                is_full = self._write_pointers(count, sync=True)
            if self._budget.charged_at != before:
                self._batch = max(BATCH_MIN, count // 4)
            elif is_full:
                self._batch = min(WAITING_MAX, 2 * count)

    def _add(self, ref: ChunkRef, changes: _Changes) -> bool:
        """Add an entry; return whether it is new, which only volumes with a limit need to know."""
        key, waiting = b"C" + ref.segment + ref.chunk_id[:ID_BYTES], self._waiting(ref.chunk_id)
        has_room, old = len(waiting) < WAITING_MAX, None
        if volume_of_segment(ref.segment) or not has_room:
            old = changes[key] if key in changes else self.store.get(key)
        if has_room:
            waiting[_pointer_to(ref.segment, ref.chunk_id)] = ref.segment
        changes[key] = _encode(ref, has_pointer=has_room or bool(old and old[0] & _HAS_POINTER))
        return old is None

    def _remove(self, segment: bytes, changes: _Changes) -> int:
        """Remove a segment's entries, and return their number."""
        start, count = b"C" + segment, 0
        garbage = self.store.get(b"G" + segment) or b""
        for key, value in self.store.scan(start, prefix_end(start)):
            changes[key], count, short = None, count + 1, key[len(start) :]
            if value and value[0] & _HAS_POINTER:
                garbage += short
                waiting, pointer = self._waiting(short), _pointer_to(segment, short)
                if waiting.get(pointer) == segment:
                    del waiting[pointer]
        if garbage:
            changes[b"G" + segment], self._may_have_garbage = garbage, True
        return count

    def _write_pointers(self, limit: int, *, sync: bool) -> bool:
        """Write hooks, delete garbage, then write other pointers; return whether more is left."""
        changes: _Changes = {}
        hooks = list(islice(self._hooks, limit // 2 if self._may_have_garbage else limit))
        left = limit - len(hooks)
        if self._may_have_garbage:
            left -= self._collect(left, changes)
        for waiting, pointers in (
            (self._hooks, hooks),
            (self._others, list(islice(self._others, max(0, left)))),
        ):
            for pointer in pointers:
                changes[pointer] = msgspec.msgpack.encode(_halves.unpack(waiting.pop(pointer)))
        if changes:
            self.store.write(changes.items(), sync=sync)
        return not self.is_settled

    def _collect(self, limit: int, changes: _Changes) -> int:
        """Delete about `limit` pointers of deleted entries; return how many were examined."""
        count = 0
        for key, ids in self.store.scan(b"G", b"H"):
            if count >= limit:
                return count
            segment, changes[key] = key[1:], None
            for at in range(0, len(ids), ID_BYTES):
                short, count = ids[at : at + ID_BYTES], count + 1
                pointer = _pointer_to(segment, short)
                if self._target(pointer) == segment and not self.store.get(b"C" + segment + short):
                    changes[pointer] = None
        self._may_have_garbage = False
        return count

    def _waiting(self, chunk_id: bytes) -> dict[bytes, bytes]:
        return self._hooks if is_hook(chunk_id) else self._others

    def _target(self, pointer: bytes) -> bytes | None:
        value = self.store.get(pointer)
        try:
            return value and _halves.pack(*msgspec.msgpack.decode(value, type=tuple[int, int]))
        except (*UNREADABLE, struct.error) as error:
            raise Corrupt(f"a pointer cannot be read ({error})") from error


def is_hook(chunk_id: bytes) -> bool:
    """Return whether a chunk is in the sample that even a busy hard disk indexes and looks up."""
    return chunk_id[1:2] == b"\0"


def _pointer_to(segment: bytes, chunk_id: bytes) -> bytes:
    volume = volume_of_segment(segment)
    return b"K" + chunk_id[:_POINTER_ID_BYTES] + (volume.to_bytes(2, "big") if volume else b"")


def _fits(ref: ChunkRef) -> bool:
    """Return whether the fields have room for an entry; those of a valid segment do."""
    lengths = ref.segment_length, ref.at, ref.stored, ref.raw
    return max(ref.data, ref.parity) < 256 and max(lengths) < 1 << 8 * _NUMBER_BYTES


def _encode(ref: ChunkRef, *, has_pointer: bool) -> bytes:
    lengths = ref.segment_length, ref.at, ref.stored, ref.raw
    head = _head.pack(
        len(ref.proof) | _HAS_POINTER * has_pointer,
        ref.data,
        ref.parity,
        *(length.to_bytes(_NUMBER_BYTES, "big") for length in lengths),
        counter_of_key(ref.key_version),
    )
    return head + ref.proof + ref.frames


def _decode(key: bytes, value: bytes) -> ChunkRef:
    if len(key) != 17 + ID_BYTES or len(value) < _head.size:
        raise Corrupt("an entry has the wrong length")
    flags, data, parity, *lengths, counter = _head.unpack_from(value)
    segment_length, at, stored, raw = (int.from_bytes(length, "big") for length in lengths)
    segment, frames_at = key[1:17], _head.size + (flags & ~_HAS_POINTER)
    return ChunkRef(
        chunk_id=key[17:],
        segment=segment,
        data=data,
        parity=parity,
        segment_length=segment_length,
        at=at,
        stored=stored,
        raw=raw,
        key_version=volume_of_segment(segment) << KEY_COUNTER_BITS | counter,
        proof=value[_head.size : frames_at],
        frames=value[frames_at:],
    )
