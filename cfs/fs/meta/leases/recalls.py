"""Recalls leases from client sessions, and takes them from clients that do not respond.

A recall is retried on the session's current connection until the client replies, which means that
it has committed its dirty data and no longer trusts the lease. An unreachable client keeps its
READ and suspended leases until they must have expired on its own clock, and its other WRITE leases
for the grace period; `revocations` then takes them.

A client that renews its session keeps a WRITE lease while its changes arrive, and for the grace
period after that. It then loses the lease if a request still waits for it. The data of a file
arrives at the storage nodes, so the client reports that; below level 14 it keeps such a lease for
as long as it needs. It loses a READ lease that it has not returned within `RECALL_S_MAX`. These
times count from the first attempt, because a recall outlives the request that caused it, and later
requests for the lease join it.

Time during which this leader was suspended is not counted, since no client could renew or reply.
"""

from __future__ import annotations

import contextlib
import math
import stat
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Sequence
from typing import Any

import trio

from cfs.core.api import meta
from cfs.core.api.meta import Held, Lease
from cfs.core.api.methods import CLIENT_RECALL
from cfs.core.api.session import SHORT_TURN_MS
from cfs.core.errors import CfsError, DeadlineExceeded, Unavailable
from cfs.core.kv import Reader
from cfs.core.meta import commands, read, visibility
from cfs.fs.kv.prefetch import if_cached, rehearse_each, restarting
from cfs.fs.meta.leases.leases import TERM_MS, LeaseTable, Session, grace_ends
from cfs.fs.meta.leases.revocations import Revocations
from cfs.fs.meta.leases.turns import Turns
from cfs.fs.meta.replicas.host import Group
from cfs.fs.meta.replicas.ticks import TICK_S
from cfs.net.tasks import open_tasks

RECALL_S_MAX = 20.0
PROGRESS_OPS_MAX = 16_384
"""The most operations that count as progress in one recall; far more than a client queues.

A client that has stored more is busy with later work, and does not answer for another reason.
"""
OVERDUE_FILE_S = 1.0
"""The age from which the recall of a file is overdue; longer than any turn."""
OVERDUE_S = 5.0
"""The same for a directory; longer than a client on a slow link needs for its queue."""
TRY_RECALL_S_MAX = 4.0
"""The time after which a snapshot's recall is not repeated, so that it holds no file for long."""
SPECULATIVE_S_MAX = 1.0
"""The timeout of a best-effort lease recall; it ends before the client's lease can expire."""
CALL_TIMEOUT_S = 5.0
"""The timeout of one attempt to recall leases from a client over one connection."""
GRACE_POLL_S = 0.25
"""The pause before a WRITE lease that its client may keep is recalled again."""
RETRY_S = 1.0
"""How long a request counts as waiting after its attempt has ended, because it may be repeated."""
CONFLICT_INOS_MAX = 4
"""The most inodes that one operation changes. A larger recall is a scan, and starts no turns."""
AWAKE_S = 3 * TICK_S
"""The time that a resumed process needs to notice that it was suspended."""


class _Recall:
    """A lease recall that awaits the client's reply, with its start time and optional timeout."""

    __slots__ = (
        "began",
        "done",
        "grants_turn",
        "left_at",
        "soft_timeout_s",
        "stored_ops",
        "waiters",
    )

    def __init__(self, began: float, soft_timeout_s: float, *, grants_turn: bool) -> None:
        self.began = began
        self.grants_turn = grants_turn
        """Whether all requests that wait for this recall let the client finish its turn."""
        self.soft_timeout_s = soft_timeout_s
        """Seconds after which to abandon a lease recall; 0 waits for a reply or a revocation."""
        self.done = trio.Event()
        self.stored_ops = 0
        """`Session.stored_ops` when the recall began."""
        self.waiters, self.left_at = 0, -math.inf
        """The number of requests that need the leases, and when the last one stopped waiting."""

    @property
    def is_needed(self) -> bool:
        """Whether a request waits for the leases."""
        return self.waiters > 0 or trio.current_time() < self.left_at + RETRY_S


