"""A key-value store on LMDB: one environment, one table, a checksum on every value.

Stored value, little endian:

    offset 0   u32   crc32c over key then value, seeded with the key's length
    offset 4   ...   value

The checksum covers the key, so a value that damage attached to another key is refused as well.
A damaged key misleads the search for others, so a scan also checks the rows on both sides of its
range, and proves an absence. A `get` does not, because that would make a miss four times as slow.
No read detects a row that damage removed; the callers' digests catch that.

Invariants: a `write` is one LMDB transaction. The map grows by doubling up to `map_bytes_max`;
growing needs every read transaction of this process closed, so all readers register here and are
reset under the lock. A `scan` resumes after its last key on a new transaction; a `View`, which
promises a snapshot, raises Unavailable instead. Keys are 1 to `KEY_BYTES_MAX` bytes.

Durability: with `sync=True` (the default) LMDB orders its own writes and every `write` is durable
whatever was asked. A sync that fails fails the write, as OSError, and leaves nothing to distrust:
the pages of a transaction are new ones, and no page that counts refers to them before they are
synced (`mdb_txn_commit`: pages, fdatasync, then the meta page through a descriptor with O_DSYNC).
With `sync=False` nothing is synced until a `write(sync=True)`, and power loss in between can leave
the file unreadable: use it only for data that can be rebuilt.

A file that lacks pages in use is refused. An environment that its last user did not close is
examined as well (`examine`): damage in a page of LMDB's own can end a process. A large one is in
use before that has ended; when it finds damage, every call raises Corrupt from then on.

All calls may come from any thread; writes exclude one another. A scan or view reads under a lock of
its own, so that one that waits for the disk does not hold up other readers.
"""

from __future__ import annotations

import errno
import mmap
import os
import shutil
import struct
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import lmdb
from crc32c import crc32c

from cfs.core.errors import Corrupt, NoSpace, Unavailable
from cfs.fs.disk.real import RealFile
from cfs.fs.disk.reserve import Reserve
from cfs.fs.disk.whole import make_directory, sync_directory
from cfs.fs.kv.examine import PROGRESS, STARTUP_WAIT_S, IntegrityCheck
from cfs.fs.kv.pages import truncation_of
from cfs.fs.kv.prefetch import Prefetcher

KEY_BYTES_MAX = 511
"""LMDB's compiled-in limit on key length."""
MAP_BYTES_START = 1 << 28
MAP_BYTES_MAX = 1 << 40
"""The largest map for a small file. This is address space; only written pages use the disk."""
FILE_BYTES_MAX = 1 << 44
"""The size up to which a map grows, which is that of the largest file on ext4."""
_READERS_MAX = 1024
_BATCH_PAIRS_FIRST = 8
"""The size of a scan's first batch; small, because many scans want only a few key-value pairs."""
_BATCH_PAIRS = 256
"""The key-value pairs that a scan reads per batch, which bounds how long it delays a resize."""
_BATCH_BYTES = 1 << 18
_WRITE_BYTES_MAX = 1 << 20
"""The free space above which a failed LMDB write is not attributed to a full disk."""
_CRC_POLYNOMIAL = 0x82F63B78
_DISK_ERRORS = (errno.EIO, errno.ENOSPC, errno.EROFS, errno.EACCES, errno.EPERM, errno.ENOMEM)

_pack_crc: Callable[[int], bytes] = struct.Struct("<I").pack
_unpack_crc: Callable[[bytes], tuple[int]] = struct.Struct("<I").unpack_from


