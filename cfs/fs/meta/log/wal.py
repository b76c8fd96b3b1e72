"""The write-ahead log that all Raft replicas of a node share: group commit, replay, reclaim.

Decides when records are durable and when segments may be removed. `wal_format` defines the bytes.

* `write` stores a batch of records from any groups with one append and one sync; they are durable
  on return. One thread at a time calls it, or its halves `prepare` and `commit`. After a failure
  nothing more may be written: the disk's contents are unknown after a failed sync, so the log
  raises LogFailed and the node must stop. The exception is LogFull, where the batch is fully rolled
  back. The same batch may be committed later, but no other before it.
* Opening replays each group's hard state, snapshot mark and subsequent entries. The last segment is
  read past the page cache, which after a failed sync has bytes that the disk lacks; nothing may be
  acknowledged on top of those. (Earlier segments were synced before their successors were created.)
  Only complete batches count. A torn tail is truncated and reported in `torn`. Every replica is
  then durably marked `doubtful` until the host clears it, because a truncated record may have been
  acknowledged. Damage followed by valid later batches raises Corrupt and changes nothing.
* Once a segment reaches `segment_bytes` or `SEGMENT_RECORDS`, the next batch opens a new one. That
  batch starts with every group's state, mark and journals, so older segments matter only for
  entries. Above `SEGMENTS_MAX` the oldest is removed: idle groups' live entries in it are copied
  into the same batch, and the file is deleted once that batch is durable.
* The last segment has a reserve of allocated blocks. While the disk is low on space no new segment
  is opened, because it might not get a reserve; `reserve_spent` signals that the host should
  `renew`.
* Between two batches, the zeroes at the end may be lent to the native engine (`tail`). The next
  batch first takes them back, and fails if a write or sync of the engine has failed.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

from cfs.core.errors import CfsError, Corrupt
from cfs.core.raft.message import LogEntry
from cfs.fs.disk.advice import plain, remedy_of
from cfs.fs.disk.port import Directory, File
from cfs.fs.disk.reserve import Reserve
from cfs.fs.meta.log import granted
from cfs.fs.meta.log.tail import JournalStore, Tail
from cfs.fs.meta.log.wal_check import log_damage
from cfs.fs.meta.log.wal_format import (
    PADDED,
    SEGMENT_HEADER_BYTES,
    Kind,
    Record,
    SegmentReader,
    encode_batch,
    segment_header,
)
from cfs.fs.meta.log.wal_live import Live, Span
from cfs.fs.meta.log.wal_replay import Replay, Replayed, replay_record

__all__ = ["LogFailed", "LogFull", "Replayed", "Wal"]

TORN_MARKER = "torn"
"""An empty file that remembers a truncated tail until the log itself records the doubt."""
SEGMENT_BYTES = 64 << 20
SEGMENT_RECORDS = 40_000
"""Limits the time to read a segment, which depends on its records more than on its bytes.

A start and a deep scrub read all segments, and writes wait while the oldest is read for its
removal. A lightly loaded node would fill `SEGMENT_BYTES` with 600,000 records.
"""
SEGMENTS_MAX = 3
"""The number of write-ahead log segments to keep, which limits disk use and replay time."""
COPY_BYTES_MAX = 16 << 20
"""The most bytes of live Raft entries that are copied forward to free an old log segment.

A segment with more stays until the next roll.
"""
PADDING = bytes(256 << 10)
"""Zeroes that pre-extend the write-ahead log, so that journal syncs do not grow the file.

