"""A log in shared memory from which a new process recovers a client whose process was killed.

It holds what `handover.ClientState` needs and which inodes have changes at risk, but no dirty data.
It is a checkpoint followed by events, each written before its effect is acknowledged or sent. Only
a mount starts the log; until then, recording does nothing.

    0      the head of the gateway's last request, which the gateway reads to this place
    128    u8 format version, u8 the half that is in use
    4096   two halves, each a sequence of records; unwritten parts take no memory

    record   u64 subject, u64 value, u32 flags, 3 bytes padding, u8 `Event`
             after CHECKPOINT, LOCKS and OPERATION follow `value` bytes of msgpack

The writer can die at any instruction, so a record's last byte is written last and after its
msgpack, and a new checkpoint is complete in the other half before that half is put to use.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterator
from enum import IntEnum
from struct import Struct
from typing import NamedTuple

import msgspec

from cfs.core.formats import Format
from cfs.core.ledger import Entry
from cfs.fs.client.inodes.owner_locks import Owner, OwnerLocks
from cfs.net.identity import memory_file

_FORMAT = Format("the recovery log of a mount", "the mount is disconnected; mount it again")
HALF_BYTES = 512 << 20
"""Enough for the checkpoint of twenty million cached inodes."""
EVENT_BYTES_MIN = 1 << 20
"""A new checkpoint is due when the events outgrow both this size and the last checkpoint."""
IS_WAL = 1 << 31
"""Marks a write-ahead log in the thread id of `Event.TIED`. Release 1.0 sees an unknown thread."""
SYNCED_THEN_LOST = -1
"""The value of `OwnerLocks.synced` if an earlier process has lost changes since the fsync."""
_VERSION_AT, _HALF_AT, _START = 128, 129, 4096
_BYTES = _START + 2 * HALF_BYTES
_RECORD = Struct("=QQI3xB")
_SIZE = _RECORD.size


class Event(IntEnum):
    """The kind of a record, with the meaning of its subject, value and flags; see also `Entry`.

    After a rollback, the previous release may read the log. It ignores a value that it does not
    expect, but not a new kind.
    """

    CHECKPOINT = 1
    OPENED = 2
    """A handle, its inode and its open flags."""
    OPENED_DIRECTORY = 3
    """A handle and its inode."""
    CLOSED = 4
    """A handle of a file or a directory."""
    CACHED = 5
    """An inode that the kernel may have cached from now on."""
    DIRTY = 6
    """An inode with data that is not durable, until CLEAN."""
    CLEAN = 7
    QUEUED = 8
    """An inode with queued metadata operations, until APPLIED."""
    APPLIED = 9
    NUMBERED = 10
    """A shard and the session's first unused sequence number there."""
    LOCKS = 11
    """An inode, and one owner's locks on it."""
    BLANKET = 16
    """An inode, and whether the shard may have a blanket lock of this client on it."""
    TIED = 17
    """A journal's handle, its database's inode, and the thread that opened it."""
    SESSION_OPENED = 18
    """A shard, and `ShardSession.opened`."""
    OPERATION = 20
    """A key, and a `queue_log.LoggedOp`. The kinds from 19 on need level 8."""
    OPERATION_NUMBERED = 21
    """A key, and the operation's sequence number."""
    OPERATION_ENDED = 22
    """A key."""
    OPERATIONS_DOUBTFUL = 23
    """No subject: it concerns all operations that have not ended."""


_WITH_BODY = frozenset({Event.CHECKPOINT, Event.LOCKS, Event.OPERATION})
_KINDS: dict[int, Event | Entry] = {**{int(k): k for k in Event}, **{int(k): k for k in Entry}}


class Record(NamedTuple):
    """One entry of a recovery log."""

    event: Event | Entry
    subject: int
    value: int
    flags: int
    body: bytes


class Mark(NamedTuple):
    """The event byte of one record, which the native engine switches between two values."""

    descriptor: int
    offset: int
    dirty: int = Event.DIRTY
    clean: int = Event.CLEAN


def create() -> int:
    """Return the descriptor of a new, empty recovery log. Raises OSError."""
    descriptor = memory_file(b"cfs-recovery-log")
    try:
        os.ftruncate(descriptor, _BYTES)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def read(descriptor: int) -> Iterator[Record]:
    """Yield a log's checkpoint and the events since. Raises Newer for another format."""
    version, half = os.pread(descriptor, 2, _VERSION_AT)
    if version != _FORMAT.version:
        raise _FORMAT.later(version)
    with mmap.mmap(descriptor, _BYTES) as memory:
        at = _START + half * HALF_BYTES
        while True:
            subject, value, flags, event = _RECORD.unpack_from(memory, at)
            if not event:
                return
            start = at + _SIZE
            at = start + (value if event in _WITH_BODY else 0)
            yield Record(_KINDS[event], subject, value, flags, memory[start:at])