class LmdbStore:
    """A durable ordered key-value store on LMDB, in a directory that is created if missing.

    Raises Corrupt when the environment or a value is damaged, NoSpace when the disk or the map is
    full. Up to `reserve_bytes` are kept allocated beyond the end of the file. A store that an
    event loop reads needs `prefetches`; see `prefetch`.
    """

    def __init__(
        self,
        path: Path,
        *,
        sync: bool = True,
        map_bytes: int = MAP_BYTES_START,
        map_bytes_max: int = FILE_BYTES_MAX,
        reserve_bytes: int = 0,
        prefetches: bool = False,
    ) -> None:
        make_directory(path)
        path.chmod(0o700)  # whatever the umask was when it was made
        self._path = path
        self._file = path / "data.mdb"
        self._in_use = path / "in-use"
        self._synced = sync
        self._map_bytes_max = map_bytes_max
        self._damage = ""
        """The damage that a background integrity check found, or ""."""
        if self._file.exists() and (truncation := truncation_of(self._file)):
            raise self._damaged(truncation)
        self._examination: IntegrityCheck | None = None
        if self._in_use.exists() and self._file.exists():
            self._examination = IntegrityCheck(path)
            if damage := self._examination.wait(STARTUP_WAIT_S):
                # Even a reader changes the mapped lock file, which takes new blocks on Btrfs.
                if self._examination.had_bus_error and self._usage()[1] < _WRITE_BYTES_MAX:
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._file))
                raise self._damaged(damage)
        self._in_use.touch()
        self._map_bytes = _map_size(self._file, map_bytes, map_bytes_max)
        try:
            self._env: Any = lmdb.open(
                str(path),
                map_size=self._map_bytes,
                sync=sync,
                metasync=sync,
                mode=0o600,
                readahead=False,
                meminit=True,  # or unused parts of pages carry freed secrets to the disk
                max_readers=_READERS_MAX,
                max_dbs=0,
            )
        except (lmdb.InvalidError, lmdb.CorruptedError, lmdb.VersionMismatchError) as error:
            if self._examination is not None:
                self._examination.stop()
            raise Corrupt(
                f"{self._file} is not a usable LMDB file ({error}): rebuild it"
            ) from error
        except lmdb.Error as error:
            if self._examination is not None:
                self._examination.stop()
            self._raise_if_disk_error(error)
            raise
        sync_directory(path)  # LMDB syncs only the contents of its file
        self._reserve = Reserve(self._usage, reserve_bytes)
        self._blocks = RealFile(os.open(self._file, os.O_RDWR)) if reserve_bytes else None
        self._bytes_used = 0
        self._refill()
        self._lock = threading.Lock()
        self._write_lock = threading.Lock()
        self._reader: Any = None
        self._stale = True
        self._open: set[_Cursor] = set()
        self._prefetcher = Prefetcher(is_used=prefetches)
        self._suspect = False
        """Whether a read found corruption, so that the LMDB file must be checked at next open."""
        if self._examination is not None and not self._examination.complete:
            self._examination.continue_in_background(self._on_damage)

    @property
    def file(self) -> Path:
        """The file that holds the data."""
        return self._file

    def get(self, key: bytes) -> bytes | None:
        """Return the value stored under `key`, or None."""
        if self._damage:
            raise self._damaged(self._damage)
        began = self._prefetcher.before(self._load_value, key)
        try:
            with self._lock:
                if self._stale:
                    self._refresh()
                stored: bytes | None = self._reader.get(key)
            self._prefetcher.after(began)
            return None if stored is None else _check(self._file, key, stored)
        except (Corrupt, lmdb.Error):
            self._suspect = True
            raise

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key-value pairs of a key range in order.

        The scan is a consistent snapshot unless the LMDB map grows.
        """
        return self._scan(start, end, reverse=reverse)

    def view(self) -> View:
        """Open a point-in-time view. Close it soon, because it prevents page reuse."""
        return View(self)

    def write(self, changes: Iterable[tuple[bytes, bytes | None]], *, sync: bool) -> None:
        """Apply puts and deletes (value None) atomically; durable on return if `sync` is set."""
        batch = [
            (key, None if value is None else _pack_crc(_crc(key, value)) + value)
            for key, value in changes
        ]
        with self._write_lock:
            while True:
                if self._damage:
                    raise self._damaged(self._damage)
                try:
                    self._commit(batch)
                    break
                except lmdb.MapFullError:
                    self._grow()
                except lmdb.DiskError as error:
                    raise NoSpace(f"{self._file}: no free space on the disk ({error})") from error
                except lmdb.Error as error:
                    if self._is_short_write(error):
                        raise NoSpace(
                            f"{self._file}: no free space on the disk ({error})"
                        ) from error
                    self._suspect = True
                    self._raise_if_disk_error(error)
                    raise
            self._stale = True
            self._refill()
            if sync and not self._synced:
                self._env.sync(True)

    def replace_damaged(
        self, damaged: Collection[bytes], pairs: Iterable[tuple[bytes, bytes]]
    ) -> None:
        """Durably delete damaged rows and put others, in one transaction. Raises lmdb.Error.

        A search may miss a damaged key, so all keys are read.
        """
        with self._write_lock, self._env.begin(write=True) as txn:
            with txn.cursor() as cursor:
                cursor.first()
                while damaged and (key := cursor.key()):
                    cursor.delete() if key in damaged else cursor.next()
            for key, value in pairs:
                txn.put(key, _pack_crc(_crc(key, value)) + value)
        self._stale = True

    def bytes_used(self) -> int:
        """Return the bytes that the store occupied on disk after its last write. Never blocks."""
        return self._bytes_used

    def is_low(self) -> bool:
        """Return whether the disk's free space is nearly down to the store's reserved space."""
        return self._reserve.is_low()

    def close(self, *, needs_check: bool = False) -> None:
        """Close the store, first syncing it if it was opened with `sync=False`.

        With `needs_check`, the next user examines it as after a crash.
        """
        examination = self._examination
        if examination is not None and not examination.complete:
            examination.stop()
        self._prefetcher.close()
        with self._write_lock, self._lock:
            if not self._synced:
                self._env.sync(True)
            self._reset_readers()
            self._env.close()
            if self._blocks is not None:
                self._blocks.close()
            if needs_check:
                return
            if self._suspect or self._damage:
                (self._path / PROGRESS).unlink(missing_ok=True)
            elif examination is None or examination.complete:
                with suppress(OSError):  # on a failed disk the mark stays, as it should
                    self._in_use.unlink()

    def _usage(self) -> tuple[int, int]:
        usage = shutil.disk_usage(self._path)
        return usage.total, usage.free

    def _refill(self) -> None:
        if self._blocks is not None:
            self._reserve.refill(self._blocks, self._blocks.size())
        with suppress(OSError):  # the write has succeeded
            info = self._file.stat()
            allocated = info.st_blocks * 512
            self._bytes_used = min(info.st_size, allocated) if self._blocks else allocated

    def _is_short_write(self, error: lmdb.Error) -> bool:
        """Return whether the disk filled up during a write, which LMDB reports as EIO."""
        return os.strerror(errno.EIO) in str(error) and self._usage()[1] < _WRITE_BYTES_MAX

    def _on_damage(self, damage: str) -> None:
        """Record damage that the background LMDB integrity check found.

        This is called from another thread.
        """
        self._damage = damage

    def _raise_if_disk_error(self, error: lmdb.Error) -> None:
        """Re-raise an LMDB I/O error as OSError; py-lmdb provides only its text, no errno."""
        message = os.strerror(errno.EIO) if isinstance(error, lmdb.PanicError) else str(error)
        for code in _DISK_ERRORS:
            if os.strerror(code) in message:
                raise OSError(code, os.strerror(code), str(self._file)) from error

    def _damaged(self, damage: str) -> Corrupt:
        return Corrupt(f"{self._file} is damaged ({damage}): rebuild it")

    def _commit(self, batch: list[tuple[bytes, bytes | None]]) -> None:
        with self._env.begin(write=True) as txn:
            put, delete = txn.put, txn.delete
            for key, stored in batch:
                if stored is None:
                    delete(key)
                else:
                    put(key, stored)

    def _grow(self) -> None:
        if self._map_bytes >= self._map_bytes_max:
            raise NoSpace(f"{self._file} reached its limit of {self._map_bytes_max} bytes")
        with self._lock:
            self._reset_readers()
            self._map_bytes = min(self._map_bytes * 2, self._map_bytes_max)
            self._env.set_mapsize(self._map_bytes)

    def _reset_readers(self) -> None:
        if self._reader is not None:
            self._reader.abort()
            self._reader = None
        self._stale = True
        while self._open:
            self._open.pop().abort()

    def _begin(self) -> _Cursor:
        with self._lock:
            cursor = _Cursor(self._file, self._env.begin())
            self._open.add(cursor)
        return cursor

    def _end(self, cursor: _Cursor) -> None:
        with self._lock:
            self._open.discard(cursor)
            cursor.abort()

    def _load_value(self, key: bytes) -> None:
        with closing(self.view()) as view:
            view.get(key)

    def _load_batch(self, start: bytes, end: bytes, count: int, reverse: bool) -> None:  # noqa: FBT001
        cursor = self._begin()
        try:
            cursor.batch(start, end, count, reverse=reverse)
        finally:
            self._end(cursor)

    def _refresh(self) -> None:
        # Cleared first: a commit after this line marks it again.
        self._stale = False
        if self._reader is not None:
            self._reader.abort()
        self._reader = self._env.begin()

    def _scan(
        self, start: bytes, end: bytes, *, reverse: bool, view: _Cursor | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        cursor = view or self._begin()
        count = _BATCH_PAIRS_FIRST
        try:
            while True:
                if self._damage:
                    raise self._damaged(self._damage)
                began = self._prefetcher.before(self._load_batch, start, end, count, reverse)
                batch = cursor.batch(start, end, count, reverse=reverse)
                self._prefetcher.after(began)
                if batch is None:
                    if view:
                        raise Unavailable(f"{self._file} grew under a view: open another")
                    cursor = self._begin()
                    continue
                pairs, more = batch
                count = min(4 * count, _BATCH_PAIRS)
                for key, stored in pairs:
                    yield key, _check(self._file, key, stored)
                if not more:
                    return
                if reverse:
                    end = pairs[-1][0]
                else:
                    start = pairs[-1][0] + b"\0"
        except (Corrupt, lmdb.Error):
            self._suspect = True
            raise
        finally:
            if not view:
                self._end(cursor)


class View:
    """A point-in-time view of an `LmdbStore`, for one thread at a time.

    Raises Unavailable once the map has grown; the reader must then start over.
    """

    def __init__(self, store: LmdbStore) -> None:
        self._store = store
        self._cursor = store._begin()  # noqa: SLF001 - the other half of this module

    def get(self, key: bytes) -> bytes | None:
        """Return the value stored under `key`, or None."""
        store = self._store
        with self._cursor.lock:
            if self._cursor.txn is None:
                raise Unavailable(f"{store._file} grew under a view: open another")  # noqa: SLF001
            stored: bytes | None = self._cursor.txn.get(key)
        return None if stored is None else _check(store._file, key, stored)  # noqa: SLF001

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key-value pairs with `start <= key < end`, in forward or reverse order."""
        return self._store._scan(start, end, reverse=reverse, view=self._cursor)  # noqa: SLF001

    def close(self) -> None:
        """Close this point-in-time view of the store, releasing its LMDB read transaction."""
        self._store._end(self._cursor)  # noqa: SLF001


