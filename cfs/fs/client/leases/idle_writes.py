"""Suspends the WRITE leases that are no longer used, or downgrades them to READ.

Other clients wait long for a silent holder of WRITE, so a client should hold it only on what it is
changing. It keeps its own and the kernel's caches in either case.

A downgrade and the next `Acquire` cost as much as a rename, for each file. Suspending and resuming
cost far less, but a reader must recall a suspended lease. So the leases of small, closed files are
first suspended, and downgraded after `SUSPENDED_S` or as soon as one of them is recalled.

A lease is idle if its inode is the same at two checks in a row, so changes cost no bookkeeping.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import trio

from cfs.core import levels
from cfs.core.api.meta import Lease
from cfs.fs.client.buffers.ownership import Ownership
from cfs.fs.client.inodes.inode import Inode
from cfs.fs.client.leases.delegation import Delegations
from cfs.fs.client.leases.lock_table import LockTable
from cfs.fs.client.leases.states import Leases
from cfs.fs.client.shards.session import Session
from cfs.net.periodic import run_periodically

CHECK_S = 0.6
"""A lease is given up one to two such periods after its last change was stored."""
SUSPENDED_S = 60.0
"""How long a lease stays suspended, and how long none is suspended after the recall of one."""
SUSPENDED_BYTES_MAX = 1 << 20
"""The largest file whose lease is suspended. A recall drops the file's cached pages."""


class IdleWrites:
    """Watches one client's WRITE leases."""

    _nursery: trio.Nursery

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
        self._suspended_at: dict[Inode, float] = {}
        """Includes the leases that were resumed or lost since the last check."""
        self._recalled_at = -math.inf

    def start(self, nursery: trio.Nursery) -> None:
        """Begin to give up idle leases."""
        self._nursery = nursery
        self._ownership.downgrade = self._downgrade

        async def step() -> None:
            self._check()

        nursery.start_soon(lambda: run_periodically(step, CHECK_S, wait_first=True))

    def recalled(self, inos: Sequence[int]) -> None:
        """Note a recall. If it takes a suspended lease, others will be wanted too."""
        if not self._suspended_at:
            return
        named = set(filter(None, map(self._ownership.inodes.get, inos)))
        if any(inode.lease.is_suspended for inode in named):
            self._recalled_at = trio.current_time()
            suspended = [i for i in self._suspended_at if i.lease.is_suspended and i not in named]
            self._downgrade(suspended)

    def _check(self) -> None:
        """Suspend or downgrade the leases that were not used since the last call."""
        if self._session.level() < levels.WRITE_GRACE:
            return
        ownership, delegations = self._ownership, self._delegations
        retained = list(filter(None, map(ownership.inodes.get, delegations.retained)))
        files = [f.inode for f in ownership.write_leased() if not f.inode.lease.is_suspended]
        before = self._versions
        now = self._versions = {i.ino: i.attr.version if i.attr else 0 for i in retained + files}
        self._downgrade(self._idle(retained, before))  # first, as a delegation keeps its files
        kept = delegations.directories.kept(lambda ino: before.get(ino) != now.get(ino))
        self._suspend(self._idle([inode for inode in files if inode.ino not in kept], before))

    def _idle(self, held: list[Inode], before: dict[int, int]) -> list[Inode]:
        """Return the inodes that still have their versions, and forget those of busy ones."""
        versions, blanketed, idle = self._versions, self._locks.blanketed(), []
        for inode in held:
            if not inode.lease.modes & Lease.WRITE or _is_busy(inode) or inode.ino in blanketed:
                versions.pop(inode.ino, None)
            elif before.get(inode.ino) == versions.get(inode.ino, -1):
                idle.append(inode)
        trusted = set(filter(self._session.trusted, {inode.shard for inode in idle}))
        expected = self._delegations.trees.expected()
        return [inode for inode in idle if inode.shard in trusted and inode.ino not in expected]

    def _suspend(self, idle: list[Inode]) -> None:
        """Suspend the idle leases that are worth it, and downgrade the others and the oldest."""
        now = trio.current_time()
        since = now - SUSPENDED_S
        if self._session.level() >= levels.SUSPENDED_LEASES and self._recalled_at < since:
            worthwhile = list(filter(_is_worth_suspending, idle))
            self._leases.suspend(worthwhile, self._nursery)
            for inode in worthwhile:
                self._suspended_at[inode] = now
                del self._versions[inode.ino]
        self._suspended_at = {i: at for i, at in self._suspended_at.items() if i.lease.is_suspended}
        oldest = [inode for inode, at in self._suspended_at.items() if at < since]
        self._downgrade([*oldest, *(inode for inode in idle if not inode.lease.is_suspended)])

    def _downgrade(self, inodes: list[Inode]) -> None:
        for inode in self._leases.downgrade(inodes, self._nursery):
            self._versions.pop(inode.ino, None)
            self._delegations.downgraded(inode)
            if inode.file is not None:
                inode.file.synced_epoch = -1
                self._ownership.settle(inode.file)


def _is_busy(inode: Inode) -> bool:
    if inode.pending is not None or inode.changing or inode.barred:
        return True
    if inode.taking is not None and inode.taking.taken:  # listing a large directory takes seconds
        return True
    if inode.locks and any(record.reported != record.ranges for record in inode.locks.values()):
        return True  # a local lock from before level 6 has no blanket lock, but only this lease
    file = inode.file
    return file is not None and (file.unclean or file.flush_lock.taken)


def _is_worth_suspending(inode: Inode) -> bool:
    """Return whether a file is small and closed, and has no quota reserved under its lease."""
    file = inode.file
    return file is not None and file.idle and file.size <= SUSPENDED_BYTES_MAX and not file.charged
