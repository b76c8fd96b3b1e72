"""The cluster-control Raft group's records of the problems that scrub and fsck have found.

A finding is one fault of one object, identified by its key; a repeated report updates it. It is
*open* until it is repaired or a later check no longer finds it (*gone*). The oldest closed findings
are discarded first. Once `KEPT_MAX` are open, new ones are only counted.
"""

from __future__ import annotations

import enum

import msgspec

from cfs.core.errors import Malformed
from cfs.core.kv import Reader, Writer
from cfs.core.root import commands, records

FINDING_PREFIX = b"f"
OVERFLOW_KEY = b"F"
KEPT_MAX = 1000
BATCH_MAX = 200
KEY_MAX = 200
TEXT_MAX = 500


class FindingState(enum.StrEnum):
    """The state of a scrub finding."""

    OPEN = "open"
    REPAIRED = "repaired"
    GONE = "gone"


class FindingRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """One problem that scrub or fsck found in one object."""

    key: str
    kind: str
    where: str
    detail: str
    state: FindingState
    since_ms: int
    """When scrub or fsck first found the problem; a recurrence after a repair resets it."""
    seen_ms: int
    count: int = 1
    segment: bytes = b""
    index: int = -1


class Overflow(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The count of scrub findings that were dropped because too many are unresolved."""

    count: int = 0


records.add_kind(FindingRecord)
records.add_kind(Overflow)


def read_findings(kv: Reader) -> list[FindingRecord]:
    """Return all stored scrub and fsck findings, sorted by key."""
    return records.get_all(kv, FindingRecord, FINDING_PREFIX)


def overflow(kv: Reader) -> int:
    """Count the scrub findings that were dropped because too many are unresolved."""
    return (records.get(kv, Overflow, OVERFLOW_KEY) or Overflow()).count


def note(kv: Writer, command: commands.NoteFindings) -> int:
    """Store scrub or fsck findings and return how many were new."""
    if len(command.findings) > BATCH_MAX:
        raise Malformed(f"{len(command.findings)} findings at once")
    stored = {f.key: f for f in read_findings(kv)}
    fresh = 0
    for finding in command.findings:
        key = finding.key[:KEY_MAX]
        before = stored.get(key)
        alive = before is not None and before.state == FindingState.OPEN
        if before is None and len(stored) >= KEPT_MAX and not _evict_oldest(kv, stored):
            kv.put(OVERFLOW_KEY, records.encode(Overflow(count=overflow(kv) + 1)))
            continue
        fresh += not alive
        record = FindingRecord(
            key=key,
            kind=finding.kind[:TEXT_MAX],
            where=finding.where[:TEXT_MAX],
            detail=finding.detail[:TEXT_MAX],
            state=FindingState.REPAIRED if finding.repaired else FindingState.OPEN,
            since_ms=before.since_ms if before is not None and alive else command.now_ms,
            seen_ms=command.now_ms,
            count=1 if before is None else before.count + 1,
            segment=finding.segment,
            index=finding.index,
        )
        stored[key] = record
        _put(kv, record)
    return fresh


def close(kv: Writer, command: commands.CloseFindings) -> int:
    """Close the scrub findings that a complete recheck did not reproduce; return their number."""
    closed = 0
    for record in read_findings(kv):
        if (
            record.state == FindingState.OPEN
            and record.kind in command.kinds
            and record.seen_ms < command.before_ms
            and (not command.where or record.where.split(" ")[0] in command.where)
        ):
            _put(kv, msgspec.structs.replace(record, state=FindingState.GONE))
            closed += 1
    return closed


def _evict_oldest(kv: Writer, stored: dict[str, FindingRecord]) -> bool:
    closed = [f for f in stored.values() if f.state != FindingState.OPEN]
    if not closed:
        return False
    oldest = min(closed, key=lambda f: (f.seen_ms, f.key))
    kv.delete(FINDING_PREFIX + oldest.key.encode())
    del stored[oldest.key]
    return True


def _put(kv: Writer, record: FindingRecord) -> None:
    kv.put(FINDING_PREFIX + record.key.encode(), records.encode(record))
