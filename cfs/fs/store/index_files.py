"""The files of a disk's index, in the directory `index/`.

    data.mdb      the fragment index below feature level 9, in LMDB, with the dedupe entries
    fragments.db  the fragment index from that level, in SQLite
    dedupe.db     the dedupe entries from that level, in SQLite

With `storage.index_dir`, the last of these is `<index_dir>/<disk id>.db`. The fragment index always
stays on its disk: one SSD must not take the data of a whole machine with it.

While `data.mdb` exists it is the fragment index, and `fragments.db` at most an unfinished copy.
Its removal is the moment of conversion. All calls block.
"""

from __future__ import annotations

import os
import re
import shutil
from contextlib import suppress
from pathlib import Path

from cfs.core.errors import Refused, Unavailable
from cfs.core.kv import Store
from cfs.fs.disk.real import is_read_only
from cfs.fs.disk.whole import make_directory, remove_file, sync_directory, sync_file
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.kv.sqlite_store import SqliteStore, files_of

OWN_FILES = re.compile(r"(data|lock)\.mdb|in-use|examined|(fragments|dedupe)\.db(-wal|-journal)?")
"""The names of all files that the stores create. Other files in the directory are left alone."""
_DEDUPE = "dedupe.db"


class IndexFiles:
    """Opens, replaces and removes the stores of one disk."""

    def __init__(self, directory: Path, index_dir: Path | None = None) -> None:
        self.allows_sqlite = False
        """Whether the feature level allows a new fragment index in SQLite."""
        self.is_lmdb = False
        """Whether the open fragment index is in LMDB."""
        self._directory = directory
        self._index_dir = index_dir
        self._lmdb, self._sqlite = directory / "data.mdb", directory / "fragments.db"

    def require_unused(self) -> None:
        """Raise Refused if the directory has contents. Those of a new disk are not CFS's."""
        directory = self._directory
        if os.path.lexists(directory) and (not directory.is_dir() or any(directory.iterdir())):
            raise Refused(
                f"{directory} exists already, and a new disk needs that name for its index: "
                "move it away, or choose an empty directory"
            )

    def open_fragments(self, fresh: bool) -> Store:  # noqa: FBT001 - the port has one argument
        """Open the fragment index, emptying it first if `fresh` is set."""
        if fresh:
            self._remove_all_but(_DEDUPE)
        self.is_lmdb = self._lmdb.exists() or not (self.allows_sqlite or self._sqlite.exists())
        if self.is_lmdb:
            self.remove_successor()
            return LmdbStore(self._directory)
        if is_read_only(self._directory):
            return SqliteStore(self._sqlite, read_only=True)
        make_directory(self._directory)
        self._sqlite.touch(mode=0o600)
        sync_directory(self._directory)
        return SqliteStore(self._sqlite)

    def create_successor(self) -> Store:
        """Create an empty store for the fragment index that is now in LMDB."""
        self.remove_successor()
        return SqliteStore(self._sqlite)

    def remove_successor(self) -> None:
        """Remove an unfinished copy of the fragment index."""
        assert self.is_lmdb
        _remove(self._sqlite)

    def remove_lmdb(self) -> None:
        """Durably make the complete successor the fragment index."""
        self.is_lmdb = False
        sync_directory(self._directory)  # the successor's name first
        remove_file(self._lmdb)
        self._remove_all_but(_DEDUPE, self._sqlite.name)

    def open_dedupe(self, disk_id: bytes, fresh: bool) -> Store:  # noqa: FBT001 - as above
        """Open the dedupe entries, first moving them to `index_dir` if that is new."""
        file = own = self._directory / _DEDUPE
        if self._index_dir is not None:
            if not self._index_dir.is_dir():
                raise Unavailable(f"{self._index_dir} is no directory: check storage.index_dir")
            file = self._index_dir / f"{disk_id.hex()}.db"
            if own.exists() and not fresh:
                _copy(own, file)
            _remove(own)
        if fresh:
            _remove(file)
        return SqliteStore(file, hints=True)

    def _remove_all_but(self, *prefixes: str) -> None:
        with suppress(FileNotFoundError):
            for path in sorted(self._directory.iterdir(), reverse=True):  # logs before their files
                if OWN_FILES.fullmatch(path.name) and not path.name.startswith(prefixes):
                    path.unlink()


def _copy(source: Path, target: Path) -> None:
    """Copy a store. One that has a bad sector is given up, like any damaged one."""
    SqliteStore(source, hints=True).close()  # merges its log
    _remove(target)
    try:
        target.touch(mode=0o600)
        shutil.copyfile(source, target)
        sync_file(target)
        sync_directory(target.parent)
    except OSError:
        _remove(target)


def _remove(store: Path) -> None:
    for file in files_of(store):
        file.unlink(missing_ok=True)
