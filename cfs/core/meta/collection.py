"""A metadata shard's part in garbage collection: tracks segments marked for deletion or deleted.

A round condemns segments in every shard. Each shard then refuses new references to them and counts
its existing ones. If all counts are zero and the round is still active everywhere, the segments are
deleted, and the shards refuse them permanently. Deleted ids are stored as merged ranges of sequence
numbers per session. Rounds are sequential: a round at or below the last closed one is void.

Commands do all their range scans before their first change, because a scan of a draft goes through
all its changes. Otherwise a round's cost would be quadratic, and a large one would stall the shard.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterable

from cfs.core.api.meta import Extent, ExtentKind
from cfs.core.errors import Condemned as CondemnedError
from cfs.core.errors import Malformed
from cfs.core.ids import SEGMENT_ID_BYTES, SegmentId, sequence_of_segment, session_of_segment
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import keys
from cfs.core.meta.commands import Collected, Condemn, Withdraw
from cfs.core.meta.draft import Draft
from cfs.core.meta.records import CONDEMNATION, COUNT, DELETED, Condemnation, Deleted
from cfs.core.meta.results import Condemned, CondemnedCount, Done, Gone

_Range = tuple[int, int, int]
"""Consecutive segments: a session, and the first and last of its sequence numbers."""


def check_usable(draft: Draft, new: Iterable[Extent]) -> None:
    """Refuse new extents whose data segments garbage collection is deleting or has deleted.

    Raises `Condemned`.
    """
    segments = {e.segment: None for e in new if e.kind is ExtentKind.CHUNK}
    check_segments(draft, segments)


def check_segments(draft: Draft, segments: Iterable[bytes]) -> None:
    """Raise `Condemned`, naming each of these segments that is deleted or marked for deletion."""
    if not draft.state.condemned and not draft.state.deleted:
        return
    refused = [
        s for s in segments if draft.get(keys.condemned(s)) is not None or is_deleted(draft, s)
    ]
    if refused:
        raise CondemnedError(
            f"{len(refused)} segments are being collected: upload their chunks again",
            segments=refused,
        )


def condemn(draft: Draft, command: Condemn) -> Condemned:
    """Forbid new references to segments and count the existing ones (`Condemn`)."""
    _check_ids(command.segments)
    if command.round <= draft.state.round_closed:
        return Condemned(live=(-1,) * len(command.segments))
    counts = {s: references(draft, s) for s in referenced_among(draft, command.segments)}
    live: list[int] = []
    record = CONDEMNATION.encode(Condemnation(command.round), draft.state.epoch)
    for segment in command.segments:
        key = keys.condemned(segment)
        value = draft.get(key)
        if value is None:
            draft.put(key, record)
            draft.state.condemned += 1
        elif CONDEMNATION.decode(value).round != command.round:
            live.append(-1)
            continue
        live.append(counts.get(segment, 0))
    return Condemned(live=tuple(live))


def withdraw(draft: Draft, command: Withdraw) -> Done:
    """Cancel a garbage collection round, so its segments can be referenced again (`Withdraw`)."""
    for key in _condemned_keys(draft, command.round):
        draft.delete(key)
        draft.state.condemned -= 1
    draft.state.round_closed = max(draft.state.round_closed, command.round)
    return Done()


def count_condemned(kv: Reader, number: int) -> CondemnedCount:
    """Count the data segments that a garbage collection round has marked for deletion."""
    return CondemnedCount(count=len(_condemned_keys(kv, number)))


def collected(draft: Draft, command: Collected) -> Gone:
    """Record that garbage collection deleted data segments, except any this shard still uses."""
    _check_ids(command.segments)
    in_use = referenced_among(draft, command.segments)
    gone = sorted(set(command.segments) - in_use)
    add_deleted(draft, [run for run in _runs(gone) if not _covers(draft, *run)])
    for segment in gone:
        if draft.get(keys.condemned(segment)) is not None:
            draft.delete(keys.condemned(segment))
            draft.state.condemned -= 1
        draft.delete(keys.candidate(segment))
    return Gone(live=tuple(s for s in command.segments if s in in_use))


def referenced_among(kv: Reader, segments: Collection[bytes]) -> set[bytes]:
    """Return those of the segments that have a reference in this shard.

    Each lookup skips to the next referenced segment, so a run of unreferenced ids costs only one.
    """
    names = sorted(segments)
    found: set[bytes] = set()
    at = 0
    while at < len(names):
        start, end = keys.references_range(names[at])[0], keys.references_range(names[-1])[1]
        if (row := next(kv.scan(start, end), None)) is None:
            break
        found.add(segment := row[0][1:17])
        at = bisect_right(names, segment, at)
    return found.intersection(names)


def references(kv: Reader, segment: bytes) -> int:
    """Count the extents that refer to a data segment."""
    return sum(COUNT.decode(value).extents for _, value in kv.scan(*keys.references_range(segment)))


def is_deleted(kv: Reader, segment: bytes) -> bool:
    """Return whether a data segment is recorded as deleted."""
    session = session_of_segment(SegmentId(segment))
    sequence = sequence_of_segment(SegmentId(segment))
    return _covers(kv, session, sequence, sequence)


def add_deleted(draft: Draft, ranges: Collection[_Range]) -> None:
    """Record ranges of segments as deleted, merging them with the ranges that they touch."""
    touched: set[_Range] = set()
    for session, first, last in ranges:
        below = _range_at_or_below(draft, session, first)
        start = below[0] if below is not None and below[1] + 1 >= first else first
        end = keys.deleted(session, min(last + 1, (1 << 64) - 1)) + b"\0"
        for key, value in draft.scan(keys.deleted(session, start), end):
            touched.add((session, keys.number_at(key, 9), DELETED.decode(value).last))
    merged = _merge([*ranges, *touched])
    for session, first, _ in sorted(touched):
        draft.delete(keys.deleted(session, first))
    for session, first, last in merged:
        draft.put(keys.deleted(session, first), DELETED.encode(Deleted(last), draft.state.epoch))
    draft.state.deleted += len(merged) - len(touched)


def _runs(segments: Iterable[bytes]) -> list[_Range]:
    ids = ((session_of_segment(s), sequence_of_segment(s)) for s in map(SegmentId, segments))
    return _merge((session, sequence, sequence) for session, sequence in ids)


def _merge(ranges: Iterable[_Range]) -> list[_Range]:
    """Sort ranges, and join those that overlap or are adjacent."""
    merged: list[_Range] = []
    for session, first, last in sorted(ranges):
        if merged and merged[-1][0] == session and merged[-1][2] + 1 >= first:
            merged[-1] = session, merged[-1][1], max(merged[-1][2], last)
        else:
            merged.append((session, first, last))
    return merged


def _covers(kv: Reader, session: int, first: int, last: int) -> bool:
    below = _range_at_or_below(kv, session, first)
    return below is not None and below[1] >= last


def _range_at_or_below(kv: Reader, session: int, sequence: int) -> tuple[int, int] | None:
    start, end = keys.deleted(session, 0), keys.deleted(session, sequence) + b"\0"
    record = next(kv.scan(start, end, reverse=True), None)
    if record is None:
        return None
    return keys.number_at(record[0], 9), DELETED.decode(record[1]).last


def _condemned_keys(kv: Reader, number: int) -> list[bytes]:
    return [
        key
        for key, value in kv.scan(b"c", prefix_end(b"c"))
        if CONDEMNATION.decode(value).round == number
    ]


def _check_ids(segments: Iterable[bytes]) -> None:
    if any(len(s) != SEGMENT_ID_BYTES for s in segments):
        raise Malformed("a segment id has 16 bytes")
