"""The locks that programs put on files: `flock`, POSIX byte ranges, OFD locks.

A file that this client is alone with (`lock_table`) is locked here, without a message. Otherwise
taking a lock is one numbered operation in the file's shard. Who may wait and is refused waits for
its turn at the shard's leader, then tries again. What each owner has locked is also remembered
here: to give it up when the owner closes the file, to undo a lock whose taker was interrupted while
it was on its way, and to say so when locks were lost with the session: every open file of such an
inode then reports EIO once, as for lost bytes.

Operations on locks go through the data lane, in which nothing overtakes: an unlock that is sent
after a lock is applied after it.
"""

from __future__ import annotations

import errno
import itertools

import structlog
import trio

from cfs.core.api import meta
from cfs.core.api.locking import OFFSET_MAX
from cfs.core.api.meta import Lock, LockHolder, LockKind, LockWait
from cfs.core.errors import CfsError, DeadlineExceeded, FsError, from_wire
from cfs.core.ids import Ino, shard_of
from cfs.core.meta.file_locks import set_range
from cfs.core.meta.records import Range
from cfs.fs.client.buffers.file import File
from cfs.fs.client.client import Client
from cfs.fs.client.handles import Handles
from cfs.fs.client.inodes.inode import Owned, Owner
from cfs.fs.client.leases.lock_table import restoring
from cfs.fs.client.numbers import PAST
from cfs.net.tasks import try_start

_LOG = structlog.get_logger()
_NONE = int(LockKind.NONE)
PAUSE_MIN_S = 0.001
PAUSE_MAX_S = 0.2
"""Between attempts at a file whose WRITE lease others take again each time."""


