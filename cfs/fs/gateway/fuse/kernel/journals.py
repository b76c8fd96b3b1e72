"""Extends the fence of a lost lock to the other files of an SQLite or LMDB database.

SQLite locks only the database. A process that has lost that lock cannot write the database, but it
could still complete a rollback journal with old pages, which the next reader would play back over
other clients' commits. It could also overwrite their log, or remove their journal. LMDB locks only
`lock.mdb`, and writes `data.mdb`. These files are known by their names, so the mount tells
`Handles` whose locks protect a handle.
"""

from __future__ import annotations

import errno

from cfs.core.errors import FsError
from cfs.core.ids import Ino, shard_of
from cfs.fs.client.databases import LOG_SUFFIXES, UNLOCKED_SUFFIXES, locked_name
from cfs.fs.client.files import Files

NAMES_MAX = 4096
"""How many journals' names are remembered. One is needed only between its lookup and its open."""


class Journals:
    """Recognises the files that a database protects with the locks of another file."""

    def __init__(self, files: Files) -> None:
        self._files = files
        self._databases: dict[int, tuple[int, bool]] = {}
        """By a journal's inode, that of its database (0 if not cached), and whether it is a WAL."""

    def named(self, ino: int, parent: int, name: bytes) -> None:
        """Note that the kernel is given a directory entry."""
        if (
            name.endswith(UNLOCKED_SUFFIXES)
            and (database := self._database(parent, name)) is not None
        ):
            known, _ = self._databases.pop(ino, (0, False))
            self._databases[ino] = (database or known, name.endswith(LOG_SUFFIXES))
            if len(self._databases) > NAMES_MAX:
                del self._databases[next(iter(self._databases))]

    def opened(self, fh: int, ino: int) -> None:
        """Tie a new handle of a journal to its database's locks."""
        if ino in self._databases:
            database, is_wal = self._databases[ino]
            self._files.handles.tie(fh, database, is_wal=is_wal)

    def may_remove(self, thread: int, parent: int, name: bytes) -> bool:
        """Return whether an unlink can go ahead at once; if not, call `check_removal`."""
        return not name.endswith(UNLOCKED_SUFFIXES) or (
            self._files.client.session.trusted(shard_of(Ino(parent)))
            and not self._is_barred(thread, parent, name)
        )

    async def check_removal(self, thread: int, parent: int, name: bytes) -> None:
        """Raise EIO if a thread's process has lost its lock on a journal's database."""
        client = self._files.client
        await client.session.ensure(shard_of(Ino(parent)), client.deadline())
        if self._is_barred(thread, parent, name):
            raise FsError(errno.EIO, f"{name!r}: the locks on its database were lost")

    def _is_barred(self, thread: int, parent: int, name: bytes) -> bool:
        database = self._database(parent, name)
        return database is not None and self._files.handles.is_barred(thread, database)

    def _database(self, parent: int, name: bytes) -> int | None:
        """Return the inode of a journal's database, 0 if it is unknown, None if there is none."""
        ino = self._files.said(parent, locked_name(name))
        return 0 if ino is None else ino or None
