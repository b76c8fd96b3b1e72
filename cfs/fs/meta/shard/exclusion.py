"""Excludes other sessions from the inodes of a change: the first three stages in `leader`.

A change of several inodes would hold the latches of all while it waits for the holder of one. A
rename of a dead client's file would then block its directory for the grace period. So a change lets
go of every inode while a recall is overdue, and starts again when that recall has ended.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import trio

from cfs.core.api.meta import Lease
from cfs.fs.meta.leases.latch import Key
from cfs.fs.meta.shard.leader import ShardLeader
from cfs.net.tasks import open_tasks

POLL_S = 0.1
"""How often a waiting change looks for overdue recalls."""


class Exclusion:
    """The latches and pending marks of one change. It may be proposed inside `async with`.

    `session` keeps its leases on `inos`. The marks are made for `changer`, which is granted leases
    meanwhile. `wanted` are the inodes on which the change asks for a WRITE lease.
    """

    __slots__ = ("_changer", "_inos", "_is_held", "_keys", "_leader", "_session", "_wanted")

    def __init__(
        self,
        leader: ShardLeader,
        keys: Mapping[Key, bool],
        inos: Sequence[int],
        *,
        session: int,
        changer: int,
        wanted: Sequence[int] = (),
    ) -> None:
        self._leader = leader
        self._keys = keys
        self._inos = inos
        self._session = session
        self._changer = changer
        self._wanted = wanted
        self._is_held = False

    async def __aenter__(self) -> None:
        recalls, inos = self._leader.recalls, self._inos
        try:
            while not self._is_held:
                if self._keys and inos[1:] and any(recalls.others(i, self._session) for i in inos):
                    await recalls.recall_overdue(inos, self._session)
                    await self._take_unless_overdue()
                else:
                    await self._take()
        except BaseException:
            self._release()
            raise

    async def __aexit__(self, *_: object) -> None:
        self._release()

    async def _take_unless_overdue(self) -> None:
        async def watch(scope: trio.CancelScope) -> None:
            while not self._leader.recalls.overdue(self._inos, self._session):  # noqa: ASYNC110
                await trio.sleep(POLL_S)
            scope.cancel()

        async with open_tasks() as nursery:
            nursery.start_soon(watch, nursery.cancel_scope)
            await self._take()
            nursery.cancel_scope.cancel()

    async def _take(self) -> None:
        """Latch, mark and recall; hold nothing after an error or a cancellation."""
        leader = self._leader
        await leader.latches.take(self._keys)
        try:
            await self._wait_for_turns()
        except BaseException:
            leader.latches.release(self._keys)
            raise
        leader.table.mark_pending(self._changer, self._inos)
        self._is_held = True
        try:
            await leader.recalls.clear(self._session, self._inos)
        except BaseException:
            self._release()
            raise

    async def _wait_for_turns(self) -> None:
        """Recall the writers of shared inodes and let waiting reads pass."""
        leader = self._leader
        if shared := [ino for ino in self._wanted if leader.turns.is_shared(ino)]:
            await leader.recalls.recall(shared, but=self._session, keep=Lease.READ)
            for ino in shared:
                await leader.turns.let_others_pass(ino)

    def _release(self) -> None:
        if self._is_held:
            self._is_held = False
            self._leader.table.clear_pending(self._changer, self._inos)
            self._leader.latches.release(self._keys)
