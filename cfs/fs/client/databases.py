"""Recognises the files of running SQLite and LMDB databases that cannot survive a loss of data.

The connections to such a database share a mapped file, which says what the other files contain.
SQLite in WAL mode notes there which frames are in the log, and which of them a checkpoint has
copied, often without syncing either. It also ignores the errors of automatic checkpoints. An error
that is reported once is therefore not enough: the next checkpoint copies lost frames or skips lost
pages, and discards the log. If the mapped file itself loses a change, the next transaction
overwrites a committed one.

The first connection rebuilds the mapped file from durable data, so the database is safe again once
all its connections have ended. Each of them holds shared locks at fixed offsets until then. The log
has no locks, so the mount recognises it by its name (`Handles.tie`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

from cfs.core.api.meta import LockKind
from cfs.fs.client.inodes.owner_locks import OwnerLocks


class Database(NamedTuple):
    """How one kind of database is recognised. The names are suffixes."""

    connected_bytes: tuple[int, ...]
    """The last bytes of the shared locks that a connection holds."""
    shared_memory: bytes
    """The mapped file, for a mount that sees no locks."""
    unlocked: tuple[bytes, ...]
    """The files that the locks of another file protect."""
    locked: Callable[[bytes], bytes]
    """Returns the name of that other file."""
    log: bytes | None = None
    """The unlocked file that cannot survive a loss either."""


DATABASES = {
    # With a rollback journal, SQLite writes only under an exclusive lock, and handles errors.
    "SQLite": Database(
        connected_bytes=((1 << 30) + 511, 128),  # in the database, and in the mapped file
        shared_memory=b"-shm",
        unlocked=(b"-journal", b"-wal"),
        locked=lambda name: name.rpartition(b"-")[0],
        log=b"-wal",
    ),
    "LMDB": Database(
        connected_bytes=(0,),
        shared_memory=b"lock.mdb",
        unlocked=(b"data.mdb",),
        locked=lambda _: b"lock.mdb",
    ),
}
SHARED_MEMORY_SUFFIXES = tuple(kind.shared_memory for kind in DATABASES.values())
UNLOCKED_SUFFIXES = tuple(suffix for kind in DATABASES.values() for suffix in kind.unlocked)
LOG_SUFFIXES = tuple(kind.log for kind in DATABASES.values() if kind.log)
_LAST_BYTES = frozenset(at for kind in DATABASES.values() for at in kind.connected_bytes)


def locked_name(name: bytes) -> bytes:
    """Return the name of the file whose locks protect one with one of the `UNLOCKED_SUFFIXES`."""
    return next(kind.locked(name) for kind in DATABASES.values() if name.endswith(kind.unlocked))


def connected_processes(owners: Iterable[OwnerLocks]) -> set[int]:
    """Return the pids whose locks on a file show a connection to such a database."""
    return {
        held.pid
        for owner in owners
        for held in owner.ranges
        if held.kind == LockKind.READ and held.end in _LAST_BYTES
    }
