"""A key-value store on SQLite, for files on disks that may fail: it maps nothing into memory.

LMDB reads by page faults, so one bad sector ends the process with SIGBUS. Here it is an exception.
The exclusive locking mode keeps the index of SQLite's write-ahead log in ordinary memory, too.
SQLite also packs its pages more tightly, and returns free ones to the file system.

The table `pairs` has the columns `key` and `value`. A value starts with the same checksum as in
`lmdb_store`, unless the store holds only hints.

Any thread may call, and all calls exclude one another. Scans are not snapshots.
"""

from __future__ import annotations

import ctypes
import errno
import os
import sqlite3
import threading
from binascii import unhexlify
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any

from crc32c import crc32c

from cfs.core.errors import CfsError, Corrupt, NoSpace, Unavailable
from cfs.net.caches import cache_limit

PAGE_BYTES = 32 << 10
"""Large pages take few seeks to list."""
HINT_PAGE_BYTES = 8 << 10
"""Hints are written at random places, and each write replaces a whole page."""
CACHE_KIB = cache_limit(2048)
_CACHED_STATEMENTS = 8
"""Each size of a batch is another statement. Python's default of 128 would keep 4 MiB of them."""
LOG_BYTES = 1 << 20
"""The size at which the write-ahead log is merged into the file."""
BATCH_PAIRS = 256
"""The pairs that one statement reads or writes."""
_BATCH_PAIRS_FIRST = 4
_CRC_BYTES = 4
_DAMAGE = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR)
_UNREADABLE = (sqlite3.SQLITE_IOERR_READ, sqlite3.SQLITE_IOERR_CORRUPTFS)
_GET = "SELECT value FROM pairs WHERE key = ?"
_SCAN = "SELECT key, value FROM pairs WHERE key >= ? AND key < ? ORDER BY key {} LIMIT ?"
_GET_MANY = "SELECT key, value FROM pairs WHERE key IN ({})"
_AS_ONE_ROW = (
    "SELECT group_concat(hex(key)), group_concat(hex(value)), "
    "max(typeof(key) != 'blob' OR typeof(value) != 'blob') FROM ({})"
)
"""Python releases the GIL for every row. Among twenty busy threads, winning it back costs several
times as much as the row. Older versions of SQLite cut a joined value at a zero byte, hence `hex`.
"""


