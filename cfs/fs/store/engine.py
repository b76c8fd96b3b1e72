"""One disk of a storage node: fragments in fragment log files, located through an index.

Defines the order of effects that makes a put durable and a delete final. `commit` handles one group
of puts and deletes at a time:

    put      append record -> fdatasync -> index (memory) -> reply
    delete   append tombstone -> fdatasync -> index (memory), dedupe entries -> punch -> reply
    swap     append stub or fragment -> fdatasync -> index (memory) -> delete the old record
    move     the same, for a record that is repaired, or that compaction takes to the end of the log
    later    `checkpoint`: fdatasync punched files -> commit index, synced -> remove empty files

The index lags the logs. `recovery` replays them into it at open, and rebuilds it if it is missing
or damaged. All calls block and may come from any thread. The *write lock* serialises `commit`,
`rebuild` and the critical part of `checkpoint`. The event loop may use only what says that it works
from memory.

Space: puts leave `reserve` bytes of the file system free, and repair puts half of that. Deletes and
the index may use everything. A write that still hits a full disk is truncated away.

Faults: a failed append, sync or punch fences the disk. It then serves reads but accepts no changes,
because data from a failed sync may be in the page cache and not on the disk. The next open bypasses
the cache for everything not known to be synced, and drops records that the disk lacks. A read error
counts as a corrupt read. The operator drains or replaces a fenced disk, or reopens it. A disk
that is read-only when it is opened is fenced from the start. The loss of a log file also fences
the disk, which keeps the descriptor that may still reach the file's data.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import itertools
import threading
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

import lmdb

from cfs.core.api.incarnations import DiskMark
from cfs.core.api.moving import Encoding
from cfs.core.errors import CfsError, Corrupt, NoSpace, NotFound, Refused, Unavailable
from cfs.core.kv import MemoryStore
from cfs.core.levels import LARGE_DISKS, Newer
from cfs.core.segment.record import ALIGNMENT, HEADER_BYTES_MAX, Record, Tombstone, blocks_match
from cfs.fs.disk.media import DECLARATION
from cfs.fs.disk.port import Directory
from cfs.fs.store.buffered import IndexDamaged
from cfs.fs.store.dedupe.index import DedupeIndex
from cfs.fs.store.dedupe.legacy_table import LegacyTable
from cfs.fs.store.entry import FragmentEntry, Use
from cfs.fs.store.fragment_log import FILE_BYTES_MAX, FragmentLog
from cfs.fs.store.history import History
from cfs.fs.store.index import PENDING_MAX, Found, FragmentIndex, Step
from cfs.fs.store.index_files import IndexFiles
from cfs.fs.store.jobs import (
    Buffer,
    Delete,
    Put,
    cut_range,
    differs,
    is_same,
    record_of,
    touched_blocks,
)
from cfs.fs.store.layout import OpenDedupe, OpenStore, in_memory, open_empty_index, open_index
from cfs.fs.store.log_check import EmptyFiles, require_own_records
from cfs.fs.store.reclaim import (
    PUNCHES_MAX,
    append_late_tombstones,
    append_or_full,
    append_tombstones,
    apply_tombstones,
    list_empty,
    punch_dead,
    remove_log_files,
    reserve_of,
    sync_log_files,
    tombstones_for,
)
from cfs.fs.store.recovery import PositionLost, recover, recover_in_memory
from cfs.fs.store.verify import Row, damage_of, is_intact, suspects_in
from cfs.net.ports import WallClock

FULL_BYTES = 4 << 20
"""The free space, beyond the reserve, below which a storage disk counts as full.

It is the size of one largest fragment.
"""
CONVERTED_MAX = 1000
"""The entries of the index that one step of its conversion handles, while writes may wait."""
DAMAGED_MAX = 1024
"""How many damaged records a disk remembers, so that no write is deduplicated against them."""
DRIVES_EVERY = 20
"""The measurements after which a disk's drives are detected again, since a volume can move."""
FILES_EVERY = 4
"""The fewest measurements between two checks that a disk's log files still exist."""
FILES_PER_MEASUREMENT = 100
"""Each such number of log files delays the check by one more, which bounds its cost."""
PROBE_NAME = "cfs-probe"
REBUILT_MS = 3_600_000
"""How long the status shows a warning after an index rebuild."""


