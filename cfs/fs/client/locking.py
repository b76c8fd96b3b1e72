"""Application file locks: `flock`, POSIX byte-range locks and OFD locks.

Where `lock_table` allows it, a file is locked locally without a message. Otherwise a lock is one
sequenced operation in the file's shard. A refused blocking request waits in the shard leader's
queue and then retries.

The client also records each owner's locks: to release them when the owner closes the file, to undo
a lock whose caller was interrupted while the request was in flight, and to report locks lost with
the session. The handles that relied on them are then fenced (`handles`).

Lock operations use the strictly ordered data lane, so an unlock sent after a lock is applied after
it. The shard gets an unlock only after the changes made under the lock are stored (`ordering`).

SQLite commits by syncing the locked file, unlinking its journal and changing the lock. If that
unlink stayed queued and the client died, the next holder would roll the transaction back. So the
first change of a write lock after an fsync of its file waits for the queued operations, and fails
if any was lost.
"""

from __future__ import annotations

import errno
import itertools
import math

import trio

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.locking import OFFSET_MAX
from cfs.core.api.meta import Lock, LockHolder, LockKind, LockWait
from cfs.core.api.methods import META_GETLOCK, META_LOCKWAIT
from cfs.core.errors import CfsError, DeadlineExceeded, FsError, from_wire
from cfs.core.ids import Ino, shard_of
from cfs.core.leases.fate import State
from cfs.core.ledger import RESTART_DATABASE
from cfs.core.meta.file_locks import set_range
from cfs.core.meta.records import Range
from cfs.fs.client.buffers.file import File
from cfs.fs.client.client import Client
from cfs.fs.client.databases import connected_processes
from cfs.fs.client.handles import Handles
from cfs.fs.client.inodes.owner_locks import Owner, OwnerLocks
from cfs.fs.client.leases.lock_table import names_no_program, restoring
from cfs.fs.client.leases.locked_pages import unlockers_of
from cfs.fs.client.numbers import SNAPSHOT_BIT
from cfs.fs.client.programs import Cause
from cfs.net.log import LOG
from cfs.net.tasks import try_start

_NONE = int(LockKind.NONE)
_NOTHING = Range(0, OFFSET_MAX, _NONE, 0)
"""The request that releases all of an owner's locks."""
PAUSE_MIN_S = 0.001
PAUSE_MAX_S = 0.2
"""Maximum backoff between lock attempts while other clients keep taking the WRITE lease."""