class Locking:
    """Lock operations of `Files`."""

    def __init__(self, client: Client, handles: Handles) -> None:
        self.client = client
        self.tickets = itertools.count(1)
        self._handles = handles
        self._waiters = 0

    # --- the operations

    async def setlk(
        self, ino: int, owner: int, start: int, end: int, kind: int, pid: int, *, wait: bool,
        flock: bool = False, fh: int | None = None,
    ) -> None:  # fmt: skip
        """Lock, convert or unlock `[start, end]`, both ends in it; `kind` 0 read, 1 write, 2 none.

        `wait`: block, in line, until it can be had; cancelling gives the place up. A flock is of
        the whole file. What was locked naming `fh` is released with it. Raises EAGAIN, EDEADLK
        (POSIX), EINVAL, ENOLCK, ENOENT, ETIMEDOUT (no leader).
        """
        if ino >= PAST:
            return  # what cannot change needs no locks
        if flock:
            start, end = 0, OFFSET_MAX
        if kind == _NONE:
            await self._unlock(ino, owner, start, end, flock=flock)
            return
        table, key = self.client.locks, (flock, owner)
        if not table.alone(ino):
            await table.claim(ino, self.client.deadline())
        if self.try_setlk(ino, owner, start, end, kind, pid, wait=wait, flock=flock, fh=fh):
            return
        own = table.enter(ino, key)
        if fh is not None:
            own.fhs.add(fh)
        op = Lock(
            ino=ino, owner=owner, kind=kind, start=start, end=min(end, OFFSET_MAX), pid=pid,
            flock=flock, waits=wait,
        )  # fmt: skip
        own.busy += 1
        try:
            if not await self._take(op, own, wait=wait):
                await self._take_in_turn(op, own)
        finally:
            own.busy -= 1
            table.tidy(ino, key, own)

    def try_setlk(
        self, ino: int, owner: int, start: int, end: int, kind: int, pid: int, *, wait: bool,
        flock: bool = False, fh: int | None = None,
    ) -> bool:  # fmt: skip
        """See `setlk`: True when it was done at once. Raises EAGAIN, EINVAL, ENOLCK."""
        table, key = self.client.locks, (flock, owner)
        if not table.alone(ino):
            return False
        start, end = (0, OFFSET_MAX) if flock else (start, min(end, OFFSET_MAX))
        if not 0 <= start <= end:
            raise FsError(errno.EINVAL)
        if kind == _NONE:
            table.give_up(ino, key, start, end)
            return True
        try:
            own = table.take(ino, key, Range(start, end, kind, pid))
        except FsError as error:
            if error.errno != errno.EAGAIN:
                raise
            if flock:  # as flock(2) says: a conversion that is refused, or waits, loses what it had
                table.give_up(ino, key)
            if wait:
                return False  # the shard keeps the line
            raise
        if fh is not None:
            own.fhs.add(fh)
        return True

    async def getlk(
        self, ino: int, owner: int, start: int, end: int, kind: int, pid: int = 0, *,
        flock: bool = False,
    ) -> tuple[int, int, int, int] | None:  # fmt: skip
        """Give `(start, end, kind, pid)` of a lock in the way, or None; pid 0: another client's."""
        del pid
        if ino >= PAST:
            return None
        client = self.client
        if client.locks.alone(ino):
            found = client.locks.blocker(ino, (flock, owner), start, end, kind)
            return None if found is None else (found.start, found.end, found.kind, found.pid)
        holder = await self._in_the_way(ino, owner, start, end, kind, flock=flock)
        if holder is None:
            return None
        pid = holder.pid if holder.session == client.session.id else 0
        return holder.start, holder.end, holder.kind, pid

    async def _in_the_way(
        self, ino: int, owner: int, start: int, end: int, kind: int, *, flock: bool
    ) -> LockHolder | None:
        client = self.client
        shard = shard_of(Ino(ino))
        request = meta.GetLock(
            shard=shard, session=client.session.id, ino=ino, owner=owner, kind=kind, start=start,
            end=min(end, OFFSET_MAX), flock=flock,
        )  # fmt: skip
        reply: meta.GetLockReply = await client.session.read(
            shard, "meta.getlock", request, deadline=client.deadline()
        )
        return reply.holder

    def holds_locks(self, ino: int, owner: int | None = None) -> bool:
        """Tell whether an owner of POSIX locks, or anyone here, may have locked the file."""
        return any(
            (own.ranges or own.busy or own.unsure) and (owner is None or key == (False, owner))
            for key, own in self.client.locks.of(ino).items()
        )

    def drop_locks(self, ino: int, owner: int | None = None) -> bool:
        """Release what `owner`, or who has no handle left, locked; False: that has to wait."""
        if not self.holds_locks(ino, owner):
            return True
        if not self.client.locks.alone(ino):
            return False
        for key in self._left(ino) if owner is None else [(False, owner)]:
            self.client.locks.give_up(ino, key)
        return True

    async def drop(self, ino: int, owner: int) -> None:
        """Release the POSIX locks of `owner`, waiting for the shard if need be."""
        if not self.drop_locks(ino, owner):
            await self._unlock(ino, owner, 0, OFFSET_MAX, flock=False)

    async def drop_left(self, ino: int) -> None:
        """Release what was locked by owners that have no handle left."""
        if not self.drop_locks(ino):
            for flock, owner in self._left(ino):
                await self._unlock_later(ino, owner, flock)

    def closed(self, file: File) -> None:
        """Count one use of a file's state less; locks whose last handle went are released."""
        if file.ino >= PAST:
            return
        client = self.client
        file.opens -= 1
        if file.opens == 0:
            if file.pinned:
                file.pinned = False
                client.session.drop_pin(file.ino)
            client.ownership.settle(file)
        if file.inode.locks:
            for flock, owner in self._left(file.ino):
                try_start(client.nursery, self._unlock_later, file.ino, owner, flock)

    # --- taking

    async def _take(self, op: Lock, own: Owned, *, wait: bool) -> bool:
        """Take a lock; False when it is held and `wait` says that this is no error."""
        deadline = self.client.deadline()
        pause_s = PAUSE_MIN_S
        while True:
            try:
                await self._ask_for(op, own, deadline)
            except FsError as error:
                if error.errno != errno.EAGAIN:
                    raise
                if "keeper" in error.detail:
                    await self._have_told(op, deadline)
                    await trio.sleep(pause_s)
                    pause_s = min(PAUSE_MAX_S, 2 * pause_s)
                    continue
                if op.flock and own.ranges:
                    # as flock(2) says: a conversion that is refused, or waits, loses what it had
                    await self._unlock(op.ino, op.owner, op.start, op.end, flock=True)
                if wait:
                    return False
                raise
            return True

    async def _ask_for(self, op: Lock, own: Owned, deadline: float) -> None:
        locks = self.client.locks
        shard = shard_of(Ino(op.ino))
        lane = await self.client.session.data_lane(shard, deadline)
        # what others may lock at once cannot be had back: see it through
        weakens = any(
            r.kind > op.kind and r.start <= op.end and op.start <= r.end for r in own.ranges
        )
        try:
            expiries = -1
            while expiries != locks.expiries[shard]:
                # an answer that crossed the session's end may be of a lock that went with it
                expiries = locks.expiries[shard]
                with trio.CancelScope(shield=weakens):
                    locks.tell(op.ino, lane)
                    await lane.answer(lane.enqueue(op), deadline=deadline)
        except FsError:
            raise
        except BaseException:
            # it may take effect yet: what follows it in the lane makes that undone
            for undo in restoring(op, own.ranges):
                lane.enqueue(undo)
            own.unsure = True
            raise
        own.ranges = set_range(own.ranges, op.start, op.end, op.kind, op.pid)
        own.told = set_range(own.told, op.start, op.end, op.kind, op.pid)

    async def _have_told(self, op: Lock, deadline: float) -> None:
        """Have a client that keeps the locks on a file to itself tell the shard."""
        if trio.current_time() >= deadline:
            raise DeadlineExceeded(f"inode {op.ino}: others keep its lease")
        await self._in_the_way(op.ino, op.owner, op.start, op.end, op.kind, flock=op.flock)

    async def _take_in_turn(self, op: Lock, own: Owned) -> None:
        client = self.client
        if self._waiters >= client.limits.lock_waiters:
            raise FsError(errno.ENOLCK, f"{self._waiters} locks are waited for already")
        shard = shard_of(Ino(op.ino))
        ticket, began = next(self.tickets), trio.current_time()

        def request(*, leave: bool = False) -> LockWait:
            return LockWait(
                shard=shard, session=client.session.id, ticket=ticket, ino=op.ino, owner=op.owner,
                kind=op.kind, start=op.start, end=op.end, flock=op.flock, leave=leave,
                waited_ms=int((trio.current_time() - began) * 1000),
            )  # fmt: skip

        taken = False
        self._waiters += 1
        try:
            while not taken:
                reply: meta.LockWaitReply = await client.session.read(
                    shard, "meta.lockwait", request(), deadline=client.deadline()
                )
                taken = reply.granted and await self._take(op, own, wait=True)
        finally:
            self._waiters -= 1
            if not taken:
                try_start(client.nursery, self._leave, request(leave=True))

    async def _leave(self, request: LockWait) -> None:
        try:
            await self.client.session.read(
                request.shard, "meta.lockwait", request, deadline=self.client.deadline()
            )
        except CfsError as error:
            _LOG.info("lock_place_lapses", ino=request.ino, error=str(error))

    # --- giving up

    async def _unlock(self, ino: int, owner: int, start: int, end: int, *, flock: bool) -> None:
        """Unlock a range; on its way it is not called back, whatever becomes of the caller."""
        table, key = self.client.locks, (flock, owner)
        own = table.of(ino).get(key)
        if own is None:
            return  # nothing was ever locked
        if start < 0 or end < start:
            raise FsError(errno.EINVAL)
        if table.alone(ino):
            table.give_up(ino, key, start, end)
            return
        left = set_range(own.ranges, start, end, _NONE, 0)
        if left == own.ranges and not own.busy and not own.unsure:
            return
        client = self.client
        deadline = client.deadline()
        op = Lock(ino=ino, owner=owner, kind=_NONE, start=start, end=end, flock=flock)
        own.busy += 1
        try:
            with trio.CancelScope(shield=True):
                lane = await client.session.data_lane(shard_of(Ino(ino)), deadline)
            table.tell(ino, lane)
            own.ranges = own.told = set_range(own.ranges, start, end, _NONE, 0)
            waiting = lane.enqueue(op)
            with trio.move_on_at(deadline) as scope:
                await waiting.done.wait()
            if scope.cancelled_caught:
                raise DeadlineExceeded(f"inode {ino}: the shard gave no answer to an unlock")
            if waiting.error is not None:
                raise waiting.error
            if waiting.result is not None and waiting.result.error is not None:
                raise from_wire(waiting.result.error)
            own.unsure = own.unsure and (start, end) != (0, OFFSET_MAX)
        finally:
            own.busy -= 1
            table.tidy(ino, key, own)

    async def _unlock_later(self, ino: int, owner: int, flock: bool) -> None:  # noqa: FBT001
        try:
            await self._unlock(ino, owner, 0, OFFSET_MAX, flock=flock)
        except CfsError as error:
            _LOG.warning("unlock_failed", ino=ino, error=str(error))

    def _left(self, ino: int) -> list[Owner]:
        """List the owners with locks that have no handle open any more."""
        file = self.client.inodes.file(ino)
        is_open = file is not None and file.opens > 0
        left: list[Owner] = []
        for key, own in self.client.locks.of(ino).items():
            named = bool(own.fhs)
            own.fhs = {fh for fh in own.fhs if fh in self._handles.files}
            if (own.ranges or own.unsure) and not own.fhs and (named or not is_open):
                left.append(key)
        return left
