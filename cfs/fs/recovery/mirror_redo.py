"""Rebuilds the records of a copy of a mirror that rest on a stale read of its node.

If a disk silently returns an earlier page of the state store, the node changes those records from
their earlier values, and the copies get the result. The group then fails its digest everywhere. But
a copy is only appended to: it still has the records with which it was filled, and every log entry
since. So those entries are executed again, on those records.

A command may now have another result than the one that was acknowledged, as when it creates a name
that the stale page did not show. Later commands name inodes by number, and must not reach other
files. So the entries between two writes of the state count only if they use up the same inode
numbers as before, and leave its inodes. Otherwise that write is taken as it is: the later change
wins, and fsck reports an inode that has lost its name.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from cfs.core.errors import Corrupt
from cfs.core.ids import ROOT_GROUP
from cfs.core.kv import ViewableStore
from cfs.core.machine import StateMachine
from cfs.core.meta import keys
from cfs.core.meta.records import STATE
from cfs.core.raft.message import EntryKind, LogEntry
from cfs.fs.meta.log.wal_format import Kind
from cfs.fs.meta.mirror.copy_format import Frame, StateChanges
from cfs.fs.meta.mirror.ending import groups_after
from cfs.fs.meta.mirror.replay import Replay, assemble, segment_reader
from cfs.fs.meta.state.group_record import (
    TRACKER_PREFIX,
    GroupRecord,
    decode_group,
    encode_group,
    meta_key,
    pack_slot,
    record_hash,
)
from cfs.fs.meta.state.overlay import Changes
from cfs.fs.meta.state.snapshot import wipe
from cfs.fs.meta.state.transaction import Transaction

_INODE = keys.inode(0)[:1]


class Redo(NamedTuple):
    """The plan for one Raft group of a copy. Its methods raise Corrupt and OSError."""

    replay: Replay
    group: int
    base: Replay
    """The group's records after the frame with the number `base_at`."""
    base_at: int

    def run(self, store: ViewableStore, machine: StateMachine) -> None:
        """Durably replace the group's records in a store that has the copy's contents."""
        wipe(store, self.replay.stale[self.group].slot)
        for batch in filter(None, self.base.records()):
            store.write(batch, sync=False)
        records, log = _Records(store, self.group), _Log(self.replay, self.group)
        for record, written in self._later_writes():
            if record.applied > records.header.applied:
                entries = log.take(records.header.applied, record)
                changes = self._execute(machine, records, entries, written) if entries else written
                records.fold(changes)
                records.header = record
        records.close()

    def _later_writes(self) -> Iterator[tuple[GroupRecord, Changes]]:
        prefix = pack_slot(self.replay.stale[self.group].slot)
        for number, write in _writes(self.replay):
            changes = dict(write.changes) if number > self.base_at else {}
            if data := changes.get(meta_key(self.group)):
                own = {key[2:]: value for key, value in changes.items() if key[:2] == prefix}
                digested = {k: v for k, v in own.items() if not k.startswith(TRACKER_PREFIX)}
                yield decode_group(data), digested

    def _execute(
        self, machine: StateMachine, records: _Records, entries: list[LogEntry], written: Changes
    ) -> Changes:
        transaction = Transaction(records)
        for entry in entries:
            if entry.kind is EntryKind.COMMAND:
                machine.apply(transaction, entry.index, entry.data)
        if self.group == ROOT_GROUP:
            return transaction.changes
        serial = _serial(written.get(keys.STATE) or records.get(keys.STATE))
        inodes = (key for key, value in written.items() if value and key[:1] == _INODE)
        is_same = _serial(transaction.get(keys.STATE)) == serial and all(
            map(transaction.get, inodes)
        )
        return transaction.changes if is_same else written


def plan(replay: Replay) -> list[Redo]:
    """Plan for each stale group of a checked copy; for none if one was stale from the beginning.

    Raises Corrupt, OSError.
    """
    plans = [_plan(replay, group, record.slot) for group, record in replay.stale.items()]
    for each in plans:
        for _ in each.base.check():
            pass
    return [] if any(each.base.stale for each in plans) else plans


