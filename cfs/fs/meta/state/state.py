"""The applied state of every Raft group of a node: LMDB behind a bounded ordered overlay in memory.

Decides where a record lives and when it is durable. `apply` fills the *active* overlay; a flush
makes it the *flushing* one and a thread commits that to LMDB in one synced transaction. Reads ask
active, then flushing, then LMDB; scans merge the three. The log covers what is not flushed yet.

Invariants:

* A command enters whole or not at all: it runs in a `Transaction`, folded in by `commit`. A flush
  takes whole commands, and each group's applied index, term, configuration and digest travel in
  the same LMDB transaction.
* What a reader sees does not change when a flush begins or ends, only when `commit` runs; so the
  view is consistent between awaits. A scan inside a command sees the keys as of its start and the
  values as of each step, like `MemoryStore`, whatever has been flushed.
* `digest` is the sum modulo 2^128 of blake2b-128(u32 key length, key, value) over the records of
  a group, so replicas at equal applied index have equal digests and any order of changes agrees.
* Records read from LMDB or written by a flush are cached in two generations. The cache always
  matches LMDB, and any overlay takes precedence over it. Some records are also `resident`.
* A group's records lie in a *slot*; a snapshot fills a fresh slot, and one transaction points the
  group to it, so a crash leaves the old state or the new one. Slots without a group are wiped.

Keys in LMDB, numbers big endian:

    u16 slot, key            a record (slot 0..0xfffe)
    u16 slot, TRACKER_PREFIX see `tracker`
    u16 0xffff, u16 group    msgpack [level, slot, applied, term, config, digest 16 bytes]

All of it is used from the event loop except `commit_flush`, which blocks and runs in a thread.
Snapshots leave and arrive through `snapshot`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import TypeVar

import lmdb

from cfs.core import levels
from cfs.core.errors import Corrupt, Unavailable
from cfs.core.kv import Reader, ViewableStore, prefix_end
from cfs.core.raft.message import Config, SnapshotMeta
from cfs.fs.kv.prefetch import preloading
from cfs.fs.meta.state.change_log import ChangeLog
from cfs.fs.meta.state.flushed import Flushed
from cfs.fs.meta.state.group_record import (
    KEY_BYTES_USER_MAX,
    META_PREFIX,
    SLOT_MAX,
    TRACKER_PREFIX,
    GroupRecord,
    decode_group,
    encode_group,
    meta_key,
    pack_slot,
    record_hash,
    slot_range,
)
from cfs.fs.meta.state.overlay import Changes, Layer, merged
from cfs.fs.meta.state.resident import Resident
from cfs.fs.meta.state.tracker import Tracker
from cfs.fs.meta.state.transaction import Transaction
from cfs.net.caches import cache_limit

FLUSH_BYTES = 8 << 20
"""The size of unflushed in-memory changes that triggers an early flush to LMDB."""
FULL_BYTES = 64 << 20
"""The size of unflushed changes at which applying Raft entries waits for the disk to catch up."""
CLEAN_BYTES = cache_limit(32 << 20)
"""Size of the two-generation cache of LMDB records.