class Recalls:
    """The lease recalls of one metadata shard leader."""

    def __init__(
        self,
        *,
        shard: int,
        group: Group,
        table: LeaseTable,
        propose: Callable[..., Any],
        outliving: Callable[..., Awaitable[Any]],
        revocations: Revocations,
        turns: Turns,
    ) -> None:
        """Set up the lease recalls of one metadata shard leader.

        `outliving` runs a function to completion even if its caller is cancelled.
        """
        self.term_over_at = grace_ends(trio.current_time(), group.others_over_s)
        """When the previous leader's unreplicated leases expire unless clients reclaim them."""
        self.on_recalled: Callable[[int, list[int]], None] = lambda _session, _inos: None
        """Called when a recall of a session's leases has ended."""
        self._shard = shard
        self._group = group
        self._table = table
        self._propose = propose
        self._outliving = outliving
        self._revocations = revocations
        self._turns = turns
        self._running: dict[tuple[int, int], _Recall] = {}
        self._stopped_s = 0.0

    def extend_deadlines(self, seconds: float) -> None:
        """Extend all lease and recall deadlines by the time this leader was suspended."""
        self._stopped_s += seconds
        self.term_over_at += seconds
        self._table.extend_deadlines(seconds)

    async def _was_awake(self) -> bool:
        """Return whether a lease timeout is real, not caused by this process being suspended.

        It waits briefly to find out.
        """
        before = self._stopped_s
        await trio.sleep(AWAKE_S)
        return self._stopped_s == before

    async def rehearse(self, inos: Iterable[int]) -> None:
        """Load the records that a recall of these inodes reads, if the process is cold.

        Call it before a request's checks: `clear` and `recall` must not yield without a conflict.
        """
        await rehearse_each(self.read_records, inos)

    def read_records(self, ino: int) -> None:
        """Read an inode and its WRITE lease, for a rehearsal."""
        if 0 < ino < visibility.INO_END:
            read.inode(self._group.state, ino)
            read.write_lease(self._group.state, ino)

    async def clear(self, session: int, inos: Iterable[int]) -> None:
        """Recall all other client sessions' leases on `inos`."""
        state = self._group.state
        # The caller's own replicated WRITE lease already excludes all other leases.
        open_to_others = [i for i in inos if read.write_lease(state, i) != session]
        if open_to_others:
            if self._table.unasserted:
                await self._barrier(session)
            await self.recall(open_to_others, but=session, keep=Lease.NONE)

    async def recall(self, inos: Iterable[int], *, but: int, keep: int) -> None:
        """Recall other clients' leases on the given inodes.

        The leases are downgraded to `keep`. `but` is the session that needs them, or 0.
        """
        while holders := self._holders(inos, but, readers=not keep):
            if len(holders) == 1:
                ((session, held),) = holders.items()
                await self._recall_session(session, held, keep, but)
                continue
            async with open_tasks() as nursery:
                for session, held in holders.items():
                    nursery.start_soon(self._recall_session, session, held, keep, but)

    async def try_recall(self, inos: Iterable[int]) -> None:
        """Try once to recall the write leases on some inodes; a slow client keeps its lease."""
        holders = self._holders(inos, 0, readers=False)
        async with open_tasks() as nursery:
            for session, held in holders.items():
                nursery.start_soon(
                    self._recall_session, session, held, Lease.READ, 0, TRY_RECALL_S_MAX
                )

    async def recall_speculatively(self, inos: Iterable[int], *, but: int, readers: bool) -> None:
        """Make a best-effort recall of other clients' leases on the given inodes.

        It recalls WRITE leases, or all leases with `readers`.

        A slow or silent client keeps its leases. Recalls already in flight are not awaited.
        """
        now = trio.current_time()
        recalling = {ino for _, ino in self._running}
        holders = self._holders((i for i in inos if i not in recalling), but, readers=readers)
        keep = Lease.NONE if readers else Lease.READ
        async with open_tasks() as nursery:
            for session, held in holders.items():
                entry = self._table.sessions.get(session)
                if entry is not None and entry.trusted_until() - now > SPECULATIVE_S_MAX:
                    nursery.start_soon(
                        self._recall_session, session, held, keep, 0, SPECULATIVE_S_MAX
                    )

    def overdue(self, inos: Iterable[int], but: int) -> dict[int, list[int]]:
        """Return the inodes on which other sessions are silent or slow to answer, by session."""
        now = trio.current_time()

        def is_overdue(session: int, ino: int) -> bool:
            entry, recall = self._table.sessions.get(session), self._running.get((session, ino))
            age_s = 0.0 if recall is None else now - recall.began - self._stopped_s
            if age_s >= OVERDUE_S or (age_s >= OVERDUE_FILE_S and _is_file(self._group.state, ino)):
                return True
            return now >= (self.term_over_at if entry is None else entry.trusted_until())

        return {
            session: late
            for session, held in self._holders(inos, but, readers=True).items()
            if (late := [ino for ino in held if is_overdue(session, ino)])
        }

    async def recall_overdue(self, inos: Sequence[int], but: int) -> None:
        """Wait until no other session's lease on these inodes is `overdue`."""
        while holders := self.overdue(inos, but):
            async with open_tasks() as nursery:
                for session, held in holders.items():
                    nursery.start_soon(self._recall_session, session, held, Lease.NONE, but)

    def is_kept_in_silence(self, ino: int) -> bool:
        """Return whether a read would wait for the grace period of a silent writer."""
        state = self._group.state
        if (writer := read.write_lease(state, ino)) is None or read.is_suspended(
            state, writer, ino
        ):
            return False
        entry = self._table.sessions.get(writer)
        until = self.term_over_at if entry is None else entry.trusted_until()
        if entry is not None:  # on a slow link, the renewals wait behind a large request
            until = max(until, entry.peer.trickled_at + TERM_MS / 1000)
        is_silent = trio.current_time() >= until
        return is_silent and self._revocations.keeps_writes(state, writer, self.term_over_at)

    def running(self, session: int, ino: int) -> bool:
        """Return whether a client session's lease on the inode is being recalled."""
        return self._table.of(ino).is_recalled(session)

    async def settled(self, session: int, inos: Iterable[int]) -> None:
        """Wait until the running recalls of a client's leases on these inodes have ended.

        A later grant is then a new lease.
        """
        for ino in inos:
            while self.running(session, ino):
                await self._running[session, ino].done.wait()

    def _holders(self, inos: Iterable[int], but: int, *, readers: bool) -> dict[int, list[int]]:
        holders: dict[int, list[int]] = {}
        for ino in dict.fromkeys(inos):  # a listing names an inode once for each of its links
            sessions = self.others(ino, but, readers=readers)
            for session in sessions:
                holders.setdefault(session, []).append(ino)
        return holders

    def others(self, ino: int, but: int, *, readers: bool = True) -> set[int]:
        """Return other sessions with a WRITE lease on the inode (any lease with `readers`)."""
        writer = read.write_lease(self._group.state, ino)
        return self._table.of(ino).conflicts(but, writer, changes=readers)

    async def _barrier(self, session: int) -> None:
        """Wait until no other client session can hold a lease that this leader does not know of."""
        table = self._table
        while table.unasserted - {session}:
            left = self.term_over_at - trio.current_time()
            if left <= 0 and await self._was_awake():
                await self._outliving(self._revocations.settle, table.unasserted - {session})
                return
            asserted = table.asserted
            with trio.move_on_after(max(0, left)):
                await asserted.wait()

    async def _recall_session(
        self, session: int, inos: list[int], keep: int, needed_by: int, soft_timeout_s: float = 0.0
    ) -> None:
        """Recall leases from one client session, optionally giving up if it is slow.

        `soft_timeout_s` sets when to give up.
        """
        running = [self._running[session, i] for i in inos if (session, i) in self._running]
        grants_turn = len(inos) <= CONFLICT_INOS_MAX and all(
            self._turns.waits_for_turns(needed_by, ino) for ino in inos
        )
        if running:
            if not grants_turn:
                await self._cut_turns(session, inos)
            with _needing(() if soft_timeout_s else running):
                for recall in running:
                    if not soft_timeout_s:
                        recall.soft_timeout_s = 0.0
                    await recall.done.wait()
            return  # the caller checks the holders again
        recall = _Recall(
            trio.current_time() - self._stopped_s, soft_timeout_s, grants_turn=grants_turn
        )
        if (entry := self._table.sessions.get(session)) is not None:
            recall.stored_ops = entry.stored_ops
        for ino in inos:
            self._running[session, ino] = recall
            self._table.begin_recall(session, ino)
        try:
            with _needing(() if soft_timeout_s else (recall,)):
                await self._outliving(self._run_recall, recall, session, inos, keep)
        except CfsError:  # outside the term, the recall task never ran
            self._ended(recall, session, inos)
            raise

    async def _cut_turns(self, session: int, inos: list[int]) -> None:
        """Ask a client to answer the running recalls of these inodes without finishing its turn."""
        turns_ms: dict[int, int] = {}
        for ino in inos:
            recall = self._running.get((session, ino))
            if recall is not None and recall.grants_turn:
                recall.grants_turn = False
                turns_ms[ino] = SHORT_TURN_MS
        entry = self._table.sessions.get(session)
        if turns_ms and entry is not None:
            message = meta.Recall(
                shard=self._shard, session=session, at=0, leases=(), turns_ms=turns_ms
            )
            with contextlib.suppress(Unavailable, DeadlineExceeded):
                await entry.peer.call(CLIENT_RECALL, message, timeout_s=SPECULATIVE_S_MAX)

    async def _run_recall(self, recall: _Recall, session: int, inos: list[int], keep: int) -> None:
        try:
            if await self._recall_until_done(recall, session, inos, keep):
                self.on_recalled(session, inos)
            elif forfeited := await restarting(self._forfeited, recall, session, inos):
                await self._revocations.revoke(session, forfeited)
                self.on_recalled(session, forfeited)
            else:
                await trio.sleep(GRACE_POLL_S)  # the requests that still wait then recall again
        finally:
            self._ended(recall, session, inos)

    def _forfeited(self, recall: _Recall, session: int, inos: list[int]) -> list[int]:
        """Return the inodes whose leases a client loses now that it has not answered a recall."""
        state, entry = self._group.state, self._table.sessions.get(session)
        if not self._revocations.keeps_writes(state, session, self.term_over_at):
            return inos

        def keeps(ino: int) -> bool:
            if read.write_lease(state, ino) != session:
                return False
            if entry is None or trio.current_time() >= entry.trusted_until():
                return not read.is_suspended(state, session, ino)
            return not (recall.is_needed and self._is_stalled(recall, entry, ino, has_grace=True))

        return [ino for ino in inos if not keeps(ino)]

    def _is_late(self, recall: _Recall, entry: Session, inos: list[int]) -> bool:
        """Return whether a client has had enough time to answer a recall."""
        began = recall.began + self._stopped_s
        if trio.current_time() < began + (recall.soft_timeout_s or RECALL_S_MAX):
            return False
        state, session = self._group.state, entry.session
        has_grace = self._revocations.keeps_writes(state, session, self.term_over_at)
        written = [ino for ino in inos if read.write_lease(state, ino) == session]
        if recall.soft_timeout_s or not written:
            return True
        if has_grace and len(written) < len(inos) and all(_is_file(state, i) for i in written):
            return True  # a READ lease must not wait for an upload
        return any(self._is_stalled(recall, entry, ino, has_grace=has_grace) for ino in written)

    def _is_stalled(self, recall: _Recall, entry: Session, ino: int, *, has_grace: bool) -> bool:
        """Return whether a client has come no closer to returning a WRITE lease for too long."""
        moved_at = -math.inf
        if entry.stored_ops - recall.stored_ops <= PROGRESS_OPS_MAX:
            moved_at = max(entry.stored_at, entry.peer.trickled_at)
        inode = read.inode(self._group.state, ino)
        if has_grace and inode is not None and stat.S_ISREG(inode.mode):
            failing_since = entry.failing_since.get(inode.storage_class, math.inf)
            moved_at = min(max(moved_at, entry.uploaded_at), failing_since)
            moved_at = max(moved_at, self._revocations.uploads_reported_since())
        limit_s = max(RECALL_S_MAX, self._revocations.grace_s() if has_grace else 0.0)
        return trio.current_time() >= max(recall.began + self._stopped_s, moved_at) + limit_s

    def _ended(self, recall: _Recall, session: int, inos: list[int]) -> None:
        if not recall.done.is_set():
            recall.done.set()
            for ino in inos:
                del self._running[session, ino]
                self._table.end_recall(session, ino)

    async def _recall_until_done(
        self, recall: _Recall, session: int, inos: list[int], keep: int
    ) -> bool:
        """Repeat a lease recall until the client answers; False if it is silent or late."""
        confirmed = False
        while True:
            now = trio.current_time()
            entry = self._table.sessions.get(session)
            if entry is None:
                # a session of the old leader: it may still come and reassert
                if session not in self._table.unasserted:
                    return False
                if now >= self.term_over_at:
                    if confirmed:
                        return False
                    confirmed = await self._was_awake()
                    continue
                asserted = self._table.asserted
                with trio.move_on_after(self.term_over_at - now):
                    await asserted.wait()
                continue
            late = self._is_late(recall, entry, inos)
            if recall.soft_timeout_s and late:
                return True
            if late or now >= entry.trusted_until():
                if confirmed or entry.lapsed:
                    return False
                confirmed = await self._was_awake()
                continue
            reconnected = entry.reconnected
            if await self._recall_once(recall, entry, inos, keep):
                return True
            with trio.move_on_after(max(0.02, min(0.5, entry.trusted_until() - now))):
                await reconnected.wait()

    async def _recall_once(
        self, recall: _Recall, entry: Session, inos: list[int], keep: int
    ) -> bool:
        peer = entry.peer
        if peer is None or peer.closed.is_set():
            return False
        session, state = entry.session, self._group.state
        written = dict.fromkeys(inos)  # below level 7, any of them may be
        if self._turns.is_enabled():
            written = {i: None for i in inos if read.write_lease(state, i) == session}
        is_scan = len(inos) > CONFLICT_INOS_MAX or recall.soft_timeout_s
        turns_ms = {} if is_scan else self._offer_turns(recall, session, inos, written)
        # A file that one client writes and others watch will be written again.
        is_watched = keep and not recall.grants_turn
        downgraded = [
            i
            for i in turns_ms
            if is_watched and i in written and if_cached(False, _is_file, state, i)
        ]
        message = meta.Recall(
            shard=self._shard,
            session=session,
            at=self._group.applied,
            leases=tuple(Held(ino, keep) for ino in inos),
            reads_only=tuple(ino for ino in inos if ino not in written),
            turns_ms=turns_ms,
            downgraded=tuple(downgraded),
        )
        sent = trio.current_time()
        try:
            await peer.call(CLIENT_RECALL, message, timeout_s=CALL_TIMEOUT_S)
        except (Unavailable, DeadlineExceeded):
            return False
        answered, state = trio.current_time(), self._group.state
        returned: list[int] = []
        for ino in inos:
            writer = read.write_lease(state, ino)
            writes, downgrades = ino in written, ino in downgraded
            if self._table.answered(entry, ino, writer, writes=writes, downgrades=downgrades):
                returned.append(ino)
            if ino in turns_ms and not writes:
                self._turns.note_listing(ino, answered - sent)
        if returned:
            await self._propose(commands.DropLeases(session=session, inos=tuple(returned)))
            self._turns.note_commit(trio.current_time() - answered)
        return True

    def _offer_turns(
        self, recall: _Recall, session: int, inos: list[int], written: Container[int]
    ) -> dict[int, int]:
        """Return `meta.Recall.turns_ms`, and note the conflicts."""
        turns, turns_ms = self._turns, {}
        for ino in inos:
            writes = ino in written
            if turn_ms := turns.offer_ms(
                session, ino, writes=writes, is_awaited=recall.grants_turn
            ):
                turns_ms[ino] = turn_ms
            if writes:
                turns.note_conflict(ino)
                turns.note_writer(session, ino, wants_turn=True)
        return turns_ms


@contextlib.contextmanager
def _needing(recalls: Sequence[_Recall]) -> Iterator[None]:
    for recall in recalls:
        recall.waiters += 1
    try:
        yield
    finally:
        for recall in recalls:
            recall.waiters -= 1
            recall.left_at = trio.current_time()


def _is_file(state: Reader, ino: int) -> bool:
    inode = read.inode(state, ino)
    return inode is not None and stat.S_ISREG(inode.mode)
