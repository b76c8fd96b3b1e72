"""Stores dirty data ahead of the events that tell other programs that it is complete.

* A removal or a rename follows the data of all files that were closed before it. `gzip` and `mv`
  remove the original after closing the copy, and a job removes its lock file after its work.
* The release of a lock to other machines follows those files too, the locked file, the files that
  the lock's program has written or mapped, and all queued operations.

A small file's commit is queued ahead of a removal in the same shard, so it costs no round trip.

Data that cannot be stored must not stop the whole client. It holds up the programs that wrote it,
and any other for `STUCK_S`. In a full cluster it holds up no removal or rename, because these free
the space that it waits for.

If the data of a closed file is lost, its writer's next removal or rename fails. So do those that
are queued behind its commit (`dependencies`).
"""

from __future__ import annotations

import errno
import math
from collections.abc import Collection

import trio

from cfs.core.errors import CfsError, DeadlineExceeded
from cfs.fs.client.buffers.file import File
from cfs.fs.client.buffers.ownership import Ownership
from cfs.fs.client.buffers.writeback import RETRY_S, Writeback
from cfs.fs.client.leases.queue import Queue
from cfs.fs.client.leases.turns import Turns
from cfs.fs.client.limits import Limits
from cfs.fs.client.programs import Program

STUCK_S = 10.0
"""How long after its close a file holds up other programs; longer than a leader election."""
CONTENDED_S = 1.0
"""How long after another client has wanted a locked file it is expected to do so again."""


