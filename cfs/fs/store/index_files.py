"""The files of a disk's index, in the directory `index/`.

    data.mdb      the fragment index below feature level 9, in LMDB, with the dedupe entries
    fragments.db  the fragment index from that level, in SQLite
    dedupe.db     the dedupe entries from that level, in SQLite

With `storage.index_dir`, the last of these is `<index_dir>/<disk id>.db`. The fragment index always
stays on its disk: one SSD must not take the data of a whole machine with it.

While `data.mdb` exists it is the fragment index, and `fragments.db` at most an unfinished copy.
Its removal is the moment of conversion. All calls block, except `detach`.

The files are reached by their paths, where the replacement of a hung disk may have been mounted.
After `detach`, a thread that wakes up on the old disk can no longer change anything there. A
file in `index_dir` is named after its disk and needs no such guard, which its hang would block.
"""

from __future__ import annotations

import errno
import functools
import os
import re
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Concatenate, ParamSpec, TypeVar
from weakref import WeakSet

from cfs.core.errors import Refused, Unavailable
from cfs.core.kv import Store
from cfs.fs.disk.real import is_read_only
from cfs.fs.disk.whole import make_directory, remove_file, sync_directory, sync_file
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.kv.sqlite_store import SqliteStore, files_of
from cfs.fs.store.watchdog import Watchdog

OWN_FILES = re.compile(r"(data|lock)\.mdb|in-use|examined|(fragments|dedupe)\.db(-wal|-journal)?")
"""The names of all files that the stores create. Other files in the directory are left alone."""
_DEDUPE = "dedupe.db"
_COPY_BYTES = 1 << 20
_P = ParamSpec("_P")
_T = TypeVar("_T")


class _Paths:
    """The permission to use the paths of one disk's files, and the stores that it has opened."""

    def __init__(self) -> None:
        self.stores: WeakSet[SqliteStore] = WeakSet()
        self._lock = threading.RLock()
        self._is_detached = False

    @contextmanager
    def using(self) -> Iterator[None]:
        """Delay `detach` during the block. Raises OSError after it."""
        with self._lock:
            if self._is_detached:
                raise OSError(errno.ESTALE, "the disk has been replaced")
            yield

    def detach(self) -> bool:
        """End the permission without blocking; return False if a thread is using it."""
        if not self._lock.acquire(blocking=False):
            return False
        self._is_detached = True
        for store in self.stores:
            store.leave_open()
        self._lock.release()
        return True


class _SqliteIndex(SqliteStore):
    """A store that is never closed once its disk has been detached."""

    def __init__(
        self, paths: _Paths, file: Path, *, hints: bool = False, read_only: bool = False
    ) -> None:
        super().__init__(file, hints=hints, read_only=read_only)
        self._paths = paths
        paths.stores.add(self)

    def close(self) -> None:
        """Close the store, unless its path is no longer its own; idempotent."""
        with suppress(OSError), self._paths.using():
            super().close()


class _WatchedStore(SqliteStore):
    """A store in `index_dir`, whose reads and writes show that the device answers."""

    def __init__(self, watchdog: Watchdog, file: Path) -> None:
        super().__init__(file, hints=True)
        self._watchdog = watchdog

    def write(self, changes: Iterable[tuple[bytes, bytes | None]], *, sync: bool) -> None:
        """Apply puts and deletes, like any store."""
        super().write(changes, sync=sync)
        self._watchdog.note_progress()

    def _query(self, statement: str, arguments: tuple[object, ...]) -> list[Any]:
        rows = super()._query(statement, arguments)
        self._watchdog.note_progress()
        return rows


def _by_path(
    method: Callable[Concatenate[IndexFiles, _P], _T],
) -> Callable[Concatenate[IndexFiles, _P], _T]:
    """Make a method delay `detach`, and raise OSError after it."""

    @functools.wraps(method)
    def guarded(files: IndexFiles, /, *args: _P.args, **options: _P.kwargs) -> _T:
        with files._paths.using():  # noqa: SLF001 - the other half of this module
            return method(files, *args, **options)

    return guarded


