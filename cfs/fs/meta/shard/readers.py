"""Enforces read-only access for `reader` certificates and on secondary sites.

The method table already keeps readers from changing segments, the trash or the cluster. In a
shard's log they may only lock files that they read and release leases. They may not claim the whole
file system, which would lock out all other clients.
"""

from __future__ import annotations

import errno
from collections.abc import Sequence

from cfs.core.errors import FsError
from cfs.core.meta.operations import OPERATIONS


def is_reading(ops: Sequence[object]) -> bool:
    """Return whether none of the operations makes a change."""
    return all((row := OPERATIONS.get(type(op))) and row.is_reading(op) for op in ops)


def check_reader(ops: Sequence[object]) -> None:
    """Raise EROFS if any operation of a read-only client makes a change."""
    _check(ops, "this client's certificate is read-only")


def check_secondary(ops: Sequence[object]) -> None:
    """Raise EROFS if any operation on a secondary site makes a change."""
    _check(ops, "this site is a read-only secondary; make changes on the primary")


def _check(ops: Sequence[object], reason: str) -> None:
    for op in ops:
        if not is_reading((op,)):
            raise FsError(errno.EROFS, f"{type(op).__name__}: {reason}")
