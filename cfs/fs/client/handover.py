"""Hands a client's session, open files and locks over to another process.

The transferred state is small, because everything else is stored in the cluster or can be fetched
again. It consists of the session with its sequence numbers in each shard, the open files and
directories, and each owner's locks. All dirty data is committed first and every open file is
pinned, so unlinked files survive. Leases that the shards still record for the session are recalled
on demand from the new process, which caches nothing under them.

The old process can resume until the new one confirms the handover, because a suspended session
assigns no sequence numbers. The structs here are a wire format between releases.
"""

from __future__ import annotations

import errno
import itertools

import msgspec
import trio

from cfs.core.errors import CfsError, DeadlineExceeded, suppress_errno
from cfs.core.ledger import EARLIER, Ledger, Mode
from cfs.core.meta.records import Range
from cfs.fs.client.buffers.file import File
from cfs.fs.client.client import Client
from cfs.fs.client.handles import Directory, Handle, Handles, mode_of
from cfs.fs.client.locking import Locking
from cfs.fs.client.numbers import SNAPSHOT_BIT
from cfs.fs.client.programs import Program
from cfs.fs.client.recovery_log import SYNCED_THEN_LOST
from cfs.fs.client.shards.queue_log import LoggedOp
from cfs.fs.client.shards.session import CLOSE_TIMEOUT_S
from cfs.fs.client.snapshot_view import SnapshotFile

POLL_S = 0.01
"""Poll interval while waiting for in-flight operations to complete."""


class OpenFileState(msgspec.Struct, frozen=True, array_like=True):
    """An open file, as passed to a successor process.

    `error` is the errno of an unreported data loss.
    """

    fh: int
    ino: int
    flags: int
    error: int = 0
    fenced: bool = False
    opener: int = 0
    database: int | None = None
    is_wal: bool = False


class LockState(msgspec.Struct, frozen=True, array_like=True):
    """One owner's locks on one file as passed to a successor process."""

    ino: int
    flock: bool
    owner: int
    ranges: tuple[Range, ...]
    fhs: tuple[int, ...]
    unsure: bool
    synced: bool = False
    lost: bool = False
    """Whether changes were lost since the fsync, so that the next change of these locks fails."""
    program: Program = None


class ClientState(msgspec.Struct, frozen=True, array_like=True):
    """The client state that the old process passes to the new one."""

    session: int
    numbering: dict[int, int]
    """The next operation sequence number in each metadata shard."""
    files: tuple[OpenFileState, ...]
    directories: tuple[tuple[int, int], ...]
    """Open directories as (handle, inode) pairs."""
    locks: tuple[LockState, ...]
    next_handle: int
    next_ticket: int
    losses: tuple[int, ...] = ()
    """`Ledger.inodes`. `with_ledger` fills this and the other fields about losses."""
    unreported: tuple[int, ...] = ()
    unstored: tuple[int, ...] | None = None
    """None unless the old process was killed; then the inodes whose changes were at risk."""
    blankets: tuple[int, ...] = ()
    """The files on which the shards may have a blanket lock; a handover leaves none."""
    opened: dict[int, int] = {}
    """`ShardSession.opened` by shard, which reveals that the session expired between processes."""
    blocked: tuple[int, ...] = ()
    due: tuple[int, ...] = ()
    rolled_back: tuple[int, ...] = ()
    barred: dict[int, frozenset[int]] = {}
    fenced_programs: tuple[tuple[int, int], ...] = ()
    """`Ledger.stopped`, as (program, handle) pairs."""
    operations: tuple[tuple[int, LoggedOp], ...] = ()
    """`QueueLog.pending`, as pairs; a handover leaves none."""
    closed_dirty: tuple[tuple[int, int], ...] = ()
    """`Ledger.closed_dirty` and `Ledger.lost_copies`, as (inode, program) pairs."""
    reported_by_sync: tuple[int, ...] = ()
    """The `losses` that a sync of the whole client has reported."""


