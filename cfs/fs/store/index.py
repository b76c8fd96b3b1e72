"""The index of one disk: where each fragment is.

Owns the keys of one `cfs.core.kv.Store`. Numbers big endian:

    F segment(16) index(2)       a fragment: `FragmentEntry`, byte table below
    L file(4) offset(8)          segment(16) index(2): the fragments in log order (level 9)
    B segment(0 or 16)           a block of the filter (`presence`), from that id on (level 9)
    M ordered                    the segment id below which `L` and `B` are complete (level 9)
    M compared                   the saved progress of the search for `duplicates` (level 9)
    D, R                         below level 9: `dedupe.legacy_table`
    U number(2)                  bytes(8) that a volume of the namespace takes (level 7)
    P file(4) offset(8)          length(4): a dead record whose blocks are not known to be free
    V file(4)                    use of a log file: fragments(4) stored(8) raw(8) sealed(8)
    H segment(16)                wall clock(8), s, of a client's last read; only with a tier
    O segment(16) index(2)       empty: a fragment with another encoding than `M encoding` (level 5)
    M encoding                   data(2) parity(2) longest replicated segment(4); while `O` is being
                                 built, followed by the `F` key at which that continues
    M classes                    the same for each storage class: number(1) data(2) parity(2)
    M tiered                     stubs(8), and for those of fragment 0: segments(8) bytes(8)
    M position                   file(4) offset(8): the index holds every record before it
    M corrupt, M lost            counters(8)
    M lostms                     wall clock(8), ms, when logs last turned out to lack something
    M scrub                      the scrubber's saved progress
    M format                     the version, where it is a later one

    Entry: version 1 (1) file(4) offset(8) payload length(4) data(2) parity(2) segment length(4)
           raw(8) sealed(8) written_ns(8) block checksums(4 each)
    Entry of a stub: the same with version 2, followed by the stub

The block checksums are here too, so that a read costs one access to the disk, not two. Where values
of a later version are written, `M format` has named it before. The store has every value under a
checksum, so another version is no damage.

Changes collect in memory and go to the store together, synced, in `commit`, with the log position
they reach: the store holds the state at one log position, and a crash loses only logged changes.

Any thread may read, and reads block, except for `may_hold`, `peek` and the attributes. Fragments
and positions change in one thread at a time (under the write lock).
"""

from __future__ import annotations

import struct
from collections import OrderedDict
from collections.abc import Collection, Iterable, Iterator
from itertools import islice

import msgspec

from cfs.core.api.cluster import Profile
from cfs.core.api.moving import Encoding
from cfs.core.formats import Format
from cfs.core.ids import volume_of_segment
from cfs.core.kv import Store
from cfs.core.levels import LARGE_DISKS, OLDEST, TIERING, Newer
from cfs.fs.store.buffered import BufferedPairs
from cfs.fs.store.entry import FragmentEntry, Use
from cfs.fs.store.presence import END, Changes, Presence
from cfs.net.caches import cache_limit

_FORMAT = Format(
    "the fragment index",
    "the disk stays as it is, out of use",
    levels=(OLDEST, TIERING, LARGE_DISKS),
)
PENDING_MAX = 20_000
"""The number of buffered index changes at which a commit is due: 10 MB at 500 bytes each."""
RECENT_MAX = cache_limit(4096)
"""The entries that `peek` can return, in 3 MB."""

_entry = struct.Struct(">BIQIHHIQQQ")
_use = struct.Struct(">IQQQ")
_location = struct.Struct(">IQ")
_u16, _u32, _u64 = (struct.Struct(form) for form in (">H", ">I", ">Q"))
_POSITION, _CORRUPT, _SCRUB = b"Mposition", b"Mcorrupt", b"Mscrub"
_LOST, _LOST_MS, _FORMAT_KEY = b"Mlost", b"Mlostms", b"Mformat"
_ORDERED, _COMPARED = b"Mordered", b"Mcompared"
_TIERED, _tiered = b"Mtiered", struct.Struct(">QQQ")
_ENCODING, _encoding = b"Mencoding", struct.Struct(">HHI")
_CLASSES, _class = b"Mclasses", struct.Struct(">BHH")
VALUE_VERSION, _STUB_VERSION, _ORDERED_VERSION = 1, 2, 3
LOG_START = bytes(_location.size)
"""The place before the first fragment in log order."""