class RecoveryLog:
    """The writing side of one client's recovery log."""

    def __init__(self) -> None:
        self._memory: mmap.mmap | None = None
        self._descriptor = -1
        self._at = self._due_at = 0
        self._dirty: set[int] = set()
        self._queued: set[int] = set()

    def start(self, descriptor: int, checkpoint: bytes) -> None:
        """Record into a new log or a dead process's, before any change. Raises OSError.

        The descriptor must stay open.
        """
        self._memory, self._descriptor = mmap.mmap(descriptor, _BYTES), descriptor
        self.checkpoint(checkpoint)
        self._memory[_VERSION_AT] = _FORMAT.version

    @property
    def is_started(self) -> bool:
        """Whether events are recorded, so that another process can continue."""
        return self._memory is not None

    def head(self, size: int) -> memoryview:
        """Return the place for the head of the gateway's current request."""
        assert self._memory is not None
        assert size <= _VERSION_AT
        return memoryview(self._memory)[:size]

    @property
    def checkpoint_is_due(self) -> bool:
        """Whether the events take enough memory to be replaced by a checkpoint."""
        return self._at > self._due_at

    def checkpoint(self, state: bytes) -> None:
        """Replace the log's contents with the client's encoded state."""
        memory = self._memory
        assert memory is not None
        old = memory[_HALF_AT]
        start = self._at = _START + (1 - old) * HALF_BYTES
        memory.madvise(mmap.MADV_REMOVE, start, HALF_BYTES)  # a dead writer may have left a part
        self.put_body(Event.CHECKPOINT, 0, state)
        for event, inos in ((Event.DIRTY, self._dirty), (Event.QUEUED, self._queued)):
            for ino in inos:
                self.put(event, ino)
        memory[_HALF_AT] = 1 - old
        memory.madvise(mmap.MADV_REMOVE, _START + old * HALF_BYTES, HALF_BYTES)
        self._due_at = self._at + max(EVENT_BYTES_MIN, min(self._at - start, HALF_BYTES // 8))

    def put(self, event: Event | Entry, subject: int, value: int = 0, flags: int = 0) -> None:
        """Record an event."""
        if self._memory is not None:
            _RECORD.pack_into(self._memory, self._at, subject, value, flags, event)
            self._at += _SIZE

    def cached(self, ino: int) -> None:
        """Record that an inode is about to be passed to the kernel."""
        self.put(Event.CACHED, ino)

    def dirtied(self, ino: int) -> None:
        """Record that a file has data that a crash would lose."""
        if ino not in self._dirty and self._memory is not None:
            self._dirty.add(ino)
            self.put(Event.DIRTY, ino)

    def lend(self, ino: int) -> Mark | None:
        """Record a file as dirty, and return the mark with which a burst corrects that record.

        The caller must report the file as `cleaned` if the burst leaves the mark clean.
        """
        if self._memory is None:
            return None
        self._dirty.add(ino)
        self.put(Event.DIRTY, ino)
        return Mark(self._descriptor, self._at - 1)

    def cleaned(self, ino: int) -> None:
        """Record that a file's data is durable, or no longer needed."""
        if ino in self._dirty:
            self._dirty.remove(ino)
            self.put(Event.CLEAN, ino)

    def queued(self, ino: int) -> None:
        """Record that an inode has metadata changes that a crash would lose."""
        if self._memory is not None:
            self._queued.add(ino)
            self.put(Event.QUEUED, ino)

    def applied(self, ino: int) -> None:
        """Record that an inode has no queued metadata operations left."""
        if ino in self._queued:
            self._queued.remove(ino)
            self.put(Event.APPLIED, ino)

    def locked(self, ino: int, key: Owner, locks: OwnerLocks) -> None:
        """Record an owner's locks on a file, and whether the shard may know them differently."""
        if self._memory is not None:
            unsure = locks.unsure or locks.busy > 0
            synced, lost = locks.synced is not None, locks.synced == SYNCED_THEN_LOST
            state = (ino, *key, locks.ranges, locks.fhs, unsure, synced, lost, locks.program)
            self.put_body(Event.LOCKS, ino, msgspec.msgpack.encode(state))

    def put_body(self, event: Event, subject: int, body: bytes) -> None:
        """Record an event with its msgpack, in a log that is started."""
        assert self._memory is not None
        start = self._at + _SIZE
        self._memory[start : start + len(body)] = body
        self.put(event, subject, len(body))
        self._at += len(body)
