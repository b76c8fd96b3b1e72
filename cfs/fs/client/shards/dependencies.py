"""Decides which queued metadata operations must not run after an earlier one has failed.

Most dependencies need no rule here, because the shard checks them: a queued operation names the
inodes that it expects, so it is refused if a name is missing, taken, or leads to another inode.
This module covers the cases in which the shard would accept an operation and do harm:

* A file whose data or size was not stored must not get a name, or more data on top. Nor
  may its lease be released.
* A file whose new name was not stored must not lose the names that it still has.
* A program whose data was lost must not remove or rename another file, which may be the original.

Operations on an inode that was never created are included, to save them the round trip.
"""

from __future__ import annotations

import errno
from typing import Any

from cfs.core.api import meta
from cfs.core.errors import CfsError, Condemned
from cfs.core.meta.operations import OPERATIONS


def depends_on(op: Any, failed: Any) -> bool:
    """Return whether a queued metadata operation depends on an earlier one that failed."""
    if isinstance(failed, meta.Create):
        return failed.ino in OPERATIONS[type(op)].about(op) or failed.ino == _unlinked(op)
    if _changes_data(failed):
        if isinstance(op, meta.Release):
            return failed.ino in op.inos
        names_it = isinstance(op, meta.Link | meta.Rename)
        return (names_it or _changes_data(op)) and op.ino == failed.ino
    if isinstance(failed, meta.Link | meta.Rename):
        return failed.ino == _unlinked(op)
    return False


def may_remove_original(op: Any, commit: meta.Commit, error: CfsError | None) -> bool:
    """Return whether a writer's operation could remove the source of a failed commit's data.

    Data that is sent again is not lost, and that of a deleted file is not needed.
    """
    if error is None or isinstance(error, Condemned) or error.errno in {errno.ENOSPC, errno.ENOENT}:
        return False
    return isinstance(op, meta.Unlink | meta.Rmdir | meta.Rename) and _unlinked(op) != commit.ino


def describe(op: Any) -> str:
    """Describe a metadata operation for the log, with its directory entries and inodes."""
    row = OPERATIONS[type(op)]
    names = " -> ".join(f"{name!r} in directory {parent}" for parent, name in row.names(op))
    inode = f"inode {op.ino}" if getattr(op, "ino", 0) else ""
    return f"{type(op).__name__}({', '.join(filter(None, (names, inode)))})"


def _changes_data(op: Any) -> bool:
    return isinstance(op, meta.Commit) or (isinstance(op, meta.SetAttr) and op.size is not None)


def _unlinked(op: Any) -> int:
    """Return the inode that an unlink, rmdir or rename operation unlinks, or 0."""
    if isinstance(op, meta.Unlink | meta.Rmdir):
        return op.ino
    return max(op.replaces, 0) if isinstance(op, meta.Rename) else 0
