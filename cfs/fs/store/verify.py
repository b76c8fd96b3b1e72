"""Verifies a fragment's header and blocks on disk against its index entry.

Reads bypass the page cache, so the disk itself is checked. All functions block and change nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from cfs.core.errors import NotFound
from cfs.core.levels import Newer
from cfs.core.segment.record import (
    RecordKind,
    blocks_match,
    decode_header,
    payload_matches,
    place_of,
)
from cfs.fs.store.entry import FragmentEntry
from cfs.fs.store.fragment_log import FragmentLog
from cfs.fs.store.index import FragmentIndex

Row = tuple[bytes, int, FragmentEntry]
"""A fragment's segment, index and entry."""
RUN_BYTES_MAX = 10 << 20
GAP_BYTES_MAX = 1 << 20
"""The longest gap that a run reads over. A hard disk needs twice as long for a seek."""


def runs_of(rows: Iterable[Row]) -> list[list[Row]]:
    """Sort fragments by their position, and group the neighbours that one read can cover."""
    runs: list[list[Row]] = []
    log_file = start = end = -1
    for row in sorted(rows, key=lambda row: (row[2].log_file, row[2].offset)):
        entry = row[2]
        is_near = entry.log_file == log_file and entry.offset - end <= GAP_BYTES_MAX
        if not is_near or entry.offset + entry.span - start > RUN_BYTES_MAX:
            runs.append([])
            log_file, start = entry.log_file, entry.offset
        runs[-1].append(row)
        end = entry.offset + entry.span
    return runs


def suspects_in(log: FragmentLog, disk_id: bytes, run: Sequence[Row]) -> list[Row]:
    """Read a run, and return the fragments that may be damaged; `damage_of` decides.

    They may only have been deleted or moved meanwhile, or lie beside a bad sector.
    """
    first, last = run[0][2], run[-1][2]
    try:
        data = log.read_uncached(
            first.log_file, first.offset, last.offset + last.span - first.offset
        )
    except (NotFound, OSError):
        return list(run)
    return [row for row in run if _damage_in(data[row[2].offset - first.offset :], disk_id, *row)]


def damage_of(
    index: FragmentIndex, log: FragmentLog, disk_id: bytes, segment: bytes, number: int
) -> tuple[FragmentEntry | None, str]:
    """Verify a stored fragment; return its index entry and a description of any damage.

    The description is empty if the fragment is intact.

    The entry is None if the fragment is no longer stored. Raises IndexDamaged.
    """
    seen: FragmentEntry | None = None
    while True:
        entry = index.get(segment, number)
        damage = "" if entry is None else _damage_at(log, disk_id, segment, number, entry)
        if not damage or entry == seen:  # read twice, wrong twice
            return entry, damage
        seen = entry


def is_intact(log: FragmentLog, entry: FragmentEntry) -> bool:
    """Return whether a fragment's payload matches its checksums; may read from the cache."""
    try:
        data = log.read(entry.log_file, entry.payload_at, entry.payload_length)
    except (NotFound, OSError):
        return False
    return len(data) == entry.payload_length and blocks_match(entry.block_crcs, 0, data)


def _damage_at(
    log: FragmentLog, disk_id: bytes, segment: bytes, index: int, entry: FragmentEntry
) -> str:
    """Describe the damage in a fragment's record, or return "" if it is intact."""
    try:
        log.forget(entry.log_file, entry.offset, entry.span)  # only the cached copy may be damaged
        data = log.read_uncached(entry.log_file, entry.offset, entry.span)
    except NotFound as error:
        return str(error)
    except OSError as error:
        return f"it cannot be read ({error.strerror or error})"
    return _damage_in(data, disk_id, segment, index, entry)


def _damage_in(
    data: memoryview, disk_id: bytes, segment: bytes, index: int, entry: FragmentEntry
) -> str:
    """Describe the damage in the record with which `data` begins, or return ""."""
    if len(data) < entry.length:
        return f"its log file {entry.log_file} ends inside it"
    data = data[: entry.length]
    start = entry.payload_at - entry.offset
    if not payload_matches(entry.block_crcs, data[start:]):
        return f"its bytes in log file {entry.log_file} do not match their checksums"
    try:
        record = decode_header(data[:start], place_of(disk_id, entry.log_file, entry.offset))
    except Newer:
        return ""  # its checksum is right
    if record is None or record.kind not in (RecordKind.FRAGMENT, RecordKind.STUB):
        return f"its header in log file {entry.log_file} does not match its checksum"
    if (record.segment, record.index) != (segment, index) or (
        FragmentEntry.of(record, entry.log_file, entry.offset, data[start:]) != entry
    ):
        return f"its header in log file {entry.log_file} describes another fragment"
    return ""
