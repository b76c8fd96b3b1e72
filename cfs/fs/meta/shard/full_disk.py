"""Decides which operations a metadata shard refuses while its disks are full (`disk_space`).

It refuses operations that add names, inodes or attributes, if their caller still waits for the
result. It never refuses one that a client has acknowledged to a program: queued operations and the
commits of written data use the reserve. Clients stop acknowledging more as soon as a reply tells
them that the shard is full; those of earlier releases, when they run out of inode numbers.
"""

from __future__ import annotations

from typing import Any

from cfs.core.api import meta
from cfs.core.errors import FsError, NoSpace
from cfs.core.kv import Reader
from cfs.core.meta import commands, read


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
        case meta.MakeOrphan() | meta.CopyRange() | meta.ReserveInos():
            return True
        case _:
            return False


def check_replication(shard: int, command: commands.Command, *, full: bool) -> None:
    """Raise NoSpace for updates from the primary site if the shard's metadata disks are full.

    The sender will retry.
    """
    if full and isinstance(command, commands.Stage) and command.records:
        raise NoSpace(f"the metadata disks of shard {shard} are full: free space there")
