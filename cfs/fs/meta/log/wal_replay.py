"""Rebuilds each group's Raft log from the records of the write-ahead log."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from cfs.core.api.journal import JournalRecord
from cfs.core.errors import Corrupt
from cfs.core.raft.message import HardState, LogEntry, SnapshotMeta
from cfs.fs.meta.log.wal_format import Kind, Record
from cfs.fs.meta.log.wal_live import NO_SNAPSHOT


class Replayed(msgspec.Struct, kw_only=True):
    """One Raft group's hard state and entries, as recovered from the write-ahead log."""

    state: HardState = HardState()
    snapshot: SnapshotMeta = NO_SNAPSHOT
    entries: list[LogEntry] = []
    """The recovered Raft log entries, consecutive from just after the snapshot's index."""
    doubtful: bool = False
    journals: dict[int, JournalRecord] = {}
    """The fsync journal records recovered from the write-ahead log, by serial number."""


class Replay:
    """Accumulates one Raft group's entries and state while the write-ahead log is replayed."""

    def __init__(self) -> None:
        self.result = Replayed()
        self.entries: dict[int, LogEntry] = {}
        self.last = 0

    def add(self, entries: Sequence[LogEntry]) -> None:
        """Add Raft log entries without truncating later ones."""
        self.entries.update((entry.index, entry) for entry in entries)
        self.last = max(self.last, entries[-1].index)

    def forget(self, start: int) -> None:
        """Discard the replayed Raft log entries from index `start` on."""
        for index in range(start, self.last + 1):
            self.entries.pop(index, None)
        self.last = min(self.last, start - 1)

    def finish(self, group: int) -> Replayed:
        """Return the Raft log recovered from the write-ahead log.

        Raises Corrupt if an entry is missing.
        """
        result = self.result
        first = result.snapshot.index + 1
        for index in range(first, first + len(self.entries)):
            if index not in self.entries:
                raise Corrupt(f"the write-ahead log lost entry {index} of group {group}")
            result.entries.append(self.entries[index])
        return result


def replay_record(  # noqa: C901 - one branch a kind
    replays: dict[int, Replay], record: Record
) -> None:
    """Add the next write-ahead log record to its Raft group's recovered state."""
    kind, group, body = record
    if kind is Kind.REMOVE:
        replays.pop(group, None)
        return
    replay = replays.get(group)
    if replay is None:
        replay = replays[group] = Replay()
    match kind:
        case Kind.STATE:
            replay.result.state = body
        case Kind.ENTRIES if body:
            replay.forget(body[0].index)
            replay.add(body)
        case Kind.COPY if body:
            replay.add(body)
        case Kind.TRUNCATE:
            replay.forget(body)
        case Kind.MARK:
            replay.result.snapshot = body
            for index in [i for i in replay.entries if i <= body.index]:
                del replay.entries[index]
        case Kind.RESET:
            replay.result.snapshot = body
            replay.forget(0)
        case Kind.DOUBT:
            replay.result.doubtful = body
        case _:
            pass
