"""The index of one disk: where each fragment is, and this disk's part of the dedupe index.

Owns the keys of one `cfs.core.kv.Store`. Numbers big endian:

    F segment(16) index(2)       a fragment: `FragmentEntry`, byte table below
    D chunk key                  a dedupe entry: msgpack `ChunkRef` after a version byte (1)
    R segment(16) chunk key      empty: the dedupe entries that point to a segment
    U number(2)                  bytes(8) that a volume of the namespace takes (level 7)
    P volume(4) offset(8)        length(4): a dead record whose blocks are not known to be free
    V volume(4)                  use of a volume: fragments(4) stored(8) raw(8) sealed(8)
    H segment(16)                wall clock(8), s, of a client's last read; only with a tier
    O segment(16) index(2)       empty: a fragment with another encoding than `M encoding` (level 5)
    M encoding                   data(2) parity(2) longest replicated segment(4); while `O` is being
                                 built, followed by the `F` key at which that continues
    M classes                    the same for each storage class: number(1) data(2) parity(2)
    M tiered                     stubs(8), and for those of fragment 0: segments(8) bytes(8)
    M position                   volume(4) offset(8): the index holds every record before it
    M corrupt, M lost            counters(8)
    M lostms                     wall clock(8), ms, when logs last turned out to lack something
    M scrub                      the scrubber's saved progress
    M format                     the version, where it is a later one

    Entry: version 1 (1) volume(4) offset(8) payload length(4) data(2) parity(2) segment length(4)
           raw(8) sealed(8) written_ns(8) block checksums(4 each)
    Entry of a stub: the same with version 2, followed by the stub

A chunk key is the chunk id(32), followed by the number(2) of its volume unless that is the default
one. Elsewhere in this table, a volume is a log file.

The block checksums are here too, so that a read costs one access to the disk, not two. Where values
of a later version are written, `M format` has named it before. The store has every value under a
checksum, so another version is no damage.

Changes collect in memory and go to the store together, synced, in `commit`, with the log position
they reach: the store holds the state at one log position, and a crash loses only logged changes.
Dedupe entries are in no log: losing the newest costs space, nothing else.

Any thread may read. Fragments and positions change in one thread at a time (under the write lock);
`publish` may come from another.
"""

from __future__ import annotations

import struct
import threading
from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator
from itertools import islice

import lmdb
import msgspec
from sortedcontainers import SortedDict

from cfs.core.api.cluster import Profile
from cfs.core.api.moving import Encoding
from cfs.core.api.store import ChunkRef
from cfs.core.errors import Corrupt, Unavailable
from cfs.core.formats import Format
from cfs.core.ids import chunk_key, volume_of_segment
from cfs.core.kv import Store, prefix_end
from cfs.core.levels import OLDEST, TIERING, packer
from cfs.fs.store.entry import FragmentEntry, Use

_FORMAT = Format(
    "the fragment index", "the disk stays as it is, out of use", levels=(OLDEST, TIERING)
)
PENDING_MAX = 20_000
"""The number of buffered index changes at which a commit is due: 10 MB at 500 bytes each."""
ENTRY_BYTES = 256
"""The space that a dedupe entry counts as."""

_entry = struct.Struct(">BIQIHHIQQQ")
_use = struct.Struct(">IQQQ")
_location = struct.Struct(">IQ")
_u16, _u32, _u64 = (struct.Struct(form) for form in (">H", ">I", ">Q"))
_POSITION, _CORRUPT, _SCRUB = b"Mposition", b"Mcorrupt", b"Mscrub"
_LOST, _LOST_MS, _FORMAT_KEY = b"Mlost", b"Mlostms", b"Mformat"
_TIERED, _tiered = b"Mtiered", struct.Struct(">QQQ")
_ENCODING, _encoding = b"Mencoding", struct.Struct(">HHI")
_CLASSES, _class = b"Mclasses", struct.Struct(">BHH")
_VERSION, _STUB_VERSION = 1, 2
_encode_ref = packer(ChunkRef)
_decode_ref = msgspec.msgpack.Decoder(ChunkRef).decode


class IndexDamaged(Unavailable):
    """The fragment index is unreadable and is being rebuilt from the logs; retry later."""


