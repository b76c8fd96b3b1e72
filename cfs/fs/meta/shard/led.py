"""One shard as its leader serves it: leases around a replicated state machine.

A mutation goes through five stages, and the order is what makes caches coherent:

1. *latch* the names it touches, then the inodes (`latch`);
2. mark those inodes *pending*: no other session is granted a lease on them from here on;
3. *recall* conflicting leases of other sessions (`recalls`), and wait until each has answered, or
   its trust has ended and the session was expired in the log;
4. *propose*, and wait until applied;
5. clear the marks, let go of the latches, answer.

A read never waits for stage 3 of somebody else's mutation: it is answered from the state before
it, without a lease. It waits for a foreign WRITE lease to come down, and for a cross-shard
transaction that holds what it looks at.

A new leader does not know who holds READ leases. Until every session of the replicated state has
reasserted, or a lease term has passed, mutations wait.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any, TypeVar

import structlog
import trio

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.cluster import Role
from cfs.core.api.meta import Held, Lease
from cfs.core.errors import (
    CfsError,
    Corrupt,
    NotLeader,
    Refused,
    Retryable,
    SessionExpired,
    Unavailable,
)
from cfs.core.meta import commands, mirror, quota, read
from cfs.core.meta.intents import Phase
from cfs.core.meta.trash import is_kept
from cfs.fs.meta.journal.replayer import Replayer, ended_by
from cfs.fs.meta.leases.latch import Latches
from cfs.fs.meta.leases.leases import FORGET_S, TERM_MS, LeaseTable, Session, not_owned
from cfs.fs.meta.leases.lock_graph import Circles
from cfs.fs.meta.leases.lock_queue import LockQueue
from cfs.fs.meta.leases.recalls import Recalls
from cfs.fs.meta.replicas.host import Group
from cfs.fs.meta.shard.changeover import Curtain
from cfs.fs.meta.shard.freezer import Freezer
from cfs.fs.meta.shard.quota_room import Rooms
from cfs.net.accounts import BOUNDS
from cfs.net.ports import WallClock
from cfs.net.tasks import try_start

_LOG = structlog.get_logger()
_T = TypeVar("_T")

ORPHANS_MAX = 1 << 20
LINGER_S = 3.0
"""Longer than a busy machine takes from looking a name up to asking for its inode."""
LINGERING_MAX = 4096
FREE_S = 0.05
"""What is free is not kept waiting longer for what is not."""

Resolve = Callable[[bytes, int, int], Awaitable[None]]
Belongs = Callable[[int, str, str], bool]
"""Whether a session number may be of the member with this role and name."""


class MustWaitError(Exception):
    """A read cannot be answered yet: recall WRITE leases, wait for a transaction or an event."""

    def __init__(
        self,
        inos: Sequence[int] = (),
        lock: tuple[bytes, int] | None = None,
        event: trio.Event | None = None,
    ) -> None:
        super().__init__()
        self.inos = inos
        self.lock = lock
        self.event = event


class LedShard:
    """A shard for one term of this node's leadership."""

    def __init__(
        self, *, shard: int, group: Group, clock: WallClock, resolve: Resolve,
        belongs: Belongs = lambda _session, _role, _name: True,
        level: Callable[[], int] = lambda: levels.OLDEST,
    ) -> None:  # fmt: skip
        """`level` gives the cluster's, as far as this node knows."""
        self._belongs = belongs
        self.shard = shard
        self.group = group
        self.term = group.term
        self.table = LeaseTable()
        self.latches = Latches()
        self.recalls = Recalls(
            shard=shard,
            group=group,
            table=self.table,
            propose=self.propose,
            outliving=self.outliving,
            on_unpinned=self.wake_reaper,
        )
        self.locks = LockQueue(group=group, table=self.table, recalls=self.recalls)
        self.freezer = Freezer(group=group, recalls=self.recalls, propose=self.propose)
        self.replayer = Replayer(group, self._propose)
        self.rooms = Rooms(shard=shard, group=group)
        self.curtain = Curtain(drawn=mirror.showing(group.state))
        self.lock_circles = Circles()
        """Of all shards; used on shard 0."""
        self.orphans: set[int] = set()
        """Unlinked inodes, to be reclaimed once nobody pins them."""
        self.lingering: dict[int, float] = {}
        """Recently unlinked inodes, and when each becomes one of `orphans`."""
        self.reap = trio.Event()
        self._reaping: dict[int, trio.Event] = {}
        self.open_parts: dict[bytes, tuple[int, ...]] = {}
        """Prepared transactions: the inodes that are pending until they are finished."""
        self.driving: dict[bytes, trio.Event] = {}
        """Transactions this leader drives now."""
        self.driven = 0
        """Transactions this leader has begun: no two of a term have one id."""
        self.unlocked: dict[bytes, trio.Event] = {}
        self._clock = clock
        self._level = level
        self._resolve = resolve
        self._nursery: trio.Nursery | None = None
        group.stopped = self.recalls.give_time
        group.replayed = self.replayer.replayed
        self._adopt()

    def _adopt(self) -> None:
        """Take over what the replicated state says of the old leader's term."""
        state = self.group.state
        self.orphans.update(read.orphans(state, 0, ORPHANS_MAX))
        self.table.unasserted = {s for s, is_ in read.sessions(state).items() if is_.open}
        for part in read.open_transactions(state):
            if part.phase is Phase.PREPARED:
                self.open_parts[part.txid] = part.inos
                self.table.mark_pending(0, part.inos)

    def end_lingering(self) -> None:
        """Move the inodes that have lingered long enough, or are too many, to `orphans`."""
        now = trio.current_time()
        while self.lingering:
            ino, until = next(iter(self.lingering.items()))
            if until > now and len(self.lingering) <= LINGERING_MAX:
                return
            del self.lingering[ino]
            self.orphans.add(ino)

    async def run(self, *workers: Callable[[LedShard], Awaitable[None]]) -> None:
        """Run what belongs to this term until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(self._forget_silent)
                for worker in workers:
                    nursery.start_soon(worker, self)
        finally:
            self._nursery = None

    def background(self, function: Callable[..., Awaitable[None]], *args: Any) -> bool:
        """Run something that nobody waits for, until this term ends; false: it has ended."""
        return try_start(self._nursery, function, *args)

    async def outliving(self, function: Callable[..., Awaitable[Any]], *args: Any) -> Any:
        """Do something to its end, within this term, even if the request it is for is given up.

        Gives its answer and raises its errors. Raises Unavailable when the term ended first.
        """
        done = trio.Event()
        answers: list[Any] = []
        errors: list[Exception] = []

        async def run() -> None:
            try:
                answers.append(await function(*args))
            except Exception as error:  # noqa: BLE001 - it is for whoever waits
                errors.append(error)
                if not isinstance(error, CfsError):
                    _LOG.exception("background_failed", shard=self.shard)
            finally:
                done.set()

        if self.background(run):
            await done.wait()
        for error in errors:
            raise error
        for answer in answers:
            return answer
        raise Unavailable(f"this node no longer leads shard {self.shard}")

    # --- proposing

    async def propose(self, *batch: commands.Command) -> tuple[int, list[Any]]:
        """Replicate commands as one entry; give (index, one result a command) once applied.

        Journals that they could end are replayed first. Raises NotLeader, Unavailable (the outcome
        is unknown).
        """
        session = ended_by(batch)
        if session is None:
            return await self._propose(*batch)
        async with self.replayer.replayed(session):
            return await self._propose(*batch)

    async def _propose(self, *batch: commands.Command) -> tuple[int, list[Any]]:
        entry = commands.Batch(self._clock.time_ns(), batch)
        if self.group.level < levels.newest():
            await self._be_at(levels.needed(entry))
        if self.group.term != self.term:
            raise NotLeader(f"shard {self.shard} changed hands", leader=self.group.leader)
        answer = await self.group.propose(commands.encode_batch(entry))
        if any(type(command) is commands.ExpireSession for command in batch):
            self.locks.changed()
        return answer

    async def work(self, *batch: commands.Command) -> tuple[int, list[Any]]:
        """Propose what a worker, no client, changes of files. Raises as `propose`, `working`."""
        async with self.working():
            return await self.propose(*batch)

    @asynccontextmanager
    async def working(self) -> AsyncIterator[None]:
        """Let a worker propose changes to files; waits while the shard is held still.

        Raises Unavailable where the shard follows another site's: that one does the work.
        """
        async with self.freezer.passing():
            if mirror.follows(self.group.state):
                raise Unavailable(f"shard {self.shard} follows another site's", taken=False)
            yield

    async def _be_at(self, level: int) -> None:
        """Have the shard be at a level, if the cluster is. Raises Unavailable: not yet, ask again.

        Clients say what a level brought as soon as they see it in the map, and are not refused:
        they may have shown it as done.
        """
        if level <= self.group.level:
            return
        if level > self._level():
            raise Unavailable(
                f"shard {self.shard} is asked for what comes with level {level}, and this node "
                f"knows the cluster at level {self._level()}",
                taken=False,
            )
        await self.group.rise(level)

    # --- reads

    def serve_read(self, now: Callable[[], _T]) -> Any:
        """Answer `now()` at once when nothing has to be waited for, else an awaitable of it."""
        if self.group.readable() and not self.curtain.drawn:
            try:
                return now()
            except MustWaitError as wait:
                return self._read_later(now, wait)
            except Corrupt as error:
                return self._judge(error)
        return self._read_later(now, None)

    async def _judge(self, error: Corrupt) -> Any:
        """Decide about state that contradicts itself: damage on this disk, or the same on all.

        Damage stops the node by name, and whoever asked finds another. Otherwise raises `error`.
        """
        _LOG.error("state_contradicts_itself", shard=self.shard, error=str(error))
        await self.group.recount()
        raise error

    async def _read_later(self, now: Callable[[], _T], wait: MustWaitError | None) -> _T:
        while True:
            if wait is not None:
                if wait.lock:
                    await self.wait_unlocked(*wait.lock)
                if wait.event is not None:
                    await wait.event.wait()
                if wait.inos:
                    await self.recalls.recall(wait.inos, but=0, keep=Lease.READ)
            await self.group.read_barrier()
            if self.curtain.drawn:
                await self.curtain.wait(self)
            try:
                return now()
            except MustWaitError as again:
                wait = again
            except Corrupt as error:
                return await self._judge(error)  # type: ignore[no-any-return]

    def check_readable(self, session: int, inos: Iterable[int], *, in_doubt: bool = True) -> None:
        """Raise `MustWaitError` when another session may have newer data, or a lock is held.

        Not `in_doubt`: locks do not matter.
        """
        state = self.group.state
        foreign: list[int] = []
        for ino in inos:
            holder = read.write_lease(state, ino)
            if holder is not None and holder != session:
                foreign.append(ino)
            if in_doubt and (lock := self.locked(ino)):
                raise MustWaitError(lock=lock)
        if foreign:
            raise MustWaitError(foreign)

    def locked(self, what: int | tuple[int, bytes]) -> tuple[bytes, int] | None:
        """See `read.locked`; it costs nothing where no transaction of others has a part here."""
        return read.locked(self.group.state, what) if self.open_parts else None

    async def wait_unlocked(self, txid: bytes, coordinator: int) -> None:
        """Wait for a transaction's lock to go, finishing the transaction if need be."""
        await self._resolve(txid, coordinator, self.shard)

    def owns(self, session: int, ino: int) -> bool:
        """Tell whether a session holds WRITE on an inode: nobody else can be at work on it."""
        return read.write_lease(self.group.state, ino) == session

    def grant(self, session: Session | None, ino: int, modes: int) -> int:
        """Grant volatile modes; give all the session may rely on from now, WRITE included."""
        if session is None:
            return 0
        if self.recalls.running(session.session, ino):
            modes &= Lease.OPEN
            return self.table.grant(session, ino, modes) & Lease.OPEN
        held = self.table.grant(session, ino, modes)
        if read.write_lease(self.group.state, ino) == session.session:
            held |= Lease.WRITE | Lease.READ
        return held

    async def free_soon(self, session: int, inos: Iterable[int], *, of_readers: bool) -> None:
        """Have WRITE leases, and others' READ (`of_readers`), given back all at once: a guess.

        Returns when that is done, or after `FREE_S`: then some may not be free yet.
        """
        held = [i for i in inos if self.recalls.others(i, session, readers=of_readers)]
        done = trio.Event()

        async def press() -> None:
            await self.recalls.ask_back(held, but=session, readers=of_readers)
            done.set()

        if held and self.background(press):
            with trio.move_on_after(FREE_S):
                await done.wait()

    # --- orphans

    @contextmanager
    def reaping_now(self, inos: Sequence[int]) -> Iterator[list[int]]:
        """Yield those of `inos` that may be reclaimed now, and hold back new pins on them.

        Every `Reclaim` is proposed inside this block: a pin granted between the proposal and its
        application would protect nothing. None may be reclaimed while sessions of the previous
        leader can still reassert their pins.
        """
        table = self.table
        if table.unasserted and trio.current_time() < self.recalls.term_over_at:
            inos = ()
        free = [i for i in dict.fromkeys(inos) if not table.opened(i) and i not in self._reaping]
        done = trio.Event()
        for ino in free:
            self._reaping[ino] = done
        try:
            yield free
        except BaseException:
            if not (free and self.background(self._end_reaping_later, free, done)):
                self._end_reaping(free, done)
            raise
        self._end_reaping(free, done)

    async def _end_reaping_later(self, inos: list[int], done: trio.Event) -> None:
        """Allow pins again once an entry whose proposer gave up can no longer be pending."""
        try:
            with suppress(CfsError):
                await self._propose()  # entries are applied in order
        finally:
            self._end_reaping(inos, done)

    def _end_reaping(self, inos: list[int], done: trio.Event) -> None:
        for ino in inos:
            del self._reaping[ino]
        done.set()

    def check_pinnable(self, ino: int, modes: int) -> None:
        """Raise `MustWaitError` when the inode is just being removed and `modes` would pin it."""
        if modes & Lease.OPEN and ino in self._reaping:
            raise MustWaitError(event=self._reaping[ino])

    def orphaned(self, ino: int, *, lingers: bool = False) -> None:
        """Note that an inode has no name any more.

        With `lingers` it is kept for `LINGER_S`: a program that looked its name up just before
        the removal, and uses the inode next, finds it, as on a local file system.
        """
        if not lingers:
            self.orphans.add(ino)
            self.wake_reaper()
            return
        self.lingering[ino] = trio.current_time() + LINGER_S
        if not 1 < len(self.lingering) <= LINGERING_MAX:  # else the reaper's timer is running
            self.wake_reaper()

    def may_linger(self, attr: meta.Attr) -> bool:
        """Return whether an unlinked inode may be kept for a while: not at a quota's cost."""
        if not self.rooms.version:
            return True
        state = self.group.state
        return not any(quota.is_limited(quota.usage(state, d)) for d in quota.domains(attr))

    def wake_reaper(self) -> None:
        """Say that an orphan may have become free."""
        self.reap.set()

    # --- sessions

    async def open_session(self, peer: Any, request: meta.OpenSession) -> meta.OpenSessionReply:
        """Open or reassert a session; see `meta.OpenSession`. Raises SessionExpired, Refused."""
        await self.group.read_barrier()
        table, session = self.table, request.session
        self.check_owner(session, peer)
        entry = table.sessions.get(session)
        if entry is not None and entry.doomed:
            await trio.sleep_until(entry.trusted_until())
            await self.recalls.expire(session)
        status = read.session(self.group.state, session)
        is_open = status is not None and status.open
        known = session in table.sessions
        if (
            request.held
            and not request.renewed
            and not (is_open and (known or session in table.unasserted))
        ):
            # expired, or this leader's grace is over: conflicting changes may have happened
            raise SessionExpired(f"session {session} lost its leases on shard {self.shard}")
        if not known:
            self._check_count(peer)
        if not is_open:
            await self.propose(commands.OpenSession(session=session, name=peer.name))
        if known and request.renewed:
            table.forget(session)
        entry = table.open(session, peer, () if request.renewed else request.held)
        state = self.group.state
        lost: list[int] = []
        for held in request.held:
            if known:
                table.grant(entry, held.ino, held.modes & Lease.OPEN)
            if read.write_lease(state, held.ino) == session:
                continue
            if held.modes & Lease.WRITE or (held.modes & Lease.READ and held.ino not in entry.read):
                lost.append(held.ino)
        status = read.session(state, session)
        applied, opened = (status.applied, status.opened_hlc) if status else (0, 0)
        return meta.OpenSessionReply(
            term_ms=TERM_MS, applied_seq=applied, lost=tuple(lost), opened=opened,
            trash=is_kept(state),
        )  # fmt: skip

    def check_owner(self, session: int, peer: Any) -> None:
        """Raise Refused unless a session is this member's, as far as anybody can tell."""
        entry = self.table.sessions.get(session)
        if entry is not None:
            entry.hear(peer)
            return
        known = read.session(self.group.state, session)
        opened_by_another = known is not None and known.name != peer.name
        if opened_by_another or not self._belongs(session, str(peer.role), peer.name):
            raise not_owned(session, peer)

    def _check_count(self, peer: Any) -> None:
        owner = peer.role, peer.name
        count = sum(entry.owner == owner for entry in self.table.sessions.values())
        if count >= BOUNDS.sessions and peer.role != Role.META:
            raise Refused(f"{peer.role} {peer.name} has {count} sessions open: end some of its "
                          "mounts and programs, or wait a minute")  # fmt: skip

    def renew(self, session: int, peer: Any, drop: Iterable[Held]) -> bool:
        """Renew a session here; False when it is not known or was given away. Raises Refused."""
        entry = self.table.sessions.get(session)
        if entry is None or entry.doomed:
            return False
        entry.hear(peer)
        entry.renewed_at = trio.current_time()
        for lease in drop:
            self.table.drop(entry, lease.ino, lease.modes & (Lease.READ | Lease.OPEN))
            if lease.modes & Lease.OPEN and lease.ino in self.orphans:
                self.wake_reaper()
        return True

    async def _forget_silent(self) -> None:
        """Expire sessions that have not been heard of for long."""
        while True:
            await trio.sleep(FORGET_S / 4)
            self.locks.sweep()
            horizon = trio.current_time() - FORGET_S
            heard = {s for s, e in self.table.sessions.items() if e.renewed_at > horizon}
            led_for = trio.current_time() - self.recalls.term_over_at
            for session, record in read.sessions(self.group.state).items():
                if not record.open or session in heard or led_for < FORGET_S:
                    continue
                try:
                    await self.recalls.expire(session)
                except Retryable as error:
                    _LOG.info("session_expire_failed", session=session, error=str(error))


def not_led(shard: int, group: Group | None) -> NotLeader:
    """Build the refusal of a replica that does not lead."""
    leader = group.leader if group else None
    return NotLeader(f"shard {shard} is led by node {leader}", leader=leader)
