"""Journal messages, which make a small `fsync` durable in one round trip.

A *journal* holds the writes to one file that one client has synced but not yet committed. It
consists of numbered records, which the client sends directly to the replicas of the file's shard.
`cfs.fs.meta.journal` describes the protocol.
"""

from __future__ import annotations

from typing import ClassVar

import msgspec

from cfs.core.api.meta import Commit

RECORDS_MAX = 128
"""The maximum number of records in one fsync journal.

Replay is one log entry, which blocks the shard.
"""
EXTENTS_MAX = 64
"""The most extents per journal record, which also limits the replay time."""


class JournalId(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Identifies an fsync journal by the session and file state on which it builds.

    Any change to that state ends the journal.
    """

    LEVEL: ClassVar[int] = 3

    session: int
    opened: int
    """When the session was last opened in the shard: `OpenSessionReply.opened`."""
    ino: int
    data_version: int


class JournalRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The writes made durable by one `fsync`: a commit with only inline extents and holes."""

    journal: JournalId
    number: int
    """The record's position in its fsync journal, counted from 0.

    The next record is sent once this one is durable.
    """
    at: int
    """An index in the shard's Raft log at which the fsync journal was already open."""
    commit: Commit


class RecordKept(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A replica's acknowledgement that it accepted a journal record in `term` and synced it.

    The record is durable once the leader and a majority of `voters` acknowledge it in the same
    term.
    """

    term: int
    voters: tuple[int, ...] = ()
    """The shard's voting members; only the leader reports them."""


class Collect(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask a replica for its journal records and fence it against terms before `term`."""

    group: int
    term: int


class Collected(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A replica's journal records; a recovering (`doubtful`) replica may have lost some."""

    records: tuple[JournalRecord, ...]
    doubtful: bool


class ReplayAll(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask a shard leader to replay all durable fsync journal records into the Raft log.

    The leader must be that of `term` or a later one.
    """

    shard: int
    term: int
