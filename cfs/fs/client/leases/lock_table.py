"""What programs here have locked, and the right to lock a file without asking its shard.

While a client holds WRITE on a file, the shard refuses everybody else's locks on it: who wants one
has the lease recalled first. So a client that holds WRITE and knows that nobody else has locked the
file, nor waits to, is *alone* with it: it grants and refuses locks itself, at no cost. It knows for
files that it made, and asks the shard for others once they are locked again and again.

What each owner has locked (`Owned.ranges`) and what the shard knows of that (`Owned.told`) differ
then. The shard is told before the lease goes, and before it is asked for any lock on the file:
`tell` puts the difference in line, in the lane in which nothing overtakes.
"""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Iterator

import structlog

from cfs.core.api import meta
from cfs.core.api.locking import OFFSET_MAX
from cfs.core.api.meta import Lock, LockKind
from cfs.core.errors import CfsError, FsError
from cfs.core.ids import Ino, shard_of
from cfs.core.meta import file_locks
from cfs.core.meta.file_locks import FILE_RANGES_MAX, RANGES_MAX, set_range
from cfs.core.meta.records import Range
from cfs.fs.client.buffers.file import File
from cfs.fs.client.buffers.ownership import Ownership
from cfs.fs.client.inodes.inode import Owned, Owner
from cfs.fs.client.leases.fences import Fences
from cfs.fs.client.leases.pauses import begin_pause, is_paused
from cfs.fs.client.limits import Limits
from cfs.fs.client.shards.lane import Lane, Waiting
from cfs.fs.client.shards.session import Session

_LOG = structlog.get_logger()
_NONE = int(LockKind.NONE)

USES_MIN = 4
"""A file that is not written here is claimed when it is locked for the fourth time."""


