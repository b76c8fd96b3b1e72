"""Continues the session of a client whose process was killed, from its recovery log.

The new process keeps the session, and so the locks and unlinked open files. Unlike after a
handover, the old process may have left work behind, which is settled before any other operation:

* The shard replays its queue journal, whose operations must be stored whatever happens next.
* Its queued operations are sent again (`queue_log`), before their leases are returned. If the shard
  refuses one, or one was made under a lock that is lost, that one and the later ones are lost and
  their programs are fenced, as after a stall.
* One operation in each shard acknowledges all earlier sequence numbers, so that a delayed request
  of the old process is refused. It is a `Release`, before which the shard replays fsync journals.
* Every owner's locks are reported again, because some were granted locally or were in flight. That
  waits for no other client. If the session has expired meanwhile, they are lost, as after a stall.
* Other changes that were not known to be durable count as lost, although some may have arrived.
  The program that made them goes on, so the next change in a directory that lost one fails, and
  so does the next rename or link of a file that did: it might replace a complete file.
* The reports that the old process still owed for earlier losses stay due.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable
from itertools import islice

import msgspec
import trio

from cfs.core.api import meta
from cfs.core.errors import CfsError, DeadlineExceeded, FsError
from cfs.core.ids import Ino, shard_of
from cfs.core.ledger import Entry, How, Ledger, Mode
from cfs.core.meta.operations import OPERATIONS
from cfs.fs.client.client import Client
from cfs.fs.client.handles import mode_of
from cfs.fs.client.handover import ClientState, LockState, OpenFileState, fill_ledger, with_ledger
from cfs.fs.client.locking import Locking
from cfs.fs.client.numbers import SNAPSHOT_BIT
from cfs.fs.client.programs import CLAIMS
from cfs.fs.client.recovery_log import IS_WAL, Event, Record
from cfs.fs.client.shards.dependencies import describe
from cfs.fs.client.shards.lane import PAUSE_MAX_S, TRANSIENT_CODES, first_versions
from cfs.fs.client.shards.queue_log import LoggedOp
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
        self.ledger = Ledger()
        fill_ledger(self.ledger, state)
        self.dirty, self.queued = set(state.unstored or ()), set[int]()
        self.operations = dict(state.operations)

    def apply(self, record: Record) -> None:  # noqa: C901, PLR0912 - one case for each
        event, subject, value, flags, body = record
        match event:
            case Entry():
                self.ledger.replay(event, subject, value, flags)
            case Event.OPENED:
                self.files[subject] = OpenFileState(subject, value, flags)
                self.ledger.opened(subject, value, mode_of(flags))
                self.next_handle = subject + 1
            case Event.OPENED_DIRECTORY:
                self.directories[subject] = value
                self.ledger.opened(subject, value, Mode.DIRECTORY)
                self.next_handle = subject + 1
            case Event.CLOSED:
                if self.files.pop(subject, None) or self.directories.pop(subject, None):
                    self.ledger.closed(subject)
            case Event.DIRTY:
                self.dirty.add(subject)
            case Event.CLEAN:
                self.dirty.discard(subject)
                self.ledger.clean(subject)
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
                self.files[subject] = msgspec.structs.replace(
                    file, database=value, opener=flags & ~IS_WAL, is_wal=bool(flags & IS_WAL)
                )
            case Event.LOCKS:
                lock = msgspec.msgpack.decode(body, type=LockState)
                self.locks[lock.ino, lock.flock, lock.owner] = lock
            case Event.BLANKET if value:
                self.blankets.add(subject)
            case Event.BLANKET:
                self.blankets.discard(subject)
            case _:
                self._apply_operation(record)

    def _apply_operation(self, record: Record) -> None:
        event, key, value, _, body = record
        match event:
            case Event.OPERATION:
                self.operations[key] = msgspec.msgpack.decode(body, type=LoggedOp)
            case Event.OPERATION_NUMBERED:
                logged = self.operations[key]
                logged.seq = value
                self.numbering[logged.shard] = max(self.numbering[logged.shard], value + 1)
            case Event.OPERATION_ENDED:
                del self.operations[key]
            case Event.OPERATIONS_DOUBTFUL:
                for logged in self.operations.values():
                    logged.is_doubtful = True

    def select_operations(self) -> None:
        """Keep the queued operations and the commits ahead of them, and number the unsent ones."""
        pending = self.operations.items()
        last = {x.shard: key for key, x in pending if not isinstance(x.op, meta.Commit)}
        self.operations = {key: x for key, x in pending if key <= last.get(x.shard, 0)}
        for logged in self.operations.values():
            if not logged.seq:
                logged.seq = self.numbering[logged.shard]
                self.numbering[logged.shard] += 1

    def unstored(self) -> set[int]:
        """Return the inodes that count as having lost changes even if all operations are stored."""
        if self.dirty:  # a program may be about to remove the original of a lost copy
            return self.dirty | self.queued
        return self.queued - {ino for logged in self.operations.values() for ino in logged.inos}


def replay(state: ClientState, events: Iterable[Record]) -> ClientState:
    """Return a dead client's state, given its last checkpoint and the events since."""
    now = _Replay(state)
    for record in events:
        now.apply(record)
    now.select_operations()
    for file in now.files.values():
        if file.ino < SNAPSHOT_BIT:
            now.numbering.setdefault(shard_of(Ino(file.ino)), 1)
    # The shard may lack the last unlocks of these files.
    recent = {file.ino for file in now.files.values()} | now.blankets
    state = msgspec.structs.replace(
        state,
        numbering=now.numbering,
        opened=now.opened,
        files=tuple(now.files.values()),
        directories=tuple(now.directories.items()),
        locks=tuple(x for x in now.locks.values() if x.ranges or x.unsure or x.ino in recent),
        blankets=tuple(now.blankets),
        next_handle=now.next_handle,
        next_ticket=state.next_ticket + TICKETS_MAX,
        unstored=tuple(now.unstored()),
        operations=tuple(now.operations.items()),
    )
    return with_ledger(state, now.ledger)