class Ordering:
    """Orders one client's removals, renames and unlocks after its dirty data."""

    def __init__(
        self, ownership: Ownership, writeback: Writeback, queue: Queue, turns: Turns, limits: Limits
    ) -> None:
        self._turns = turns
        self._ownership = ownership
        self._closed = ownership.closed
        self._writeback = writeback
        self._queue = queue
        self._limits = limits
        self._hastened_at = -math.inf
        self._ledger = ownership.losses.ledger

    def closed(self, file: File) -> None:
        """Note the close of a descriptor through which a file may have been written."""
        if file.unclean and self._limits.serves_programs:
            file.was_closed = True
            self._closed.setdefault(file, trio.current_time())
            for program in file.writers:
                if program is not None:
                    self._ledger.left_dirty(file.ino, program)

    # --- removals and renames

    def report_lost(self, spared: int = 0) -> None:
        """Raise EIO once if the caller may be removing the original of a copy that was lost."""
        if self._ledger.lost_copies:
            self._ledger.check_removal(self._queue.programs.current(), spared)

    def try_before_removal(self, shard: int, spared: int) -> bool:
        """Queue the closed files' commits in a shard's data lane; False if one needs a flush.

        The caller sees to the inode `spared`. After True, it must queue its operation in that lane
        without waiting.
        """
        self.report_lost(spared)
        if not self._closed:
            return True
        is_queued = all(self._try_queue(file, shard) for file in self._closed_files(spared))
        if is_queued:
            self._closed.clear()
        return is_queued

    async def before_removal(self, spared: int, deadline: float, shard: int | None = None) -> None:
        """Store the closed files, except those that can be queued ahead of a change in `shard`.

        Raises DeadlineExceeded, or the error that loses data of the calling program.
        """
        self.report_lost(spared)
        files = [f for f in self._closed_files(spared) if not self._try_queue(f, shard)]
        caller, began = self._queue.programs.current(), trio.current_time()

        async def store(file: File) -> None:
            is_own = caller in file.writers
            error = await self._store(file, began, deadline, is_own=is_own, needs_space=False)
            if error is not None and error.errno == errno.ENOSPC:
                self._closed.pop(file, None)
            elif error is not None and error.errno != errno.ENOENT and is_own:
                if caller is not None:
                    self._ledger.take_copies(caller)
                raise error

        await self._writeback.flush_each(store, files)
        self.report_lost(spared)  # another task's flush may have failed meanwhile

    def _closed_files(self, spared: int) -> list[File]:
        """Return the closed files with dirty data that keep a name."""
        return [file for file in self._closed if file.ino != spared and file.has_name]

    def _try_queue(self, file: File, shard: int | None) -> bool:
        return file.inode.shard == shard and self._writeback.queue_commit(file, awaited=True)

    # --- locks

    async def before_unlock(
        self,
        ino: int,
        holders: Collection[Program],
        deadline: float,
        *,
        for_recall: bool = False,
        mapped: Collection[int] = (),
    ) -> None:
        """Wait until all that `holders` may have changed under a lock on `ino` is stored or lost.

        Data that is left to a recall may afterwards be stored only under its present lease.
        `for_recall` is as in `Writeback.flush`. `mapped` are the files whose pages have been
        collected for this unlock (`locked_pages`). Raises DeadlineExceeded.
        """
        began = trio.current_time()

        async def store(file: File) -> None:
            is_own = _may_be_under(file, ino, holders) or file.ino in mapped
            await self._store(file, began, deadline, is_own=is_own, for_recall=for_recall)

        files = self._under_lock(ino, holders, mapped)
        left = [f for f in files if f.ino == ino and not f.suspect and self._is_contended(ino)]
        await self._writeback.flush_each(store, [file for file in files if file not in left])
        if self._queue.length:
            await self._queue.drained(deadline)
        for file in files:
            if file in left or file.suspect:
                file.fate.locks_ended(ino, holders)

    def hasten(self, ino: int, holder: Program) -> None:
        """Start to store the changes under a lock that was released within this client.

        Other machines still wait for them. But the job has ended, so its results should not stay
        at risk. Frequent jobs are served once per flush interval.
        """
        now = trio.current_time()
        if now < self._hastened_at + self._limits.flush_every_s or self._is_contended(ino):
            return
        if files := self._under_lock(ino, (holder,)):
            self._hastened_at = now
            self._writeback.flush_soon(files)

    def still_writing(self, programs: set[Program]) -> set[Program]:
        """Return those of the programs that have dirty data or queued operations."""
        writers = {w for file in self._ownership.unclean for w in file.writers}
        return programs & (writers | self._queue.newest_of.keys())

    def has_queued(self, programs: set[Program]) -> bool:
        """Return whether one of the programs has queued operations."""
        return not programs.isdisjoint(self._queue.newest_of)

    def _is_contended(self, ino: int) -> bool:
        """Return whether a locked file's lease is about to be recalled, which flushes it.

        The shard grants no other client a lock on the file before that.
        """
        shared = self._turns.shared.get(ino)
        return shared is not None and trio.current_time() < shared.wanted_at + CONTENDED_S

    def _under_lock(
        self, ino: int, holders: Collection[Program], mapped: Collection[int] = ()
    ) -> list[File]:
        return [
            file
            for file in self._ownership.unclean
            if file in self._closed or _may_be_under(file, ino, holders) or file.ino in mapped
        ]

    async def _store(
        self,
        file: File,
        began: float,
        deadline: float,
        *,
        is_own: bool,
        needs_space: bool = True,
        for_recall: bool = False,
    ) -> CfsError | None:
        """Flush a file, with retries; return the error that has lost its data, if any.

        Another program's file is given up `STUCK_S` after its close, or else after `began`. Without
        `needs_space`, ENOSPC is returned too. Raises DeadlineExceeded.
        """
        stuck_at = math.inf if is_own else self._closed.get(file, began) + STUCK_S
        full_at = math.inf
        with trio.move_on_at(min(stuck_at, deadline)):
            while trio.current_time() < stuck_at:
                inline = file.held <= self._limits.inline_awaited
                try:
                    await self._writeback.flush(
                        file, deadline, synced=inline, for_recall=for_recall
                    )
                except CfsError as error:
                    if not file.unclean or (error.errno == errno.ENOSPC and not needs_space):
                        return error
                    if error.errno == errno.ENOSPC:  # waiting may never end that
                        full_at = min(full_at, trio.current_time())
                        if trio.current_time() >= full_at + self._limits.timeout_s:
                            raise
                    await trio.sleep(RETRY_S)
                else:
                    return None
        if deadline <= stuck_at:
            raise DeadlineExceeded(
                f"inode {file.ino}: its data must be stored first, and that timed out; "
                "check cfs status"
            )
        return None


def _may_be_under(file: File, ino: int, holders: Collection[Program]) -> bool:
    """Return whether a file is the locked one, or was written under its lock or by `holders`."""
    return file.ino == ino or file.fate.is_under(ino) or any(w in holders for w in file.writers)