class _Cursor:
    """An LMDB read transaction that the store tracks so that it can abort it.

    `txn` is None once aborted. Hold `lock` to use it, and never take the store's lock meanwhile.
    """

    __slots__ = ("file", "lock", "txn")

    def __init__(self, file: Path, txn: Any) -> None:
        self.file = file
        self.lock = threading.Lock()
        self.txn = txn

    def batch(
        self, start: bytes, end: bytes, count: int, *, reverse: bool
    ) -> tuple[list[tuple[bytes, bytes]], bool] | None:
        """Return what `_batch` does, or None once aborted."""
        with self.lock:
            txn = self.txn
            if txn is None:
                return None
            return _batch(txn, start, end, count, file=self.file, reverse=reverse)

    def abort(self) -> None:
        with self.lock:
            if self.txn is not None:
                self.txn.abort()
                self.txn = None


def largest_map_bytes() -> int:
    """Return an LMDB map size so large that a resize hardly ever invalidates an open read view.

    Where address space is limited, return the usual small size instead.
    """
    try:
        with mmap.mmap(-1, 2 * MAP_BYTES_MAX, flags=mmap.MAP_PRIVATE, prot=0):
            return MAP_BYTES_MAX
    except (OSError, OverflowError):
        return MAP_BYTES_START