class FragmentIndex:
    """The fragment and dedupe index of one disk. Raises IndexDamaged or Newer."""

    def __init__(self, store: Store) -> None:
        self.damaged = False
        self._store = store
        self._lock, self._commit_lock = threading.Lock(), threading.Lock()
        self._pending: SortedDict[bytes, bytes | None] = SortedDict()
        self._frozen: SortedDict[bytes, bytes | None] = SortedDict()
        version = int.from_bytes(self._get(_FORMAT_KEY) or b"", "big")
        if version > _FORMAT.version:
            raise _FORMAT.later(version)
        self.stubs, self.tiered_segments, self.tiered_bytes = _tiered.unpack(
            self._get(_TIERED) or bytes(_tiered.size)
        )
        self._tracked: tuple[Encoding, bytes] | None = None
        """The encoding that the `O` keys refer to, and the key from which they are outdated."""
        if stored := self._get(_ENCODING):
            data, parity, longest = _encoding.unpack_from(stored)
            rows = _class.iter_unpack(self._get(_CLASSES) or b"")
            encoding = Encoding(
                profile=Profile(data, parity),
                replicated_bytes_max=longest,
                classes={number: Profile(*profile) for number, *profile in rows},
            )
            self._tracked = encoding, stored[_encoding.size :]
        position = self._get(_POSITION)
        self.position: tuple[int, int] | None = _location.unpack(position) if position else None
        self.corrupt_reads = self._number(_CORRUPT)
        self.lost = self._number(_LOST)
        self.lost_ms = self._number(_LOST_MS)
        self.volumes: dict[int, Use] = {
            _u32.unpack_from(key, 1)[0]: Use(*_use.unpack(value))
            for key, value in self._scan(b"V", b"W")
        }
        self.space: dict[int, int] = {
            _u16.unpack_from(key, 1)[0]: _u64.unpack(value)[0]
            for key, value in self._scan(b"U", b"V")
        }
        """The bytes of fragments and dedupe entries of each volume but the default one."""
        self.space_changes = 0
        self.dead: dict[tuple[int, int], int] = {
            _location.unpack_from(key, 1): _u32.unpack(value)[0]
            for key, value in self._scan(b"P", b"Q")
        }
        self.unpunched = dict(self.dead)
        """The deleted log records whose blocks were not hole-punched since the index was opened."""
        self.total = Use(
            *(sum(getattr(use, name) for use in self.volumes.values()) for name in _USE_FIELDS)
        )

    # --- fragments -----------------------------------------------------------------------------

    def get(self, segment: bytes, index: int) -> FragmentEntry | None:
        """Look up a fragment's location in the disk's index."""
        value = self._get(b"F" + segment + _u16.pack(index))
        return None if value is None else _decode(value)

    def of_segment(self, segment: bytes) -> list[tuple[int, FragmentEntry]]:
        """List the fragments of a segment."""
        start = b"F" + segment
        rows = self._scan(start, start + b"\xff\xff\xff")
        return [(_u16.unpack_from(key, 17)[0], _decode(value)) for key, value in rows]

    def after(self, segment: bytes, index: int) -> Iterator[tuple[bytes, int, FragmentEntry]]:
        """Yield the disk's fragments in order after the cursor `(segment, index)`.

        The cursor `(b"", 0)` yields all of them.
        """
        start = b"F" + segment + _u16.pack(index) + b"\0" if segment else b"F"
        for key, value in self._scan(start, b"G"):
            yield key[1:17], _u16.unpack_from(key, 17)[0], _decode(value)

    def write_times(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, int]]:
        """Yield the segment and `written_ns` of the fragments from `start` up to `end`, if any."""
        for key, value in self._scan(b"F" + start, b"F" + end if end else b"G"):
            yield key[1:17], _decode(value).written_ns

    def holding(self, segments: Collection[bytes]) -> list[bytes]:
        """Return those of the segments that may have a fragment on this disk."""
        return self._present(b"F", segments)

    def insert(self, segment: bytes, index: int, entry: FragmentEntry) -> None:
        """Index a fragment, marking any earlier record of it on this disk as dead."""
        self.remove(segment, index, keep=(entry.volume, entry.offset))
        value = _encode(entry)
        with self._lock:
            self._pending[b"F" + segment + _u16.pack(index)] = value
            self._count(index, entry, 1)
            self._count_space(segment, entry.span)
            if self._tracked and _differs(segment, entry, self._tracked[0]):
                self._pending[b"O" + segment + _u16.pack(index)] = b""

    def remove(
        self, segment: bytes, index: int, *, keep: tuple[int, int] | None = None
    ) -> FragmentEntry | None:
        """Remove and return a fragment's index entry, marking its disk space for reclamation.

        The log record is not marked as dead if it lies at `keep`.
        """
        entry = self.get(segment, index)
        if entry is None:
            return None
        was_read = self.last_read_s(segment)
        with self._lock:
            self._pending[b"F" + segment + _u16.pack(index)] = None
            if was_read:
                self._pending[b"H" + segment] = None
            self._count(index, entry, -1)
            self._count_space(segment, -entry.span)
            if self._tracked and (self._tracked[1] or _differs(segment, entry, self._tracked[0])):
                self._pending[b"O" + segment + _u16.pack(index)] = None
        if keep != (entry.volume, entry.offset):
            self.add_dead(entry.volume, entry.offset, entry.span)
        return entry

    def add_dead(self, volume: int, offset: int, length: int) -> None:
        """Mark a fragment log record as deleted, so that its disk blocks are freed."""
        with self._lock:
            self.dead[volume, offset] = self.unpunched[volume, offset] = length
            self._pending[b"P" + _location.pack(volume, offset)] = _u32.pack(length)

    def drop_dead(self, locations: Iterable[tuple[int, int]]) -> None:
        """Stop tracking deleted fragment log records whose disk blocks are durably freed."""
        with self._lock:
            for location in locations:
                self.unpunched.pop(location, None)
                if self.dead.pop(location, None) is not None:
                    self._pending[b"P" + _location.pack(*location)] = None

    def drop_volume(self, volume: int) -> None:
        """Remove from the disk's index a fragment log file that holds no fragments any more."""
        with self._lock:
            self.volumes.pop(volume, None)
            self._pending[b"V" + _u32.pack(volume)] = None
        self.drop_dead([location for location in list(self.dead) if location[0] == volume])

    def count_corrupt(self, count: int = 1) -> None:
        """Count reads that failed their checksum."""
        with self._lock:
            self.corrupt_reads += count
            self._pending[_CORRUPT] = _u64.pack(self.corrupt_reads)

    def count_lost(self, count: int) -> None:
        """Count records found damaged in a log."""
        if not count:
            return
        with self._lock:
            self.lost += count
            self._pending[_LOST] = _u64.pack(self.lost)

    def note_loss(self, now_ms: int) -> None:
        """Record that fragments stored on this disk were lost and need to be rebuilt."""
        with self._lock:
            self.lost_ms = now_ms
            self._pending[_LOST_MS] = _u64.pack(now_ms)

    def last_read_s(self, segment: bytes) -> int:
        """Return the wall-clock time of a client's last recorded read of a segment, or 0."""
        return self._number(b"H" + segment)

    def note_read(self, segment: bytes, now_s: int) -> None:
        """Record a client's read of a segment; it is durable after the next commit."""
        with self._lock:
            self._pending[b"H" + segment] = _u64.pack(now_s)

    def scrub_progress(self) -> bytes | None:
        """Return the scrubber's saved progress, if any."""
        return self._get(_SCRUB)

    def save_scrub_progress(self, progress: bytes) -> None:
        """Save the scrubber's progress; it is durable after the next commit."""
        with self._lock:
            self._pending[_SCRUB] = progress

    # --- fragments to re-encode ----------------------------------------------------------------

    def tracks(self, encoding: Encoding) -> bool:
        """Return whether `misencoded` yields every fragment that lacks this encoding."""
        return self._tracked == (encoding, b"")

    def misencoded(self, segment: bytes, index: int) -> Iterator[tuple[bytes, int, FragmentEntry]]:
        """Yield the fragments that lack the tracked encoding, with a cursor as for `after`."""
        start = b"O" + segment + _u16.pack(index) + b"\0" if segment else b"O"
        for key, _ in self._scan(start, b"P"):
            if (value := self._get(b"F" + key[1:])) is not None:
                yield key[1:17], _u16.unpack_from(key, 17)[0], _decode(value)

    def classify(self, encoding: Encoding, limit: int) -> None:
        """Compare the next fragments with an encoding; repeat until the index `tracks` it."""
        if self.tracks(encoding):
            return
        start = self._tracked[1] if self._tracked and self._tracked[0] == encoding else b"F"
        page = list(islice(self._scan(start, b"G"), limit + 1))
        changes: dict[bytes, bytes | None] = {}
        for key, value in page[:limit]:
            mark = b"" if _differs(key[1:17], _decode(value), encoding) else None
            if self._get(b"O" + key[1:]) != mark:
                changes[b"O" + key[1:]] = mark
        resume = page[limit][0] if len(page) > limit else b""
        profile, longest = encoding.profile, encoding.replicated_bytes_max
        changes[_ENCODING] = _encoding.pack(profile.data, profile.parity, longest) + resume
        rows = (_class.pack(n, p.data, p.parity) for n, p in encoding.classes.items())
        changes[_CLASSES] = b"".join(rows) or None
        with self._lock:
            self._pending.update(changes)
            self._tracked = encoding, resume

    # --- dedupe --------------------------------------------------------------------------------

    def find(self, key: bytes) -> ChunkRef | None:
        """Look up a chunk in the dedupe index, by `cfs.core.ids.chunk_key`."""
        value = self._get(b"D" + key)
        if value is None:
            return None
        if value[0] != _VERSION:
            raise _FORMAT.later(value[0])
        return _decode_ref(value[1:])

    def publish(self, refs: Iterable[ChunkRef]) -> None:
        """Add chunks to the dedupe index; a chunk's newest entry wins."""
        with self._lock:
            for ref in refs:
                key = chunk_key(ref.chunk_id, ref.key_version)
                if volume_of_segment(ref.segment) and self._get(b"R" + ref.segment + key) is None:
                    self._count_space(ref.segment, ENTRY_BYTES)
                self._pending[b"D" + key] = b"\x01" + _encode_ref(ref)
                self._pending[b"R" + ref.segment + key] = b""

    def entries(self, after: bytes, limit: int) -> list[tuple[bytes, list[ChunkRef]]]:
        """List the dedupe index entries by segment, starting after the data segment `after`."""
        rows: list[tuple[bytes, list[ChunkRef]]] = []
        for key, _ in self._scan(b"R" + after + b"\xff" * 33 if after else b"R", b"S"):
            segment, ref = key[1:17], self.find(key[17:])
            if not rows or rows[-1][0] != segment:
                rows.append((segment, []))
            if len(rows) > limit:
                return rows[:limit]
            if ref and ref.segment == segment:
                rows[-1][1].append(ref)
        return rows

    def forget_all(self, segments: Collection[bytes]) -> None:
        """Remove the dedupe entries that point to any of the segments."""
        for segment in self._present(b"R", segments):
            self.forget(segment)

    def forget(self, segment: bytes) -> None:
        """Remove the dedupe entries that point to a data segment."""
        start = b"R" + segment
        for key, _ in list(self._scan(start, prefix_end(start))):
            ref = self.find(key[17:])
            with self._lock:
                if volume_of_segment(segment) and self._get(key) is not None:
                    self._count_space(segment, -ENTRY_BYTES)
                self._pending[key] = None
                if ref is not None and ref.segment == segment:
                    self._pending[b"D" + key[17:]] = None

    # --- the store -----------------------------------------------------------------------------

    @property
    def pending(self) -> int:
        """The number of fragment index changes that are only in memory."""
        return len(self._pending) + len(self._frozen)

    def freeze(self, volume: int, offset: int) -> None:
        """Set aside the fragment index's pending changes, to be written by a checkpoint.

        They cover the log up to the given position. Call this between mutations.
        """
        with self._lock:
            if (volume, offset) != self.position:
                self.position = volume, offset
                self._pending[_POSITION] = _location.pack(volume, offset)
            if self._frozen:  # an earlier commit failed: the newer values win
                self._frozen.update(self._pending)
            else:
                self._frozen = self._pending
            self._pending = SortedDict()

    def commit(self) -> None:
        """Durably write the fragment index changes that were set aside for a checkpoint. Blocks.

        They stay frozen on an error.
        """
        with self._commit_lock:
            frozen = self._frozen
            if frozen:
                try:
                    self._store.write(frozen.items(), sync=True)
                except lmdb.Error as error:
                    raise self._damage(error) from error
            with self._lock:
                self._frozen = SortedDict()

    def bytes_used(self) -> int:
        """Return the bytes of disk space that the fragment index occupies."""
        return self._store.bytes_used()

    def close(self) -> None:
        """Close the fragment index; uncommitted changes are replayed at the next open."""
        self._store.close()

    def _get(self, key: bytes) -> bytes | None:
        # A value moves pending -> frozen -> store, so this order never misses it.
        for level in (self._pending, self._frozen):
            if key in level:
                value: bytes | None = level.get(key)
                return value
        try:
            return self._store.get(key)
        except (Corrupt, lmdb.Error) as error:
            raise self._damage(error) from error

    def _scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        with self._lock:
            newer: dict[bytes, bytes | None] = {
                key: level[key]
                for level in (self._frozen, self._pending)
                for key in level.irange(start, end, inclusive=(True, False))
            }
        keys = iter(sorted(newer))
        next_key = next(keys, None)
        try:
            for key, value in self._store.scan(start, end):
                while next_key is not None and next_key < key:
                    if (changed := newer[next_key]) is not None:
                        yield next_key, changed
                    next_key = next(keys, None)
                if key not in newer:
                    yield key, value
        except (Corrupt, lmdb.Error) as error:
            raise self._damage(error) from error
        while next_key is not None:
            if (changed := newer[next_key]) is not None:
                yield next_key, changed
            next_key = next(keys, None)

    def _present(self, prefix: bytes, segments: Collection[bytes]) -> list[bytes]:
        """Return the segments that have a key under a prefix, and perhaps some that just had one.

        Every disk is told of every deleted segment. Each lookup skips to the next segment that this
        disk knows, so a run of ids, as a large file has, costs only the disk's share of it.
        """
        if not segments:
            return []
        names = sorted(segments)
        start, end = prefix + names[0], prefix_end(prefix + names[-1])
        with self._lock:
            levels = (self._pending, self._frozen)
            found = {key[1:17] for level in levels for key in level.irange(start, end)}
        at = 0
        try:
            while at < len(names) and (
                row := next(self._store.scan(prefix + names[at], end), None)
            ):
                found.add(row[0][1:17])
                at = bisect_right(names, row[0][1:17], at + 1)
        except (Corrupt, lmdb.Error) as error:
            raise self._damage(error) from error
        return [name for name in names if name in found]

    def _damage(self, error: Exception) -> IndexDamaged:
        self.damaged = True
        return IndexDamaged(f"the fragment index is damaged ({error}) and is being rebuilt")

    def _number(self, key: bytes) -> int:
        value = self._get(key)
        return 0 if value is None else int(_u64.unpack(value)[0])

    def _count_space(self, segment: bytes, change: int) -> None:
        if not (volume := volume_of_segment(segment)):
            return
        self.space_changes += 1
        if (total := self.space.get(volume, 0) + change) > 0:
            self.space[volume] = total
            self._pending[b"U" + _u16.pack(volume)] = _u64.pack(total)
        else:
            self.space.pop(volume, None)
            self._pending[b"U" + _u16.pack(volume)] = None

    def _count(self, index: int, entry: FragmentEntry, sign: int) -> None:
        use = self.volumes.get(entry.volume, Use()).plus(index, entry, sign)
        self.volumes[entry.volume] = use
        self.total = self.total.plus(index, entry, sign)
        self._pending[b"V" + _u32.pack(entry.volume)] = _use.pack(*(msgspec.structs.astuple(use)))
        if entry.stub:
            self.stubs += sign
            if index == 0:
                self.tiered_segments += sign
                self.tiered_bytes += sign * entry.segment_length
            self._pending[_TIERED] = _tiered.pack(
                self.stubs, self.tiered_segments, self.tiered_bytes
            )
            self._pending[_FORMAT_KEY] = bytes([_STUB_VERSION])


