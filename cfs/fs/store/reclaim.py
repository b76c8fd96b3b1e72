"""Reclaims the space of deleted records: tombstones, hole punching, empty log files.

A deletion becomes final in this order: the tombstone is durable; the index removes the fragment and
marks its record dead; the blocks are punched; the log file is synced; the dead mark is dropped. A
log file without fragments, and the tombstones in it, may be removed only when no dead record is
left unpunched.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable, Sequence
from itertools import islice

from cfs.core.errors import NoSpace, NotFound
from cfs.core.ids import SegmentId
from cfs.core.segment.record import (
    TOMBSTONES_MAX,
    Record,
    RecordKind,
    Tombstone,
    checksum_blocks,
    encode_tombstones,
)
from cfs.fs.store.entry import FragmentEntry
from cfs.fs.store.fragment_log import FragmentLog, Payload
from cfs.fs.store.index import FragmentIndex
from cfs.fs.store.jobs import Delete

PUNCHES_MAX = 32
"""The maximum number of holes punched in one batch while fragment writes wait.

Each hole of 2 MiB takes 0.15 to 3 ms (ext4, mounted with discard).
"""

RESERVE_BYTES_MIN = 64 << 20
RESERVE_SHARE = 100
SMALL_SHARE = 8


def reserve_of(total: int) -> int:
    """Return a disk's reserved space, which client writes leave free: 1%, at least 64 MiB.

    It is capped at an eighth, so that a small disk can still store data.
    """
    return max(min(RESERVE_BYTES_MIN, total // SMALL_SHARE), total // RESERVE_SHARE)


def append_or_full(
    log: FragmentLog, records: Sequence[tuple[Record, Payload]]
) -> list[tuple[int, int]]:
    """Append records to the fragment log; return their locations, or [] if the disk is full.

    On a full disk the append is undone.
    """
    try:
        return log.append(records)
    except OSError as error:
        if error.errno != errno.ENOSPC or log.broken:
            raise
        return []


def tombstones_for(index: FragmentIndex, deletes: Iterable[Delete]) -> list[Tombstone]:
    """Return one tombstone for each stored fragment that the deletes cover."""
    entries: dict[tuple[bytes, int], FragmentEntry | None] = {}
    for delete in deletes:
        for segment in index.holding(delete.segments):
            entries.update({(segment, i): entry for i, entry in index.of_segment(segment)})
        for segment, number in delete.fragments:
            entries[segment, number] = index.get(segment, number)
        for segment, number, copied in delete.moved:
            if index.get(segment, number) == copied:
                entries[segment, number] = copied
    return [
        Tombstone(SegmentId(segment), number, entry.log_file, entry.offset)
        for (segment, number), entry in entries.items()
        if entry is not None
    ]


def append_tombstones(
    log: FragmentLog, index: FragmentIndex, tombstones: list[Tombstone], now_ns: int
) -> None:
    """Log fragment deletions as tombstones; on a full disk, first hole-punch the fragments.

    A crash in between leaves index entries without blocks. That deletion was never acknowledged,
    and a retry completes it. Raises NoSpace if there is still no space, or OSError.
    """
    for at in range(0, len(tombstones), TOMBSTONES_MAX):
        part = tombstones[at : at + TOMBSTONES_MAX]
        record, payload = _tombstone_record(part, now_ns)
        if append_or_full(log, [(record, payload)]):
            continue
        _clear(log, index, part)
        if not append_or_full(log, [(record, payload)]):
            raise NoSpace("the disk is full and deleting needs a block: try again")


def append_late_tombstones(log: FragmentLog, tombstones: list[Tombstone], now_ns: int) -> None:
    """Log and sync the tombstones of records whose successors are durable. Raises OSError.

    A replay prefers the later record anyway. The tombstones only keep it from mistaking a
    half-punched hole for damage, so they are left out on a full disk.
    """
    if append_or_full(log, [_tombstone_record(tombstones, now_ns)]):
        log.sync()


def apply_tombstones(index: FragmentIndex, tombstones: Iterable[Tombstone]) -> None:
    """Remove the fragments with durable tombstones from the fragment index."""
    for tombstone in tombstones:
        entry = index.get(tombstone.segment, tombstone.index)
        location = tombstone.log_file, tombstone.offset
        if entry is not None and (entry.log_file, entry.offset) == location:
            index.remove(tombstone.segment, tombstone.index)


def punch_dead(log: FragmentLog, index: FragmentIndex, limit: int | None = None) -> None:
    """Punch holes over the deleted fragments that still occupy disk blocks. Raises OSError."""
    for location, length in list(islice(index.unpunched.items(), limit)):
        try:
            log.punch(*location, length)
        except NotFound:
            pass
        except OSError as error:
            if error.errno != errno.ENOSPC:  # no block to split an extent: retry later
                raise
            continue
        del index.unpunched[location]


def list_empty(log: FragmentLog, index: FragmentIndex) -> list[int]:
    """List the fragment log files that hold only tombstones and can be removed.

    The list is empty while a dead record still has blocks. Raises IndexDamaged.
    """
    if index.unpunched:
        return []
    for log_file in (empty := log.numbers_except(index.occupied)):
        index.require_empty(log_file)
    return empty


def sync_log_files(log: FragmentLog, log_files: Iterable[int]) -> None:
    """Sync fragment log files to make their punched holes durable. Raises OSError."""
    for log_file in sorted(set(log_files)):
        try:
            log.sync(log_file)
        except NotFound:
            continue


def remove_log_files(log: FragmentLog, index: FragmentIndex, log_files: list[int]) -> None:
    """Remove empty fragment log files. Raises OSError."""
    for log_file in log_files:
        log.remove(log_file)
        index.drop_log_file(log_file)
    if log_files:
        log.sync_names()


def _tombstone_record(tombstones: list[Tombstone], now_ns: int) -> tuple[Record, bytes]:
    payload = encode_tombstones(tombstones)
    record = Record(
        kind=RecordKind.TOMBSTONE,
        written_ns=now_ns,
        payload_length=len(payload),
        block_crcs=checksum_blocks(payload),
    )
    return record, payload


def _clear(log: FragmentLog, index: FragmentIndex, tombstones: list[Tombstone]) -> None:
    for tombstone in tombstones:
        entry = index.get(tombstone.segment, tombstone.index)
        if entry is not None:
            log.punch(entry.log_file, entry.offset, entry.span)
    sync_log_files(log, (tombstone.log_file for tombstone in tombstones))
