"""The client's table of file locks, and local locking without a round trip.

While a client holds a file's WRITE lease, the shard refuses other clients' locks on it; they must
have the lease recalled first. So a client that holds the lease, and knows that no other client
holds or awaits a lock, can grant and refuse locks *locally*. It knows this for files that it
created, and asks the shard about other files once they are locked repeatedly.

An owner's actual locks (`OwnerLocks.ranges`) then differ from the shard's record
(`OwnerLocks.reported`). `report` queues the difference in the strictly ordered data lane, before
the lease is released and before any lock request for the file goes to the shard.

From level 6, the shard may revoke the lease of a stalled client without ending its session. Local
locking therefore needs a *blanket lock* in the shard, which keeps other clients out until the real
locks are reported behind it. It blocks more than they would, so it is given up as soon as the
file's locks stop changing, and the changes made under them are stored. Those of a mapping may need
another lease first, for which a recall must not wait. The blanket lock then outlasts the lease.

From level 7, clients that compete for write locks on a file take turns (`turns`), and each grants
the locks of its turn locally. A blocking request gets its turn from the shard's wait queue: once it
has the lock, its blanket lock goes ahead of the waiters, which recall it.
"""

from __future__ import annotations

import errno
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator

import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.locking import BLANKET, OFFSET_MAX
from cfs.core.api.meta import Lock, LockKind
from cfs.core.api.methods import META_GETLOCK
from cfs.core.errors import CfsError, DeadlineExceeded, FsError
from cfs.core.ids import Ino, shard_of
from cfs.core.leases.fate import Fate
from cfs.core.meta import file_locks
from cfs.core.meta.file_locks import FILE_RANGES_MAX, RANGES_MAX, set_range
from cfs.core.meta.records import Range
from cfs.fs.client.buffers.file import File
from cfs.fs.client.buffers.ordering import Ordering
from cfs.fs.client.buffers.ownership import Ownership
from cfs.fs.client.inodes.owner_locks import Owner, OwnerLocks
from cfs.fs.client.leases.backoff import in_backoff, start_backoff
from cfs.fs.client.leases.locked_changes import LockedChanges
from cfs.fs.client.leases.locked_pages import ANYONE, LockedPages, Unlocker, unlockers_of
from cfs.fs.client.leases.replies import Replies
from cfs.fs.client.limits import Limits
from cfs.fs.client.programs import Program, Programs
from cfs.fs.client.recovery_log import Event
from cfs.fs.client.shards.lane import Lane, PendingOp
from cfs.fs.client.shards.session import Session
from cfs.net.log import LOG
from cfs.net.tasks import try_start

_NONE = int(LockKind.NONE)
_UNKNOWN = (Range(0, OFFSET_MAX, _NONE, 0),)
"""Stands for the shard's record of an owner's locks, and differs from any real one."""

USES_MIN = 4
"""Number of lock requests on a file after which the client tries to grant locks itself.

This applies to files without a WRITE lease.
"""
CLAIM_S = 1.0
"""How long a program that has got its lock waits for the right to grant the next ones locally."""
BLANKET_IDLE_S = 0.25
"""A blanket lock is released after one to two such periods without a change of the file's locks."""
HOLDERS_MAX = 256
"""The number of programs at which a blanket lock forgets those that have no unstored changes."""


class _Blanket:
    """A file's blanket lock, from the moment it is requested."""

    __slots__ = ("holders", "is_ending", "requests", "unlockers", "used", "writers")

    def __init__(self, requests: list[PendingOp]) -> None:
        self.requests = requests
        self.used = True
        self.holders: set[Program] = set()
        """The programs that have changed locks under it, whose changes must be stored first."""
        self.writers: set[Program] = set()
        """Those of them that have held a write lock."""
        self.unlockers: set[Unlocker] = set()
        """The processes that have given one up, and may have left dirty pages."""
        self.is_ending = False
        """Whether it only waits for those pages, so that no lock may be granted under it."""

    @property
    def granted(self) -> bool:
        """Whether the shard has granted the lock in both flavours."""
        return all(r.done.is_set() and r.failure is None for r in self.requests)


