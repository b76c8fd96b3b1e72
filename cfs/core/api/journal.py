"""RPC messages of the fsync journal, which makes small writes durable in one round trip.

A *journal* holds the writes to one file that one client has synced but not yet committed. It
consists of numbered records, which the client sends directly to the replicas of the file's shard.
A *queue journal* holds synced changes of delegated directories instead.
`cfs.fs.meta.journal` describes the protocol.
"""

from __future__ import annotations

from typing import ClassVar

import msgspec

from cfs.core import levels
from cfs.core.api.meta import ClientOp, Commit, Extent
from cfs.core.ids import SERIAL_BITS, SERIAL_MAX

RECORDS_MAX = 128
"""The maximum number of records in one fsync journal.

Replay is one log entry, which blocks the shard.
"""
EXTENTS_MAX = 64
"""The most file extents in one fsync journal record; this also limits its replay time."""
OPERATIONS_MAX = 128
"""The most operations in one queue journal, which are committed in one log entry."""


class JournalId(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Identifies an fsync journal by the client session and file state on which it builds.

    Any change to that state ends the journal.
    """

    LEVEL: ClassVar[int] = 3

    session: int
    opened: int
    """The timestamp at which the writing client last opened its session in the metadata shard.

    This is `OpenSessionReply.opened`.
    """
    ino: int
    data_version: int

    @classmethod
    def of_queue(cls, session: int, opened: int, shard: int, first_seq: int) -> JournalId:
        """Name a queue journal, with the shard's serial number 0, which no inode has."""
        return cls(session=session, opened=opened, ino=shard << SERIAL_BITS, data_version=first_seq)

    @property
    def is_queue(self) -> bool:
        """Whether this is a queue journal."""
        return not self.ino & SERIAL_MAX

    @property
    def first_seq(self) -> int:
        """The sequence number of a queue journal's first operation."""
        return self.data_version


class Operations(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="operations"):
    """Queued operations with consecutive sequence numbers: the body of a queue journal's record."""

    LEVEL: ClassVar[int] = levels.DIRECTORY_JOURNALS

    first_seq: int
    revocations: int
    """The last `OpenSessionReply.revocations`; the record is void after a later revocation."""
    ops: tuple[ClientOp, ...]

    @property
    def extents(self) -> tuple[Extent, ...]:
        """No extents, as a replay applies no file data."""
        return ()


class JournalRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """An fsync journal record: the small writes that one `fsync` call made durable.

    It is a commit with only inline extents and holes, or the next operations of a queue journal.
    """

    journal: JournalId
    number: int
    """The record's position in its fsync journal, counted from 0.

    The next record is sent once this one is durable.
    """
    at: int
    """An index in the metadata shard's Raft log at which the fsync journal was already open."""
    commit: Commit | Operations


class RecordKept(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A replica's acknowledgement that it accepted an fsync journal record in `term` and synced it.

    The record is durable once the leader and a majority of `voters` acknowledge it in the same
    term.
    """

    term: int
    voters: tuple[int, ...] = ()
    """The metadata shard's voting members; only the leader reports them."""


class Collect(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A Raft leader's request for a replica's fsync journal records; it fences older leaders.

    The replica is fenced against terms before `term`.
    """

    group: int
    term: int


class Collected(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A Raft replica's reply with all the fsync journal records that it holds.

    A recovering (`doubtful`) replica may have lost some.
    """

    records: tuple[JournalRecord, ...]
    doubtful: bool


class ReplayAll(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask a metadata shard leader to replay all durable fsync journal records into the Raft log.

    The leader must be that of `term` or a later one.
    """

    shard: int
    term: int
