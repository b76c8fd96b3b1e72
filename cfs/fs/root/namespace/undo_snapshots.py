"""Keeps what an unfinished snapshot restore has replaced, so that an abort can put it back.

This *undo snapshot* is a local one with the tag `restore/JOB`. It is deleted when the restore or
its abort ends. After a cancellation or a crash, the worker in `snapshots` deletes it.
A job that copies a Kubernetes claim keeps its source in the same way.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count

import trio

from cfs.core import levels
from cfs.core.api.snapshots import Coverage, Snapshot
from cfs.core.errors import Refused
from cfs.core.root import commands, jobs, snapshots
from cfs.fs.root.namespace.snapshots import UNDO_TAG, Snapshots, undo_snapshots
from cfs.fs.root.runtime.replica import RootReplica

REST = 10
"""The pause after taking an undo snapshot, as a multiple of the time that it took.

Any user can start restores, and each snapshot blocks all writers for a moment.
"""
REST_S_MAX = 10.0


class UndoSnapshots:
    """Takes, finds and deletes undo snapshots on the root leader."""

    def __init__(self, replica: RootReplica, taker: Snapshots) -> None:
        self._replica = replica
        self._taker = taker
        self._turn = trio.Lock()
        self._rested_at = 0.0

    def of(self, job: int) -> Snapshot | None:
        """Return the undo snapshot of a restore job, if it has one."""
        ready = undo_snapshots(self._replica.state)
        return next((one for one in ready if one.schedule == f"{UNDO_TAG}{job}"), None)

    def owner(self, snapshot: Snapshot) -> int:
        """Return the number of the unfinished job whose undo snapshot this is, or 0."""
        numbers = (
            job.number for job in jobs.read_jobs(self._replica.state) if not jobs.is_over(job)
        )
        return next((n for n in numbers if snapshot.schedule == f"{UNDO_TAG}{n}"), 0)

    async def take(
        self, job: int, *, scope: int, path: str, volume: int, stem: str = "before-restore"
    ) -> None:
        """Take a job's undo snapshot, if the feature level has them. Raises Refused, Retryable."""
        if self._replica.require().level < levels.UNDO_SNAPSHOTS:
            return
        coverage = Coverage(volume)
        try:
            await self._taker.flush(coverage)  # before the turn, for which other volumes wait
            async with self._taking_turn():
                await self._taker.take(
                    self._free_name(f"{stem}-{job}"),
                    scope=scope,
                    path=path,
                    schedule=f"{UNDO_TAG}{job}",
                    local=True,
                    volume=volume,
                    coverage=coverage,
                )
        except Refused as error:
            raise Refused(
                f"{path} is unchanged, because no snapshot of its files can be taken: {error}"
            ) from error

    @asynccontextmanager
    async def _taking_turn(self) -> AsyncIterator[None]:
        async with self._turn:
            await trio.sleep_until(self._rested_at)
            began = trio.current_time()
            try:
                yield
            finally:
                now = trio.current_time()
                self._rested_at = now + min(REST_S_MAX, REST * (now - began))

    async def delete(self, job: int) -> None:
        """Delete the undo snapshot of a restore job, if it has one."""
        if (snapshot := self.of(job)) is not None:
            await self._replica.propose(commands.DeleteSnapshot(epoch=snapshot.epoch))

    def _free_name(self, stem: str) -> str:
        state = self._replica.state
        records = (*snapshots.read_snapshots(state), *snapshots.read_snapshots(state, local=True))
        taken = {record.snapshot.name for record in records}
        names = (f"{stem}.{number}" if number > 1 else stem for number in count(1))
        return next(name for name in names if name not in taken)
