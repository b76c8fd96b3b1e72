"""A log directory and a state store that pass their writes on to the mirror.

Each can also copy its whole contents, piece by piece, while it is in use. A piece is read and sent
under the lock that writes take, so a copy gets the piece and later changes in the right order.

An existing copy gets only what the node writes, and nothing that is read from its disk: the sizes
of the segments, for one, are kept in memory. Each can be repaired from a replayed copy.
"""

from __future__ import annotations

import errno
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from typing import Any

import lmdb

from cfs.core.errors import Corrupt, NoSpace
from cfs.core.kv import ViewableStore
from cfs.core.mirror.lineage import NO_LOG, LogEnd
from cfs.fs.disk.port import Directory, File
from cfs.fs.disk.real import RealFile
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.meta.mirror.copies import Copies, Copy, Receipt
from cfs.fs.meta.mirror.copy_format import LogSizes, LogWrite, Record, StateChanges
from cfs.fs.meta.mirror.ending import applied_of, groups_after
from cfs.fs.meta.mirror.replay import Replay, segment_reader
from cfs.fs.meta.state.group_record import META_PREFIX
from cfs.fs.meta.state.snapshot import check_digest

PIECE_BYTES = 512 << 10
"""The size of a copied piece. A client's sync can wait behind one."""
STRAY_KEYS = 100
"""A repair gives up after it has removed this many keys that damage has made up."""
REPAIRED_MAX = 100_000
"""The most records that a repair holds in memory. A store with more damage must be restored."""
_SEGMENT = "wal-"
_BEYOND_ALL_KEYS = b"\xff" * 512


class Reverted(Corrupt):
    """The error raised when the state store has lost writes while it was open."""


class MirroredLog:
    """The directory of a write-ahead log; implements `Directory`. Raises OSError.

    A change of a segment is sent at once, and awaited by the next sync, so that all disks work at
    the same time.
    """

    def __init__(self, directory: Directory, copies: Copies) -> None:
        self.lock = threading.RLock()
        self.copies = copies
        self._directory = directory
        self._unsynced: Receipt = {}
        self._sizes: dict[str, int] = {}
        for name in directory.names():
            if name.startswith(_SEGMENT):
                with closing(directory.open(name)) as file:
                    self._sizes[name] = file.size()
        self.end = self._find_end()
        """The end of the log. It may be lower after writes without any copy."""
        self._first_write_at: LogEnd | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._directory, name)

    @property
    def recovered_end(self) -> LogEnd:
        """The end of the log after its torn tail was cut, and before this run wrote to it."""
        return self._first_write_at or self.end

    def open(self, name: str, *, create: bool = False) -> Any:
        """Open a file. Only segments are mirrored: the other files are temporary."""
        file = self._directory.open(name, create=create)
        if not name.startswith(_SEGMENT):
            return file
        if create:
            with self.lock:
                self._sizes.setdefault(name, 0)
        return _Segment(self, name, file)

    def remove(self, name: str) -> None:
        """Remove a file."""
        with self.lock:
            self._directory.remove(name)
            if self._sizes.pop(name, None) is not None:
                self._send(LogSizes(dict(self._sizes)))

    def sync(self) -> None:
        """Make the directory entries durable, also in the copies."""
        self._directory.sync()
        self.wait()

    def written(self, name: str, offset: int, parts: list[bytes | memoryview]) -> None:
        """Pass a segment's write on. The caller holds the lock."""
        self._sizes[name] = max(self._sizes[name], offset + sum(map(len, parts)))
        self._first_write_at, self.end = self.recovered_end, (name, offset)
        if self.copies.current:
            write = _write_of(name, offset, b"".join(parts))
            self.end = name, offset + len(write.data)
            self._send(write)

    def truncated(self, name: str, size: int) -> None:
        """Pass a segment's new size on. The caller holds the lock."""
        self._sizes[name] = size
        if (name, size) < self.end:
            self.end = self._find_end()
        self._send(LogSizes(dict(self._sizes)))

    def wait(self) -> None:
        """Block until the changes sent so far are durable."""
        self.copies.wait(self._unsynced)

    def fill(self, targets: tuple[Copy, ...], start: LogEnd = NO_LOG) -> Iterator[None]:
        """Copy the log from `start` on, pausing after each piece."""
        with self.lock:
            sizes = {name: size for name, size in sorted(self._sizes.items()) if name >= start[0]}
        for name, size in sizes.items():
            for offset in range(start[1] if name == start[0] else 0, size, PIECE_BYTES):
                with self.lock:
                    if (length := min(PIECE_BYTES, self._sizes.get(name, 0) - offset)) <= 0:
                        break
                    data = self._read(name, offset, length)
                    receipt = self.copies.send(_write_of(name, offset, data), targets)
                self.copies.wait(receipt)
                yield
        with self.lock:
            receipt = self.copies.send(LogSizes(dict(self._sizes)), targets)
        self.copies.wait(receipt)

    def holds(self, writes: Iterable[LogWrite]) -> bool:
        """Return whether the disk has these writes, apart from those to removed segments."""
        oldest = min(self._sizes, default="")
        return all(w.name < oldest or self._has(w.name, w.offset, w.data) for w in writes)

    def contradicts(self, segments: Mapping[str, bytearray]) -> bool:
        """Return whether a valid part of the log differs from a copy's, so that it is no damage."""
        for name in segments.keys() & self._sizes.keys():
            with suppress(OSError):
                own = self._read(name, 0, self._sizes[name])
                reader = segment_reader(name, own)
                with suppress(Corrupt):
                    for _ in reader.batches():
                        pass
                if not own.startswith(segments[name].rstrip(b"\0")[: reader.whole_bytes]):
                    return True
        return False

    def repair(self, replay: Replay, *, is_open: bool) -> Iterator[None]:
        """Durably overwrite the pieces that differ from a copy's, pausing after each.

        An open log has gone on meanwhile. Raises Corrupt if the file that it writes is missing.
        """
        end = replay.log_end
        for name, data in sorted(replay.segments.items()):
            for offset in range(0, len(data), PIECE_BYTES):
                with self.lock:
                    if is_open and name not in self._sizes:
                        break
                    piece = bytes(data[offset : offset + PIECE_BYTES])
                    if name >= end[0] and self.end != end:  # later writes may cover its zeroes
                        piece = piece[: max(0, end[1] - offset) if name == end[0] else 0]
                    if piece and not self._has(name, offset, piece):
                        self._overwrite(name, offset, piece, is_open=is_open)
                yield
        if not is_open:
            self.end = self._find_end()

    def _overwrite(self, name: str, offset: int, piece: bytes, *, is_open: bool) -> None:
        if is_open and name == max(self._sizes) and name not in self._directory.names():
            raise Corrupt(f"{name} has been removed")
        with closing(self._directory.open(name, create=True)) as file:
            file.write_at(offset, [piece])
            file.sync()
        self._directory.sync()
        self._sizes[name] = max(self._sizes.get(name, 0), offset + len(piece))

    def _send(self, record: Record) -> None:
        if self.copies.current:
            self._unsynced = self.copies.send(record)

    def _read(self, name: str, offset: int, length: int) -> bytes:
        with closing(self._directory.open(name)) as file:
            return file.read_stored(offset, length)

    def _has(self, name: str, offset: int, data: bytes) -> bool:
        try:
            return self._read(name, offset, len(data)) == data
        except OSError:
            return False

    def _find_end(self) -> LogEnd:
        for name, size in sorted(self._sizes.items(), reverse=True):
            for offset in reversed(range(0, size, PIECE_BYTES)):
                with suppress(OSError):  # the range of a failed sync is unreadable
                    if data := self._read(name, offset, PIECE_BYTES).rstrip(b"\0"):
                        return name, offset + len(data)
        return NO_LOG