def _plan(replay: Replay, group: int, slot: int) -> Redo:
    """Begin at the first write after the copy was filled, or after the group got its slot."""
    base_at: int | None = None
    for number, write in _writes(replay):
        data = None if write.groups is None else groups_after(write).get(meta_key(group))
        if data is None or decode_group(data).slot != slot:
            base_at = None
        elif base_at is None:
            base_at = number
    if base_at is None:
        raise Corrupt(f"it has no complete state of group {group}")
    own = pack_slot(slot), meta_key(group)

    def frames() -> Iterator[Frame]:
        for _, frame in zip(range(base_at + 1), replay.frames(), strict=False):
            if isinstance(write := frame.record, StateChanges):
                changes = [pair for pair in write.changes if pair[0].startswith(own)]
                yield replace(frame, record=StateChanges(changes, write.groups))

    return Redo(replay, group, Replay(frames), base_at)


class _Records:
    """The records of one group in a store, and their digest; implements `transaction.Base`."""

    def __init__(self, store: ViewableStore, group: int) -> None:
        data = store.get(meta_key(group))
        assert data is not None
        self.header = decode_group(data)
        self._store, self._group = store, group
        self._prefix = pack_slot(self.header.slot)
        self._digest = int.from_bytes(self.header.digest, "little")

    def get(self, key: bytes) -> bytes | None:
        return self._store.get(self._prefix + key)

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        pairs = self._store.scan(self._prefix + start, self._prefix + end, reverse=reverse)
        return ((key[2:], value) for key, value in pairs)

    def fold(self, changes: Changes) -> None:
        for key, value in changes.items():
            for sign, each in ((-1, self.get(key)), (1, value)):
                self._digest += 0 if each is None else sign * record_hash(key, each)
        self._store.write([(self._prefix + k, v) for k, v in changes.items()], sync=False)

    def close(self) -> None:
        header = replace(self.header, digest=(self._digest % (1 << 128)).to_bytes(16, "little"))
        self._store.write([(meta_key(self._group), encode_group(header))], sync=True)


class _Log:
    """All entries of one group in a copy, also those of removed segments, read as needed."""

    def __init__(self, replay: Replay, group: int) -> None:
        self._unread = _entries(replay, group)
        self._entries: dict[int, LogEntry] = {}
        self._reached = (0, 0)

    def take(self, after: int, record: GroupRecord) -> list[LogEntry]:
        """Return the entries from after an index up to a group's record; none if any is missing."""
        while self._reached < (record.term, record.applied) and (entry := next(self._unread, None)):
            self._reached = max(self._reached, (entry.term, entry.index))
            if entry.index > after:
                self._entries[entry.index] = entry
        indexes = range(after + 1, record.applied + 1)
        entries = [self._entries.pop(index) for index in indexes if index in self._entries]
        return entries if len(entries) == len(indexes) and entries[-1].term == record.term else []


def _entries(replay: Replay, group: int) -> Iterator[LogEntry]:
    for name, data in _segments(replay):
        with suppress(Corrupt):  # it was removed before the copy had its beginning
            for batch in segment_reader(name, data).batches():
                for kind, number, body in batch:
                    if number == group and kind in (Kind.ENTRIES, Kind.COPY):
                        yield from body


def _segments(replay: Replay) -> Iterator[tuple[str, bytearray]]:
    segments: dict[str, bytearray] = {}
    for frame in replay.frames():
        yield from sorted(assemble(segments, frame.record).items())
    yield from sorted(segments.items())


def _writes(replay: Replay) -> Iterator[tuple[int, StateChanges]]:
    for number, frame in enumerate(replay.frames()):
        if isinstance(frame.record, StateChanges):
            yield number, frame.record


def _serial(state: bytes | None) -> int:
    return 0 if state is None else STATE.decode(state).serial
