"""Decides on the queued operations that a program made under a lock that it has since released.

The shard keeps such a lock until they are stored, but takes it from a silent client. They are then
treated like dirty data (`cfs.core.leases.fate`): no other client has seen an inode whose WRITE
lease is unbroken, so an operation fails only if it has lost both a lock and one of its leases.
The two losses may come in either order, and from different shards.

The operations of a program that still holds the lock fail with it (`programs`).
"""

from __future__ import annotations

import errno
import math
from collections.abc import Collection
from functools import partial

from cfs.core.errors import FsError
from cfs.core.ids import Ino, shard_of
from cfs.core.leases.fate import ANY_FILE
from cfs.fs.client.programs import Program
from cfs.fs.client.shards.lane import PendingOp
from cfs.fs.client.shards.session import Session


class LockedChanges:
    """Keeps one client's queued operations from appearing under another client's lock."""

    def __init__(self, session: Session) -> None:
        self._session = session

    def locks_lost(self, ino: int, holders: Collection[Program]) -> None:
        """Note that other clients may lock a file, on which the `holders` had exclusive locks."""

        def refusal(waiting: PendingOp) -> FsError | None:
            if waiting.inos and waiting.is_under(ino, holders):
                waiting.is_unlocked = True
            return _refusal(waiting)

        self._session.queue_log.locks_lost(ino)
        for shard in self._session.numbering():
            self._session.data_lane_of(shard).cancel(refusal)

    def leases_lost(self, shard: int, inos: Collection[int] | None = None) -> None:
        """Note that other clients may have seen some inodes of a shard, or with None, all."""
        waits = False

        def refusal(waiting: PendingOp) -> FsError | None:
            nonlocal waits
            is_hit = any(inos is None or ino in inos for ino in waiting.inos)
            if is_hit and not waiting.is_exposed:
                waiting.is_exposed = True
                if others := self._shards_of(waiting.tenure.files) - {shard}:
                    waiting.before_send, waits = partial(self._reach, others), True
            return _refusal(waiting)

        lane = self._session.data_lane_of(shard)
        lane.cancel(refusal)
        if waits:
            lane.send_again()

    async def learn_of_losses(self, files: Collection[int], deadline: float) -> None:
        """Wait until the client would know if it had lost a lock on one of a tenure's files."""
        await self._reach(self._shards_of(files), deadline)

    def _shards_of(self, files: Collection[int]) -> set[int]:
        if ANY_FILE in files:
            return set(self._session.numbering())
        return {shard_of(Ino(ino)) for ino in files}

    async def _reach(self, shards: set[int], deadline: float = math.inf) -> None:
        for shard in sorted(shards):
            await self._session.ensure(shard, deadline)


def _refusal(waiting: PendingOp) -> FsError | None:
    if waiting.is_unlocked and waiting.is_exposed:
        return FsError(errno.EIO, "it was made under a lock that another client has taken since")
    return None
