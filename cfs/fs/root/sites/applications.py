"""Recognises files and directories that belong to one application, by their names alone.

This knowledge only ever makes failback more careful: a directory that matches nothing here is
still treated as the directory of an unknown application (see `merge_plan`).
"""

from __future__ import annotations

import re
from collections.abc import Collection

COMPANIONS = (b"-wal", b"-shm", b"-journal")
"""The name suffixes of the auxiliary files that SQLite keeps beside a database.

SQLite replays them into whichever file has the database's name.
"""

_MARKERS: tuple[tuple[str, frozenset[bytes]], ...] = (
    ("git work tree", frozenset({b".git"})),
    ("git repository", frozenset({b"HEAD", b"objects", b"refs"})),
    ("Mercurial work tree", frozenset({b".hg"})),
    ("Subversion work tree", frozenset({b".svn"})),
    ("PostgreSQL data directory", frozenset({b"PG_VERSION"})),
    ("MySQL data directory", frozenset({b"ibdata1"})),
    ("MongoDB data directory", frozenset({b"WiredTiger"})),
    ("LevelDB or RocksDB store", frozenset({b"CURRENT", b"LOCK"})),
    ("Delta table", frozenset({b"_delta_log"})),
    ("Hudi table", frozenset({b".hoodie"})),
)
_SUFFIX = re.compile(rb"([-_](wal|shm|journal|lock|log|mj[0-9a-f]+)|[~#])+$", re.IGNORECASE)
_LOG = re.compile(rb"wal|journal|log|redo|undo|manifest|aof|\d{4}", re.IGNORECASE)


def application_of(names: Collection[bytes]) -> str:
    """Identify the application that owns a directory from its file names; empty if unknown."""
    return next((kind for kind, marker in _MARKERS if all(name in names for name in marker)), "")


def stem_of(name: bytes) -> bytes:
    """Return the part of a name that related files share: `app` for `app.db-wal` and `.app.swp`."""
    stem = _SUFFIX.sub(b"", name.lstrip(b".#~$").partition(b".")[0])
    return stem or name


def database_files(path: bytes) -> list[bytes]:
    """Return the path of an SQLite database and of its companions, given any one of them."""
    for suffix in COMPANIONS:
        if path.endswith(suffix) and not path.endswith(b"/" + suffix):
            path = path.removesuffix(suffix)
            break
    return [path, *(path + suffix for suffix in COMPANIONS)]


def may_be_replayed(name: bytes) -> bool:
    """Return whether a file name looks like a log or segment that an application may replay.

    Programs find such files by listing the directory.
    """
    return _LOG.search(name) is not None