Syncs are over twice as fast without growth.
"""


class LogFailed(CfsError):
    """The fatal error raised when the write-ahead log cannot be written or synced.

    The node must stop, and replay the log when it restarts.
    """


class LogFull(CfsError):
    """The error raised when a write-ahead log batch does not fit on the disk.

    None of the batch is in the log.
    """


class Prepared(NamedTuple):
    """A batch of write-ahead log records that is ready to be written.

    `parts` is None if the batch opens a segment and is encoded then, or if it `awaits_tail`.
    """

    records: Sequence[Record]
    parts: list[bytes | memoryview] | None
    awaits_tail: bool = False


class Wal:
    """The write-ahead log in `directory`. Calls block, and the constructor replays the log.

    With `doubt_short_tails=False`, a tail that merely lacks its end does not mark replicas as
    doubtful. No completed sync can have covered it unless the disk lies, and such a disk can also
    lose whole batches undetected. Incorrect bytes always mark replicas as doubtful.

    Raises Corrupt for damage, and LogFailed if truncating a torn tail fails.
    """

    def __init__(
        self,
        directory: Directory,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        doubt_short_tails: bool = True,
        reserve_bytes: int = 0,
    ) -> None:
        self._directory = directory
        self._segment_bytes = segment_bytes
        self._doubt_short_tails = doubt_short_tails
        self._live: dict[int, Live] = {}
        self._sizes: dict[int, int] = {}
        self._file: File | None = None
        self._sequence = 0
        self._offset = 0
        self._padded_to = 0
        """The offset up to which the current log segment is pre-filled with zeroes.

        The zeroes start at `_offset`.
        """
        self._opened_with = 0
        """The size of the last write-ahead log segment after its first batch."""
        self._records = 0
        """The number of records in the last segment after its first batch, which has no limit."""
        self._borrower: JournalStore | None = None
        self._low = False
        self._batch = 1
        self._failed = False
        self._segments_max = SEGMENTS_MAX
        self._may_have_lost = False
        self.torn: str | None = None
        """A description of the torn write truncated from the write-ahead log's end, or None."""
        self.replayed: dict[int, Replayed] = {}
        """Each Raft group's log, as recovered when the write-ahead log was opened.

        The host takes ownership of it.
        """
        try:
            self._reserve = Reserve(directory.usage, reserve_bytes)
            self._replay()
        except OSError as error:
            raise LogFailed(
                f"the write-ahead log cannot be opened ({plain(error)}): {remedy_of(error)}"
            ) from error

    def prepare(self, records: Sequence[Record]) -> Prepared:
        """Encode a batch of write-ahead log records, which must be committed before the next.

        Does not block. Encoding here keeps the committing thread's use of the GIL short.
        """
        if self._borrower is not None:
            self._borrower.recall()
            return Prepared(records, None, awaits_tail=True)
        is_full = self._offset >= self._segment_bytes or self._records >= SEGMENT_RECORDS
        if self._file is None or self._offset == 0 or (is_full and not self._low):
            return Prepared(records, None)
        return Prepared(records, self._encode(records, self._offset))

    def commit(self, prepared: Prepared) -> None:
        """Make a write-ahead log batch durable.

        Blocks. Raises LogFull, or LogFailed, which is permanent.
        """
        if self._failed:
            raise LogFailed("the write-ahead log failed before: restart the node")
        try:
            self._reclaim()
            records, parts, _ = self.prepare(prepared.records) if prepared.awaits_tail else prepared
            if parts is None:
                self._open_segment(records)
            else:
                self._put(parts, records)
        except LogFull:
            raise
        except (OSError, CfsError) as error:
            self._failed = True
            reason = plain(error) if isinstance(error, OSError) else str(error)
            raise LogFailed(
                f"the write-ahead log failed ({reason}), so this node stops: check its disk, "
                "then start it"
            ) from error

    def lend(self, store: JournalStore) -> None:
        """Let the engine write over the zeroes at the end of the log, until the next batch."""
        if self._file is not None and self._borrower is None and not self._failed:
            with suppress(OSError):  # no descriptor is free
                tail = Tail(self._sequence, self._offset, self._batch, self._padded_to)
                store.lend(self._file, tail)
                self._borrower = store

    def give_up(self) -> None:
        """Make all further write-ahead log writes fail, after giving up on a full disk.

        A batch that did not fit has been abandoned.
        """
        self._failed = True

    def write(self, records: Sequence[Record]) -> None:
        """Prepare and commit a write-ahead log batch; nothing happens when it is empty."""
        if records:
            self.commit(self.prepare(records))

    def damage(self) -> str:
        """Verify the log on disk and describe any damage; safe during concurrent writes."""
        sizes = {_name(s): (s, size) for s, size in list(self._sizes.items()) if size}
        return log_damage(self._directory, sizes)

    def renew(self, records: Sequence[Record]) -> bool:
        """Durably start a new write-ahead log file with `records`, and remove the older files.

        Returns False if an older segment must stay, because it has live entries that `records`
        lacks. All later ones then stay too, since their records may truncate its other entries.
        """
        self._segments_max = len(self._sizes) + 1
        try:
            self.commit(Prepared(records, None))
        finally:
            self._segments_max = SEGMENTS_MAX
        live = (span.sequence for group in self._live.values() for span in group.spans)
        oldest = min(live, default=self._sequence)
        for sequence in [s for s in self._sizes if s < oldest]:
            self._directory.remove(_name(sequence))
            del self._sizes[sequence]
        self._directory.sync()
        self._refill()
        return len(self._sizes) == 1

    def is_low(self) -> bool:
        """Check whether the disk has little free space left besides the reserve."""
        self._low = self._reserve.is_low()
        return self._low

    @property
    def reserve_spent(self) -> bool:
        """Whether the write-ahead log should be rewritten to free space on a full disk.

        That is so when the log's reserve is nearly used up and rewriting would help.

        `renew` would then free space.
        """
        reserve, written = self._reserve, self._offset - self._opened_with
        return self._low and reserve.is_nearly_spent(self._offset) and written > reserve.size // 4

    @property
    def directory(self) -> Directory:
        """The directory that holds the write-ahead log's segment files.

        Files that are not named like segments are ignored there.
        """
        return self._directory

    def bytes_used(self) -> int:
        """Return the total size of all write-ahead log segments."""
        return sum(self._sizes.values())

    @property
    def segment_count(self) -> int:
        """The number of write-ahead log segment files."""
        return len(self._sizes)

    def close(self) -> None:
        """Close the write-ahead log file; completed writes are already durable."""
        if self._file is not None:
            with suppress(OSError):  # the next start reads what the disk has
                self._reclaim()
            self._file.close()
            self._file = None

    # --- writing -------------------------------------------------------------------------------

    def _reclaim(self) -> None:
        """Take back a lent tail, and account for the engine's batches. Raises its OSError."""
        store, self._borrower = self._borrower, None
        if store is None:
            return
        assert self._file is not None
        self._offset, written, code = store.reclaim()
        self._sizes[self._sequence] = self._offset
        self._batch += len(written)
        self._records += len(written)
        for group, body in written:
            self._track(Record(Kind.GRANTED, group, granted.decode(body)), self._sequence)
        if code == errno.ENOSPC:  # a copy-on-write file system needs space to overwrite
            self._roll_back()
        elif code:
            with suppress(OSError):  # as in `_put`
                self._file.truncate(self._offset)
            raise OSError(code, os.strerror(code))

    def _encode(self, records: Sequence[Record], offset: int) -> list[bytes | memoryview]:
        if offset < self._padded_to or _has_journals(records):
            records = [*records, PADDED]
        return encode_batch(records, sequence=self._sequence, offset=offset, batch=self._batch)

    def _put(self, parts: list[bytes | memoryview], records: Sequence[Record]) -> None:
        assert self._file is not None
        size = sum(map(len, parts))
        if self._offset + size > self._padded_to and _has_journals(records):
            parts = [*parts, PADDING]
            self._padded_to = self._offset + size + len(PADDING)
        try:
            self._file.write_at(self._offset, parts)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            self._roll_back()
            raise LogFull(f"no free space for {size} bytes of the log") from error
        try:
            self._file.sync()
        except OSError:
            with suppress(OSError):  # unwritten bytes may be unreadable at the next start
                self._file.truncate(self._offset)
            raise
        self._offset += size
        self._sizes[self._sequence] = self._offset
        self._batch += 1
        self._records += len(records)
        for record in records:
            self._track(record, self._sequence)
        self._refill()

    def _roll_back(self) -> None:
        """Remove a batch that did not fit on the disk."""
        assert self._file is not None
        self._file.truncate(self._offset)
        self._padded_to = 0
        self._reserve.forget()
        self._refill()

    def _refill(self) -> None:
        assert self._file is not None
        self._reserve.refill(self._file, self._offset)

    def _open_segment(self, records: Sequence[Record]) -> None:
        """Start a new write-ahead log file with its first batch, then remove obsolete files."""
        if self._file is None or self._offset:
            self._roll()
        checkpoint, obsolete = self._checkpoint()
        records = [*checkpoint, *records]
        parts = self._encode(records, SEGMENT_HEADER_BYTES)
        self._put([segment_header(self._sequence), *parts], records)
        self._opened_with, self._records = self._offset, 0
        if obsolete:
            for sequence in obsolete:
                self._directory.remove(_name(sequence))
                del self._sizes[sequence]
            self._directory.sync()

    def _roll(self) -> None:
        try:
            file = self._directory.open(_name(self._sequence + 1), create=True)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            raise LogFull("no free space for another segment of the log") from error
        if self._file is not None:
            if self._reserve.size:
                self._file.truncate(self._file.size())  # frees its reserve
            self._file.close()
        self._reserve.forget()
        self._file = file
        self._sequence += 1
        self._directory.sync()
        self._sizes[self._sequence] = 0
        self._offset = self._padded_to = 0
        self._batch = 1

    def _checkpoint(self) -> tuple[list[Record], list[int]]:
        """Return the checkpoint records that begin a write-ahead log file, and obsolete files.

        These are the segments that the records make obsolete.
        """
        records: list[Record] = []
        for group, live in self._live.items():
            records.append(Record(Kind.MARK, group, live.snapshot))
            records.append(Record(Kind.STATE, group, live.state))
            if live.doubtful:
                records.append(Record(Kind.DOUBT, group, True))
            records += (Record(Kind.JOURNAL, group, kept) for kept in live.journals.items())
        obsolete: list[int] = []
        size = 0
        for sequence in sorted(self._sizes)[: max(0, len(self._sizes) - self._segments_max)]:
            copies = self._copies(sequence)
            size += sum(len(e.data) for r in copies for e in r.body)
            if size > COPY_BYTES_MAX:
                break
            records += copies
            obsolete.append(sequence)
        return records, obsolete

    def _copies(self, sequence: int) -> list[Record]:
        """Read the still needed Raft entries of a log segment. Raises Corrupt if they are gone."""
        wanted = {
            group: [s for s in live.spans if s.sequence == sequence]
            for group, live in self._live.items()
        }
        wanted = {group: spans for group, spans in wanted.items() if spans}
        if not wanted:
            return []
        entries: dict[int, dict[int, LogEntry]] = {group: {} for group in wanted}
        with self._reading(sequence) as segment:
            for batch in segment.batches():
                for kind, group, body in batch:
                    if group in entries and kind in (Kind.ENTRIES, Kind.COPY):
                        live = (e for e in body if any(_within(e, s) for s in wanted[group]))
                        entries[group].update((entry.index, entry) for entry in live)
        records = []
        for group, spans in wanted.items():
            for span in spans:
                indexes = range(span.first, span.last + 1)
                if any(i not in entries[group] for i in indexes):
                    raise Corrupt(f"{_name(sequence)} lost entries of group {group}")
                copied = tuple(entries[group][i] for i in indexes)
                records.append(Record(Kind.COPY, group, copied))
        return records

    def _track(self, record: Record, sequence: int) -> None:
        """Update which write-ahead log contents are still needed, after a record is durable."""
        if record.kind is Kind.REMOVE:
            self._live.pop(record.group, None)
            return
        live = self._live.get(record.group)
        if live is None:
            live = self._live[record.group] = Live()
        live.note(record, sequence)

    # --- replay --------------------------------------------------------------------------------

    def _replay(self) -> None:
        names = self._directory.names()
        self._may_have_lost = TORN_MARKER in names
        sequences = sorted(s for s in map(_sequence, names) if s is not None)
        replays: dict[int, Replay] = {}
        for sequence in sequences:
            with self._reading(sequence, stored=sequence == sequences[-1]) as segment:
                for batch in segment.batches():
                    self._records = self._records + len(batch) if segment.batch_count else 0
                    for record in batch:
                        replay_record(replays, record)
                        self._track(record, sequence)
            if sequence == sequences[-1]:
                self._cut_tail(sequence, segment)
                self._batch = segment.batch_count + 1
            elif segment.torn_bytes:
                raise Corrupt(
                    f"{_name(sequence)} is damaged at offset {segment.whole_bytes} (later segments "
                    "exist)",
                    file=_name(sequence),
                    offset=segment.whole_bytes,
                )
            self._sizes[sequence] = segment.whole_bytes
        self.replayed = {group: replay.finish(group) for group, replay in replays.items()}
        for group, replayed in self.replayed.items():
            replayed.journals = dict(self._live[group].journals)
        if self._may_have_lost and self._live:
            for replayed in self.replayed.values():
                replayed.doubtful = True
            self.write([Record(Kind.DOUBT, group, True) for group in self._live])
        if self._may_have_lost and TORN_MARKER in self._directory.names():
            self._directory.remove(TORN_MARKER)
            self._directory.sync()

    @contextmanager
    def _reading(self, sequence: int, *, stored: bool = False) -> Iterator[SegmentReader]:
        name = _name(sequence)
        file = self._directory.open(name)
        try:
            size = file.size()
            read = file.read_stored if stored else file.pread
            yield SegmentReader(read, size, name=name, sequence=sequence)
        finally:
            file.close()

    def _cut_tail(self, sequence: int, segment: SegmentReader) -> None:
        """Truncate the write-ahead log after its last complete batch, and append from there."""
        whole_bytes = segment.whole_bytes
        self._file = self._directory.open(_name(sequence))
        self._sequence = sequence
        self._offset = whole_bytes
        if segment.torn_bytes:
            self.torn = f"{_name(sequence)}: {segment.torn_bytes} bytes truncated at {whole_bytes}"
            if not self._may_have_lost and (self._doubt_short_tails or not segment.is_short):
                self._may_have_lost = True
                self._create_torn_marker()
        if self._file.size() > whole_bytes:
            self._file.truncate(whole_bytes)
        self._file.sync()
        self._refill()

    def _create_torn_marker(self) -> None:
        try:
            self._directory.open(TORN_MARKER, create=True).close()
        except OSError as error:
            if error.errno != errno.ENOSPC:  # a node with a full disk must still start
                raise
        self._directory.sync()


def _has_journals(records: Sequence[Record]) -> bool:
    return any(record.kind is Kind.JOURNAL for record in records)


def _within(entry: LogEntry, span: Span) -> bool:
    return span.first <= entry.index <= span.last


def _name(sequence: int) -> str:
    return f"wal-{sequence:016x}"


def _sequence(name: str) -> int | None:
    prefix, _, digits = name.partition("-")
    return int(digits, 16) if prefix == "wal" and len(digits) == 16 else None