class LockTable:
    """All file locks of one client."""

    def __init__(
        self,
        *,
        session: Session,
        replies: Replies,
        ownership: Ownership,
        limits: Limits,
        ordering: Ordering,
        programs: Programs,
        tell_fates: Callable[[Callable[[Fate], None]], None],
    ) -> None:
        self._tell_fates = tell_fates
        self.changes = LockedChanges(session)
        self.pages = LockedPages()
        self._ordering = ordering
        self._programs = programs
        self.expiries: Counter[int] = Counter()
        """How often this client's session, and so its file locks, expired in each shard."""
        self.losses = 0
        """How often a session has expired, or locks were revoked, in any shard."""
        self.on_lost: Callable[[int, Owner, OwnerLocks], None] = lambda _ino, _key, _record: None
        """Callback that receives an owner's locks on a file when they are lost."""
        self._session = session
        self._replies = replies
        self._ownership = ownership
        self._inodes = ownership.inodes
        self._limits = limits
        self._blankets: dict[int, _Blanket] = {}
        self._handing_back: dict[int, PendingOp] = {}
        """The last operation of each file's unanswered report, for which a recall must wait."""
        self._reporting: set[PendingOp] = set()
        """The unanswered operations of all reports."""

    def start(self, nursery: trio.Nursery) -> None:
        """Set the nursery for the timers of blanket locks."""
        self._nursery = nursery

    def enter(self, ino: int, key: Owner, program: Program = None) -> OwnerLocks:
        """Return an owner's lock record for a file, creating it for `program` or the caller."""
        inode = self._inodes[ino]
        if inode.locks is None:
            inode.refs += 1
            inode.locks = {}
        record = inode.locks.get(key)
        if record is None:
            program = self._programs.current() if program is None else program
            record = inode.locks[key] = OwnerLocks(program)
            self._programs.locked(record.program, ino, record)
        record.is_orphaned = False
        return record

    def of(self, ino: int) -> dict[Owner, OwnerLocks]:
        """Return a file's locks by owner."""
        inode = self._inodes.get(ino)
        return (inode.locks if inode is not None else None) or {}

    def has_state(self, ino: int) -> bool:
        """Return whether a file has lock records, a blanket lock or an unanswered report."""
        return bool(self.of(ino)) or ino in self._blankets or ino in self._handing_back

    def blanketed(self) -> set[int]:
        """Return the files on which the shards may have a blanket lock of this client."""
        return {*self._blankets, *self._handing_back}

    def releasing(self) -> set[tuple[int, Owner]]:
        """Return the files and owners that have no locks left, which the shard may not know yet."""
        owners = {(r.op.ino, (r.op.flock, r.op.owner)) for r in self._reporting}
        return {(ino, key) for ino, key in owners if key not in self.of(ino)}

    def inherit_blanket(self, ino: int) -> None:
        """Take note of a blanket lock that a killed process may have left, for `settle` to end."""
        self._blankets[ino] = _Blanket([])

    def inherit(self) -> None:
        """Mark all locks of a killed process as unreported, because the shards may differ.

        Such a report may meet another client's lock or WRITE lease. The file then has no blanket
        lock, so the shard has granted or been told of every lock, and the refusal changes nothing.
        """
        for ino in self.locked():
            for record in self.of(ino).values():
                record.reported = _UNKNOWN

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
            self._programs.unlocked(record.program, record)
            if not inode.locks:
                inode.locks = None
                inode.refs -= 1

    # --- local locking

    def is_local(self, ino: int) -> bool:
        """Return whether locks on a file may currently be granted without asking its shard."""
        file = self._inodes.file(ino)
        return (
            file is not None
            and self._may_grant(file)
            and file.inode.writable
            and self._session.trusted(file.inode.shard)
            and not any(record.busy or record.unsure for record in self.of(ino).values())
        )

    def _may_grant(self, file: File) -> bool:
        if file.local_locks_epoch != file.inode.epoch:
            return False
        blanket = self._blankets.get(file.ino)
        if blanket is None:
            return self._session.level() < levels.STALLS
        return blanket.granted and not blanket.is_ending

    def _note_use(self, ino: int, record: OwnerLocks) -> None:
        if (blanket := self._blankets.get(ino)) is not None:
            blanket.used = True
            blanket.holders.add(record.program)
            if len(blanket.holders) > HOLDERS_MAX:
                blanket.holders = self._ordering.still_writing(blanket.holders) | {record.program}
                blanket.writers &= blanket.holders
            if record.is_exclusive:
                blanket.writers.add(record.program)
        self._session.turns.changed(ino)

    def _note_release(self, ino: int, record: OwnerLocks) -> None:
        if self.pages.mappings is not None and (blanket := self._blankets.get(ino)) is not None:
            blanket.unlockers |= unlockers_of(record)
            if len(blanket.unlockers) > HOLDERS_MAX:
                blanket.unlockers = {ANYONE}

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
        if wanted.kind == LockKind.WRITE:
            self._session.turns.write_locking(ino)
        elif record.ranges:
            self._note_release(ino, record)
        record.ranges = after
        self._note_use(ino, record)
        return record

    def unlock(self, ino: int, key: Owner, start: int = 0, end: int = OFFSET_MAX) -> None:
        """Unlock a byte range without contacting the metadata shard; requires `is_local`."""
        record = self.of(ino).get(key)
        if record is not None:
            self._note_use(ino, record)
            self._note_release(ino, record)
            record.ranges = set_range(record.ranges, start, end, _NONE, 0)
            if not record.ranges:
                self._ordering.hasten(ino, record.program)
            self.tidy(ino, key, record)

    # --- reporting to the shard

    def report(self, ino: int, lane: Lane) -> list[PendingOp]:
        """Queue the operations that report a file's locally granted locks to its metadata shard.

        The locks are lost if the shard refuses them, unless it has them already (`inherit`).
        """
        shard = shard_of(Ino(ino))
        expiries = self.expiries[shard]

        def on_reply(waiting: PendingOp) -> None:
            self._reporting.discard(waiting)
            failure, op = waiting.failure, waiting.op
            if failure is None or expiries != self.expiries[shard]:
                return
            if (op.flock, op.owner) in inherited and self.rival(failure) is not None:
                return
            LOG.warning("locks_not_taken_over", ino=ino, error=str(failure))
            if op.kind != _NONE:
                self._give_up(ino)

        inherited = {key for key, record in self.of(ino).items() if record.reported is _UNKNOWN}
        weaker: list[Lock] = []  # these go first: one owner may have what another has released
        others: list[Lock] = []
        for (flock, owner), record in list(self.of(ino).items()):
            if record.reported == record.ranges:
                continue
            unlock_all = Lock(ino=ino, owner=owner, kind=_NONE, flock=flock, held=True)
            for op in restoring(unlock_all, record.ranges):
                (weaker if _weakens(op, record.reported) else others).append(op)
            record.reported = record.ranges
            self.tidy(ino, (flock, owner), record)
        weaker.sort(key=lambda op: op.kind != _NONE)
        queued = [lane.enqueue(op, on_reply=on_reply) for op in (*weaker, *others)]
        self._reporting.update(queued)
        return queued

    def rival(self, refusal: CfsError) -> int | None:
        """Return the other session whose lock or lease made the shard refuse a lock, if any."""
        session: int | None = refusal.detail.get("keeper") or refusal.detail.get("session")
        return None if refusal.errno != errno.EAGAIN or session == self._session.id else session

    async def settle(self, ino: int, deadline: float) -> None:
        """Report a file's local locks to the shard and wait, before its lease is released.

        Raises DeadlineExceeded; the report then stays queued.
        """
        blanket = self._blankets.get(ino)
        if blanket is not None and blanket.holders:
            await self._ordering.before_unlock(ino, blanket.holders, deadline, for_recall=True)
        self._hand_back(ino)
        with trio.move_on_at(deadline):
            await self.handed_back(ino)
            return
        raise DeadlineExceeded(f"inode {ino}: timed out reporting its locks")

    async def restore(self, ino: int, deadline: float) -> None:
        """Do as `settle` after a kill, but spare the blanket locks of `keep_inherited`."""
        blanket = self._blankets.get(ino)
        if blanket is None or not blanket.is_ending:
            await self.settle(ino, deadline)
        elif waiting := self.report(ino, self._session.data_lane_of(shard_of(Ino(ino)))):
            self.handing_back(ino, waiting[-1])

    def keep_inherited(self) -> None:
        """Keep a killed daemon's blanket locks until `end_inherited`, for the pages under them."""
        for blanket in self._blankets.values():
            blanket.is_ending, blanket.unlockers = True, {ANYONE}

    def end_inherited(self) -> None:
        """End the blanket locks of a killed daemon, now that pages can be collected."""
        for ino, blanket in self._blankets.items():
            if blanket.is_ending and not blanket.requests:
                try_start(self._nursery, self._end_now, ino, blanket)

    async def give_up_lease(self, ino: int) -> None:
        """Do as `settle`, but let a blanket lock end later if it must wait for dirty pages."""
        blanket = self._blankets.get(ino)
        if blanket is None or not (
            blanket.is_ending or await self.pages.find(ino, blanket.unlockers)
        ):
            await self.settle(ino, math.inf)
        elif not blanket.is_ending:
            blanket.is_ending = True
            try_start(self._nursery, self._end_now, ino, blanket)

    async def find_pages(self) -> set[int]:
        """Return the files whose dirty pages the caller must collect before `settle_all`."""
        blankets = list(self._blankets.items())
        return {i for ino, one in blankets for i in await self.pages.find(ino, one.unlockers)}

    async def settle_all(self, deadline: float) -> None:
        """Report all local locks to the metadata shards and wait for the replies."""
        for ino in sorted({*self.locked(), *self.blanketed()}):
            await self.settle(ino, deadline)

    def _hand_back(self, ino: int) -> None:
        """Queue the report of a file's local locks, and behind it the end of its blanket lock."""
        if not self.has_state(ino):
            return
        unreported = any(record.reported != record.ranges for record in self.of(ino).values())
        blanket = self._blankets.pop(ino, None)
        if not unreported and blanket is None:
            return
        lane = self._session.data_lane_of(shard_of(Ino(ino)))
        waiting = self.report(ino, lane)
        if blanket is not None:
            waiting += [lane.enqueue(op) for op in _blanket_locks(ino, _NONE)]
        self.handing_back(ino, waiting[-1])

    def handing_back(self, ino: int, last: PendingOp) -> None:
        """Note the last of some queued operations that correct the shard's record of the locks."""
        self._handing_back[ino] = last
        try_start(self._nursery, self._await_hand_back, ino, last)

    async def handed_back(self, ino: int) -> None:
        """Wait for the operations that have been passed to `handing_back` so far."""
        if (last := self._handing_back.get(ino)) is not None:
            await last.done.wait()

    async def _await_hand_back(self, ino: int, last: PendingOp) -> None:
        await last.done.wait()
        if self._handing_back.get(ino) is last:
            del self._handing_back[ino]
            self._ownership.recovery_log.put(Event.BLANKET, ino, ino in self._blankets)

    # --- enabling local locking

    def recalled(self, ino: int) -> None:
        """Stop granting a file's locks locally, because the file's lease was recalled.

        This also starts the lease backoff, unless the clients take turns.
        """
        file = self._inodes.file(ino)
        if file is None or file.local_locks_epoch != file.inode.epoch:
            return
        file.local_locks_epoch = -1
        if self._session.turns.of_locks(ino) is None:
            start_backoff(file.inode, self._limits)

    def conflicted(self, ino: int) -> None:
        """Note that a request for a write lock has met another client."""
        if self._session.level() >= levels.TURNS:
            self._session.turns.share(ino)
            self._session.turns.write_locking(ino)

    async def end_of_turn(self, ino: int) -> None:
        """Wait while a turn is being handed over, so that a new lock does not stay behind."""
        inode = self._inodes.get(ino)
        if inode is not None and inode.recall is not None and self._session.turns.of_locks(ino):
            await inode.recall.wait()

    def queues_for_turn(self, ino: int) -> bool:
        """Return whether a blocking request for a write lock starts in the shard's wait queue."""
        file = self._inodes.file(ino)
        if file is None or file.local_locks_epoch == file.inode.epoch or not self._limits.delegate:
            return False
        shared = self._session.turns.of_locks(ino)
        return shared is not None and not shared.is_paused

    async def begin_turn(self, ino: int) -> None:
        """Claim a file on which the shard has just granted a write lock.

        It is not cancellable, because the caller would lose track of that lock.
        """
        if (shared := self._session.turns.of_locks(ino)) is not None:
            # The previous lease idled while this request was queued, which is no reason to pause.
            shared.paused_until = -math.inf
        deadline = trio.current_time() + CLAIM_S
        with trio.CancelScope(shield=True, deadline=deadline):
            await self.claim(ino, deadline, overtakes=True)

    async def claim(self, ino: int, deadline: float, *, overtakes: bool = False) -> None:
        """Try to obtain the right to grant a frequently locked file's locks in the client.

        With `overtakes`, the waiters that this client's locks are blocking do not prevent that.
        """
        file = self._candidate(ino)
        if file is None:
            return
        try:
            with self._session.turns.acquiring(ino):
                if await self._claim(file, deadline, overtakes=overtakes):
                    return
        except CfsError as error:
            LOG.debug("locks_not_claimed", ino=ino, error=str(error))
        if (blanket := self._blankets.get(ino)) is None or not blanket.holders:
            self._hand_back(ino)  # otherwise `_end_when_idle` stores their changes first
        if (shared := self._session.turns.of_locks(ino)) is not None:
            shared.pause()
        else:
            start_backoff(file.inode, self._limits)

    async def _claim(self, file: File, deadline: float, *, overtakes: bool) -> bool:
        if not file.inode.writable:
            await self._ownership.acquire(file, deadline)
        epoch = file.inode.epoch
        if self._session.level() >= levels.STALLS:
            free = await self._take_blanket(file, deadline, overtakes=overtakes)
        else:
            free = await self._is_free(file, deadline)
        if not free or file.inode.epoch != epoch or not file.inode.writable:
            return False
        file.local_locks_epoch = epoch
        return True

    async def _is_free(self, file: File, deadline: float) -> bool:
        """Return whether no other client holds or awaits a lock on a file."""
        request = meta.GetLock(
            shard=file.inode.shard,
            session=self._session.id,
            ino=file.ino,
            owner=0,
            kind=int(LockKind.WRITE),
            others=True,
        )
        with self._replies.request() as token:
            reply = await self._session.read(
                file.inode.shard, META_GETLOCK, request, deadline=deadline
            )
            return reply.holder is None and self._replies.passes(token, file.ino)

    async def _take_blanket(self, file: File, deadline: float, *, overtakes: bool) -> bool:
        """Take a file's blanket lock; return whether it is held."""
        ino = file.ino
        lane = await self._session.data_lane(file.inode.shard, deadline)
        blanket = self._blankets.get(ino)
        if blanket is None:
            if not file.inode.writable:
                return False
            self._ownership.recovery_log.put(Event.BLANKET, ino, 1)
            ops = _blanket_locks(ino, int(LockKind.WRITE))
            requests = [lane.enqueue(replace(op, waits=not overtakes)) for op in ops]
            blanket = self._blankets[ino] = _Blanket(requests)
            try_start(self._nursery, self._end_when_idle, ino, blanket)
        with trio.move_on_at(deadline):
            await blanket.requests[-1].done.wait()
        return self._blankets.get(ino) is blanket and blanket.granted and not blanket.is_ending

    async def _end_when_idle(self, ino: int, blanket: _Blanket) -> None:
        await blanket.requests[-1].done.wait()
        while blanket.used and self._blankets.get(ino) is blanket:
            blanket.used = False
            await trio.sleep(BLANKET_IDLE_S)
            if not blanket.used and blanket.holders and self._blankets.get(ino) is blanket:
                is_stored = await self._store_changes(ino, blanket)
                blanket.used |= not is_stored
        if self._blankets.get(ino) is blanket:
            self._hand_back(ino)

    async def _end_now(self, ino: int, blanket: _Blanket) -> None:
        while not await self._store_changes(ino, blanket):  # noqa: ASYNC110 - a retry
            await trio.sleep(BLANKET_IDLE_S)
        if self._blankets.get(ino) is blanket:
            self._hand_back(ino)

    async def _store_changes(self, ino: int, blanket: _Blanket) -> bool:
        """Store the changes that were made under a blanket lock; False if the cluster is full."""
        mapped = await self.pages.collect(ino, set(blanket.unlockers))
        try:
            await self._ordering.before_unlock(ino, blanket.holders, math.inf, mapped=mapped)
        except CfsError as error:
            LOG.warning("unlock_failed", ino=ino, error=str(error))
            return False
        return True

    def _candidate(self, ino: int) -> File | None:
        file = self._inodes.file(ino)
        if file is None or not file.opens or not self._limits.delegate:
            return None
        is_ending = ino in self._blankets and self._blankets[ino].is_ending
        if self._may_grant(file) or file.inode.recall is not None or is_ending:
            return None
        shared = self._session.turns.of_locks(ino)
        if in_backoff(file.inode) if shared is None else shared.is_paused:
            return None
        if any(record.busy for record in self.of(ino).values()):
            return None
        if file.local_locks_epoch == file.inode.epoch:
            return file  # only its blanket lock is missing
        if shared is not None:
            return file
        file.inode.uses += 1
        return file if file.inode.uses >= (2 if file.inode.writable else USES_MIN) else None

    # --- lost locks

    def knows_losses(self, fate: Fate) -> bool:
        """Return whether the client would know if it had lost a lock of some uncommitted data."""
        return all(map(self._session.trusted, self._shards_of(fate)))

    async def reach_shards(self, fate: Fate, deadline: float) -> None:
        """Reach each shard with a lock of some uncommitted data. Raises DeadlineExceeded."""
        for shard in self._shards_of(fate):
            await self._session.ensure(shard, deadline)

    async def learn_of_losses(self, fate: Fate, deadline: float) -> None:
        """Do as `reach_shards`, and also wait for the writers' queued names, which may be locks."""
        for program in fate.writers:
            await self._session.learn_of_losses(program, deadline)
        await self.reach_shards(fate, deadline)

    def admits_pages(self, ino: int) -> bool:
        """Return False if a file's pages must wait for `learn_of_lost_blankets`. Raises EIO."""
        self.pages.check(ino)
        return all(map(self._session.trusted, self._unlocked_shards()))

    async def learn_of_lost_blankets(self, deadline: float) -> None:
        """Reach each shard with a blanket lock that may protect pages. Raises DeadlineExceeded."""
        for shard in sorted(self._unlocked_shards()):
            await self._session.ensure(shard, deadline)

    def _unlocked_shards(self) -> set[int]:
        return {shard_of(Ino(ino)) for ino, blanket in self._blankets.items() if blanket.unlockers}

    def _shards_of(self, fate: Fate) -> list[int]:
        blanketed = (
            i for i, blanket in self._blankets.items() if fate.is_under(i, blanket.writers)
        )
        shards: set[int] = {shard_of(Ino(ino)) for ino in (*fate.locks, *blanketed)}
        for program in fate.writers:
            shards.update(self._programs.lock_shards.get(program, ()))
        return sorted(shards)

    def expired(self, shard: int) -> None:
        """Drop the locks in a metadata shard whose session expired."""
        self.expiries[shard] += 1
        self.revoked([i for i in {*self.locked(), *self._blankets} if shard_of(Ino(i)) == shard])

    def revoked(self, inos: Iterable[int]) -> None:
        """Drop the locks on files for which their shard has none on record any more."""
        self.losses += 1
        for ino in inos:
            self._lose(ino)
            for key, record in list(self.of(ino).items()):
                record.reported = ()
                self.tidy(ino, key, record)
            self._hand_back(ino)  # a request in flight may take the blanket lock again

    def lease_lost(self, ino: int) -> None:
        """Report a file's local locks after its lease was revoked, or give them up if unsafe."""
        blanket = self._blankets.get(ino)
        if blanket is not None and blanket.granted:
            unclean = self._ownership.unclean
            has_data = any(file.fate.is_under(ino, blanket.writers) for file in unclean)
            has_data = has_data or blanket.is_ending or self.pages.may_exist(blanket.unlockers)
            if not has_data and not self._ordering.has_queued(blanket.writers):
                self._hand_back(ino)  # otherwise `_end_when_idle` stores those changes first
        elif any(record.reported != record.ranges for record in self.of(ino).values()):
            self._give_up(ino)  # they were granted below level 6

    def _give_up(self, ino: int) -> None:
        """Lose a file's locks, and release those that the shard still records."""
        self._lose(ino)
        self._hand_back(ino)

    def _lose(self, ino: int) -> None:
        """Drop a file's locks, and fence the handles and the data that relied on them."""
        owned, blanket = self.of(ino), self._blankets.get(ino)
        writers = {record.program for record in owned.values() if record.is_exclusive}
        writers |= blanket.writers if blanket is not None else set()

        def tell(fate: Fate) -> None:
            fate.locks_lost(ino)
            fate.locks_ended(ino, writers)  # a program that has finished is not stopped

        self._tell_fates(tell)
        self.changes.locks_lost(ino, writers)
        self.pages.forfeit(ino, blanket.unlockers if blanket is not None else (), self._nursery)
        if any(record.ranges for record in owned.values()):
            LOG.error("locks_lost", ino=ino)
            self._ownership.losses.note_locks(ino)
        for key, record in list(owned.items()):
            if record.ranges and not record.is_orphaned:
                self.on_lost(ino, key, record)
            record.ranges = ()
            self.tidy(ino, key, record)


def _blanket_locks(ino: int, kind: int) -> list[Lock]:
    return [Lock(ino=ino, owner=BLANKET, kind=kind, flock=f, waits=True) for f in (False, True)]


def names_no_program(refusal: CfsError) -> bool:
    """Return whether a lock was refused for a lease, a blanket lock or the turn of a waiter."""
    owner: int = refusal.detail.get("owner", BLANKET)
    return owner == BLANKET


def _weakens(op: Lock, held: tuple[Range, ...]) -> bool:
    """Return whether an operation unlocks, or turns part of a write lock into a read lock."""
    return op.kind == _NONE or (
        op.kind == LockKind.READ
        and any(file_locks.overlaps(r, op.start, op.end, op.kind) for r in held)
    )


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
