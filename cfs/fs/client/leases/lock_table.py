"""The client's table of file locks, and local locking without a round trip.

While a client holds a file's WRITE lease, the shard refuses other clients' locks on it; they must
have the lease recalled first. So a client that holds the lease, and knows that no other client
holds or awaits a lock, can grant and refuse locks *locally*. It knows this for files that it
created, and asks the shard about other files once they are locked repeatedly.

An owner's actual locks (`OwnerLocks.ranges`) then differ from the shard's record
(`OwnerLocks.reported`). `report` queues the difference in the strictly ordered data lane, before
the lease is released and before any lock request for the file goes to the shard.
"""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Callable, Iterator

from cfs.core.api import meta
from cfs.core.api.locking import OFFSET_MAX
from cfs.core.api.meta import Lock, LockKind
from cfs.core.api.methods import META_GETLOCK
from cfs.core.errors import CfsError, FsError
from cfs.core.ids import Ino, shard_of
from cfs.core.meta import file_locks
from cfs.core.meta.file_locks import FILE_RANGES_MAX, RANGES_MAX, set_range
from cfs.core.meta.records import Range
from cfs.fs.client.buffers.file import File
from cfs.fs.client.buffers.ownership import Ownership
from cfs.fs.client.inodes.inode import Owner, OwnerLocks
from cfs.fs.client.leases.backoff import in_backoff, start_backoff
from cfs.fs.client.leases.fences import Fences
from cfs.fs.client.limits import Limits
from cfs.fs.client.shards.lane import Lane, PendingOp
from cfs.fs.client.shards.session import Session
from cfs.net.log import LOG

_NONE = int(LockKind.NONE)

USES_MIN = 4
"""Number of lock requests on a file after which the client tries to grant locks itself.

This applies to files without a WRITE lease.
"""