class Measured(NamedTuple):
    """The figures of a disk that take system calls. Sizes are in bytes."""

    allocated: int
    index_bytes: int
    device: str
    detected_class: str


class Disk:
    """The fragment store on one disk. The constructor blocks to open the logs and recover.

    Raises OSError if the disk fails, Newer if a newer release wrote its contents, and Refused if
    they are of another disk.
    """

    def __init__(
        self,
        *,
        name: str,
        disk_id: bytes,
        directory: Directory,
        open_store: OpenStore,
        clock: WallClock,
        open_dedupe: OpenDedupe = in_memory,
        files: IndexFiles | None = None,
        level: int,
        reserve_bytes: int | None = None,
        file_bytes_max: int = FILE_BYTES_MAX,
    ) -> None:
        self.name = name
        self.disk_id = disk_id
        self.warnings: dict[str, str] = {}
        self._rebuilt_ms = 0
        self._damaged_at: deque[tuple[int, int]] = deque(maxlen=DAMAGED_MAX)
        self.fenced = False
        self.has_lost_index = False
        """Whether the disk has failed, and lists none of its fragments."""
        self._directory = directory
        self._open_store = open_store
        self._files = files
        watchdog = files.watchdog if files else None
        self.dedupe = DedupeIndex(functools.partial(open_dedupe, disk_id), watchdog)
        self._allow(level)
        self._clock = clock
        self._write_lock = threading.Lock()
        self._checkpointing = threading.Lock()
        self._rebuilding = False
        total, _ = directory.usage()
        self.reserve_bytes = reserve_of(total) if reserve_bytes is None else reserve_bytes
        self.history = History(directory, disk_id)
        self._log = FragmentLog(directory, disk_id, file_bytes_max=file_bytes_max)
        self._empty_files = EmptyFiles(self._log, name)
        try:
            require_own_records(self._log, name)
            self._open()
        except (OSError, Refused):
            if hasattr(self, "_index"):
                self._index.close()
            self._log.close()
            raise
        self._synced = self._log.position
        self._usage = total, 0
        self._measurements = itertools.count()
        self.drives = frozenset[str]()
        """The physical drives under the disk; empty if they are unknown."""
        self.drive = ""
        """The device that they form with those of the node's other disks; see `sharing`."""
        self.shared = ""
        """The physical device, while that may hold several fragments of a segment."""
        self.measured: Measured | OSError
        """The sizes as of the last `measure`, or its error."""
        self.measure()

    # --- reading -------------------------------------------------------------------------------

    def find(self, segment: bytes, index: int) -> Found | None:
        """Look up a fragment on this disk; an `index` of -1 matches any fragment of the segment.

        Raises IndexDamaged.
        """
        return self._readable().find(segment, index)

    def peek(self, segment: bytes, index: int) -> Found | None:
        """Return from memory what `find` has recently found; None says nothing."""
        return None if self._rebuilding else self._index.peek(segment, index)

    def may_hold(self, segment: bytes) -> bool:
        """Return from memory whether `find` may find a fragment of a segment."""
        index = self._index
        return self._rebuilding or index.may_hold(segment)

    def log_path(self, log_file: int) -> str | None:
        """Return the path of a fragment log file, or None on a simulated disk."""
        return self._log.path(log_file)

    def read_now(self, entry: FragmentEntry, offset: int, length: int) -> Buffer | None:
        """Read and verify a range from the page cache; None if uncached or corrupt."""
        first, at, size = touched_blocks(entry, offset, length)
        try:
            data = self._log.read_now(entry.log_file, entry.payload_at + at, size)
        except OSError:
            return None
        if data is None or not blocks_match(entry.block_crcs, first, data):
            return None
        return cut_range(data, offset - at, length)

    def read(
        self, segment: bytes, index: int, offset: int, length: int
    ) -> tuple[FragmentEntry, Buffer]:
        """Read and verify part of a fragment. Raises NotFound, Corrupt (counted), IndexDamaged."""
        reason = "its checksum does not match"
        seen: FragmentEntry | None = None
        while True:
            located = self.find(segment, index)
            if located is None:
                raise NotFound(f"fragment {segment.hex()}.{index} is not on {self.name}")
            entry = located[1]
            entry.require_local()
            if entry == seen:  # read twice, wrong twice
                break
            seen = entry
            first, at, size = touched_blocks(entry, offset, length)
            try:
                data = self._log.read(entry.log_file, entry.payload_at + at, size)
            except NotFound:
                reason = f"log file {entry.log_file} is gone"
                continue
            except OSError as error:
                reason = str(error)
                self.warnings["read"] = f"disk {self.name}: {error}: check its health"
                continue
            if len(data) == size and blocks_match(entry.block_crcs, first, data):
                return entry, cut_range(data, offset - at, length)
        self._index.count_corrupt()
        self._note_verdict(entry, is_damaged=True)
        raise Corrupt(f"fragment {segment.hex()}.{index} on {self.name}: {reason}")

    def damage_of(self, segment: bytes, index: int) -> tuple[FragmentEntry | None, str]:
        """Verify a stored fragment; return its index entry and a description of any damage.

        The description is empty if the fragment is intact. Raises IndexDamaged.
        """
        entry, damage = damage_of(self._readable(), self._log, self.disk_id, segment, index)
        if entry is not None:
            self._note_verdict(entry, is_damaged=bool(damage))
        return entry, damage

    def vouches_for(self, entry: FragmentEntry) -> bool:
        """Return whether the disk works, and has not found a fragment damaged since its opening."""
        return self.is_sound and (entry.log_file, entry.offset) not in self._damaged_at

    def _note_verdict(self, entry: FragmentEntry, *, is_damaged: bool) -> None:
        with contextlib.suppress(ValueError):
            self._damaged_at.remove((entry.log_file, entry.offset))
        if is_damaged:
            self._damaged_at.append((entry.log_file, entry.offset))

    def suspects_in(self, run: Sequence[Row]) -> list[Row]:
        """Verify neighbouring fragments with one read; return those that may be damaged."""
        return suspects_in(self._log, self.disk_id, run)

    def after(
        self, segment: bytes, index: int, limit: int, omit_ns: range = range(0)
    ) -> list[tuple[bytes, int, FragmentEntry]]:
        """List the disk's fragments in order, after a cursor of segment id and fragment index.

        Those written at a time in `omit_ns` are left out.
        """
        page: list[tuple[bytes, int, FragmentEntry]] = []
        for row in self._readable().after(segment, index):
            if row[2].written_ns not in omit_ns:
                page.append(row)
                if len(page) >= limit:
                    break
        return page

    def walk(self, cursor: bytes, limit: int) -> list[Step]:
        """List live fragments, each after the cursor that continues behind it; `b""` starts.

        They are in log order once the index is converted, and else in the order of their ids.
        """
        return self._readable().walk(cursor, limit, divmod(self._synced, 1 << 40))

    @property
    def index(self) -> FragmentIndex:
        """The disk's index. Raises IndexDamaged during a rebuild."""
        return self._readable()

    @property
    def log(self) -> FragmentLog:
        """The disk's log files. Only this class appends to them."""
        return self._log

    @property
    def usable(self) -> bool:
        """Whether the disk accepts writes and deletes."""
        return not (self.fenced or self._rebuilding)

    @property
    def is_sound(self) -> bool:
        """Whether its fragments count. A dead disk is fenced only once it is written to."""
        return self.usable and not isinstance(self.measured, OSError)

    @property
    def damaged(self) -> bool:
        """Whether the fragment index must be rebuilt."""
        return self._index.damaged

    @property
    def checkpoint_due(self) -> bool:
        """Whether enough fragment index changes are pending to need a checkpoint."""
        return self._index.pending > PENDING_MAX

    @property
    def dirty(self) -> bool:
        """Whether the fragment index has anything to checkpoint."""
        return bool(self._index.pending or self._index.dead)

    def counts(self) -> FragmentIndex:
        """Return the disk's fragment index for reading usage counters, even during a rebuild."""
        return self._index

    @property
    def synced(self) -> int:
        """The position up to which the fragment log is durable."""
        return self._synced

    def marks(self) -> list[DiskMark]:
        """Return the end of each recent opening of the disk, and last its synced position."""
        return self.history.marks(self._synced)

    def allocated(self) -> int:
        """Return the bytes of disk space that the logs occupy."""
        log_files = self._index.log_files
        return self._log.allocated(lambda number: log_files.get(number, Use()).stored)

    def measure(self, ticks: int = 1) -> None:
        """Refresh `measured` and `space`, which the event loop reads without touching the disk.

        The call stands for `ticks` calls in the schedule of the rarer checks.
        """
        try:
            self._usage = self._directory.usage()
            self.measured = Measured(
                self.allocated(),
                self._index.pairs.bytes_used() + self.dedupe.bytes_used(),
                self._directory.device(),
                self.detected_class,
            )
            counts = [next(self._measurements) for _ in range(ticks)]
            if any(count % DRIVES_EVERY == 0 for count in counts):
                self._detect_drives()
            every = FILES_EVERY + len(self._log) // FILES_PER_MEASUREMENT
            if any(count and count % every == 0 for count in counts) and self.usable:
                self._check_files()
        except OSError as error:
            self.measured = error

    def _check_files(self) -> None:
        """Fence the disk if it has lost a log file, or if its file system has shut down."""
        try:
            if lost := self._log.lost_file(self._synced):
                self._fence(Corrupt(f"its file {lost} was deleted or cut short"))
        except OSError as error:
            if error.errno == errno.EIO:  # others, such as EMFILE, are no fault of the disk
                self._fence(error)

    def probe(self) -> None:
        """Write and sync one block, to time a disk that gets no other writes."""
        with contextlib.suppress(OSError):  # a real write finds the error, and fences the disk
            file = self._directory.open(PROBE_NAME, create=True)
            try:
                file.truncate(0)
                file.append([bytes(ALIGNMENT)])
                file.sync()
            finally:
                file.close()

    @functools.cached_property
    def detected_class(self) -> str:
        """The disk class according to the operating system."""
        return self._directory.disk_class()

    def _detect_drives(self) -> None:
        try:
            self.drives, warning = self._directory.drives()
        except OSError as error:  # the known drives stay, so that one failure counts once
            if error.errno != errno.EIO:
                raise
            if not self.fenced:
                self._fence(error)
            return
        if warning:
            self.warnings["drives"] = (
                f"disk {self.name}: its file {DECLARATION} is not used ({warning}): correct or "
                "remove it"
            )
        else:
            self.warnings.pop("drives", None)

    def space(self) -> tuple[int, int]:
        """Return the total bytes and the free bytes above the reserve (may be negative).

        They are those of the last commit or `measure`.
        """
        total, free = self._usage
        return total, free + sum(list(self._index.unpunched.values())) - self.reserve_bytes

    # --- changing ------------------------------------------------------------------------------

    def commit(self, puts: Sequence[Put], deletes: Sequence[Delete]) -> None:
        """Write a batch of fragment puts and deletes; those without an error are then durable."""
        with self._write_lock:
            jobs: list[Put | Delete] = [*puts, *deletes]
            try:
                if not self.usable:
                    raise Unavailable(f"disk {self.name} accepts no changes now")
                if self._index.pending > 4 * PENDING_MAX:
                    raise Unavailable(f"disk {self.name}: its index cannot be written")
                self._commit(puts, deletes)
            except CfsError as error:
                for job in jobs:
                    job.error = job.error or error
            except OSError as error:
                self._fence(error)
                for job in jobs:
                    job.error = job.error or Unavailable(f"disk {self.name} failed: {error}")
            if self._log.broken and not self.fenced:
                self._fence(OSError(errno.EIO, "a failed append could not be truncated"))
            with contextlib.suppress(OSError):  # `measure` reports it
                self._usage = self._directory.usage()

    def checkpoint(self) -> None:
        """Persist the index, finish deletions and remove empty log files. Never raises OSError."""
        with self._checkpointing:
            try:
                self._checkpoint()
            except OSError as error:
                self._fence(error)
            except NoSpace as error:
                self.warnings["index"] = f"disk {self.name}: {error}"
            except IndexDamaged:
                return  # noticed by `damaged`
            else:
                self.warnings.pop("index", None)

    def classify(self, encoding: Encoding, limit: int) -> None:
        """Extend the list of fragments to re-encode, unless a checkpoint has to come first."""
        with self._write_lock:
            if self.usable and not self.checkpoint_due:
                self._index.classify(encoding, limit)

    def needs_conversion(self, level: int) -> bool:
        """Return from memory whether `convert` has work at a feature level."""
        index = self._index
        if level < LARGE_DISKS and not index.keeps_order:
            return not index.is_covered
        return not index.is_ordered or self.dedupe.legacy is not None or self._is_lmdb

    def convert(self, level: int) -> None:
        """Take one step towards the index of a feature level. Raises CfsError.

        At any level the filter is built. From level 9 the dedupe entries then move to their table,
        the rest moves from LMDB to SQLite, and the filter and the log order are stored there.
        """
        with self._checkpointing:
            if not self.usable or self.checkpoint_due:
                return
            self._allow(level)
            index = self._index
            if not index.is_covered:
                with self._write_lock:
                    index.cover(CONVERTED_MAX)
            elif not self.dedupe.uses_table:
                return
            elif self.dedupe.legacy is not None:
                self.dedupe.convert(CONVERTED_MAX)
            elif self._files is not None and self._is_lmdb:
                self._leave_lmdb(self._files)
            elif not index.keeps_order:
                with self._write_lock:
                    index.begin_order()
                    index.cover(CONVERTED_MAX)

    def note_loss(self, at_ms: int = 0) -> None:
        """Durably record that this node lost fragments, so that the cluster rebuilds them.

        The time of the loss defaults to now. Raises OSError, NoSpace, IndexDamaged.
        """
        with self._checkpointing:
            with self._write_lock:
                self._index.note_loss(at_ms or self._now_ms())
            self._checkpoint()

    def begin_opening(self, opening: bytes) -> None:
        """Add this process's opening to the disk's history; a failure leaves that as it was."""
        with self._write_lock, contextlib.suppress(OSError):
            self.history.begin(opening, self._synced)

    def rebuild(self) -> None:
        """Rebuild a damaged fragment index from the logs. Blocks for a long time."""
        with self._checkpointing, self._write_lock:
            self._rebuilding = True
            unread, former = False, self._index
            try:
                self._rebuild("a stored value fails its checksum", synced=True)
            except (CfsError, OSError) as error:
                self._fence(error)
                # Fragments that are not indexed yet must not be reported as missing.
                unread = isinstance(error, Newer)
                if not unread and (self._index is former or self._index.damaged):
                    self._give_up_index()
            finally:
                self._rebuilding = unread

    def close(self) -> None:
        """Checkpoint the fragment index, note the closure in the history, and close all files."""
        self.dedupe.close()
        if self.usable:
            self.checkpoint()
        if self.usable:
            with self._write_lock, contextlib.suppress(OSError):  # it then counts as a crash
                self.history.close(self._synced)
        self._index.close()
        self._log.close()

    # --- private -------------------------------------------------------------------------------

    def _commit(self, puts: Sequence[Put], deletes: Sequence[Delete]) -> None:
        began = self._log.active, self._log.end
        tombstones = tombstones_for(self._index, deletes)
        deleted = {(dead.segment, dead.index) for dead in tombstones}
        fresh = self._admit([p for p in puts if not (p.swap and (p.segment, p.index) in deleted)])
        superseded = self._superseded(fresh)
        try:
            append_tombstones(self._log, self._index, tombstones, self._clock.time_ns())
            locations = self._store(fresh)
            if (self._log.active, self._log.end) != began:
                self._log.sync()
                self._synced = self._log.position
        except (CfsError, OSError):
            # No job of the group is acknowledged. Truncate it, so that the next open sees only
            # durable data.
            self._log.cut(began[1] if began[0] == self._log.active else 0)
            raise
        self._log.release()
        apply_tombstones(self._index, tombstones)
        for (put, record), (log_file, offset) in zip(fresh, locations, strict=False):
            self._index.insert(
                put.segment, put.index, FragmentEntry.of(record, log_file, offset, put.payload)
            )
        if superseded and locations:
            append_late_tombstones(self._log, superseded, self._clock.time_ns())
        for delete in deletes:
            self.dedupe.forget_all(delete.segments)
        punch_dead(self._log, self._index, PUNCHES_MAX)

    def _superseded(self, fresh: list[tuple[Put, Record]]) -> list[Tombstone]:
        """Return tombstones for the records that writes replace.

        None may be durable before its successor: even a damaged record has blocks that may count.
        """
        return [
            Tombstone(put.segment, put.index, old.log_file, old.offset)
            for put, _ in fresh
            if (old := self._index.get(put.segment, put.index)) is not None
        ]

    def _floor(self, put: Put) -> int:
        """Return the free bytes that a write must leave. Eviction has to work on a full disk."""
        if put.swap:
            return 0 if put.stub and not put.relocates else self.reserve_bytes
        return self.reserve_bytes // 2 if put.repair else self.reserve_bytes

    def _admit(self, puts: Sequence[Put]) -> list[tuple[Put, Record]]:
        """Select the fragment writes that are new and fit on the disk."""
        free = self._directory.usage()[1] if puts else 0
        if self._index.unpunched and free < self.reserve_bytes + sum(
            len(put.payload) + HEADER_BYTES_MAX + ALIGNMENT for put in puts
        ):
            punch_dead(self._log, self._index)
            free = self._directory.usage()[1]
        fresh: dict[tuple[bytes, int], tuple[Put, Record]] = {}
        now_ns = self._clock.time_ns()
        for put in sorted(puts, key=lambda put: put.relocates is not None):  # others go first
            record = record_of(put, now_ns)
            new = FragmentEntry.of(record, 0, 0, put.payload)
            duplicate = fresh.get((put.segment, put.index))
            if duplicate is not None:
                if not is_same(FragmentEntry.of(duplicate[1], 0, 0, duplicate[0].payload), new):
                    put.error = differs(put)
                continue
            if not self._changes(put, self._index.get(put.segment, put.index), new):
                continue
            if free - record.span < self._floor(put):
                put.error = NoSpace(f"disk {self.name} has no free space above its reserve")
                continue
            free -= record.span
            fresh[put.segment, put.index] = put, record
        return list(fresh.values())

    def _changes(self, put: Put, existing: FragmentEntry | None, new: FragmentEntry) -> bool:
        """Return whether a put has to be written; set its error if it is refused."""
        if put.relocates:
            return existing == put.relocates and is_same(put.relocates, new)
        if put.swap and (existing is None or (put.replace and not existing.stub)):
            return False  # it was deleted meanwhile, or recalled before its stub was repaired
        if existing is None or put.replace:
            return True
        if not is_same(existing, new):
            put.error = differs(put)
            return False
        return put.repair if existing.stub != new.stub else not is_intact(self._log, existing)

    def _store(self, fresh: list[tuple[Put, Record]]) -> list[tuple[int, int]]:
        if not fresh:
            return []
        records = [(record, put.image or put.payload) for put, record in fresh]
        locations = append_or_full(self._log, records)
        if not locations:
            for put, _ in fresh:
                put.error = NoSpace(f"disk {self.name} is full")
        return locations

    def _checkpoint(self) -> None:
        while len(self._index.unpunched) > PUNCHES_MAX:
            with self._write_lock:
                before = len(self._index.unpunched)
                punch_dead(self._log, self._index, PUNCHES_MAX)
                if not self.usable or len(self._index.unpunched) >= before:
                    break
        with self._write_lock:
            if not self.usable:
                return
            if self.damaged:  # its changes may be incomplete, and its counts wrong
                raise IndexDamaged(f"disk {self.name}: its index is about to be rebuilt")
            punch_dead(self._log, self._index, PUNCHES_MAX)
            punched = self._index.dead.keys() - self._index.unpunched.keys()
            empty = list_empty(self._log, self._index)
            self._index.freeze(self._log.active, self._log.end)
        sync_log_files(self._log, (log_file for log_file, _ in punched))
        self._index.commit()
        empty = self._empty_files.confirmed(self._index, empty)
        with self._write_lock:
            self._index.drop_dead(punched)
            remove_log_files(self._log, self._index, empty)

    def _open(self) -> None:
        if self._directory.is_read_only():
            self._open_read_only()
            return
        try:
            self._index = open_index(self._open_store)
            self._recover()
        except Newer:
            raise
        except (CfsError, lmdb.Error) as error:
            self._rebuild(str(error), lost=isinstance(error, PositionLost))

    def _open_read_only(self) -> None:
        """Open the disk fenced. If its index is of no use, rebuild that in memory."""
        self._fence(OSError(errno.EROFS, "read-only"))
        try:
            self._index = open_index(self._open_store)
            self._replay_in_memory()
        except Newer:
            raise
        except (CfsError, OSError, lmdb.Error) as error:
            if hasattr(self, "_index"):
                self._index.close()
            self._index = FragmentIndex(MemoryStore())
            self._replay_in_memory()
            if isinstance(error, PositionLost):
                self._index.note_loss(self._now_ms())

    def _replay_in_memory(self) -> None:
        if not self._index.is_covered:
            self._index.cover(CONVERTED_MAX)
        recover_in_memory(self._log, self._index, now_ms=self._now_ms())

    def _recover(self, *, synced: bool = False) -> None:
        index, is_new = self._index, self._index.position is None
        if is_new and self.dedupe.uses_table and not self._is_lmdb:
            index.begin_order()
        if index.keeps_order:
            self._allow(LARGE_DISKS)
        if not index.is_covered:
            index.cover(CONVERTED_MAX)
        self.dedupe.legacy = None if index.keeps_order else LegacyTable(index)
        recover(self._log, index, now_ms=self._now_ms(), synced=synced)
        punch_dead(self._log, index)

    def _allow(self, level: int) -> None:
        if level >= LARGE_DISKS:
            self.dedupe.uses_table = True
            if self._files is not None:
                self._files.allows_sqlite = True

    @property
    def _is_lmdb(self) -> bool:
        return self._files is not None and self._files.is_lmdb

    def _leave_lmdb(self, files: IndexFiles) -> None:
        """Copy a page of the index to SQLite, and switch to that after the last."""
        pairs = self._index.pairs
        try:
            if self.space()[1] < -self.reserve_bytes // 2:
                raise NoSpace("delete something or add a disk")
            if pairs.successor is None:
                pairs.begin_copy(files.create_successor())
            if not pairs.copy(CONVERTED_MAX):
                return
        except (CfsError, OSError) as error:
            pairs.abandon_copy()
            with contextlib.suppress(OSError):
                files.remove_successor()
            raise Unavailable(
                f"disk {self.name}: its index cannot be converted: {error}"
            ) from error
        try:
            pairs.switch()
            files.remove_lmdb()
        except OSError as error:  # both are complete, and neither changes any more
            self._fence(error)

    def _give_up_index(self) -> None:
        """Replace an unreadable index by an empty one, so that the other disks can be listed."""
        self.has_lost_index = True
        former, self._index = self._index, FragmentIndex(MemoryStore())
        self._index.cover(1)
        self._index.count_corrupt(former.corrupt_reads)
        self._index.note_loss(former.lost_ms)
        self.dedupe.legacy = None
        former.close()

    def _rebuild(self, reason: str, *, lost: bool = False, synced: bool = False) -> None:
        self.warnings["rebuilt"] = f"disk {self.name}: index rebuilt from the logs ({reason})"
        self._rebuilt_ms = self._now_ms()
        corrupt_reads = lost_ms = fragments = 0
        if hasattr(self, "_index"):
            corrupt_reads, lost_ms = self._index.corrupt_reads, self._index.lost_ms
            fragments = self._index.total.fragments
            self._index.close()
        self._index = open_empty_index(self._open_store)
        self._index.count_corrupt(corrupt_reads)
        if lost or lost_ms:
            self._index.note_loss(self._now_ms() if lost else lost_ms)
        self._recover(synced=synced)
        if self._index.total.fragments < fragments:
            self._index.note_loss(self._now_ms())

    def current_warnings(self) -> list[str]:
        """Return the disk's current warnings; an index rebuild is reported for an hour.

        That of a fence comes last, because the status shows the action of the last one.
        """
        old = self._now_ms() - self._rebuilt_ms > REBUILT_MS
        ordered = sorted(self.warnings.items(), key=lambda item: item[0] == "fenced")
        warnings = [text for kind, text in ordered if not (old and kind == "rebuilt")]
        if self.dedupe.warning and not self.fenced:
            warnings.append(f"disk {self.name}: its dedupe index fails: {self.dedupe.warning}")
        return warnings

    def _now_ms(self) -> int:
        return self._clock.time_ns() // 1_000_000

    def _readable(self) -> FragmentIndex:
        if self._rebuilding:
            raise IndexDamaged(f"disk {self.name}: the index is being rebuilt")
        return self._index

    def _fence(self, error: Exception) -> None:
        self.fenced = True
        if isinstance(error, Newer):
            self.warnings["fenced"] = f"disk {self.name} accepts no changes: {error}"
        elif isinstance(error, OSError) and (
            error.errno == errno.EROFS or self._directory.is_read_only()  # SQLite reports EIO
        ):
            self.warnings["fenced"] = (
                f"disk {self.name} accepts no changes: its file system is read-only (see dmesg); "
                "keep it mounted, as it still serves reads, and drain it (cfs node drain --disk)"
            )
        else:
            self.warnings["fenced"] = (
                f"disk {self.name} failed ({error}) and accepts no changes: replace it, or "
                "restart the node to try it again"
            )