class SqliteStore:
    """A durable ordered key-value store in one file, which is created if it is missing.

    Raises Corrupt for damaged or unreadable contents, NoSpace, and OSError for a failed write. With
    `hints`, values have no checksum, and a power loss may undo the last writes without `sync`.
    `read_only` opens a store on a read-only file system, and takes no lock.
    """

    def __init__(self, file: Path, *, hints: bool = False, read_only: bool = False) -> None:
        self._file = file
        self._hints = hints
        self._lock = threading.Lock()
        self._is_closed = False
        if not read_only:
            file.touch(mode=0o600)  # SQLite gives its log the same mode
        try:
            self._connection = sqlite3.connect(
                _read_only_uri(file) if read_only else file,
                uri=read_only,
                timeout=0,
                isolation_level=None,
                check_same_thread=False,
                cached_statements=_CACHED_STATEMENTS,
            )
        except sqlite3.Error as error:
            raise self._failure(error) from error
        self._connection.text_factory = bytes
        try:
            self._prepare(HINT_PAGE_BYTES if hints else PAGE_BYTES, read_only=read_only)
        except (sqlite3.Error, UnicodeDecodeError) as error:  # the message may quote the damage
            self._connection.close()
            raise self._failure(error) from error

    def get(self, key: bytes) -> bytes | None:
        """Return the value stored under `key`, or None."""
        rows = self._query(_GET, (key,))
        return self._checked(key, rows[0][0]) if rows else None

    def get_many(self, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return the values of those keys that are stored."""
        parts = (tuple(keys[at : at + BATCH_PAIRS]) for at in range(0, len(keys), BATCH_PAIRS))
        return {
            key: self._checked(key, stored)
            for part in parts
            for key, stored in self._pairs(_GET_MANY.format(",".join("?" * len(part))), part)
        }

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key-value pairs of a key range in order."""
        statement, count = _SCAN.format("DESC" if reverse else "ASC"), _BATCH_PAIRS_FIRST
        while True:
            rows = self._pairs(statement, (start, end, count))
            for key, stored in rows:
                if not start <= key < end:
                    raise Corrupt(f"{self._file}: its keys are out of order")
                yield key, self._checked(key, stored)
                start, end = (start, key) if reverse else (key + b"\0", end)
            if len(rows) < count:
                return
            count = min(4 * count, BATCH_PAIRS)

    def write(self, changes: Iterable[tuple[bytes, bytes | None]], *, sync: bool) -> None:
        """Apply puts and deletes (value None) atomically; durable on return if `sync` is set."""
        latest = sorted(dict(changes).items())
        deleted = [(key,) for key, value in latest if value is None]
        put = [(key, self._crc(key, value) + value) for key, value in latest if value is not None]
        with self._lock:
            self._require_open()
            try:
                with self._connection:
                    self._connection.execute("BEGIN")
                    self._apply("DELETE FROM pairs WHERE key IN ({})", "?", deleted)
                    self._apply("INSERT OR REPLACE INTO pairs VALUES {}", "(?,?)", put)
                if sync and self._hints:
                    self._connection.execute("PRAGMA wal_checkpoint").fetchall()
            except sqlite3.Error as error:
                raise self._failure(error) from error

    def bytes_used(self) -> int:
        """Return the number of bytes that the store occupies on disk."""
        used = self._file.stat().st_blocks
        with suppress(FileNotFoundError):
            used += _log_of(self._file).stat().st_blocks
        return used * 512

    def close(self) -> None:
        """Close the store; idempotent."""
        with self._lock:
            if not self._is_closed:
                self._is_closed = True
                self._connection.close()
                with suppress(OSError):  # a full XFS could not create it at the next start
                    _log_of(self._file).touch(mode=0o600)

    def leave_open(self) -> None:
        """Keep even Python's exit from closing the store, which removes its log by name."""
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._connection))

    def _prepare(self, page_bytes: int, *, read_only: bool) -> None:
        is_new = not (read_only or self._file.stat().st_size)
        for setting in (
            "locking_mode = EXCLUSIVE",
            "mmap_size = 0",
            *([f"page_size = {page_bytes}", "auto_vacuum = FULL"] if is_new else []),
            *([] if read_only else ["journal_mode = WAL"]),
            f"synchronous = {'NORMAL' if self._hints else 'FULL'}",
            f"wal_autocheckpoint = {LOG_BYTES // page_bytes}",
            f"journal_size_limit = {2 * LOG_BYTES}",
            f"cache_size = -{CACHE_KIB}",
            "cell_size_check = ON",
            "secure_delete = FAST",
            "temp_store = MEMORY",
        ):
            self._connection.execute(f"PRAGMA {setting}").fetchall()
        if read_only:
            return
        self._connection.execute(
            "CREATE TABLE IF NOT EXISTS pairs (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID"
        )
        try:  # after a failed sync, the end of the log may exist only in the page cache
            self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        except sqlite3.Error as error:
            if not isinstance(self._failure(error), NoSpace):
                raise

    def _apply(self, statement: str, mark: str, rows: Sequence[tuple[bytes, ...]]) -> None:
        """Run a statement for many rows at once, because each run has to win the GIL back."""
        for at in range(0, len(rows), BATCH_PAIRS):
            part = rows[at : at + BATCH_PAIRS]
            self._connection.execute(
                statement.format(",".join([mark] * len(part))), [*chain(*part)]
            )

    def _pairs(self, statement: str, arguments: tuple[object, ...]) -> list[tuple[bytes, bytes]]:
        ((keys, values, is_mistyped),) = self._query(_AS_ONE_ROW.format(statement), arguments)
        if is_mistyped is None:
            return []
        if is_mistyped:
            raise Corrupt(f"{self._file}: a key or value is not a byte string")
        keys, values = (map(unhexlify, (column or b"").split(b",")) for column in (keys, values))
        return list(zip(keys, values, strict=True))

    def _query(self, statement: str, arguments: tuple[object, ...]) -> list[Any]:
        with self._lock:
            self._require_open()
            with suppress(sqlite3.Error):  # a disk often succeeds at the second attempt
                return self._connection.execute(statement, arguments).fetchall()
            try:
                return self._connection.execute(statement, arguments).fetchall()
            except sqlite3.Error as error:
                raise Corrupt(f"{self._file} cannot be read ({error})") from error

    def _require_open(self) -> None:
        if self._is_closed:
            raise Unavailable(f"{self._file} is closed")

    def _crc(self, key: bytes, value: bytes) -> bytes:
        if self._hints:
            return b""
        return int(crc32c(value, crc32c(key, len(key)))).to_bytes(_CRC_BYTES, "little")

    def _checked(self, key: bytes, stored: object) -> bytes:
        if isinstance(stored, bytes):
            value = stored[0 if self._hints else _CRC_BYTES :]
            if stored.startswith(self._crc(key, value)):
                return value
        raise Corrupt(f"{self._file}: the value of key {key.hex()} fails its checksum", key=key)

    def _failure(self, error: Exception) -> CfsError | OSError:
        extended = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT)
        code = extended & 0xFF
        if code == sqlite3.SQLITE_FULL:
            return NoSpace(f"{self._file}: no free space on the disk")
        # SQLite also refuses to write a file whose header has a damaged version number.
        is_refused = self._hints and extended == sqlite3.SQLITE_READONLY
        if code in _DAMAGE or extended in _UNREADABLE or (is_refused and self._is_writable()):
            return Corrupt(f"{self._file} is damaged ({error}): rebuild it")
        return OSError(errno.EIO, str(error), str(self._file))

    def _is_writable(self) -> bool:
        return all(os.access(file, os.W_OK) for file in files_of(self._file) if file.exists())


def files_of(file: Path) -> tuple[Path, ...]:
    """Return the files that a store may have, in an order in which they can be removed."""
    return _log_of(file), file.with_name(f"{file.name}-journal"), file


def _read_only_uri(file: Path) -> str:
    """Return the address of a store for which SQLite can neither create a log nor take a lock."""
    options = "mode=ro&vfs=unix-none" if _log_of(file).exists() else "immutable=1"
    return f"{file.absolute().as_uri()}?{options}"


def _log_of(file: Path) -> Path:
    return file.with_name(f"{file.name}-wal")
