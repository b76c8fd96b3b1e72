"""Gives up the WRITE leases of finished files that other clients are about to read.

A client keeps the lease after the last close, so another client's first access costs a recall and a
log entry. When several finished files have been recalled one by one, the client releases their
neighbours in one operation. Files that were created together have neighbouring inode numbers.
"""

from __future__ import annotations

import heapq
import math
from collections import OrderedDict

import trio

from cfs.fs.client.buffers.ownership import Ownership

RECALLS_MIN = 3
QUIET_S = 2.0
"""The recalls of different files that make a pattern, and the pause that ends it."""
BATCH_MIN, BATCH_MAX = 32, 1024
"""The leases that one recall releases; the number doubles."""
WANTED_S = 10.0
"""How long after such a recall the files that are renamed into its directory are released too."""
REMEMBERED_MAX = 256


class IdleLeases:
    """Watches the recalls of closed files."""

    def __init__(self, ownership: Ownership) -> None:
        self._ownership = ownership
        self._recalls = 0
        self._recalled_at = -math.inf
        self._recalled: OrderedDict[int, float] = OrderedDict()
        """When each of the latest files was recalled, and a file in each of their directories."""

    def recalled(self, ino: int) -> bool:
        """Note a recall of one inode; return whether other leases were scheduled for release."""
        file = self._ownership.inodes.file(ino)
        if file is None or file.opens or not file.inode.writable or ino in self._recalled:
            return False
        now = trio.current_time()
        self._recalls = self._recalls + 1 if now < self._recalled_at + QUIET_S else 1
        self._recalled_at = now
        for known in (ino, file.inode.parent):
            self._recalled.pop(known, None)
            self._recalled[known] = now
        while len(self._recalled) > REMEMBERED_MAX:
            self._recalled.popitem(last=False)
        if self._recalls < RECALLS_MIN:
            return False
        count = min(BATCH_MAX, BATCH_MIN << min(self._recalls - RECALLS_MIN, 8))
        idle = (
            other
            for other in self._ownership.releasable()
            if other.inode.writable and other.ino not in self._recalled
        )
        nearest = heapq.nsmallest(count, idle, key=lambda other: abs(other.ino - ino))
        self._ownership.release(nearest)
        return bool(nearest)

    def is_wanted(self, directory: int) -> bool:
        """Return whether other clients have recently needed finished files of a directory."""
        return trio.current_time() < self._recalled.get(directory, -math.inf) + WANTED_S