def _batch(
    txn: Any, start: bytes, end: bytes, count: int, *, file: Path, reverse: bool = False
) -> tuple[list[tuple[bytes, bytes]], bool]:
    """Read a bounded batch of stored pairs; also return whether more may follow.

    Raises Corrupt if the key of a neighbour may be damaged, or the keys are out of order.
    """
    pairs: list[tuple[bytes, bytes]] = []
    if start >= end:
        return pairs, False
    size, previous = 0, b""
    with txn.cursor() as cursor:
        is_neighbour = _seek_neighbour(cursor, end if reverse else start, reverse=reverse)
        step = cursor.iterprev if reverse else cursor.iternext
        for key, stored in step(keys=True, values=True):
            is_before, is_beyond = (
                (key >= end, key < start) if reverse else (key < start, key >= end)
            )
            is_ordered = not previous or (key < previous if reverse else key > previous)
            if is_before or is_beyond or not is_ordered:
                _check_key(file, key, stored)
            if is_before != is_neighbour or not is_ordered:
                for pair in pairs[-1:]:  # it may be the damaged one
                    _check(file, *pair)
                raise Corrupt(f"{file}: the key {key.hex()} is out of order")
            if is_beyond:
                break
            previous, is_neighbour = key, False
            if not is_before:
                pairs.append((key, stored))
                size += len(stored)
                if len(pairs) >= count or size >= _BATCH_BYTES:
                    return pairs, True
    return pairs, False