Found = tuple[int, FragmentEntry]
"""The index of a fragment within its segment, and its entry."""
Step = tuple[bytes, bytes, int, FragmentEntry]
"""A cursor, and the segment, index and entry of the fragment behind which it continues."""


class FragmentIndex:
    """The fragment index of one disk. Raises IndexDamaged or Newer."""

    def __init__(self, store: Store) -> None:
        self.pairs = pairs = BufferedPairs(store)
        self._lock, self._get, self._scan = pairs.lock, pairs.get, pairs.scan
        self._version = int.from_bytes(self._get(_FORMAT_KEY) or b"", "big")
        if self._version > _FORMAT.version:
            raise _FORMAT.later(self._version)
        self._presence = Presence()
        if self.keeps_order:
            blocks = ((key[1:], block) for key, block in self._scan(b"B", b"C"))
            self._presence = Presence(blocks, self._get(_ORDERED) or b"")
        self._recent: OrderedDict[tuple[bytes, int], list[Found]] = OrderedDict()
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
        self.log_files: dict[int, Use] = {
            _u32.unpack_from(key, 1)[0]: Use(*_use.unpack(value))
            for key, value in self._scan(b"V", b"W")
        }
        self.occupied = {number for number, use in self.log_files.items() if use.fragments}
        """The log files that have live fragments."""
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
        self.suspects: list[tuple[bytes, int]] = []
        """The fragments that the replay of the log has indexed despite their damage."""
        self.total = Use(
            *(sum(getattr(use, name) for use in self.log_files.values()) for name in _USE_FIELDS)
        )
        if self.is_covered and (count := len(self._presence)) != self.total.fragments:
            raise pairs.damage(f"its filter has {count} of {self.total.fragments} fragments")

    # --- fragments -----------------------------------------------------------------------------

    def get(self, segment: bytes, index: int) -> FragmentEntry | None:
        """Look up a fragment's location in the disk's index."""
        value = self._get(b"F" + segment + _u16.pack(index)) if self.may_hold(segment) else None
        return None if value is None else _decode(value)

    def may_hold(self, segment: bytes) -> bool:
        """Return False if the disk certainly has no fragment of a segment."""
        with self._lock:
            return self._presence.may_hold(segment)

    def find(self, segment: bytes, index: int) -> Found | None:
        """Look up a fragment, and remember it for `peek`. An `index` of -1 matches any."""
        with self._lock:  # a change from here on takes the slot out of the cache
            slot = self._recent.setdefault((segment, index), [])
            self._recent.move_to_end((segment, index))
            if len(self._recent) > RECENT_MAX:
                self._recent.popitem(last=False)
        if not slot:
            if index < 0:
                slot += self.of_segment(segment)[:1]
            elif (entry := self.get(segment, index)) is not None:
                slot.append((index, entry))
        return slot[0] if slot else None

    def peek(self, segment: bytes, index: int) -> Found | None:
        """Return what `find` has recently found, unless it has changed since."""
        slot = self._recent.get((segment, index))
        return slot[0] if slot else None

    def of_segment(self, segment: bytes) -> list[tuple[int, FragmentEntry]]:
        """List the fragments of a segment."""
        start = b"F" + segment
        rows = self._scan(start, start + b"\xff\xff\xff") if self.may_hold(segment) else ()
        return [(_u16.unpack_from(key, 17)[0], _decode(value)) for key, value in rows]

    def after(self, segment: bytes, index: int) -> Iterator[tuple[bytes, int, FragmentEntry]]:
        """Yield the disk's fragments in order after the cursor `(segment, index)`.

        The cursor `(b"", 0)` yields all of them.
        """
        start = b"F" + segment + _u16.pack(index) + b"\0" if segment else b"F"
        for key, value in self._scan(start, b"G"):
            yield key[1:17], _u16.unpack_from(key, 17)[0], _decode(value)

    def walk(self, cursor: bytes, limit: int, end: tuple[int, int]) -> list[Step]:
        """List fragments after a cursor, each with its own: in log order if `is_ordered`.

        An empty cursor starts a walk up to the log position `end`, and so does one from before the
        index was ordered. Without an end, it would meet every fragment that it has repaired.
        """
        is_in_log = len(cursor) == 2 * _location.size
        if self.is_ordered:
            cursor = cursor if is_in_log else LOG_START + _location.pack(*end)
            after, until = cursor[: _location.size], cursor[_location.size :]
            steps = self._in_log(b"L" + after + b"\0", b"L" + until, limit)
            return [
                (place + until, segment, index, entry) for place, segment, index, entry in steps
            ]
        cursor = b"" if is_in_log else cursor
        rows = islice(self.after(cursor[:16], int.from_bytes(cursor[16:], "big")), limit)
        return [(row[0] + _u16.pack(row[1]), *row) for row in rows]

    def following(self, place: bytes, limit: int) -> list[Step]:
        """List the fragments after a place in the log, each with its own. It must be ordered."""
        return self._in_log(b"L" + place + b"\0", b"M", limit)

    def in_file(
        self, log_file: int, offset: int, limit: int
    ) -> list[tuple[bytes, int, FragmentEntry]]:
        """List the fragments of a log file from an offset on. The index must be ordered."""
        start, end = b"L" + _location.pack(log_file, offset), b"L" + _u32.pack(log_file + 1)
        return [row[1:] for row in self._in_log(start, end, limit)]

    def write_times(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, int]]:
        """Yield the segment and `written_ns` of the fragments from `start` up to `end`, if any."""
        for key, value in self._scan(b"F" + start, b"F" + end if end else b"G"):
            yield key[1:17], _decode(value).written_ns

    def holding(self, segments: Collection[bytes]) -> list[bytes]:
        """Return those of the segments that may have a fragment on this disk."""
        return self.pairs.present(b"F", [name for name in segments if self.may_hold(name)])

    def insert(self, segment: bytes, index: int, entry: FragmentEntry) -> None:
        """Index a fragment, marking any earlier record of it on this disk as dead."""
        old = self.get(segment, index)
        was_read = old and old.written_ns != entry.written_ns and self.last_read_s(segment)
        name, value = segment + _u16.pack(index), _encode(entry)
        with self._lock:
            pending = self.pairs.pending
            pending[b"F" + name] = value
            if old is None:
                self._store_blocks(self._presence.add(segment))
            else:
                self._unlist(segment, index, old, was_read=bool(was_read))
            if self.keeps_order:
                pending[_log_key(entry)] = name
            self._count(segment, index, entry, 1)
            if self._tracked and _differs(segment, entry, self._tracked[0]):
                pending[b"O" + name] = b""
        if old is not None and (old.log_file, old.offset) != (entry.log_file, entry.offset):
            self.add_dead(old.log_file, old.offset, old.span)
        if crowded := self._presence.crowded(segment):
            segments = [key[1:17] for key, _ in self._scan(b"F" + crowded[0], b"F" + crowded[1])]
            with self._lock:
                self._store_blocks(self._presence.split(crowded[0], segments))

    def remove(self, segment: bytes, index: int) -> None:
        """Remove a fragment's index entry, marking its disk space for reclamation."""
        entry = self.get(segment, index)
        if entry is None:
            return
        was_read = bool(self.last_read_s(segment))
        with self._lock:
            self.pairs.pending[b"F" + segment + _u16.pack(index)] = None
            self._store_blocks(self._presence.remove(segment))
            self._unlist(segment, index, entry, was_read=was_read)
        self.add_dead(entry.log_file, entry.offset, entry.span)

    def add_dead(self, log_file: int, offset: int, length: int) -> None:
        """Mark a fragment log record as deleted, so that its disk blocks are freed."""
        with self._lock:
            self.dead[log_file, offset] = self.unpunched[log_file, offset] = length
            self.pairs.pending[b"P" + _location.pack(log_file, offset)] = _u32.pack(length)

    def drop_dead(self, locations: Iterable[tuple[int, int]]) -> None:
        """Stop tracking deleted fragment log records whose disk blocks are durably freed."""
        with self._lock:
            for location in locations:
                self.unpunched.pop(location, None)
                if self.dead.pop(location, None) is not None:
                    self.pairs.pending[b"P" + _location.pack(*location)] = None

    def require_empty(self, log_file: int) -> None:
        """Check the count of a log file against the log order: a page may be out of date."""
        if self.keeps_order and self.in_file(log_file, 0, 1):
            raise self.pairs.damage(f"it does not count the fragments of log file {log_file}")

    def drop_log_file(self, log_file: int) -> None:
        """Remove from the disk's index a fragment log file that holds no fragments any more."""
        with self._lock:
            self.log_files.pop(log_file, None)
            self.pairs.pending[b"V" + _u32.pack(log_file)] = None
        self.drop_dead([location for location in list(self.dead) if location[0] == log_file])

    def count_space(self, segment: bytes, change: int) -> None:
        """Add to the bytes of a segment's volume. Hold the lock of `pairs`."""
        if not (volume := volume_of_segment(segment)):
            return
        self.space_changes += 1
        if (total := self.space.get(volume, 0) + change) > 0:
            self.space[volume] = total
            self.pairs.pending[b"U" + _u16.pack(volume)] = _u64.pack(total)
        else:
            self.space.pop(volume, None)
            self.pairs.pending[b"U" + _u16.pack(volume)] = None

    def count_corrupt(self, count: int = 1) -> None:
        """Count reads that failed their checksum."""
        with self._lock:
            self.corrupt_reads += count
            self.pairs.pending[_CORRUPT] = _u64.pack(self.corrupt_reads)

    def count_lost(self, count: int) -> None:
        """Count records found damaged in a log."""
        if not count:
            return
        with self._lock:
            self.lost += count
            self.pairs.pending[_LOST] = _u64.pack(self.lost)

    def note_loss(self, now_ms: int) -> None:
        """Record that fragments stored on this disk were lost and need to be rebuilt."""
        with self._lock:
            self.lost_ms = now_ms
            self.pairs.pending[_LOST_MS] = _u64.pack(now_ms)

    def last_read_s(self, segment: bytes) -> int:
        """Return the wall-clock time of a client's last recorded read of a segment, or 0."""
        return self._number(b"H" + segment)

    def note_read(self, segment: bytes, now_s: int) -> None:
        """Record a client's read of a segment; it is durable after the next commit."""
        with self._lock:
            self.pairs.pending[b"H" + segment] = _u64.pack(now_s)

    def scrub_progress(self) -> bytes | None:
        """Return the scrubber's saved progress, if any."""
        return self._get(_SCRUB)

    def save_scrub_progress(self, progress: bytes) -> None:
        """Save the scrubber's progress; it is durable after the next commit."""
        with self._lock:
            self.pairs.pending[_SCRUB] = progress

    def compared(self) -> bytes:
        """Return the saved progress of the search for duplicates; it may be empty."""
        return self._get(_COMPARED) or b""

    def save_compared(self, progress: bytes) -> None:
        """Save that progress; it is durable after the next commit."""
        with self._lock:
            self.pairs.pending[_COMPARED] = progress

    # --- the filter and the log order ----------------------------------------------------------

    @property
    def keeps_order(self) -> bool:
        """Whether the filter and the log order are stored, as far as they have been built."""
        return self._version >= _ORDERED_VERSION

    @property
    def is_covered(self) -> bool:
        """Whether the filter knows all fragments."""
        return self._presence.known_to == END

    @property
    def is_ordered(self) -> bool:
        """Whether all fragments can be listed in log order."""
        return self.keeps_order and self.is_covered

    def begin_order(self) -> None:
        """Change to the format of feature level 9; `cover` then has to start again."""
        with self._lock:
            self._presence = Presence()
            self._raise_version(_ORDERED_VERSION)

    def cover(self, limit: int) -> None:
        """Add about `limit` fragments to the filter, and to the log order if that is kept."""
        segments: list[bytes] = []
        order, known_to = {}, END
        for key, value in self._scan(b"F" + self._presence.known_to, b"G"):
            if len(segments) >= limit and key[1:17] != segments[-1]:
                known_to = key[1:17]
                break
            segments.append(key[1:17])
            order[b"L" + value[1 : 1 + _location.size]] = key[1:]
        with self._lock:
            self._store_blocks(self._presence.extend(segments, known_to))
            if self.keeps_order:
                self.pairs.pending.update({**order, _ORDERED: known_to})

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
            self.pairs.pending.update(changes)
            self._tracked = encoding, resume

    # --- the store -----------------------------------------------------------------------------

    @property
    def damaged(self) -> bool:
        """Whether the index must be rebuilt."""
        return self.pairs.damaged

    @property
    def pending(self) -> int:
        """The number of fragment index changes that are only in memory."""
        return self.pairs.unstored

    def freeze(self, log_file: int, offset: int) -> None:
        """Set aside the fragment index's pending changes, to be written by a checkpoint.

        They cover the log up to the given position. Call this between mutations.
        """
        with self._lock:
            if (log_file, offset) != self.position:
                self.position = log_file, offset
                self.pairs.pending[_POSITION] = _location.pack(log_file, offset)
        self.pairs.freeze()

    def commit(self) -> None:
        """Durably write the fragment index changes that were set aside for a checkpoint. Blocks.

        They stay frozen on an error.
        """
        self.pairs.commit()

    def close(self) -> None:
        """Close the fragment index; uncommitted changes are replayed at the next open."""
        self.pairs.close()

    def _in_log(self, start: bytes, end: bytes, limit: int) -> list[Step]:
        steps: list[Step] = []
        order = self._scan(start, end)
        while page := list(islice(order, limit - len(steps))):
            values = self.pairs.get_many([b"F" + name for _, name in page])
            for (key, name), value in zip(page, values, strict=True):
                if value is not None and _log_key(entry := _decode(value)) == key:
                    steps.append((key[1:], name[:16], _u16.unpack_from(name, 16)[0], entry))
                    continue
                with self._lock:  # wait for the end of a change that may be half done
                    pass
                if self._get(key) is not None:
                    raise self.pairs.damage(f"it lacks the entry of fragment {name.hex()}")
        return steps

    def _unlist(self, segment: bytes, index: int, entry: FragmentEntry, *, was_read: bool) -> None:
        """Drop everything that refers to an entry which has been removed or replaced."""
        self._count(segment, index, entry, -1)
        if self.keeps_order:
            self.pairs.pending[_log_key(entry)] = None
        if was_read:
            self.pairs.pending[b"H" + segment] = None
        if self._tracked and (self._tracked[1] or _differs(segment, entry, self._tracked[0])):
            self.pairs.pending[b"O" + segment + _u16.pack(index)] = None

    def _store_blocks(self, changes: Changes) -> None:
        if self.keeps_order:
            for start, block in changes.items():
                self.pairs.pending[b"B" + start] = block

    def _raise_version(self, version: int) -> None:
        if version > self._version:
            self._version = version
            self.pairs.pending[_FORMAT_KEY] = bytes([version])

    def _number(self, key: bytes) -> int:
        value = self._get(key)
        return 0 if value is None else int(_u64.unpack(value)[0])

    def _count(self, segment: bytes, index: int, entry: FragmentEntry, sign: int) -> None:
        self._recent.pop((segment, index), None)
        self._recent.pop((segment, -1), None)
        self.count_space(segment, sign * entry.span)
        use = self.log_files.get(entry.log_file, Use()).plus(index, entry, sign)
        if min(counts := msgspec.structs.astuple(use)) < 0:
            raise self.pairs.damage(f"its count for log file {entry.log_file} is too low")
        self.log_files[entry.log_file] = use
        (self.occupied.add if use.fragments else self.occupied.discard)(entry.log_file)
        self.total = self.total.plus(index, entry, sign)
        self.pairs.pending[b"V" + _u32.pack(entry.log_file)] = _use.pack(*counts)
        if entry.stub:
            self.stubs += sign
            if index == 0:
                self.tiered_segments += sign
                self.tiered_bytes += sign * entry.segment_length
            self.pairs.pending[_TIERED] = _tiered.pack(
                self.stubs, self.tiered_segments, self.tiered_bytes
            )
            self._raise_version(_STUB_VERSION)


_USE_FIELDS = ("fragments", "stored", "raw", "sealed")


def too_new(version: int) -> Newer:
    """Return the error for a value of the index that a later release has written."""
    return _FORMAT.later(version)


def _log_key(entry: FragmentEntry) -> bytes:
    return b"L" + _location.pack(entry.log_file, entry.offset)


def _differs(segment: bytes, entry: FragmentEntry, encoding: Encoding) -> bool:
    return not encoding.matches(segment, entry.data, entry.parity, entry.segment_length)


def _encode(entry: FragmentEntry) -> bytes:
    return (
        _entry.pack(
            _STUB_VERSION if entry.stub else VALUE_VERSION,
            entry.log_file,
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
    if value[0] not in (VALUE_VERSION, _STUB_VERSION):
        raise _FORMAT.later(value[0])
    (_, log_file, offset, payload_length, data, parity, segment_length, raw, sealed, written_ns) = (
        _entry.unpack_from(value)
    )
    stub_at = len(value) - (payload_length if value[0] == _STUB_VERSION else 0)
    return FragmentEntry(
        log_file=log_file,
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