class LockTable:
    """All locks of one client."""

    def __init__(
        self, *, session: Session, fences: Fences, ownership: Ownership, limits: Limits
    ) -> None:
        self.expiries: Counter[int] = Counter()
        """How often each shard's leader gave the session's locks away."""
        self._session = session
        self._fences = fences
        self._ownership = ownership
        self._inodes = ownership.inodes
        self._limits = limits

    def enter(self, ino: int, key: Owner) -> Owned:
        """Give the entry of an owner, making it."""
        inode = self._inodes[ino]
        if inode.locks is None:
            inode.pins += 1
            inode.locks = {}
        return inode.locks.setdefault(key, Owned())

    def of(self, ino: int) -> dict[Owner, Owned]:
        """Give what each owner has locked of a file."""
        inode = self._inodes.get(ino)
        return (inode.locks if inode is not None else None) or {}

    def locked(self) -> list[int]:
        """List the inodes of which anybody here has locked anything."""
        return [ino for ino, inode in self._inodes.items() if inode.locks]

    def tidy(self, ino: int, key: Owner, own: Owned) -> None:
        """Drop an entry that says nothing."""
        if own.ranges or own.told or own.busy or own.unsure:
            return
        inode = self._inodes.get(ino)
        if inode is not None and inode.locks is not None and inode.locks.get(key) is own:
            del inode.locks[key]
            if not inode.locks:
                inode.locks = None
                inode.pins -= 1

    # --- without asking

    def alone(self, ino: int) -> bool:
        """Tell whether locks on a file may be granted here at this moment."""
        file = self._inodes.file(ino)
        return (
            file is not None
            and file.alone_epoch == file.inode.epoch
            and file.inode.writable
            and self._session.trusted(file.inode.shard)
            and not any(own.busy or own.unsure for own in self.of(ino).values())
        )

    def blocker(self, ino: int, key: Owner, start: int, end: int, kind: int) -> Range | None:
        """Give a lock of another owner here that stands in the way."""
        for other, own in self.of(ino).items():
            if other[0] is key[0] and other != key:
                for held in own.ranges:
                    if file_locks.overlaps(held, start, end, kind):
                        return held
        return None

    def take(self, ino: int, key: Owner, wanted: Range) -> Owned:
        """Lock a range of a file that this client is alone with. Raises EAGAIN, ENOLCK."""
        blocker = self.blocker(ino, key, wanted.start, wanted.end, wanted.kind)
        if blocker is not None:
            raise FsError(errno.EAGAIN, f"process {blocker.pid} has locked inode {ino}")
        own = self.enter(ino, key)
        after = set_range(own.ranges, wanted.start, wanted.end, wanted.kind, wanted.pid)
        there = sum(len(other.ranges) for other in self.of(ino).values())
        if len(after) > RANGES_MAX or (not own.ranges and there >= FILE_RANGES_MAX):
            self.tidy(ino, key, own)
            raise FsError(errno.ENOLCK, f"too many ranges of inode {ino} are locked")
        own.ranges = after
        return own

    def give_up(self, ino: int, key: Owner, start: int = 0, end: int = OFFSET_MAX) -> None:
        """Unlock a range of a file that this client is alone with."""
        own = self.of(ino).get(key)
        if own is not None:
            own.ranges = set_range(own.ranges, start, end, _NONE, 0)
            self.tidy(ino, key, own)

    # --- telling the shard

    def tell(self, ino: int, lane: Lane) -> list[Waiting]:
        """Put in line what the shard does not know of the locks on a file."""
        waiting: list[Waiting] = []
        for (flock, owner), own in list(self.of(ino).items()):
            if own.told == own.ranges:
                continue
            whole = Lock(ino=ino, owner=owner, kind=_NONE, flock=flock, held=True)
            waiting += [lane.enqueue(op) for op in restoring(whole, own.ranges)]
            own.told = own.ranges
            self.tidy(ino, (flock, owner), own)
        return waiting

    async def settle(self, ino: int, deadline: float) -> None:
        """Return when the shard knows every lock on a file: its lease is about to go."""
        if all(own.told == own.ranges for own in self.of(ino).values()):
            return
        lane = await self._session.data_lane(shard_of(Ino(ino)), deadline)
        try:
            for waiting in self.tell(ino, lane):
                await lane.answer(waiting, deadline=deadline)
        except CfsError as error:
            _LOG.warning("locks_not_taken_over", ino=ino, error=str(error))
            self._lose(ino)

    async def settle_all(self, deadline: float) -> None:
        """Return when the shards know every lock."""
        for ino in self.locked():
            await self.settle(ino, deadline)

    # --- being alone

    def recalled(self, ino: int) -> None:
        """Note that somebody else wants a file: it is not claimed for its locks for a while."""
        file = self._inodes.file(ino)
        if file is None or file.alone_epoch != file.inode.epoch:
            return
        file.alone_epoch = -1
        begin_pause(file.inode, self._limits)

    async def claim(self, ino: int, deadline: float) -> None:
        """Come to be alone with a file that is locked often, if it can be had."""
        file = self._worth(ino)
        if file is None:
            return
        try:
            if not file.inode.writable:
                await self._ownership.acquire(file, deadline)
            epoch = file.inode.epoch
            request = meta.GetLock(
                shard=file.inode.shard, session=self._session.id, ino=ino, owner=0,
                kind=int(LockKind.WRITE), others=True,
            )  # fmt: skip
            with self._fences.request() as token:
                reply: meta.GetLockReply = await self._session.read(
                    file.inode.shard, "meta.getlock", request, deadline=deadline
                )
                free = reply.holder is None and self._fences.passes(token, ino)
                if free and file.inode.epoch == epoch and file.inode.writable:
                    file.alone_epoch = epoch
                    return
        except CfsError as error:
            _LOG.debug("locks_not_claimed", ino=ino, error=str(error))
        begin_pause(file.inode, self._limits)

    def _worth(self, ino: int) -> File | None:
        file = self._inodes.file(ino)
        if file is None or not file.opens or not self._limits.delegate:
            return None
        if file.alone_epoch == file.inode.epoch or file.inode.recall is not None:
            return None
        if is_paused(file.inode):
            return None
        if any(own.busy for own in self.of(ino).values()):
            return None
        file.inode.uses += 1
        return file if file.inode.uses >= (2 if file.inode.writable else USES_MIN) else None

    # --- losing

    def expired(self, shard: int) -> None:
        """Take in that the session's locks in a shard are gone."""
        self.expiries[shard] += 1
        for ino in self.locked():
            if shard_of(Ino(ino)) == shard:
                self._lose(ino)

    def _lose(self, ino: int) -> None:
        """Forget the locks on a file, and say so at every open file of it."""
        owned = self.of(ino)
        held = any(own.ranges for own in owned.values())
        for key, own in list(owned.items()):
            own.ranges = own.told = ()
            self.tidy(ino, key, own)
        file = self._inodes.file(ino)
        if held:
            _LOG.error("locks_lost", ino=ino)
            if file is not None and file.opens:
                file.fail(FsError(errno.EIO, f"inode {ino}: its locks were lost"))


def restoring(op: Lock, ranges: tuple[Range, ...]) -> Iterator[Lock]:
    """Give the operations that make `op`'s range what it is in `ranges`."""
    at = op.start

    def piece(start: int, end: int, kind: int, pid: int) -> Lock:
        return Lock(
            ino=op.ino, owner=op.owner, kind=kind, start=start, end=end, pid=pid, flock=op.flock,
            held=op.held,
        )  # fmt: skip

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
