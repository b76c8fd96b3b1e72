"""Continues the session of a client whose process was killed, from its recovery log.

The new process keeps the session, and so the locks and unlinked open files. Unlike after a
handover, the old process may have left work behind, which is settled before any other operation:

* One operation in each shard acknowledges all earlier sequence numbers, so that a delayed request
  of the old process is refused. It is a `Release`, before which the shard replays fsync journals.
* Every owner's locks are reported again, because some were granted locally or were in flight. That
  waits for no other client. If the session has expired meanwhile, they are lost, as after a stall.
* Changes that were not known to be durable are reported as lost, although some may have arrived.
  The program that made them goes on, so the next change in a directory that lost one fails, and
  so does the next rename or link of a file that did: it might replace a complete file.
* The reports that the old process still owed for earlier losses stay due.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable

import msgspec

from cfs.core.api import meta
from cfs.core.errors import FsError
from cfs.core.ids import Ino, shard_of
from cfs.fs.client.client import Client
from cfs.fs.client.handover import ClientState, LockState, OpenFileState
from cfs.fs.client.locking import Locking
from cfs.fs.client.numbers import SNAPSHOT_BIT
from cfs.fs.client.recovery_log import NO_HANDLE, Event, Record
from cfs.net.log import LOG
from cfs.net.tasks import open_tasks

TICKETS_MAX = 1 << 32
"""More lock waits than a process can begin between two checkpoints."""


class _Replay:
    """A client's state while the events of its recovery log are applied."""

    def __init__(self, state: ClientState) -> None:
        self.numbering, self.opened = dict(state.numbering), dict(state.opened)
        self.files = {file.fh: file for file in state.files}
        self.directories = dict(state.directories)
        self.locks = {(lock.ino, lock.flock, lock.owner): lock for lock in state.locks}
        self.blankets = set(state.blankets)
        self.next_handle = state.next_handle
        self.losses, self.unreported = set(state.losses), set(state.unreported)
        self.blocked, self.due = set(state.blocked), set(state.due)
        self.rolled_back = set(state.rolled_back)
        self.barred = dict(state.barred)
        self.fenced_programs = set(state.fenced_programs)
        self.dirty, self.queued = set(state.unstored or ()), set[int]()
        self.lost_at: dict[int, int] = {}
        """By inode, the position in the log of its latest loss."""
        self.seen_at: dict[int, int] = {}
        """By handle, the position at which it was opened or last reported a loss."""

    def apply(self, at: int, record: Record) -> None:  # noqa: C901, PLR0912 - one case for each
        event, subject, value, flags, body = record
        match event:
            case Event.OPENED:
                self.files[subject] = OpenFileState(subject, value, flags)
                self._opened(at, subject, value)
            case Event.OPENED_DIRECTORY:
                self.directories[subject] = value
                self._opened(at, subject, value)
            case Event.CLOSED:
                self._closed(subject)
            case Event.DIRTY:
                self.dirty.add(subject)
            case Event.CLEAN:
                self.dirty.discard(subject)
            case Event.QUEUED:
                self.queued.add(subject)
            case Event.APPLIED:
                self.queued.discard(subject)
            case Event.NUMBERED:
                self.numbering[subject] = value
            case Event.SESSION_OPENED:
                self.opened[subject] = value
            case Event.TIED:
                file = self.files[subject]
                self.files[subject] = msgspec.structs.replace(file, database=value, opener=flags)
            case Event.LOCKS:
                lock = msgspec.msgpack.decode(body, type=LockState)
                self.locks[lock.ino, lock.flock, lock.owner] = lock
            case Event.BLANKET if value:
                self.blankets.add(subject)
            case Event.BLANKET:
                self.blankets.discard(subject)
            case _:
                self._apply_loss(at, record)

    def _apply_loss(self, at: int, record: Record) -> None:
        event, subject, value, flags, _ = record
        match event:
            case Event.LOST:
                self.losses.add(subject)
                self.unreported.add(subject)
                self.lost_at[subject] = at
                self.due.update(fh for fh, ino in self.directories.items() if ino == subject)
                if value:
                    self.blocked.add(subject)
            case Event.PROGRAM_FENCED:
                self.fenced_programs.add((subject, value))
            case Event.LOSS_SYNCED:
                self.unreported.discard(subject)
                self.rolled_back.discard(subject)
            case Event.LOSS_SEEN if subject == NO_HANDLE:
                self.blocked.discard(value)
            case Event.LOSS_SEEN if value:
                self.due.discard(subject)
            case Event.LOSS_SEEN if subject in self.files:
                self.files[subject] = msgspec.structs.replace(self.files[subject], error=0)
                self.seen_at[subject] = at
            case Event.FENCED:
                self.files[subject] = msgspec.structs.replace(self.files[subject], fenced=True)
                if value:
                    self.barred[subject] = self.barred.get(subject, frozenset()) | {flags}

    def _opened(self, at: int, fh: int, ino: int) -> None:
        self.seen_at[fh] = at
        self.next_handle = fh + 1
        if ino in self.unreported:
            self.due.add(fh)

    def _closed(self, fh: int) -> None:
        self.directories.pop(fh, None)
        self.barred.pop(fh, None)
        self.due.discard(fh)
        closed = self.files.pop(fh, None)
        if closed is None or closed.ino not in self.rolled_back:
            return
        if all(file.ino != closed.ino for file in self.files.values()):
            self.rolled_back.remove(closed.ino)

    def open_files(self) -> Iterable[OpenFileState]:
        for fh, file in self.files.items():
            unseen = self.lost_at.get(file.ino, -1) > self.seen_at.get(fh, -1)
            yield msgspec.structs.replace(file, error=errno.EIO) if unseen else file


