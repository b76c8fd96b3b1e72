"""The cluster-control Raft group's records of the faults that checks, repairs and reads have found.

A finding is one fault of one object, identified by its key; a repeated report updates it. It is
*open* until it is repaired, a later check no longer finds it (*gone*), or an administrator has
*accepted* the loss. The oldest closed findings are discarded first, and accepted ones last. Once
`KEPT_MAX` are open, new ones are only counted.
"""

from __future__ import annotations

import enum

import msgspec

from cfs.core.api.scrub import Finding
from cfs.core.errors import Malformed
from cfs.core.kv import Reader, Writer
from cfs.core.root import commands, records

FINDING_PREFIX = b"f"
OVERFLOW_KEY = b"F"
KEPT_MAX = 1000
BATCH_MAX = 200
KEY_MAX = 200
TEXT_MAX = 500
LOSS = "stripe"
"""The kind of finding that a segment cannot be read. Without a segment, it stands for many."""
FRAGMENT = "fragment"
"""The kind of finding that one fragment is damaged or missing. Its key ends with the node's id."""
OF_DATA = (LOSS, FRAGMENT)
EXTENT = "extent"
OF_REPLICAS = ("replica", "log")
"""The kinds of findings about a metadata node, whose name is their place."""
IN_VOLUME = "a volume"
"""The place of a fault that no failed node explains, so that a tenant may have written it."""


class FindingState(enum.StrEnum):
    """The state of a scrub finding."""

    OPEN = "open"
    REPAIRED = "repaired"
    GONE = "gone"
    ACCEPTED = "accepted"
    """The data is lost, which is no longer a problem of the cluster (feature level 8)."""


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
        if before is not None and before.state == FindingState.ACCEPTED and not finding.repaired:
            continue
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


def reset_overflow(kv: Writer, _command: commands.ResetOverflow) -> int:
    """Forget the count of dropped findings unless some finding is open; return what remains."""
    if all(finding.state != FindingState.OPEN for finding in read_findings(kv)):
        kv.delete(OVERFLOW_KEY)
    return overflow(kv)


def accept(kv: Writer, _command: commands.AcceptLosses) -> int:
    """Accept the losses that have open findings, and return the number of those."""
    stored = read_findings(kv)
    unresolved = [f for f in stored if f.state == FindingState.OPEN]
    standing = (FindingState.OPEN, FindingState.ACCEPTED)
    lost = {f.segment for f in stored if f.kind == LOSS and f.state in standing}
    for record in unresolved:
        if record.kind in OF_DATA and record.segment in lost:
            # The finding for many segments must be able to report the next loss.
            state = FindingState.ACCEPTED if record.segment else FindingState.GONE
            _put(kv, msgspec.structs.replace(record, state=state))
    return sum(f.kind == LOSS for f in unresolved)


def holder_of(record: FindingRecord) -> int:
    """Return the node whose fragment a finding is about, or 0 for other kinds of findings."""
    node = record.key.rpartition(" ")[2]
    return int(node) if record.kind == FRAGMENT and node.isdecimal() else 0


def resolved(record: FindingRecord, outcome: str) -> Finding:
    """Return the report that closes a finding."""
    return Finding(
        kind=record.kind,
        key=record.key,
        where=record.where,
        detail=outcome,
        repaired=True,
        segment=record.segment,
        index=record.index,
    )


def _evict_oldest(kv: Writer, stored: dict[str, FindingRecord]) -> bool:
    closed = [f for f in stored.values() if f.state != FindingState.OPEN]
    if not closed:
        return False
    oldest = min(closed, key=lambda f: (f.state == FindingState.ACCEPTED, f.seen_ms, f.key))
    kv.delete(FINDING_PREFIX + oldest.key.encode())
    del stored[oldest.key]
    return True


def _put(kv: Writer, record: FindingRecord) -> None:
    kv.put(FINDING_PREFIX + record.key.encode(), records.encode(record))
