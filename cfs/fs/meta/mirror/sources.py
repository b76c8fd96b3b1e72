"""A log directory and a state store that pass their writes on to the mirror.

Each can also copy its whole contents, piece by piece, while it is in use. A piece is read and sent
under the lock that writes take, so a copy gets the piece and later changes in the right order.
"""

from __future__ import annotations

import errno
import threading
from collections.abc import Iterable, Iterator
from contextlib import closing
from typing import Any

from cfs.core.errors import NoSpace
from cfs.core.kv import ViewableStore
from cfs.fs.disk.port import Directory, File
from cfs.fs.disk.real import RealFile
from cfs.fs.meta.mirror.copies import Copies, Copy, Receipt
from cfs.fs.meta.mirror.copy_format import LogSizes, LogWrite, Record, StateChanges
from cfs.fs.meta.state.group_record import META_PREFIX

PIECE_BYTES = 512 << 10
"""The size of a copied piece. A client's sync can wait behind one."""
_SEGMENT = "wal-"
_BEYOND_ALL_KEYS = b"\xff" * 512


class MirroredLog:
    """The directory of a write-ahead log; implements `Directory`.

    A change of a segment is sent at once, and awaited by the next sync, so that all disks work at
    the same time.
    """

    def __init__(self, directory: Directory, copies: Copies) -> None:
        self.lock = threading.RLock()
        self.copies = copies
        self._directory = directory
        self._unsynced: Receipt = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(self._directory, name)

    def open(self, name: str, *, create: bool = False) -> Any:
        """Open a file. Only segments are mirrored: the other files are temporary."""
        file = self._directory.open(name, create=create)
        return _Segment(self, name, file) if name.startswith(_SEGMENT) else file

    def remove(self, name: str) -> None:
        """Remove a file."""
        with self.lock:
            self._directory.remove(name)
            if name.startswith(_SEGMENT):
                self.send_sizes()

    def sync(self) -> None:
        """Make the directory entries durable, also in the copies."""
        self._directory.sync()
        self.wait()

    def send(self, record: Record) -> None:
        """Send a change to all copies. The caller holds the lock."""
        self._unsynced = self.copies.send(record)

    def send_sizes(self) -> None:
        """Send the names and sizes of all segments. The caller holds the lock."""
        if self.copies.current:
            self.send(LogSizes(self._sizes()))

    def wait(self) -> None:
        """Block until the changes sent so far are durable."""
        self.copies.wait(self._unsynced)

    def fill(self, targets: tuple[Copy, ...]) -> Iterator[None]:
        """Copy all segments, pausing after each piece."""
        with self.lock:
            sizes = self._sizes()
        for name, size in sizes.items():
            for offset in range(0, size, PIECE_BYTES):
                with self.lock:
                    if name not in self._directory.names():
                        break
                    with closing(self._directory.open(name)) as file:
                        data = file.pread(offset, PIECE_BYTES)
                    receipt = self.copies.send(_write_of(name, offset, data), targets)
                self.copies.wait(receipt)
                yield
        with self.lock:
            receipt = self.copies.send(LogSizes(self._sizes()), targets)
        self.copies.wait(receipt)

    def _sizes(self) -> dict[str, int]:
        sizes = {}
        for name in self._directory.names():
            if name.startswith(_SEGMENT):
                with closing(self._directory.open(name)) as file:
                    sizes[name] = file.size()
        return sizes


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
            if self._log.copies.current:
                self._log.send(_write_of(self._name, offset, b"".join(parts)))

    def truncate(self, size: int) -> None:
        with self._log.lock:
            self._file.truncate(size)
            self._log.send_sizes()

    def sync(self) -> None:
        self._file.sync()
        self._log.wait()


class MirroredStore:
    """The store of the applied state; implements `ViewableStore`.

    The copies get a write before the store does. After a crash they can therefore differ from it
    only in the keys of their last write, which `repair` sends again.
    """

    def __init__(self, store: ViewableStore, copies: Copies) -> None:
        self._store = store
        self._copies = copies
        self._lock = threading.RLock()
        self.get, self.scan, self.view = store.get, store.scan, store.view
        self.bytes_used, self.is_low, self.close = store.bytes_used, store.is_low, store.close

    def write(self, changes: Iterable[tuple[bytes, bytes | None]], *, sync: bool) -> None:
        """Apply puts and deletes atomically."""
        with self._lock:
            if not self._copies.current:
                self._store.write(changes, sync=sync)
                return
            changes = list(changes)
            self._copies.wait(self._copies.send(StateChanges(changes, self.groups())))
            try:
                self._store.write(changes, sync=True)
            except NoSpace:
                self.repair(key for key, _ in changes)
                raise

    def groups(self) -> dict[bytes, bytes]:
        """Return the group records, whose indexes and digests identify the store's contents."""
        return dict(self._store.scan(META_PREFIX, _BEYOND_ALL_KEYS))

    def repair(self, keys: Iterable[bytes], targets: tuple[Copy, ...] | None = None) -> None:
        """Send the store's values of some keys, and its group records."""
        with self._lock:
            record = StateChanges([(key, self._store.get(key)) for key in keys], self.groups())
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