An LMDB read releases the GIL, and reacquiring it took up to 20 us in a profile.
"""
_RECORD_OVERHEAD_BYTES = 128
RECENT_MAX = 256
"""The number of recent state digests kept for comparing replicas: 25 KB per Raft group."""
_T = TypeVar("_T")
_DIGEST_MASK = (1 << 128) - 1


class State:
    """All Raft groups' state in one LMDB environment, which this object owns.

    In production the store is opened with `sync=True`: without it LMDB does not order its writes,
    and power loss during a flush could leave it unreadable.
    """

    def __init__(self, store: ViewableStore) -> None:
        self.store = store
        self.groups: dict[int, GroupState] = {}
        self._flushing: list[tuple[GroupState, Layer, GroupRecord]] = []
        self.reserved: set[int] = set()
        """The LMDB key ranges (slots) that incoming Raft snapshots are filling."""
        self.on_damage: Callable[[Corrupt], None] = lambda _error: None
        self.dirty_bytes = 0
        self.clean_bytes = 0
        for key, value in store.scan(META_PREFIX, META_PREFIX + b"\xff\xff\xff"):
            record = decode_group(value)
            group = int.from_bytes(key[2:], "big")
            self.groups[group] = GroupState(self, group, record)

    def create(self, group: int, config: Config) -> GroupState:
        """Begin an empty Raft group in memory; it is in LMDB from its first flush on."""
        assert group not in self.groups
        record = GroupRecord(levels.OLDEST, self.free_slot(), 0, 0, config, b"")
        self.groups[group] = GroupState(self, group, record)
        return self.groups[group]

    def free_slot(self) -> int:
        """Return an empty LMDB key range (slot) that no Raft group or incoming snapshot uses."""
        used = {g.slot for g in self.groups.values()} | self.reserved
        slot = 0
        while slot in used or next(self.store.scan(*slot_range(slot)), None) is not None:
            slot += 1
        assert slot <= SLOT_MAX
        return slot

    def damaged(self, error: Exception) -> Unavailable:
        """Stop the node because its metadata is corrupt; return an error that causes a retry.

        The error sends the caller to another node.
        """
        self.on_damage(_advised(error))
        return Unavailable(f"the state of this metadata node is damaged, it stops: {error}")

    # --- flushing

    @property
    def wants_flush(self) -> bool:
        """Whether enough changes are buffered in memory to flush them to LMDB immediately."""
        return self.dirty_bytes >= FLUSH_BYTES and not self._flushing

    @property
    def full(self) -> bool:
        """Whether applying Raft entries must wait for the LMDB flush in progress."""
        return self.dirty_bytes >= FULL_BYTES

    def begin_flush(self) -> bool:
        """Freeze every Raft group's buffered changes for a flush; False if there are none."""
        assert not self._flushing
        for group in self.groups.values():
            if group.dirty:
                self._flushing.append((group, group.begin_flush(), group.record()))
        self.dirty_bytes = 0
        return bool(self._flushing)

    def commit_flush(self) -> None:
        """Write the frozen in-memory changes to LMDB, durably. Blocks; runs in a thread."""
        changes: list[tuple[bytes, bytes | None]] = []
        for group, layer, record in self._flushing:
            prefix = pack_slot(record.slot)
            changes += [(prefix + key, value) for key, value in layer.values.items()]
            changes.append((meta_key(group.group), encode_group(record)))
        changes.sort(key=_first)
        try:
            self.store.write(changes, sync=True)
        except Corrupt as error:
            raise _advised(error) from error

    def end_flush(self) -> None:
        """Drop the in-memory changes that a flush has written to LMDB."""
        for group, _, record in self._flushing:
            group.end_flush(record)
        self._flushing = []
        self.age_clean()

    def undo_flush(self) -> None:
        """Merge the changes of a failed LMDB flush back into the active write buffers."""
        for group, _, _ in self._flushing:
            self.dirty_bytes += group.undo_flush()
        self._flushing = []

    def age_clean(self) -> None:
        """Drop the older generation of the record cache if the newer one is full."""
        if self.clean_bytes > CLEAN_BYTES // 2:
            self.clean_bytes = 0
            for group in self.groups.values():
                group.age_clean()