_USE_FIELDS = ("fragments", "stored", "raw", "sealed")


def _differs(segment: bytes, entry: FragmentEntry, encoding: Encoding) -> bool:
    return not encoding.matches(segment, entry.data, entry.parity, entry.segment_length)


def _encode(entry: FragmentEntry) -> bytes:
    return (
        _entry.pack(
            _STUB_VERSION if entry.stub else _VERSION,
            entry.volume,
            entry.offset,
            entry.payload_length,
            entry.data,
            entry.parity,
            entry.segment_length,
            entry.raw_bytes,
            entry.sealed_bytes,
            entry.written_ns,
        )
        + entry.block_crcs
        + entry.stub
    )


def _decode(value: bytes) -> FragmentEntry:
    if value[0] not in (_VERSION, _STUB_VERSION):
        raise _FORMAT.later(value[0])
    (_, volume, offset, payload_length, data, parity, segment_length, raw, sealed, written_ns) = (
        _entry.unpack_from(value)
    )
    stub_at = len(value) - (payload_length if value[0] == _STUB_VERSION else 0)
    return FragmentEntry(
        volume=volume,
        offset=offset,
        payload_length=payload_length,
        data=data,
        parity=parity,
        segment_length=segment_length,
        raw_bytes=raw,
        sealed_bytes=sealed,
        written_ns=written_ns,
        block_crcs=value[_entry.size : stub_at],
        stub=value[stub_at:],
    )