class _Segment:
    """An open log segment; implements the part of `File` that the log uses."""

    def __init__(self, log: MirroredLog, name: str, file: File) -> None:
        self._log = log
        self._name = name
        self._file = file
        self.pread, self.read_stored, self.size = file.pread, file.read_stored, file.size
        self.allocate, self.allocated, self.close = file.allocate, file.allocated, file.close

    def fileno(self) -> int:
        """Return the descriptor. Raises OSError if writes to it would bypass a copy."""
        if self._log.copies.current or not isinstance(self._file, RealFile):
            raise OSError(errno.EBUSY, "the log is mirrored")
        return self._file.fileno()

    def write_at(self, offset: int, parts: list[bytes | memoryview]) -> None:
        with self._log.lock:
            self._file.write_at(offset, parts)
            self._log.written(self._name, offset, parts)

    def truncate(self, size: int) -> None:
        with self._log.lock:
            self._file.truncate(size)
            self._log.truncated(self._name, size)

    def sync(self) -> None:
        self._file.sync()
        self._log.wait()


class MirroredStore:
    """The store of the applied state; implements `ViewableStore`.

    The copies get a write before the store does. After a crash they can therefore differ from it
    only in the keys of their last write, which `resend` sends again.

    Raises Reverted instead of sending anything that rests on a store which has gone back in time.
    """

    def __init__(self, store: ViewableStore, copies: Copies) -> None:
        self._store = store
        self._copies = copies
        self._lock = threading.RLock()
        self._changed: list[set[bytes]] = []
        self._written = self.groups()
        """The group records that the store must have."""
        self._is_reverted = False
        self.get, self.scan, self.view = store.get, store.scan, store.view
        self.bytes_used, self.is_low, self.close = store.bytes_used, store.is_low, store.close

    def write(self, changes: Iterable[tuple[bytes, bytes | None]], *, sync: bool) -> None:
        """Apply puts and deletes atomically."""
        with self._lock:
            changes = list(changes)
            for keys in self._changed:
                keys.update(key for key, _ in changes)
            if not self._copies.current:
                self._write(changes, sync=sync)
                return
            self.require_current()
            self._copies.wait(self._copies.send(StateChanges(changes, self._written)))
            self.require_current()  # the write would hide a reversion during that wait
            try:
                self._write(changes, sync=True)
            except NoSpace:
                self.resend(key for key, _ in changes)
                raise

    def require_current(self) -> None:
        """Raise Reverted if the store has ever lacked its last write, or Corrupt for damage."""
        with self._lock:
            self._is_reverted = self._is_reverted or self.groups() != self._written
            if self._is_reverted:
                raise Reverted("its state has lost changes while the node was running")

    def require_not_reverted(self) -> None:
        """Raise Reverted as `require_current` does, but leave other damage to a repair."""
        with suppress(Corrupt, lmdb.Error):
            self.require_current()
        if self._is_reverted:
            self.require_current()

    def groups(self) -> dict[bytes, bytes]:
        """Return the group records, whose indexes and digests identify the store's contents."""
        return dict(self._store.scan(META_PREFIX, _BEYOND_ALL_KEYS))

    def resend(self, keys: Iterable[bytes], targets: tuple[Copy, ...] | None = None) -> None:
        """Send the store's values of some keys, and its group records."""
        with self._lock:
            record = StateChanges([(key, self._store.get(key)) for key in keys], self._written)
            self.require_current()
            self._copies.wait(self._copies.send(record, targets))

    def fill(self, targets: tuple[Copy, ...]) -> Iterator[None]:
        """Copy all records, pausing after each piece."""
        start = b""
        while True:
            with self._lock:
                if not (piece := self._piece(start)):
                    return
                receipt = self._copies.send(StateChanges(piece), targets)
            self._copies.wait(receipt)
            start = piece[-1][0] + b"\0"
            yield

    @contextmanager
    def watching(self) -> Iterator[set[bytes]]:
        """Collect the keys that are written from now on. The copies have all earlier writes."""
        keys: set[bytes] = set()
        with self._lock:
            self._changed.append(keys)
        try:
            yield keys
        finally:
            with self._lock:
                self._changed = [other for other in self._changed if other is not keys]

    def repair(self, replay: Replay, changed: set[bytes]) -> Iterator[None]:
        """Write a copy's records where they differ and have not `changed` since. Raises Corrupt."""
        wrong: dict[bytes, bytes] = {}
        damaged: set[bytes] = set()
        for batch in replay.records():
            with self._lock:
                self.require_not_reverted()
                wrong.update(p for p in batch if p[0] not in changed and not self._has(*p, damaged))
            if len(wrong) > REPAIRED_MAX:
                raise Corrupt(f"more than {REPAIRED_MAX} records are damaged")
            yield
        with self._lock:
            self.require_not_reverted()
            # In one step, since a record would seem absent between the two.
            if pairs := [pair for pair in wrong.items() if pair[0] not in changed]:
                self._replace(damaged - changed, pairs)
        for group in applied_of(self.groups()):
            for _ in range(STRAY_KEYS):
                if not self._remove_stray_key(group, changed):
                    break
                yield
            else:
                raise Corrupt(f"group {group} has too many damaged keys")

    def _write(self, changes: list[tuple[bytes, bytes | None]], *, sync: bool) -> None:
        self._store.write(changes, sync=sync)
        self._written = groups_after(StateChanges(changes, self._written))

    def _remove_stray_key(self, group: int, changed: set[bytes]) -> bool:
        """Check a group, and remove a damaged key. All keys of the copy are intact by now."""
        try:
            check_digest(self._store, group)
        except Corrupt as error:
            with self._lock:
                if not isinstance(key := error.detail.get("key"), bytes) or key in changed:
                    raise
                self._replace({key}, [])
            return True
        return False

    def _replace(self, damaged: set[bytes], pairs: list[tuple[bytes, bytes]]) -> None:
        if isinstance(self._store, LmdbStore):
            self._store.replace_damaged(damaged, pairs)
        else:
            self._store.write([*((key, None) for key in damaged), *pairs], sync=True)

    def _has(self, key: bytes, value: bytes, damaged: set[bytes]) -> bool:
        """Return whether the store has a record. Adds the key of a damaged row that is met."""
        try:
            if self._store.get(key) == value:
                return True
            list(self._store.scan(key, key + b"\0"))  # this meets the row that hides it
        except Corrupt as error:
            if isinstance(found := error.detail.get("key"), bytes):
                damaged.add(found)
        return False

    def _piece(self, start: bytes) -> list[tuple[bytes, bytes | None]]:
        piece: list[tuple[bytes, bytes | None]] = []
        size = 0
        for key, value in self._store.scan(start, _BEYOND_ALL_KEYS):
            piece.append((key, value))
            size += len(key) + len(value)
            if size >= PIECE_BYTES:
                break
        return piece


def _write_of(name: str, offset: int, data: bytes) -> LogWrite:
    return LogWrite(name, offset, len(data), data.rstrip(b"\0"))