def distrust(client: Client, unstored: Iterable[int]) -> None:
    """Report the changes at risk as lost, and have all locks reported to the shards again."""
    _report_lost(client, unstored)
    client.ledger.closed_dirty.clear()
    client.locks.inherit()


def _report_lost(client: Client, inos: Iterable[int]) -> None:
    for ino in inos:
        error = FsError(errno.EIO, f"inode {ino}: its daemon died before it had stored all changes")
        LOG.error("data_lost", ino=ino, error=str(error))
        client.ownership.losses.note(ino, error, How.BLOCKS | How.ROLLS_BACK)


async def settle(client: Client, locks: Locking) -> None:
    """Finish what the dead process has left in the shards. Raises DeadlineExceeded."""
    deadline = client.deadline()

    async def cut_off(shard: int) -> None:
        await client.session.mutate(shard, meta.Release(inos=()), deadline=deadline)

    async def restore_locks(ino: int) -> None:
        await client.locks.restore(ino, deadline)
        await locks.drop_orphaned(ino)

    log = client.session.queue_log
    if log.may_have_journal:
        for shard in sorted({logged.shard for logged in log.pending.values()}):
            await cut_off(shard)  # only replays, as the lanes acknowledge nothing yet
    await _resend(client, deadline)
    async with open_tasks() as tasks:
        for shard in client.session.numbering():
            tasks.start_soon(cut_off, shard)
    async with open_tasks() as tasks:
        for ino in sorted({*client.locks.locked(), *client.locks.blanketed()}):
            tasks.start_soon(restore_locks, ino)


async def _resend(client: Client, deadline: float) -> None:
    """Store a prefix of the dead process's operations, and report the rest as lost."""
    log = client.session.queue_log
    for program in {logged.program for logged in log.pending.values()}:
        await client.session.learn_of_losses(program, deadline)
    locks = {ino for logged in log.pending.values() for ino in logged.locks}
    await client.locks.changes.learn_of_losses(locks, deadline)
    while batch := _next_batch(client):
        with trio.CancelScope() as log.resending:
            if not await _send(client, batch, deadline):
                break
    log.doubt()
    _report_lost(client, {ino for logged in log.pending.values() for ino in logged.inos})
    for key, logged in list(log.pending.items()):
        LOG.error("operation_lost", operation=type(logged.op).__name__, what=describe(logged.op))
        client.queue.lost_count += 1
        if logged.moves_directory and isinstance(logged.op, meta.Rename):
            error = FsError(errno.EIO, "its daemon died before it was stored")
            client.ownership.losses.note_rename(logged.op.ino, error)
        if logged.program is not None and isinstance(logged.op, CLAIMS):
            client.programs.fence(logged.program)
        log.ended(key)
    log.resent()


def _next_batch(client: Client) -> dict[int, LoggedOp]:
    """Return the first inherited operations that may be sent in one request, by key."""
    batch: dict[int, LoggedOp] = {}
    size, expected = 0, None
    for key, logged in islice(client.session.queue_log.pending.items(), client.limits.batch_ops):
        size += OPERATIONS[type(logged.op)].weight(logged.op)
        follows = (logged.shard, logged.chained, logged.seq) == expected
        if logged.is_doubtful or logged.program in client.programs.fenced:
            break
        if batch and not (follows and size <= client.limits.batch_bytes):
            break
        batch[key], expected = logged, (logged.shard, logged.chained, logged.seq + 1)
    return batch


async def _send(client: Client, batch: dict[int, LoggedOp], deadline: float) -> bool:
    """Send a batch once, and end the stored operations; return False after a final refusal."""
    session, operations = client.session, list(batch.values())
    first = operations[0]
    await session.ensure(first.shard, deadline)
    request = meta.Mutate(
        shard=first.shard,
        session=session.id,
        first_seq=first.seq,
        acked=first.seq,
        ops=tuple(logged.op for logged in operations),
        chained=first.chained,
        versions=first_versions(operations),
    )
    try:
        reply = await session.resend(request, deadline)
    except DeadlineExceeded:
        raise
    except CfsError as error:
        LOG.warning("resend_refused", shard=first.shard, error=str(error))
        return False
    for key, result in zip(batch, reply.results, strict=False):
        if result.error is None:
            session.queue_log.ended(key)
        elif result.error[0] in TRANSIENT_CODES:
            await trio.sleep(PAUSE_MAX_S)
            break
        else:
            return False
    return True
