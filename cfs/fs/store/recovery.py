"""Replays a disk's logs into its index: from the checkpoint after a crash, or from scratch.

Three guarantees, and why they hold:

* *A truncated tail was never acknowledged.* A put or delete is acknowledged after an fdatasync that
  covers its whole record. Only the active (highest) log file has unsynced bytes, because each log
  file is synced before the next begins. So after a crash every acknowledged record is intact, and
  anything after the active log file's last indexed record was never synced. Only that is truncated.
  (A file with a read error is never truncated.) On a disk that has kept running every byte was
  synced, so nothing is truncated, however it reads. If an interrupted append does not explain the
  tail, the disk may have corrupted an acknowledged record: that is a loss.
* *A deleted fragment does not come back.* Its tombstone was durable before the index dropped it and
  before its blocks were punched. The tombstone's log file is removed only after every dead record's
  blocks are durably free and the index is durable past it. A replay that meets the record meets the
  tombstone later.
* *No other fragment vanishes.* A tombstone names a position and matches only the record there. The
  positions of indexed records are never reused.

A fragment with an intact header and a damaged or incomplete payload is indexed and queued for
repair, because its segment may need the good blocks. It is punched instead if an interrupted append
explains the damage, since a later rebuild would trust its header. Other damage between records is
skipped, counted and left on the disk. If a tombstone names its position (a half-punched hole), it
is punched again.

Lost fragments are recorded in the index (`lost_ms`) in the same commit as the log position after
them. The root leader sees this in the heartbeat and rebuilds them. A rebuild at a start always
counts as a possible loss: without the index, an erased record looks like a deleted one.
"""

from __future__ import annotations

import contextlib
import errno
from functools import partial

from cfs.core.errors import Corrupt, NoSpace
from cfs.core.segment.record import ALIGNMENT, RecordKind, aligned, decode_tombstones
from cfs.fs.store.entry import FragmentEntry
from cfs.fs.store.fragment_log import FragmentLog
from cfs.fs.store.index import PENDING_MAX, FragmentIndex
from cfs.fs.store.scan import Gap, Read, ScannedRecord, is_unfinished, scan_log_file

_WINDOW_BYTES = 1 << 20
READ_ONLY_PENDING_MAX = 200_000
"""The changes that the index of a read-only disk may keep in memory, at 500 bytes each."""
UNREADABLE_MAX = 256
"""The unreadable 4 KiB blocks that the replay of the active log file skips. With more, the whole
disk is failing, perhaps only for a while, and the replay ends."""


class PositionLost(Corrupt):
    """The fragment index refers to log data that is missing, and must be rebuilt from scratch."""


def recover(log: FragmentLog, index: FragmentIndex, *, now_ms: int, synced: bool = False) -> None:
    """Bring a disk's fragment index up to date by replaying its log from the last checkpoint.

    A torn tail is truncated, and the index is committed.

    `synced` means that the disk kept running, so all records were acknowledged and nothing is
    truncated. Raises PositionLost, OSError.
    """
    log_file, offset = _start(log, index)
    rebuild = index.position is None
    damage: dict[tuple[int, int], int] = {}
    if rebuild:
        # An unsynced hole hides a dead record, so nothing would record that its blocks are not
        # durably free, and its tombstone could be removed first.
        for number in log.numbers():
            log.sync(number)
        if not synced and (log.active > 1 or log.end):
            index.note_loss(now_ms)
    for number in [n for n in log.numbers() if n >= log_file]:
        start = offset if number == log_file else 0
        last = _replay_log_file(
            log,
            index,
            number,
            start,
            damage=damage,
            now_ms=now_ms,
            verify=not rebuild or (number == log.active and not synced),
            rebuild=rebuild,
        )
        if number == log.active and not synced:
            _end_active(log, index, last, damage, now_ms=now_ms)
    index.count_lost(len(damage))
    if damage:
        index.note_loss(now_ms)
    log.sync()  # replay may have indexed records that are only in the page cache
    for number in [n for n in index.log_files if n not in log]:
        index.drop_log_file(number)
    _commit(index, log.active, log.end)


def recover_in_memory(log: FragmentLog, index: FragmentIndex, *, now_ms: int) -> None:
    """Replay the log of a read-only disk, and change neither. Raises PositionLost, OSError."""
    log_file, offset = _start(log, index)
    rebuild = index.position is None
    damage: dict[tuple[int, int], int] = {}
    for number in [n for n in log.numbers() if n >= log_file]:
        start = offset if number == log_file else 0
        _replay_log_file(
            log,
            index,
            number,
            start,
            damage=damage,
            verify=True,
            now_ms=now_ms,
            rebuild=rebuild,
            read_only=True,
        )
    if damage:
        index.note_loss(now_ms)


def _commit(index: FragmentIndex, log_file: int, end: int) -> None:
    index.freeze(log_file, end)
    with contextlib.suppress(NoSpace):  # it stays in memory until deletions free space
        index.commit()


def _start(log: FragmentLog, index: FragmentIndex) -> tuple[int, int]:
    missing = [n for n, use in index.log_files.items() if use.fragments and n not in log]
    if missing:
        raise PositionLost(f"log files {missing} with live fragments are gone")
    if index.position is None:
        return 0, 0
    log_file, offset = index.position
    if log_file not in log or log.size(log_file) < offset:
        raise PositionLost(
            f"log file {log_file} is shorter than the index expects ({offset} bytes)"
        )
    return log_file, offset


