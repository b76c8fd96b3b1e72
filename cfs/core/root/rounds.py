"""The root Raft group's garbage collection rounds, which only move forward through phases.

    CONDEMNING ──> DELETING ──> OWED ──> closed
        └────────> WITHDRAWING ────────> closed     (DELETING closes when nothing is pending)

Numbers are never reused, so a shard that hears of a closed round knows it is over. What a round
means to a shard is `cfs.core.meta`; `cfs.fs.root.storage.segments.collector` drives it.
"""

from __future__ import annotations

import msgspec

from cfs.core.errors import Malformed, NotFound, Refused
from cfs.core.ids import SEGMENT_ID_BYTES
from cfs.core.kv import Reader, Writer
from cfs.core.root import commands, records
from cfs.core.root.records import Phase, RoundRecord, encode, get, get_counters, long_key

OPEN_ROUNDS_MAX = 256
"""The most open garbage collection rounds: 256 rounds of 4,096 segments take 16 MiB."""

_NEXT: dict[Phase, tuple[Phase, ...]] = {
    Phase.CONDEMNING: (Phase.DELETING, Phase.WITHDRAWING),
    Phase.DELETING: (Phase.OWED,),
    Phase.WITHDRAWING: (),
    Phase.OWED: (),
}


def read_rounds(kv: Reader) -> list[RoundRecord]:
    """Return the open garbage collection rounds, oldest first."""
    return records.get_all(kv, RoundRecord, records.ROUND_PREFIX)


def read_round(kv: Reader, number: int) -> RoundRecord | None:
    """Return an open garbage collection round, or None."""
    return get(kv, RoundRecord, long_key(records.ROUND_PREFIX, number))


def open_round(kv: Writer, command: commands.OpenRound) -> int:
    """Open a garbage collection round and return its number."""
    if not 0 < len(command.segments) <= commands.ROUND_SEGMENTS_MAX:
        raise Malformed(f"a garbage round over {len(command.segments)} segments")
    if any(len(s) != SEGMENT_ID_BYTES for s in command.segments):
        raise Malformed("a garbage round over something that is not a segment id")
    if len(read_rounds(kv)) >= OPEN_ROUNDS_MAX:
        raise Refused("too many garbage rounds wait for nodes that are down: bring them back")
    counters = get_counters(kv)
    number = counters.next_round
    kv.put(records.COUNTERS_KEY, encode(msgspec.structs.replace(counters, next_round=number + 1)))
    _put(
        kv,
        RoundRecord(number=number, phase=Phase.CONDEMNING, segments=command.segments, pending=()),
    )
    return number


def advance(kv: Writer, command: commands.AdvanceRound) -> int:
    """Advance a garbage collection round; repeating its current phase changes nothing."""
    record = _require(kv, command.number)
    try:
        phase = Phase(command.phase)
    except ValueError as error:
        raise Malformed(f"{command.phase} is not a phase of a garbage round") from error
    if phase == record.phase:
        return command.number
    if phase not in _NEXT[record.phase]:
        raise Refused(f"round {record.number} cannot go from {record.phase.name} to {phase.name}")
    pending = command.pending if phase == Phase.DELETING else record.pending
    _put(kv, msgspec.structs.replace(record, phase=phase, pending=pending))
    return command.number


def deleted(kv: Writer, command: commands.RoundDeleted) -> int:
    """Record nodes' deletion of garbage fragments; return how many nodes must still delete."""
    record = _require(kv, command.number)
    if record.phase not in (Phase.DELETING, Phase.OWED):
        raise Refused(f"round {record.number} is {record.phase.name}: nothing is deleted in it")
    pending = tuple(n for n in record.pending if n not in command.nodes)
    _put(kv, msgspec.structs.replace(record, pending=pending))
    return len(pending)


def close(kv: Writer, command: commands.CloseRound) -> int:
    """Close a garbage collection round; closing it again is not an error."""
    record = read_round(kv, command.number)
    if record is None:
        return command.number
    if record.phase == Phase.CONDEMNING or record.pending:
        raise Refused(f"round {record.number} is {record.phase.name} and cannot be closed yet")
    kv.delete(long_key(records.ROUND_PREFIX, record.number))
    return command.number


def _require(kv: Reader, number: int) -> RoundRecord:
    record = read_round(kv, number)
    if record is None:
        raise NotFound(f"garbage round {number} is over")
    return record


def _put(kv: Writer, record: RoundRecord) -> None:
    kv.put(long_key(records.ROUND_PREFIX, record.number), encode(record))
