"""Recognises the SQLite rollback journals that must not be restored with their directory.

SQLite commits by deleting its journal, so the trash has one for every transaction. A restored
journal rolls the database back. A database in WAL mode got its last journal when it was created,
and would become empty.

The journal of an interrupted transaction is needed, however. It is told apart by its deletion time,
which is closer to that of its database than to its own last write.
"""

from __future__ import annotations

import stat
from collections.abc import Collection, Iterator
from typing import NamedTuple

from cfs.fs.trash.entries import DeletedEntry

MAGIC = bytes.fromhex("d9d505f920a163d7")
_SUFFIX = "-journal"


class Candidate(NamedTuple):
    """A deleted file with the name of a journal, and its database if that is restored too."""

    entry: DeletedEntry
    database: DeletedEntry | None

    def is_obsolete(self, header: bytes, mtime_ns: int) -> bool:
        """Return whether the file is the journal of a finished transaction."""
        if header != MAGIC:
            return False
        if self.database is None:
            return True
        removed_ns = self.entry.removed_ns
        return abs(self.database.removed_ns - removed_ns) > removed_ns - mtime_ns


def candidates(entries: Collection[DeletedEntry], top: str) -> Iterator[Candidate]:
    """Yield the possible journals among the entries to restore, except the requested path."""
    by_path = {entry.path: entry for entry in entries}
    for path, entry in by_path.items():
        if (
            path.endswith(_SUFFIX)
            and path != top
            and stat.S_ISREG(entry.mode)
            and not entry.is_note
        ):
            yield Candidate(entry, by_path.get(path.removesuffix(_SUFFIX)))
