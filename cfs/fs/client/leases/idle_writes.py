"""Downgrades the WRITE leases that are no longer used to READ.

Other clients wait long for a silent holder of WRITE, so a client should hold it only on what it is
changing. Under READ it keeps its own and the kernel's caches. The next change acquires WRITE again.

A lease is idle if its inode is the same at two checks in a row, so changes cost no bookkeeping.
"""

from __future__ import annotations

import trio

from cfs.core import levels
from cfs.core.api.meta import Lease
from cfs.fs.client.buffers.ownership import Ownership
from cfs.fs.client.inodes.inode import Inode
from cfs.fs.client.leases.delegation import Delegations
from cfs.fs.client.leases.lock_table import LockTable
from cfs.fs.client.leases.states import Leases
from cfs.fs.client.shards.session import Session

CHECK_S = 0.6
"""A lease is downgraded one to two such periods after its last change was stored."""


class IdleWrites:
    """Watches one client's WRITE leases."""

    def __init__(
        self,
        session: Session,
        leases: Leases,
        ownership: Ownership,
        delegations: Delegations,
        locks: LockTable,
    ) -> None:
        self._session = session
        self._leases = leases
        self._ownership = ownership
        self._delegations = delegations
        self._locks = locks
        self._versions: dict[int, int] = {}
        """The versions of the write-leased inodes that were not busy at the last check."""

    def check(self, nursery: trio.Nursery) -> None:
        """Downgrade the leases that were not used since the last call."""
        if self._session.level() < levels.WRITE_GRACE:
            return
        ownership, blanketed = self._ownership, self._locks.blanketed()
        held = [file.inode for file in ownership.write_leased()]
        held += filter(None, map(ownership.inodes.get, self._delegations.retained))
        before, self._versions = self._versions, {}
        idle: list[Inode] = []
        for inode in held:
            if inode.modes & Lease.WRITE and not _is_busy(inode) and inode.ino not in blanketed:
                version = self._versions[inode.ino] = inode.attr.version if inode.attr else 0
                if before.get(inode.ino) == version and self._session.trusted(inode.shard):
                    idle.append(inode)
        idle = [inode for inode in idle if not self._delegations.trees.expects(inode.ino)]
        for inode in self._leases.downgrade(idle, nursery):
            del self._versions[inode.ino]
            self._delegations.downgraded(inode)
            if inode.file is not None:
                inode.file.synced_epoch = -1
                ownership.settle(inode.file)


def _is_busy(inode: Inode) -> bool:
    if inode.pending is not None or inode.changing or inode.barred:
        return True
    if inode.taking is not None and inode.taking.taken:  # listing a large directory takes seconds
        return True
    file = inode.file
    return file is not None and (file.unclean or file.flush_lock.taken)
