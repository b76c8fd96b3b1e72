"""Tracks which write-ahead log records each Raft group still needs, and the files they are in.

The log keeps one `Live` per group, changed by every durable record in order. A new segment repeats
state, mark and journal records from it; entries in a segment about to go are found by it.
"""

from __future__ import annotations

import msgspec

from cfs.core.api.journal import JournalRecord
from cfs.core.raft.message import Config, HardState, SnapshotMeta
from cfs.fs.meta.log.wal_format import Kind, Record

NO_SNAPSHOT = SnapshotMeta(index=0, term=0, config=Config())


class Span(msgspec.Struct):
    """A range of one Raft group's still needed entries that lies in one log segment."""

    first: int
    last: int
    sequence: int


class Live(msgspec.Struct):
    """The part of the write-ahead log that one Raft group still needs.

    It holds the state for the next checkpoint, and the entries' segments in index order.
    """

    state: HardState = HardState()
    snapshot: SnapshotMeta = NO_SNAPSHOT
    doubtful: bool = False
    spans: list[Span] = []
    journals: dict[int, JournalRecord] = {}

    def note(self, record: Record, sequence: int) -> None:  # noqa: C901 - one branch a kind
        """Update which write-ahead log contents a Raft group needs, given a new record."""
        body = record.body
        match record.kind:
            case Kind.STATE:
                self.state = body
            case Kind.ENTRIES if body:
                _cut(self.spans, body[0].index)
                _extend(self.spans, body[0].index, body[-1].index, sequence)
            case Kind.COPY if body:
                _move(self.spans, body[0].index, body[-1].index, sequence)
            case Kind.TRUNCATE:
                _cut(self.spans, body)
            case Kind.MARK:
                self.snapshot = body
                _drop(self.spans, body.index)
            case Kind.RESET:
                self.snapshot = body
                self.spans.clear()
            case Kind.DOUBT:
                self.doubtful = body
            case Kind.JOURNAL:
                self.journals[body[0]] = body[1]
            case Kind.GRANTED if (kept := body.record()) is not None:
                self.journals[body.serial] = kept
            case Kind.ENDED:
                for serial in body:
                    self.journals.pop(serial, None)
            case _:
                pass


def _cut(spans: list[Span], start: int) -> None:
    """Stop tracking the Raft log entries from index `start` on."""
    while spans and spans[-1].first >= start:
        spans.pop()
    if spans and spans[-1].last >= start:
        spans[-1].last = start - 1


def _drop(spans: list[Span], index: int) -> None:
    """Stop tracking the Raft log entries up to `index`."""
    gone = 0
    while gone < len(spans) and spans[gone].last <= index:
        gone += 1
    del spans[:gone]
    if spans and spans[0].first <= index:
        spans[0].first = index + 1


def _extend(spans: list[Span], first: int, last: int, sequence: int) -> None:
    if spans and spans[-1].sequence == sequence and spans[-1].last + 1 == first:
        spans[-1].last = last
    else:
        spans.append(Span(first, last, sequence))


def _move(spans: list[Span], first: int, last: int, sequence: int) -> None:
    """Record that a whole span of Raft entries was copied to another log file."""
    before = [s for s in spans if s.last < first]
    after = [s for s in spans if s.first > last]
    spans[:] = [*before, Span(first, last, sequence), *after]