class IndexFiles:
    """Opens, replaces and removes the stores of one disk."""

    def __init__(self, directory: Path, index_dir: Path | None = None) -> None:
        self.allows_sqlite = False
        """Whether the feature level allows a new fragment index in SQLite."""
        self.is_lmdb = False
        """Whether the open fragment index is in LMDB."""
        self.watchdog = None if index_dir is None else Watchdog(index_dir)
        """The watchdog of `index_dir`, if that is set."""
        self._directory = directory
        self._lmdb, self._sqlite = directory / "data.mdb", directory / "fragments.db"
        self._paths = _Paths()

    def detach(self) -> bool:
        """Stop using the paths. Returns False if LMDB or a running call still needs them."""
        return not self.is_lmdb and self._paths.detach()

    def require_unused(self) -> None:
        """Raise Refused if the directory has contents. Those of a new disk are not CFS's."""
        directory = self._directory
        if os.path.lexists(directory) and (not directory.is_dir() or any(directory.iterdir())):
            raise Refused(
                f"{directory} exists already, and a new disk needs that name for its index: "
                "move it away, or choose an empty directory"
            )

    @_by_path
    def open_fragments(self, fresh: bool) -> Store:  # noqa: FBT001 - the port has one argument
        """Open the fragment index, emptying it first if `fresh` is set."""
        if fresh:
            self._remove_all_but(_DEDUPE)
        self.is_lmdb = self._lmdb.exists() or not (self.allows_sqlite or self._sqlite.exists())
        if self.is_lmdb:
            self.remove_successor()
            return LmdbStore(self._directory)
        if is_read_only(self._directory):
            return _SqliteIndex(self._paths, self._sqlite, read_only=True)
        make_directory(self._directory)
        self._sqlite.touch(mode=0o600)
        sync_directory(self._directory)
        return _SqliteIndex(self._paths, self._sqlite)

    @_by_path
    def create_successor(self) -> Store:
        """Create an empty store for the fragment index that is now in LMDB."""
        self.remove_successor()
        return _SqliteIndex(self._paths, self._sqlite)

    def remove_successor(self) -> None:
        """Remove an unfinished copy of the fragment index."""
        assert self.is_lmdb
        _remove(self._sqlite)

    @_by_path
    def remove_lmdb(self) -> None:
        """Durably make the complete successor the fragment index."""
        self.is_lmdb = False
        sync_directory(self._directory)  # the successor's name first
        remove_file(self._lmdb)
        self._remove_all_but(_DEDUPE, self._sqlite.name)

    def open_dedupe(self, disk_id: bytes, fresh: bool) -> Store:  # noqa: FBT001 - as above
        """Open the dedupe entries, first moving them to `index_dir` if that is new."""
        own, watchdog = self._directory / _DEDUPE, self.watchdog
        with self._paths.using():
            if watchdog is None:
                if fresh:
                    _remove(own)
                return _SqliteIndex(self._paths, own, hints=True)
            if is_moving := own.exists() and not fresh:
                SqliteStore(own, hints=True).close()  # merges its log
        if not watchdog.directory.is_dir():
            raise Unavailable(f"{watchdog.directory} is no directory: check storage.index_dir")
        file = watchdog.directory / f"{disk_id.hex()}.db"
        if is_moving:
            _copy(own, file, watchdog)
        with self._paths.using():
            _remove(own)
        if fresh:
            _remove(file)
        return _WatchedStore(watchdog, file)

    def _remove_all_but(self, *prefixes: str) -> None:
        with suppress(FileNotFoundError):
            for path in sorted(self._directory.iterdir(), reverse=True):  # logs before their files
                if OWN_FILES.fullmatch(path.name) and not path.name.startswith(prefixes):
                    path.unlink()


def _copy(source: Path, target: Path, watchdog: Watchdog) -> None:
    """Copy a store. One that has a bad sector is given up, like any damaged one."""
    _remove(target)
    try:
        target.touch(mode=0o600)
        with source.open("rb") as reader, target.open("wb") as writer:
            while os.sendfile(writer.fileno(), reader.fileno(), None, _COPY_BYTES):
                watchdog.note_progress()
        sync_file(target)
        sync_directory(target.parent)
    except OSError:
        _remove(target)


def _remove(store: Path) -> None:
    for file in files_of(store):
        file.unlink(missing_ok=True)
