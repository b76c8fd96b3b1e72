"""The worker that converts the indexes of a node's disks, and keeps the disks from aging.

All disks take one bounded step at a time, in their own threads. A pause follows that is as long as
the step, so clients keep at least half of each disk. The steps, in the order of precedence:

    conversion  `Disk.convert`: build the filter, and from feature level 9 the new index
    holes       `tidying.HolePuncher`
    compaction  `tidying.Compactor`

The search for `duplicates` follows each round.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from cfs.core.errors import CfsError
from cfs.fs.store.committer import Committer
from cfs.fs.store.duplicates import Duplicates
from cfs.fs.store.service import StorageService
from cfs.fs.store.tidying import Compactor, HolePuncher
from cfs.net.periodic import run_periodically
from cfs.net.tasks import run_all
from cfs.net.workers import Worker

IDLE_S = 5.0
PAUSE_S_MIN = 0.02
RETRY_S = 60.0
"""How long a disk is left alone after a step has failed."""


class _Chores:
    """The upkeep of one disk."""

    def __init__(self, committer: Committer) -> None:
        self.failure: CfsError | None = None
        self.has_worked = False
        self._retry_at = 0.0
        self._committer = committer
        self._holes, self._compactor = HolePuncher(committer.disk), Compactor(committer.disk)

    async def step(self, level: int) -> None:
        """Take a step, if there is anything to do."""
        self.has_worked = False
        if not self._committer.disk.usable:
            self.failure = None  # the disk's warning says more
        elif self.failure is None or trio.current_time() >= self._retry_at:
            try:
                self.failure = None
                self.has_worked = await self._step(level)
            except CfsError as error:
                self.failure, self._retry_at = error, trio.current_time() + RETRY_S

    async def _step(self, level: int) -> bool:
        committer, disk = self._committer, self._committer.disk
        if disk.needs_conversion(level):
            await committer.call(disk.convert, level)
            return True
        if not disk.index.is_ordered or committer.draining:
            return False
        if await committer.call(self._holes.step):
            return True
        if (
            disk.space()[1] <= 0
            or (moves := await committer.call(self._compactor.next_moves)) is None
        ):
            return False
        await run_all(committer.submit, moves)
        return True


class Upkeep:
    """The upkeep of a node's disks; `level` returns the cluster's feature level."""

    def __init__(
        self, storage: StorageService, moving: trio.Lock, level: Callable[[], int]
    ) -> None:
        self._storage, self._level = storage, level
        self._duplicates = Duplicates(storage, moving)
        self._chores: dict[Committer, _Chores] = {}
        self._pause_s = IDLE_S

    async def run(self) -> None:
        """Work until cancelled."""
        await run_periodically(
            self.step,
            lambda: self._pause_s,
            worker=Worker("disk-upkeep"),
            failure_event="disk_upkeep_failed",
        )

    async def step(self) -> bool:
        """Take a step on every disk; return whether any had something to do. Raises CfsError."""
        began, self._pause_s = trio.current_time(), IDLE_S
        self._chores = {c: self._chores.get(c) or _Chores(c) for c in self._storage.committers()}
        await run_all(lambda chores: chores.step(self._level()), self._chores.values())
        has_worked = any(chores.has_worked for chores in self._chores.values())
        if has_worked := await self._duplicates.step() or has_worked:
            self._pause_s = min(IDLE_S, max(PAUSE_S_MIN, trio.current_time() - began))
        for chores in self._chores.values():
            if chores.failure is not None:
                raise chores.failure.with_traceback(None)
        return has_worked