def _seek_neighbour(cursor: Any, key: bytes, *, reverse: bool) -> bool:
    """Move to the row that a scan from `key` would have read last; else to its first row."""
    if reverse:
        if cursor.set_range(key):
            return True
        cursor.last()
        return False
    if cursor.prev() if cursor.set_range(key) else cursor.last():
        return True
    cursor.first()
    return False


def _crc(key: bytes, value: bytes) -> int:
    crc: int = crc32c(value, crc32c(key, len(key)))
    return crc


def _check(file: Path, key: bytes, stored: bytes) -> bytes:
    value = stored[4:]
    if len(stored) < 4 or _unpack_crc(stored)[0] != crc32c(value, crc32c(key, len(key))):
        raise Corrupt(f"{file}: the value of key {key.hex()} fails its checksum", key=key)
    return value


def _check_key(file: Path, key: bytes, stored: bytes) -> None:
    """Raise Corrupt for a damaged row, unless one flipped bit outside its key explains that."""
    try:
        _check(file, key, stored)
    except Corrupt:
        difference = int.from_bytes(stored[:4], "little") ^ _crc(key, stored[4:])
        effect = 1  # of a flipped bit on the checksum, from the value's last bit backwards
        for _ in range(8 * len(stored[4:])):
            if (effect := effect >> 1 ^ _CRC_POLYNOMIAL * (effect & 1)) == difference:
                return
        if difference.bit_count() != 1:
            raise


def _map_size(file: Path, wanted: int, limit: int) -> int:
    """Return an LMDB map size that fits the current file with space to grow."""
    size = min(wanted, limit)
    used = file.stat().st_size if file.exists() else 0
    while size < used * 2 and size < limit:
        size *= 2
    return min(size, limit)