class GroupState:
    """A read-only key-value view (`Reader`) of one Raft group's state at its applied index."""

    def __init__(self, state: State, group: int, record: GroupRecord) -> None:
        self._state = state
        self.group = group
        self.slot = record.slot
        self._store = self._reader()
        self._prefix = pack_slot(record.slot)
        self.applied = record.applied
        self.term = record.term
        self.config = record.config
        """The Raft membership as of the last applied log entry."""
        self.level = record.level
        """The Raft group's feature level as of the last applied log entry."""
        self._digest = int.from_bytes(record.digest, "little")
        self.flushed = SnapshotMeta(index=record.applied, term=record.term, config=record.config)
        """The Raft log position up to which the applied state has been flushed to LMDB."""
        self.dirty = False
        self.recent: deque[tuple[int, int]] = deque(maxlen=RECENT_MAX)
        """State digests at recently applied Raft indexes, for comparing replicas at one index."""
        self.change_log: ChangeLog | None = None
        self._active = Layer()
        self._active_bytes = 0
        self._flushing_bytes = 0
        self._flushing: Layer | None = None
        self._clean: Changes = {}
        self._clean_old: Changes = {}
        self.tracker = self._stored_tracker()

    @property
    def digests(self) -> dict[int, bytes]:
        """The state digests at recently applied log indexes, always including the latest."""
        recent = {index: digest.to_bytes(16, "little") for index, digest in self.recent}
        return {self.applied: self.digest, **recent}

    @property
    def digest(self) -> bytes:
        """The 16-byte multiset hash of the replica's applied state; equal on equal replicas."""
        return self._digest.to_bytes(16, "little")

    @property
    def unflushed(self) -> Layer:
        """The changes that the next flush will write."""
        return self._active

    def get(self, key: bytes) -> bytes | None:
        """Return the value stored under `key`, or None."""
        values = self._active.values
        if key in values:
            return values[key]
        if self._flushing is not None:
            values = self._flushing.values
            if key in values:
                return values[key]
        if key in self._clean:
            return self._clean[key]
        if key in self._clean_old:
            value = self._clean_old[key]
        else:
            try:
                value = self._store.get(self._prefix + key)
            except (Corrupt, lmdb.Error) as error:
                raise self._state.damaged(error) from error
        self._clean[key] = value
        state = self._state
        state.clean_bytes += len(key) + (len(value) if value else 0) + _RECORD_OVERHEAD_BYTES
        if state.clean_bytes > CLEAN_BYTES // 2:
            state.age_clean()
        return value

    def age_clean(self) -> None:
        """Age the two-generation cache of LMDB records, dropping the older generation."""
        self._clean_old, self._clean = self._clean, {}

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key-value pairs with `start <= key < end`, in forward or reverse order."""
        layers = [self._active]
        if self._flushing is not None:
            layers.append(self._flushing)
        return merged(layers, self._below(start, end, reverse), start, end, reverse=reverse)

    def query(self, function: Callable[[Reader], _T]) -> _T:
        """Call a function that reads many records.

        It must use only its reader and change nothing, because a thread may run it as well.
        """

        def preload() -> None:
            with closing(Flushed(self._state.store, self._prefix)) as flushed:
                function(flushed)

        return preloading(lambda: function(self), preload)

    def transaction(self) -> Transaction:
        """Start a key-value transaction in which to apply one Raft command."""
        return Transaction(self)

    def raise_level(self, level: int) -> None:
        """Raise the Raft group's feature level when its entry is applied. Raises Newer."""
        self.level = max(self.level, levels.require_supported(level, f"Raft group {self.group}"))

    def mark(self, number: int) -> None:
        """Mark a site replication recovery point, and track the keys that change after it."""
        self.tracker = self.tracker or Tracker()
        self.tracker.mark(number)

    def mark_entry(self, number: int) -> bytes:
        """Encode a MARK entry: u64 mark and, from level 5, the oldest mark still needed (u64).

        Only the leader learns which recovery point the other site has.
        """
        data = number.to_bytes(8, "big")
        if self.tracker is not None and self.level >= levels.SITE_RESUME:
            data += self.tracker.oldest.to_bytes(8, "big")
        return data

    def apply_mark(self, entry: bytes) -> None:
        """Apply a MARK entry; see `mark_entry`."""
        if self.tracker is not None:
            self.tracker.release(int.from_bytes(entry[8:], "big"))
        self.mark(int.from_bytes(entry[:8], "big"))

    def advance(self, index: int, term: int, config: Config | None = None) -> None:
        """Record that all Raft log entries up to `index` have been applied."""
        assert index == self.applied + 1, (index, self.applied)
        self.applied = index
        self.term = term
        self.dirty = True
        self.recent.append((index, self._digest))
        if config is not None:
            self.config = config

    def fold(self, changes: Changes) -> None:
        """Apply a command's key-value changes atomically and update the state digest."""
        delta = 0
        size = 0
        active = self._active
        olds = [self.get(key) for key in changes]  # first, because a read may raise NotCached
        tracker = self.tracker
        if self.change_log is not None:
            self.change_log.append(changes)
        for (key, value), old in zip(changes.items(), olds, strict=True):
            assert 0 < len(key) <= KEY_BYTES_USER_MAX, key
            if old == value:
                continue
            if old is not None:
                delta -= record_hash(key, old)
            if value is not None:
                delta += record_hash(key, value)
                size += len(value)
            active.put(key, value)
            if tracker is not None:
                tracker.changed(key, old)
            size += len(key) + _RECORD_OVERHEAD_BYTES
        self._digest = self._digest + delta & _DIGEST_MASK
        self._active_bytes += size
        self._state.dirty_bytes += size

    def take_over(self, changes: Changes, digest: bytes) -> None:
        """Apply key-value changes and adopt another replica's state digest instead of hashing."""
        if self.tracker is not None:
            if self.tracker.before is not None:  # the tracker needs the old values
                self.fold(changes)
                return
            for key in changes:
                self.tracker.changed(key, None)
        self._active.put_all(changes)
        if self.change_log is not None:
            self.change_log.append(changes)
        size = sum(map(len, changes)) + sum(map(len, filter(None, changes.values())))
        size += len(changes) * _RECORD_OVERHEAD_BYTES
        self._digest = int.from_bytes(digest, "little")
        self._active_bytes += size
        self._state.dirty_bytes += size

    def record(self) -> GroupRecord:
        """Return the Raft group's current header record."""
        return GroupRecord(self.level, self.slot, self.applied, self.term, self.config, self.digest)

    def begin_flush(self) -> Layer:
        """Freeze this Raft group's buffered changes for a flush to LMDB, and return them."""
        assert self._flushing is None
        if self.tracker is not None and self.level >= levels.SITE_RESUME:
            for key, value in self.tracker.save(self.applied, self.digest).items():
                self._active.put(key, value)
                self._active_bytes += len(value or b"") + _RECORD_OVERHEAD_BYTES
        self._flushing, self._active = self._active, Layer()
        self._flushing_bytes, self._active_bytes = self._active_bytes, 0
        self.dirty = False
        return self._flushing

    def end_flush(self, record: GroupRecord) -> None:
        """Move the changes that were flushed to LMDB into the read cache."""
        assert self._flushing is not None
        flushed = self._flushing.values
        self._store.follow(flushed.items())
        self._clean.update(flushed)
        self._state.clean_bytes += self._flushing_bytes
        self._flushing = None
        self.flushed = SnapshotMeta(index=record.applied, term=record.term, config=record.config)

    def undo_flush(self) -> int:
        """Return the changes of a failed LMDB flush to the in-memory write buffer.

        Returns the bytes that are dirty again.
        """
        assert self._flushing is not None
        for key, value in self._active.values.items():
            self._flushing.put(key, value)
        self._active, self._flushing = self._flushing, None
        dirty_bytes, self._flushing_bytes = self._flushing_bytes, 0
        self._active_bytes += dirty_bytes
        self.dirty = True
        return dirty_bytes

    def replace(self, record: GroupRecord) -> None:
        """Switch the replica to an installed Raft snapshot, dropping write buffers and caches.

        The snapshot is already durable.
        """
        assert self._flushing is None
        self._active = Layer()
        self._active_bytes = 0
        self._clean, self._clean_old = {}, {}
        self.change_log = None
        self.dirty = False
        self.slot = record.slot
        self._store = self._reader()
        self._prefix = pack_slot(record.slot)
        self.applied, self.term, self.config = record.applied, record.term, record.config
        self.level = record.level
        self._digest = int.from_bytes(record.digest, "little")
        self.recent.clear()
        self.tracker = self._stored_tracker()
        self.flushed = SnapshotMeta(index=record.applied, term=record.term, config=record.config)

    def _reader(self) -> Resident:
        return Resident(self._state.store, self.group, self.slot)

    def _stored_tracker(self) -> Tracker | None:
        if self.level < levels.SITE_RESUME:
            return None
        start = self._prefix + TRACKER_PREFIX
        try:
            stored = {key[2:]: value for key, value in self._store.scan(start, prefix_end(start))}
        except (Corrupt, lmdb.Error) as error:
            raise _advised(error) from error
        return Tracker.load(stored, self.applied, self.digest) if stored else None

    def _below(self, start: bytes, end: bytes, reverse: bool) -> Iterator[tuple[bytes, bytes]]:  # noqa: FBT001
        prefix = self._prefix
        try:
            for key, value in self._store.scan(prefix + start, prefix + end, reverse=reverse):
                yield key[2:], value
        except (Corrupt, lmdb.Error) as error:
            raise self._state.damaged(error) from error


def _advised(error: Exception) -> Corrupt:
    return Corrupt(
        f"the metadata kept here is damaged ({error}), so this node stops and its peers "
        "continue: run 'cfs node rebuild-meta' on its directory, then start it",
        fact=str(error),
    )


def _first(pair: tuple[bytes, bytes | None]) -> bytes:
    return pair[0]