class Locking:
    """The client's file locking operations: flock, POSIX byte-range locks and OFD locks."""

    def __init__(self, client: Client, handles: Handles) -> None:
        self.client = client
        self.tickets = itertools.count(1)
        self._handles = handles
        self._waiters = 0
        client.locks.on_lost = self._fence
        client.ownership.losses.on_loss = self.fence_database

    # --- the operations

    async def setlk(
        self,
        ino: int,
        owner: int,
        start: int,
        end: int,
        kind: int,
        pid: int,
        *,
        wait: bool,
        flock: bool = False,
        fh: int | None = None,
    ) -> None:
        """Lock, convert or unlock the inclusive byte range `[start, end]`."""
        if ino >= SNAPSHOT_BIT:
            return  # snapshots are immutable and need no locks
        if flock:
            start, end = 0, OFFSET_MAX
        key = flock, owner
        stored = self._is_committed(ino, key) or await self._commit(ino, key)
        with trio.CancelScope(shield=True):  # a signal must not leave the lock held
            await self._store_changes(
                ino, key, Range(start, end, kind, pid), self.client.deadline()
            )
        if kind == _NONE:
            await self._unlock(ino, owner, start, end, flock=flock)
        if not stored:
            raise FsError(errno.EIO, f"inode {ino}: changes made under its lock were lost")
        if kind != _NONE:
            await self._lock(ino, owner, start, end, kind, pid, wait=wait, flock=flock, fh=fh)

    async def _lock(
        self,
        ino: int,
        owner: int,
        start: int,
        end: int,
        kind: int,
        pid: int,
        *,
        wait: bool,
        flock: bool,
        fh: int | None,
    ) -> None:
        self._check_fence(fh)
        table, key = self.client.locks, (flock, owner)
        if kind == LockKind.WRITE:
            self.client.turns.write_locking(ino)
        await table.end_of_turn(ino)
        queues = (
            wait and kind == LockKind.WRITE and not table.of(ino) and table.queues_for_turn(ino)
        )
        if not queues and not table.is_local(ino):
            await table.claim(ino, self.client.deadline())
        if self.try_setlk(ino, owner, start, end, kind, pid, wait=wait, flock=flock, fh=fh):
            return
        record = table.enter(ino, key)
        if fh is not None:
            record.fhs.add(fh)
        op = Lock(
            ino=ino,
            owner=owner,
            kind=kind,
            start=start,
            end=min(end, OFFSET_MAX),
            pid=pid,
            flock=flock,
            waits=wait,
        )
        record.busy += 1
        self.client.recovery_log.locked(ino, key, record)
        try:
            if queues or not await self._take(op, record, wait=wait):
                await self._wait_and_take(op, record)
        finally:
            record.busy -= 1
            table.tidy(ino, key, record)
        if queues:
            await table.begin_turn(ino)
        try:
            self._check_fence(fh)  # the owner's earlier locks may have been lost meanwhile
        except FsError:
            await self._unlock(ino, owner, op.start, op.end, flock=flock)
            raise

    def try_setlk(
        self,
        ino: int,
        owner: int,
        start: int,
        end: int,
        kind: int,
        pid: int,
        *,
        wait: bool,
        flock: bool = False,
        fh: int | None = None,
    ) -> bool:
        """Lock or unlock a byte range if that needs no waiting; return True if done.

        Raises EAGAIN, EINVAL, ENOLCK.
        """
        table, key = self.client.locks, (flock, owner)
        if not table.is_local(ino) or not self._is_committed(ino, key):
            return False
        start, end = (0, OFFSET_MAX) if flock else (start, min(end, OFFSET_MAX))
        if not 0 <= start <= end:
            raise FsError(errno.EINVAL)
        if kind == _NONE:
            table.unlock(ino, key, start, end)
            return True
        self._check_fence(fh)
        try:
            record = table.take(ino, key, Range(start, end, kind, pid))
        except FsError as error:
            if error.errno != errno.EAGAIN:
                raise
            if flock:  # per flock(2), a refused or blocked conversion drops the old lock
                table.unlock(ino, key)
            if wait:
                return False  # the shard manages the wait queue
            raise
        if fh is not None:
            record.fhs.add(fh)
        self.client.recovery_log.locked(ino, key, record)
        return True

    async def getlk(
        self,
        ino: int,
        owner: int,
        start: int,
        end: int,
        kind: int,
        pid: int = 0,
        *,
        flock: bool = False,
    ) -> tuple[int, int, int, int] | None:
        """Return a file lock that conflicts with the requested one, or None, like F_GETLK.

        The result is `(start, end, kind, pid)`; pid 0 is a remote holder.
        """
        del pid
        if ino >= SNAPSHOT_BIT or self._is_new_and_unlocked(ino):
            return None
        client = self.client
        if client.locks.is_local(ino):
            conflict = client.locks.blocker(ino, (flock, owner), start, end, kind)
            return (
                None
                if conflict is None
                else (conflict.start, conflict.end, conflict.kind, conflict.pid)
            )
        holder = await self._find_conflict(ino, owner, start, end, kind, flock=flock, wait=False)
        if holder is None:
            return None
        pid = holder.pid if holder.session == client.session.id else 0
        return holder.start, holder.end, holder.kind, pid

    def _is_new_and_unlocked(self, ino: int) -> bool:
        """Return whether a file has no locks; another client would first have to recall it."""
        client, file = self.client, self.client.inodes.file(ino)
        if file is None or not file.has_first_lease or client.locks.has_state(ino):
            return False
        return file.inode.writable and client.cache.leased(file.inode)

    async def _find_conflict(
        self, ino: int, owner: int, start: int, end: int, kind: int, *, flock: bool, wait: bool
    ) -> LockHolder | None:
        """Return a conflicting lock, once the client that grants locks locally has reported them.

        Unless the caller will `wait` for it, that is not the lock of a file that has been closed.
        """
        client = self.client
        shard = shard_of(Ino(ino))
        request = meta.GetLock(
            shard=shard,
            session=client.session.id,
            ino=ino,
            owner=owner,
            kind=kind,
            start=start,
            end=min(end, OFFSET_MAX),
            flock=flock,
            awaits_closes=not wait and self._can_await_closes(),
        )
        if wait:
            return (await client.session.read_blocking(shard, META_GETLOCK, request)).holder
        reply: meta.GetLockReply = await client.session.read(
            shard, META_GETLOCK, request, deadline=client.deadline()
        )
        return reply.holder

    def _can_await_closes(self) -> bool:
        return self.client.session.level() >= levels.CLOSING_LOCKS

    def holds_locks(self, ino: int, owner: int | None = None) -> bool:
        """Return whether the POSIX `owner`, or any local owner, may hold locks on a file."""
        records = self.client.locks.of(ino)
        return bool(records) and any(
            (record.ranges or record.busy or record.unsure)
            and (owner is None or key == (False, owner))
            for key, record in records.items()
        )

    def drop_locks(self, ino: int, owner: int | None = None) -> bool:
        """Release file locks locally; return False if that needs a request to the metadata shard.

        These are the locks of `owner` or, with None, those of closed handles.
        """
        if not self.holds_locks(ino, owner):
            return True
        if not self.client.locks.is_local(ino):
            return False
        for key in self._orphaned_owners(ino) if owner is None else [(False, owner)]:
            self.client.locks.unlock(ino, key)
        return True

    async def drop(self, ino: int, owner: int) -> None:
        """Release the POSIX locks of `owner`, waiting for the metadata shard if need be."""
        if not self.drop_locks(ino, owner):
            await self._store_changes(ino, (False, owner), _NOTHING, self.client.deadline())
            await self._unlock(ino, owner, 0, OFFSET_MAX, flock=False)

    async def drop_orphaned(self, ino: int) -> None:
        """Release the locks of owners that have no open handle left."""
        if not self.drop_locks(ino):
            for flock, owner in self._orphaned_owners(ino):
                await self._unlock_later(ino, owner, flock)

    def closed(self, file: File) -> None:
        """Decrement a file's open count and release locks whose last handle was closed."""
        if file.ino >= SNAPSHOT_BIT:
            return
        client = self.client
        file.opens -= 1
        if file.opens == 0:
            file.end_loan()
            if file.pinned:
                file.pinned = False
                client.session.drops.drop_pin(file.ino)
            client.ownership.settle(file)
        if file.inode.locks:
            for flock, owner in self._orphaned_owners(file.ino):
                try_start(client.nursery, self._unlock_later, file.ino, owner, flock)

    # --- locks of synced files

    def synced(self, ino: int) -> None:
        """Note an fsync of a file, which makes the next change of a write lock a commit point."""
        for key, record in self.client.locks.of(ino).items():
            if record.synced is None and record.is_exclusive:
                record.synced = self.client.queue.lost_count
                self.client.recovery_log.locked(ino, key, record)

    def _is_committed(self, ino: int, key: Owner) -> bool:
        """Return whether an owner's locks can change without `_commit`."""
        record, queue = self.client.locks.of(ino).get(key), self.client.queue
        if record is not None and record.synced == queue.lost_count and not queue.length:
            record.synced = None
        return record is None or record.synced is None

    async def _commit(self, ino: int, key: Owner) -> bool:
        """Wait for the queued operations; return whether all since the fsync were stored."""
        record, queue = self.client.locks.of(ino)[key], self.client.queue
        lost_count = record.synced
        await queue.drained(self.client.deadline())
        record.synced = None
        return lost_count == queue.lost_count

    # --- lost locks

    def _fence(self, ino: int, key: Owner, record: OwnerLocks) -> None:
        flock, _ = key
        pids = () if flock else {held.pid for held in record.ranges}
        self._handles.fence_owner(ino, record.fhs, pids)
        if record.is_exclusive:
            cause = Cause(locked=ino if record.program else 0)  # else no change has recorded it
            for fh in self._handles.files.keys() & record.fhs:
                if (program := record.program or self._handles.files[fh].program) is not None:
                    self.client.programs.fence(program, cause, fh)
                    for mapped in self._handles.mapped_by(program):  # this refuses its pages
                        try_start(self.client.nursery, self.client.kernel.invalidate, mapped)
        file = self.client.inodes.file(ino)
        if file is not None and file.fate.state is State.FORFEITED:
            self.fence_database(ino)  # the locks on its other files may be in another shard

    def fence_database(self, ino: int) -> None:
        """If a file that has lost data belongs to one of the `databases`, stop its connections."""
        file = self.client.inodes.file(ino)
        if file is None or not file.handle_count or self.client.ledger.refuses_opens(ino):
            return
        pids = connected_processes(self.client.locks.of(ino).values())
        if pids or self._handles.may_be_database(ino):
            LOG.error("database_fenced", ino=ino, error=RESTART_DATABASE)
            self._handles.fence_file(ino, pids)

    def _check_fence(self, fh: int | None) -> None:
        if fh is not None:
            self.client.ledger.check_fence(fh)

    # --- locking

    async def _take(self, op: Lock, record: OwnerLocks, *, wait: bool) -> bool:
        """Request a file lock from the metadata shard, and return whether it was granted.

        A conflict returns False with `wait`. Without it, a program's lock raises EAGAIN.
        """
        deadline = self.client.deadline()
        pause_s, is_final = PAUSE_MIN_S, wait or not self._can_await_closes()
        while True:
            try:
                await self._request(op, record, deadline)
            except FsError as error:
                if error.errno != errno.EAGAIN:
                    raise
                rival = self.client.locks.rival(error)
                if op.kind == LockKind.WRITE and rival is not None:
                    self.client.locks.conflicted(op.ino)
                is_kept = "keeper" in error.detail
                is_unsure = is_kept or (not wait and names_no_program(error))
                if is_unsure or (rival is not None and not is_final):
                    holder = await self._ask_holders(op, deadline)
                    deadline = self.client.deadline() if wait else deadline
                    if holder is None or is_kept:
                        await trio.sleep(pause_s if is_unsure else 0)
                        pause_s, is_final = min(PAUSE_MAX_S, 2 * pause_s), True
                        continue
                if op.flock and record.ranges:
                    # per flock(2), a refused or blocked conversion drops the old lock
                    await self._unlock(op.ino, op.owner, op.start, op.end, flock=True)
                if wait:
                    return False
                raise
            return True

    async def _request(self, op: Lock, record: OwnerLocks, deadline: float) -> None:
        locks = self.client.locks
        shard = shard_of(Ino(op.ino))
        lane = await self.client.session.data_lane(shard, deadline)
        # A downgrade cannot be undone, as other clients may lock at once: shield it.
        downgrades = any(
            r.kind > op.kind and r.start <= op.end and op.start <= r.end for r in record.ranges
        )
        try:
            losses = -1
            while losses != locks.losses:
                # Repeat if locks were lost meanwhile: this one may be among them.
                losses = locks.losses
                with trio.CancelScope(shield=downgrades):
                    locks.report(op.ino, lane)
                    await lane.result(lane.enqueue(op), deadline=deadline)
                    await self.client.session.ensure(shard, deadline)  # a stall may have delayed it
        except FsError:
            raise
        except BaseException:
            # The request may still take effect, so queue its undo behind it.
            for undo in restoring(op, record.ranges):
                locks.handing_back(op.ino, lane.enqueue(undo))
            record.unsure = True
            raise
        record.ranges = set_range(record.ranges, op.start, op.end, op.kind, op.pid)
        record.reported = set_range(record.reported, op.start, op.end, op.kind, op.pid)

    async def _ask_holders(self, op: Lock, deadline: float) -> LockHolder | None:
        """Make other clients update the shard's record of their locks; return a conflict."""
        if trio.current_time() >= deadline:
            raise DeadlineExceeded(
                f"inode {op.ino}: timed out waiting for other clients to release its lease"
            )
        return await self._find_conflict(
            op.ino, op.owner, op.start, op.end, op.kind, flock=op.flock, wait=op.waits
        )

    async def _wait_and_take(self, op: Lock, record: OwnerLocks) -> None:
        client = self.client
        if self._waiters >= client.limits.lock_waiters:
            raise FsError(errno.ENOLCK, f"too many blocked lock requests ({self._waiters})")
        shard = shard_of(Ino(op.ino))
        ticket, began = next(self.tickets), trio.current_time()

        def request(*, leave: bool = False) -> LockWait:
            return LockWait(
                shard=shard,
                session=client.session.id,
                ticket=ticket,
                ino=op.ino,
                owner=op.owner,
                kind=op.kind,
                start=op.start,
                end=op.end,
                flock=op.flock,
                leave=leave,
                waited_ms=int((trio.current_time() - began) * 1000),
            )

        taken = False
        self._waiters += 1
        try:
            while not taken:
                reply = await client.session.read_blocking(shard, META_LOCKWAIT, request())
                taken = reply.granted and await self._take(op, record, wait=True)
        finally:
            self._waiters -= 1
            if not taken:
                try_start(client.nursery, self._leave, request(leave=True))

    async def _leave(self, request: LockWait) -> None:
        try:
            await self.client.session.read(
                request.shard, META_LOCKWAIT, request, deadline=self.client.deadline()
            )
        except CfsError as error:
            LOG.info("lock_place_lapses", ino=request.ino, error=str(error))

    # --- unlocking

    async def _store_changes(self, ino: int, key: Owner, wanted: Range, deadline: float) -> None:
        """Store the changes made under a lock, if the shard is about to release any part of it.

        A flock conversion may release it too. `lock_table` does the same for local locks.
        """
        table, (flock, _) = self.client.locks, key
        record = table.of(ino).get(key)
        if record is None or table.is_local(ino):
            return
        kinds = {r.kind for r in record.ranges if r.start <= wanted.end and wanted.start <= r.end}
        if kinds - {wanted.kind} and (flock or wanted.kind != LockKind.WRITE):
            unlockers = unlockers_of(record) if LockKind.WRITE in kinds else ()
            mapped = await table.pages.collect(ino, unlockers)
            await self.client.ordering.before_unlock(
                ino, (record.program,), deadline, mapped=mapped
            )

    async def _unlock(self, ino: int, owner: int, start: int, end: int, *, flock: bool) -> None:
        """Unlock a range; once queued, the unlock proceeds even if the caller is cancelled."""
        table, key = self.client.locks, (flock, owner)
        record = table.of(ino).get(key)
        if record is None:
            return  # nothing was ever locked
        if start < 0 or end < start:
            raise FsError(errno.EINVAL)
        if table.is_local(ino):
            table.unlock(ino, key, start, end)
            return
        left = set_range(record.ranges, start, end, _NONE, 0)
        if left == record.ranges and not record.busy and not record.unsure:
            return
        client = self.client
        deadline = client.deadline()
        op = Lock(ino=ino, owner=owner, kind=_NONE, start=start, end=end, flock=flock)
        record.busy += 1
        try:
            with trio.CancelScope(shield=True):
                lane = await client.session.data_lane(shard_of(Ino(ino)), deadline)
            table.report(ino, lane)
            record.ranges = record.reported = set_range(record.ranges, start, end, _NONE, 0)
            client.recovery_log.locked(ino, key, record)
            waiting = lane.enqueue(op)
            with trio.move_on_at(deadline) as scope:
                await waiting.done.wait()
            if scope.cancelled_caught:
                raise DeadlineExceeded(
                    f"inode {ino}: timed out waiting for the shard to confirm an unlock"
                )
            if waiting.error is not None:
                raise waiting.error
            if waiting.result is not None and waiting.result.error is not None:
                raise from_wire(waiting.result.error)
            record.unsure = record.unsure and (start, end) != (0, OFFSET_MAX)
        finally:
            record.busy -= 1
            table.tidy(ino, key, record)

    async def _unlock_later(self, ino: int, owner: int, flock: bool) -> None:  # noqa: FBT001
        try:
            await self._store_changes(ino, (flock, owner), _NOTHING, math.inf)
            record = self.client.locks.of(ino).get((flock, owner))
            if record is not None and not record.fhs:  # else a new owner has the same id
                await self._unlock(ino, owner, 0, OFFSET_MAX, flock=flock)
        except CfsError as error:
            LOG.warning("unlock_failed", ino=ino, error=str(error))

    def _orphaned_owners(self, ino: int) -> list[Owner]:
        """Return the lock owners that have no open handle left."""
        file = self.client.inodes.file(ino)
        is_open = file is not None and file.opens > 0
        left: list[Owner] = []
        for key, record in self.client.locks.of(ino).items():
            named = bool(record.fhs)
            record.fhs = {fh for fh in record.fhs if fh in self._handles.files}
            if (record.ranges or record.unsure) and not record.fhs and (named or not is_open):
                record.is_orphaned = True
                left.append(key)
        return left