class LockTable:
    """All file locks of one client."""

    def __init__(
        self, *, session: Session, fences: Fences, ownership: Ownership, limits: Limits
    ) -> None:
        self.expiries: Counter[int] = Counter()
        """How often this client's session, and so its file locks, expired in each shard."""
        self.on_lost: Callable[[int, Owner, OwnerLocks], None] = lambda _ino, _key, _record: None
        """Callback that receives an owner's locks on a file when they are lost."""
        self._session = session
        self._fences = fences
        self._ownership = ownership
        self._inodes = ownership.inodes
        self._limits = limits

    def enter(self, ino: int, key: Owner) -> OwnerLocks:
        """Return an owner's lock record for a file, creating it if necessary."""
        inode = self._inodes[ino]
        if inode.locks is None:
            inode.pins += 1
            inode.locks = {}
        return inode.locks.setdefault(key, OwnerLocks())

    def of(self, ino: int) -> dict[Owner, OwnerLocks]:
        """Return a file's locks by owner."""
        inode = self._inodes.get(ino)
        return (inode.locks if inode is not None else None) or {}

    def locked(self) -> list[int]:
        """Return the inodes that have lock records on this client."""
        return [ino for ino, inode in self._inodes.items() if inode.locks]

    def tidy(self, ino: int, key: Owner, record: OwnerLocks) -> None:
        """Log an owner's changed lock record, and drop it if it is empty."""
        self._ownership.recovery_log.locked(ino, key, record)
        if record.ranges or record.reported or record.busy or record.unsure:
            return
        inode = self._inodes.get(ino)
        if inode is not None and inode.locks is not None and inode.locks.get(key) is record:
            del inode.locks[key]
            if not inode.locks:
                inode.locks = None
                inode.pins -= 1

    # --- local locking

    def is_local(self, ino: int) -> bool:
        """Return whether locks on a file may currently be granted without asking its shard."""
        file = self._inodes.file(ino)
        return (
            file is not None
            and file.local_locks_epoch == file.inode.epoch
            and file.inode.writable
            and self._session.trusted(file.inode.shard)
            and not any(record.busy or record.unsure for record in self.of(ino).values())
        )

    def blocker(self, ino: int, key: Owner, start: int, end: int, kind: int) -> Range | None:
        """Return a conflicting lock held by another local owner, if any."""
        for other, record in self.of(ino).items():
            if other[0] is key[0] and other != key:
                for held in record.ranges:
                    if file_locks.overlaps(held, start, end, kind):
                        return held
        return None

    def take(self, ino: int, key: Owner, wanted: Range) -> OwnerLocks:
        """Lock a byte range without contacting the metadata shard; requires `is_local`.

        Raises EAGAIN, ENOLCK.
        """
        blocker = self.blocker(ino, key, wanted.start, wanted.end, wanted.kind)
        if blocker is not None:
            raise FsError(errno.EAGAIN, f"process {blocker.pid} has locked inode {ino}")
        record = self.enter(ino, key)
        after = set_range(record.ranges, wanted.start, wanted.end, wanted.kind, wanted.pid)
        range_count = sum(len(other.ranges) for other in self.of(ino).values())
        if len(after) > RANGES_MAX or (not record.ranges and range_count >= FILE_RANGES_MAX):
            self.tidy(ino, key, record)
            raise FsError(errno.ENOLCK, f"too many ranges of inode {ino} are locked")
        record.ranges = after
        return record

    def unlock(self, ino: int, key: Owner, start: int = 0, end: int = OFFSET_MAX) -> None:
        """Unlock a byte range without contacting the metadata shard; requires `is_local`."""
        record = self.of(ino).get(key)
        if record is not None:
            record.ranges = set_range(record.ranges, start, end, _NONE, 0)
            self.tidy(ino, key, record)

    # --- reporting to the shard

    def report(self, ino: int, lane: Lane) -> list[PendingOp]:
        """Queue the operations that report a file's locally granted locks to its metadata shard."""
        waiting: list[PendingOp] = []
        for (flock, owner), record in list(self.of(ino).items()):
            if record.reported == record.ranges:
                continue
            unlock_all = Lock(ino=ino, owner=owner, kind=_NONE, flock=flock, held=True)
            waiting += [lane.enqueue(op) for op in restoring(unlock_all, record.ranges)]
            record.reported = record.ranges
            self.tidy(ino, (flock, owner), record)
        return waiting

    async def settle(self, ino: int, deadline: float) -> None:
        """Report a file's local locks to the shard and wait, before its lease is released."""
        if all(record.reported == record.ranges for record in self.of(ino).values()):
            return
        lane = await self._session.data_lane(shard_of(Ino(ino)), deadline)
        try:
            for waiting in self.report(ino, lane):
                await lane.result(waiting, deadline=deadline)
        except CfsError as error:
            LOG.warning("locks_not_taken_over", ino=ino, error=str(error))
            self._lose(ino)

    async def settle_all(self, deadline: float) -> None:
        """Report all local locks to the metadata shards and wait for the replies."""
        for ino in self.locked():
            await self.settle(ino, deadline)

    # --- enabling local locking

    def recalled(self, ino: int) -> None:
        """Stop granting a file's locks locally, because the file's lease was recalled.

        This also starts the lease backoff.
        """
        file = self._inodes.file(ino)
        if file is None or file.local_locks_epoch != file.inode.epoch:
            return
        file.local_locks_epoch = -1
        start_backoff(file.inode, self._limits)

    async def claim(self, ino: int, deadline: float) -> None:
        """Try to obtain the right to grant a frequently locked file's locks in the client."""
        file = self._candidate(ino)
        if file is None:
            return
        try:
            if not file.inode.writable:
                await self._ownership.acquire(file, deadline)
            epoch = file.inode.epoch
            request = meta.GetLock(
                shard=file.inode.shard,
                session=self._session.id,
                ino=ino,
                owner=0,
                kind=int(LockKind.WRITE),
                others=True,
            )
            with self._fences.request() as token:
                reply: meta.GetLockReply = await self._session.read(
                    file.inode.shard, META_GETLOCK, request, deadline=deadline
                )
                free = reply.holder is None and self._fences.passes(token, ino)
                if free and file.inode.epoch == epoch and file.inode.writable:
                    file.local_locks_epoch = epoch
                    return
        except CfsError as error:
            LOG.debug("locks_not_claimed", ino=ino, error=str(error))
        start_backoff(file.inode, self._limits)

    def _candidate(self, ino: int) -> File | None:
        file = self._inodes.file(ino)
        if file is None or not file.opens or not self._limits.delegate:
            return None
        if file.local_locks_epoch == file.inode.epoch or file.inode.recall is not None:
            return None
        if in_backoff(file.inode):
            return None
        if any(record.busy for record in self.of(ino).values()):
            return None
        file.inode.uses += 1
        return file if file.inode.uses >= (2 if file.inode.writable else USES_MIN) else None

    # --- lost locks

    def expired(self, shard: int) -> None:
        """Drop the locks in a metadata shard whose session expired."""
        self.expiries[shard] += 1
        for ino in self.locked():
            if shard_of(Ino(ino)) == shard:
                self._lose(ino)

    def _lose(self, ino: int) -> None:
        """Drop a file's locks, and fence the handles that relied on them."""
        owned = self.of(ino)
        if any(record.ranges for record in owned.values()):
            LOG.error("locks_lost", ino=ino)
            self._ownership.losses.note_locks(ino)
        for key, record in list(owned.items()):
            if record.ranges:
                self.on_lost(ino, key, record)
            record.ranges = record.reported = ()
            self.tidy(ino, key, record)


def restoring(op: Lock, ranges: tuple[Range, ...]) -> Iterator[Lock]:
    """Yield the lock operations that undo a lock request, given the ranges held before it."""
    at = op.start

    def piece(start: int, end: int, kind: int, pid: int) -> Lock:
        return Lock(
            ino=op.ino,
            owner=op.owner,
            kind=kind,
            start=start,
            end=end,
            pid=pid,
            flock=op.flock,
            held=op.held,
        )

    for r in ranges:
        low, high = max(r.start, op.start), min(r.end, op.end)
        if low > high:
            continue
        if at < low:
            yield piece(at, low - 1, _NONE, 0)
        yield piece(low, high, r.kind, r.pid)
        at = high + 1
    if at <= op.end:
        yield piece(at, op.end, _NONE, 0)