def _replay_log_file(
    log: FragmentLog,
    index: FragmentIndex,
    log_file: int,
    start: int,
    *,
    damage: dict[tuple[int, int], int],
    verify: bool,
    now_ms: int,
    rebuild: bool = False,
    read_only: bool = False,
) -> int:
    """Replay one fragment log file and return the end of the part that must be kept.

    In a rebuild, data known to be synced needs no `verify`, because its headers suffice. Other data
    is read past the page cache; see `engine` on failed syncs.
    """
    end = start
    maybe_unsynced = log_file == log.active and verify
    reader = _Reader(log, log_file, stored=maybe_unsynced)
    events = scan_log_file(
        reader,
        disk_id=log.disk_id,
        log_file=log_file,
        start=start,
        size=log.size(log_file),
        verify=verify,
    )
    for event in events:
        if isinstance(event, Gap):
            if event.damaged:
                damage[log_file, event.offset] = event.length
            if (record := event.header) is None:
                continue
            may_be_torn = maybe_unsynced and not rebuild and not reader.unreadable
            is_torn = may_be_torn and _is_unfinished(log, event.offset)
            is_fragment = record.kind is RecordKind.FRAGMENT
            if is_torn or not is_fragment or index.get(record.segment, record.index):
                if not reader.unreadable:  # never punch data that was unreadable
                    index.add_dead(log_file, event.offset, event.length)
                continue
            log.forget(log_file, event.offset, event.length)  # a cached copy could hide the damage
            index.suspects.append((record.segment, record.index))
            scanned = ScannedRecord(event.offset, record)
        else:
            scanned = event
        _replay_record(index, log_file, scanned, damage)
        end = scanned.offset + scanned.record.span
        if read_only and index.pending > READ_ONLY_PENDING_MAX:
            raise OSError(errno.EROFS, "it is read-only, and its index has to be rebuilt")
        if not read_only and index.pending > PENDING_MAX:
            log.sync(log_file)
            if damage:  # a replay that resumes here would not see the damage
                index.note_loss(now_ms)
            _commit(index, log_file, end)
    return max(end, aligned(log.size(log_file))) if reader.unreadable else end


def _replay_record(
    index: FragmentIndex, log_file: int, scanned: ScannedRecord, damage: dict[tuple[int, int], int]
) -> None:
    record = scanned.record
    if record.kind in (RecordKind.FRAGMENT, RecordKind.STUB):
        index.insert(
            record.segment,
            record.index,
            FragmentEntry.of(record, log_file, scanned.offset, scanned.payload),
        )
    elif record.kind is RecordKind.TOMBSTONE:
        for dead in decode_tombstones(scanned.payload):
            entry = index.get(dead.segment, dead.index)
            length = damage.pop((dead.log_file, dead.offset), 0)
            if entry is not None and (entry.log_file, entry.offset) == (dead.log_file, dead.offset):
                index.remove(dead.segment, dead.index)
            elif length:
                index.add_dead(dead.log_file, dead.offset, length)


def _end_active(
    log: FragmentLog,
    index: FragmentIndex,
    end: int,
    damage: dict[tuple[int, int], int],
    *,
    now_ms: int,
) -> None:
    """Truncate the active fragment log file at `end`, and record a possible loss before that."""
    log_file = log.active
    torn = [p for p in damage if p[0] == log_file and p[1] >= end]
    for location in torn:
        del damage[location]
    # These offsets will be used again.
    index.drop_dead([p for p in index.dead if p[0] == log_file and p[1] >= end])
    if torn and not _is_unfinished(log, min(torn)[1]):
        index.note_loss(now_ms)
        log.sync()
        _commit(index, log_file, end)  # the truncation removes the evidence
    log.repair_end(end)


def _is_unfinished(log: FragmentLog, offset: int) -> bool:
    log_file = log.active
    read = partial(log.read_stored, log_file)
    size = log.size(log_file)
    return is_unfinished(read, disk_id=log.disk_id, log_file=log_file, offset=offset, size=size)


class _Reader:
    """Reads one of a disk's append-only data files during recovery.

    With `stored`, it reads the fragment log in large windows that bypass the page cache.

    A block that is unreadable twice reads as 0xff: no record, no hole.
    """

    def __init__(self, log: FragmentLog, log_file: int, *, stored: bool) -> None:
        self.unreadable: set[int] = set()
        self._log = log
        self._log_file = log_file
        self._stored = stored
        self._exact = partial(log.read_stored if stored else log.read, log_file)
        self._read: Read = self._windowed if stored else self._exact
        self._window = b""
        self._window_at = 0

    def __call__(self, offset: int, length: int) -> bytes:
        try:
            return self._read(offset, length)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
        self._read = self._exact  # a window fails for any of its sectors
        first = offset - offset % ALIGNMENT
        blocks = b"".join(map(self._block, range(first, offset + length, ALIGNMENT)))
        return blocks[offset - first :][:length]

    def _block(self, offset: int) -> bytes:
        for _ in range(0 if offset in self.unreadable else 2):
            try:
                return self._exact(offset, ALIGNMENT)
            except OSError as error:
                is_failing = self._stored and len(self.unreadable) >= UNREADABLE_MAX
                if error.errno != errno.EIO or is_failing:
                    raise
        self.unreadable.add(offset)
        return b"\xff" * ALIGNMENT

    def _windowed(self, offset: int, length: int) -> bytes:
        at = offset - self._window_at
        if at < 0 or at + length > len(self._window):
            kept = self._window[at:] if at >= 0 else b""  # reading it again would cost a seek
            size = aligned(max(length - len(kept), _WINDOW_BYTES))
            self._window = kept + self._log.read_stored(self._log_file, offset + len(kept), size)
            self._window_at, at = offset, 0
        return self._window[at : at + length]
