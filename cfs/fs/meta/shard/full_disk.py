"""Decides which operations a metadata shard refuses while its disks are full (`disk_space`).

It refuses operations that add names, inodes or attributes, if their caller still waits for the
result. It never refuses one that a client has acknowledged to a program: queued operations and the
commits of written data use the reserve. Clients stop acknowledging more as soon as a reply tells
them that the shard is full; those of earlier releases, when they run out of inode numbers.

A tenant could claim to have acknowledged anything, so each volume has only a share of the reserve.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

from cfs.core.api import meta
from cfs.core.errors import FsError, NoSpace, Unavailable
from cfs.core.kv import Reader
from cfs.core.meta import commands, read
from cfs.core.meta.operations import OPERATIONS

TENANT_RESERVE_BYTES = 4 << 20
"""The share of one volume's tenants: an eighth of the reserve, and several clients' queues."""
_FREEING = (
    meta.Unlink,
    meta.Rmdir,
    meta.RemoveXattr,
    meta.Acquire,
    meta.Release,
    meta.SuspendLeases,
    meta.ResumeLeases,
)


class ReserveShares:
    """The bytes of operations that each volume's tenants have sent since a shard became full."""

    def __init__(self) -> None:
        self._used: Counter[int] = Counter()

    def charge(self, volume: int, ops: Iterable[Any], *, full: bool) -> None:
        """Count a tenant's operations. Raises Unavailable while they have to wait for space."""
        if not full:
            self._used.clear()
        elif size := sum(OPERATIONS[type(op)].weight(op) for op in ops if type(op) not in _FREEING):
            if self._used[volume] + size > TENANT_RESERVE_BYTES:
                raise Unavailable("the metadata disks are full: delete files", taken=False)
            self._used[volume] += size


def needs_space(state: Reader, op: Any) -> bool:
    """Return whether an operation adds metadata and so must be refused on a full disk.

    Operations that a client has queued do not count.
    """
    match op:
        case meta.Create() | meta.Link():
            try:
                return not op.time_ns and read.lookup(state, op.parent, op.name) is None
            except FsError:
                return False  # it fails with an error of its own
        case meta.SetXattr():
            return not op.time_ns
        case meta.MakeOrphan() | meta.CopyRange() | meta.ReserveInos() | meta.Store():
            return True
        case _:
            return False


def check_replication(shard: int, command: commands.Command, *, full: bool) -> None:
    """Raise NoSpace for updates from the primary site if the shard's metadata disks are full.

    The sender will retry.
    """
    if full and isinstance(command, commands.Stage) and command.records:
        raise NoSpace(f"the metadata disks of shard {shard} are full: free space there")