class Handover:
    """Exports a session to another process, or imports one."""

    def __init__(self, client: Client, handles: Handles, locks: Locking) -> None:
        self.client = client
        self._handles = handles
        self._locks = locks

    async def hand_over(self, deadline: float) -> ClientState:
        """Commit all changes, suspend the session, and return the state for the new process."""
        client = self.client
        try:
            await client.writeback.flush_all(deadline)
            await client.queue.drained(deadline)
            await client.locks.settle_all(deadline)
            await client.access_times.send(min(deadline, trio.current_time() + CLOSE_TIMEOUT_S))
            for file in list(client.ownership.files):
                if file.opens and not file.pinned:
                    with suppress_errno(errno.ENOENT):  # it was unlinked, and the session expired
                        await client.pin(file.ino, deadline)
            while not client.session.hold():
                if trio.current_time() > deadline:
                    raise DeadlineExceeded(
                        "timed out waiting for the cluster to complete in-flight operations"
                    )
                await trio.sleep(POLL_S)
            await client.ownership.salvage.flush()
        except CfsError:
            self.keep_on()
            raise
        return self.state()

    def state(self) -> ClientState:
        """Return the session, open files and locks as they are now."""
        client, handles, wals = self.client, self._handles, self._handles.wals
        state = ClientState(
            session=client.session.id,
            numbering=client.session.numbering(),
            files=tuple(
                OpenFileState(fh, h.file.ino, h.flags, 0, False, h.opener, h.database, fh in wals)
                for fh, h in handles.files.items()
            ),
            directories=tuple((fh, d.ino) for fh, d in handles.directories.items()),
            locks=tuple(
                LockState(
                    ino,
                    flock,
                    owner,
                    locks.ranges,
                    tuple(locks.fhs),
                    locks.unsure or locks.busy > 0,
                    locks.synced is not None,
                    locks.synced not in {None, client.queue.lost_count},
                    locks.program,
                )
                for ino in client.locks.locked()
                for (flock, owner), locks in client.locks.of(ino).items()
            )
            + tuple(LockState(ino, *key, (), (), False) for ino, key in client.locks.releasing()),
            blankets=tuple(client.locks.blanketed()),
            opened=client.session.openings(),
            next_handle=handles.next,
            next_ticket=next(self._locks.tickets),
            operations=tuple(client.session.queue_log.pending.items()),
        )
        return with_ledger(state, client.ledger, has_writers=client.programs.are_fenceable)

    def keep_on(self) -> None:
        """Resume the session after an aborted handover to another process."""
        self.client.session.resume()

    def take_over(self, handed: ClientState) -> None:
        """Import another client process's session and open files.

        Call this before any other operation.
        """
        client, handles = self.client, self._handles
        client.session.adopt(handed.numbering, handed.opened)
        if handed.unstored is not None:
            client.session.queue_log.inherit(handed.operations)
        handles.next = handed.next_handle
        self._locks.tickets = itertools.count(handed.next_ticket)
        for opened in handed.files:
            handle = Handle(
                file=self._file_of(opened),
                flags=opened.flags,
                fh=opened.fh,
                ledger=client.ledger,
                opener=opened.opener,
                database=opened.database,
                may_be_closed=True,
            )
            handles.add(handle)
            if opened.is_wal:
                handles.wals.add(opened.fh)
        for fh, ino in handed.directories:
            handles.directories[fh] = Directory(ino)
        self._inherit_losses(handed)
        for locked in handed.locks:
            locks = client.locks.enter(locked.ino, (locked.flock, locked.owner), locked.program)
            for fh in handles.files.keys() & locked.fhs:
                handles.files[fh].program = locks.program
            locks.ranges = locks.reported = locked.ranges
            locks.fhs = set(locked.fhs)
            locks.unsure = locked.unsure
            if locked.synced:
                is_lost = locked.lost or handed.unstored
                locks.synced = SYNCED_THEN_LOST if is_lost else client.queue.lost_count
        for ino in handed.blankets:
            client.locks.inherit_blanket(ino)

    def _inherit_losses(self, handed: ClientState) -> None:
        fill_ledger(self.client.ledger, handed)
        for ino in handed.unreported:
            self.client.ownership.losses.show(ino)
        for ino in {opened.ino for opened in handed.files if opened.fenced} - {*handed.losses}:
            self.client.ownership.losses.note_locks(ino)

    def _file_of(self, opened: OpenFileState) -> File:
        if opened.ino >= SNAPSHOT_BIT:
            return SnapshotFile(opened.ino)  # type: ignore[return-value]
        file = self.client.ownership.file(opened.ino)
        file.opens += 1
        file.handle_count += 1
        file.pinned = True
        return file


def with_ledger(state: ClientState, ledger: Ledger, *, has_writers: bool = True) -> ClientState:
    """Return a state with the contents of a ledger. Release 1.0 cannot take the writers."""
    copies = [(ino, program) for program, inos in ledger.lost_copies.items() for ino in inos]
    copies += [
        (ino, program) for ino, writers in ledger.closed_dirty.items() for program in writers
    ]
    return msgspec.structs.replace(
        state,
        files=tuple(
            msgspec.structs.replace(
                file,
                error=ledger.unseen[file.fh].errno if file.fh in ledger.unseen else 0,
                fenced=file.fh in ledger.fenced,
            )
            for file in state.files
        ),
        losses=tuple(ledger.inodes),
        reported_by_sync=tuple(ino for ino, is_new in ledger.inodes.items() if not is_new),
        unreported=tuple(ledger.unreported),
        blocked=tuple(ledger.blocked),
        due=tuple(ledger.due),
        rolled_back=tuple(ledger.rolled_back),
        barred={fh: frozenset(pids) for fh, pids in ledger.barred.items()},
        fenced_programs=tuple((p, fh) for p, fhs in ledger.stopped.items() for fh in fhs),
        closed_dirty=tuple(copies) if has_writers else (),
    )


def fill_ledger(ledger: Ledger, state: ClientState) -> None:
    """Undo `with_ledger`, into a new ledger."""
    for fh, ino in state.directories:
        ledger.opened(fh, ino, Mode.DIRECTORY)
    for file in state.files:
        ledger.opened(file.fh, file.ino, mode_of(file.flags))
    for file in state.files:
        if file.error:
            ledger.unseen[file.fh] = EARLIER._replace(errno=file.error)
        if file.fenced:
            ledger.fence(file.fh, state.barred.get(file.fh, ()))
    ledger.inodes, ledger.inode_count = dict.fromkeys(state.losses, True), len(state.losses)
    ledger.inodes.update(dict.fromkeys(state.reported_by_sync, False))
    ledger.unreported = dict.fromkeys(state.unreported, EARLIER)
    ledger.blocked = dict.fromkeys(state.blocked, EARLIER)
    ledger.due = dict.fromkeys(state.due, EARLIER)
    ledger.rolled_back = dict.fromkeys(state.rolled_back, EARLIER)
    for program, fh in state.fenced_programs:
        ledger.stop(program, fh)
    for ino, program in state.closed_dirty:
        (ledger.lose_copy if ino in ledger.unreported else ledger.left_dirty)(ino, program)