def replay(state: ClientState, events: Iterable[Record]) -> ClientState:
    """Return a dead client's state, given its last checkpoint and the events since."""
    now = _Replay(state)
    for at, record in enumerate(events):
        now.apply(at, record)
    for file in now.files.values():
        if file.ino < SNAPSHOT_BIT:
            now.numbering.setdefault(shard_of(Ino(file.ino)), 1)
    # The shard may lack the last unlocks of these files.
    recent = {file.ino for file in now.files.values()} | now.blankets
    return msgspec.structs.replace(
        state,
        numbering=now.numbering,
        opened=now.opened,
        files=tuple(now.open_files()),
        directories=tuple(now.directories.items()),
        locks=tuple(x for x in now.locks.values() if x.ranges or x.unsure or x.ino in recent),
        blankets=tuple(now.blankets),
        next_handle=now.next_handle,
        next_ticket=state.next_ticket + TICKETS_MAX,
        losses=tuple(now.losses),
        unreported=tuple(now.unreported),
        unstored=tuple(now.dirty | now.queued),
        blocked=tuple(now.blocked),
        due=tuple(now.due),
        rolled_back=tuple(now.rolled_back),
        barred=now.barred,
        fenced_programs=tuple(now.fenced_programs),
    )


def distrust(client: Client, unstored: Iterable[int]) -> None:
    """Report the changes at risk as lost, and have all locks reported to the shards again."""
    for ino in unstored:
        error = FsError(errno.EIO, f"inode {ino}: its daemon died before it had stored all changes")
        LOG.error("data_lost", ino=ino, error=str(error))
        client.ownership.losses.note(ino, error, blocks=True)
        if (file := client.inodes.file(ino)) is not None:
            file.fail(error)
            file.rolled_back = True
    client.locks.inherit()


async def settle(client: Client, locks: Locking) -> None:
    """Finish what the dead process has left in the shards. Raises DeadlineExceeded."""
    deadline = client.deadline()

    async def cut_off(shard: int) -> None:
        await client.session.mutate(shard, meta.Release(inos=()), deadline=deadline)

    async def restore_locks(ino: int) -> None:
        await client.locks.settle(ino, deadline)
        await locks.drop_orphaned(ino)

    async with open_tasks() as tasks:
        for shard in client.session.numbering():
            tasks.start_soon(cut_off, shard)
    async with open_tasks() as tasks:
        for ino in sorted({*client.locks.locked(), *client.locks.blanketed()}):
            tasks.start_soon(restore_locks, ino)
