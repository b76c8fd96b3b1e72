"""Takes leases and locks from clients that do not answer, as little as possible at a time.

    revoke        another client needs a lease: the session loses that lease and all READ leases
    revoke_locks  another client needs a lock: it also loses its locks on that file
    park          it has been silent for a minute: it loses only its READ leases
    expire        its client will not return (`silent_sessions`): it loses everything

A READ lease protects a cache, and is revoked after one lease term. A WRITE lease protects changes
that programs rely on, so from feature level 8 it lasts as long as a lock. Below level 6, a
revocation is an expiry too, and below level 9 the loss of a lock is.

All go through the log, after the client has stopped trusting its leases. A session is not reopened
while one is undecided (`concluded`), so the reply to the client tells it everything that it has
lost. `docs/design/leases.md` has the safety argument.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import Any

import trio

from cfs.core import levels
from cfs.core.api.meta import Lease
from cfs.core.errors import Retryable
from cfs.core.ids import ROOT_INO
from cfs.core.kv import Reader
from cfs.core.meta import commands, read
from cfs.fs.meta.leases.leases import TERM_MS, LeaseTable, Parked
from cfs.net.log import LOG
from cfs.net.tasks import run_all

RESTART_S = 15.0
"""How long a killed mount daemon's locks wait for its successor, which needs a few seconds."""
RECONNECT_S = 5.0
"""How long clients get to return to a leader that has heard from none for a lease term.

Its own network may have been down, so the first client to reach it must not rob the others.
"""
LOST_LOCKS_MAX = 4096
"""The number of files with revoked locks at which a session expires instead."""


class Revocations:
    """The revocations and session expiries of one metadata shard leader."""

    def __init__(
        self,
        *,
        shard: int,
        table: LeaseTable,
        propose: Callable[..., Awaitable[Any]],
        on_unpinned: Callable[[], None],
        level: Callable[[], int],
        lock_grace_s: Callable[[], float],
    ) -> None:
        self._shard = shard
        self._table = table
        self._propose = propose
        self._on_unpinned = on_unpinned
        self._level = level
        self._lock_grace_s = lock_grace_s
        self._running: dict[int, list[trio.Event]] = {}
        self._in_doubt: set[int] = set()
        """The sessions for which a failed proposal may still be applied."""
        self._succeeded_at: dict[int, float] = {}
        """When this leader was first told that the process of an open session had ended."""
        self._contact_at = self._reachable_since = -math.inf
        self._reported_since = -math.inf if level() >= levels.UPLOAD_REPORTS else math.inf

    def note_contact(self) -> None:
        """Note that a request has reached this leader."""
        now = trio.current_time()
        if now - self._contact_at > TERM_MS / 1000:
            self._reachable_since = now
        self._contact_at = now

    def succeeded(self, state: Reader, session: int, name: str) -> None:
        """Note that a member's new process reports the end of its earlier session."""
        if session not in self._succeeded_at and 0 < session < 1 << 63:
            record = read.session(state, session)
            if record is not None and record.open and record.name == name:
                self._succeeded_at[session] = trio.current_time()

    def is_succeeded(self, session: int) -> bool:
        """Return whether a session's process is known to have ended.

        A session that is renewed after the report runs on a copy of the reporting machine.
        """
        entry = self._table.sessions.get(session)
        renewed_at = -math.inf if entry is None else entry.renewed_at
        return self._succeeded_at.get(session, -math.inf) > renewed_at

    def grace_s(self) -> float:
        """Return how long a silent client keeps its locks and open files against other clients."""
        return self._lock_grace_s() if self._level() >= levels.STALLS else 0.0

    def uploads_reported_since(self) -> float:
        """Return since when this leader can tell a slow upload from one that fails, or infinity."""
        if self._reported_since == math.inf and self._level() >= levels.UPLOAD_REPORTS:
            self._reported_since = trio.current_time()
        return self._reported_since

    def is_dead(self, session: int, term_over_at: float) -> bool:
        """Return whether a client is presumed dead, and no longer trusts its leases.

        The operating system closes the connections of a process that dies, and a live client would
        have connected again. A client that is silent, or whose connection was reset, gets the
        grace period.
        """
        entry = self._table.sessions.get(session)
        restarts = entry is not None and entry.restarts
        return self._is_gone(session, term_over_at, RESTART_S if restarts else TERM_MS / 1000)

    def keeps_writes(self, state: Reader, session: int, term_over_at: float) -> bool:
        """Return whether a client that does not answer a recall may still store its changes.

        A killed daemon's dirty data is gone, so its successor is awaited only for a lease term.
        """
        record = read.session(state, session)
        if self._level() < levels.WRITE_GRACE or record is None or record.no_grace:
            return False
        return not self._is_gone(session, term_over_at, TERM_MS / 1000)

    def _is_gone(self, session: int, term_over_at: float, reconnect_s: float) -> bool:
        self.note_contact()
        now, entry = trio.current_time(), self._table.sessions.get(session)
        grace_s = 0.0 if self.is_succeeded(session) else self.grace_s()
        could_return = now >= self._reachable_since + min(RECONNECT_S, grace_s)
        if entry is None:
            return session in self._table.parked or (could_return and now >= term_over_at + grace_s)
        if now < entry.trusted_until():
            return False
        if could_return and now >= entry.heard_at() + grace_s:
            return True
        return now >= entry.peer.hung_up_at + reconnect_s

    async def revoke(self, session: int, inos: Sequence[int]) -> None:
        """Take a session's READ leases, and its WRITE leases on `inos`. Raises Retryable."""
        if self._level() < levels.STALLS:
            await self.expire(session, when_untrusted=True)
            return
        lost = tuple(i for i in inos if self._table.of(i).forfeited(session) & Lease.WRITE)
        LOG.info("leases_revoke", shard=self._shard, session=session, inodes=len(lost))
        await self._take(session, lost, commands.RevokeLeases(session=session, inos=lost))

    async def revoke_locks(self, state: Reader, session: int, ino: int) -> None:
        """Take a dead session's locks on a file. Raises Retryable.

        Those on the root directory include its claim on the whole file system, so it expires.
        """
        record = read.session(state, session)
        is_full = record is None or not record.open or len(record.lost_locks) >= LOST_LOCKS_MAX
        if self._level() < levels.SILENT_SESSIONS or ino == ROOT_INO or is_full:
            await self.expire(session)
            return
        LOG.info("locks_revoke", shard=self._shard, session=session, ino=ino)
        await self._take(session, (ino,), commands.RevokeLocks(session=session, ino=ino))

    async def park(self, session: int, parked: Parked, since_ns: int) -> None:
        """Move what a silent session still needs into the replicated state. Raises Retryable."""
        LOG.info("session_park", shard=self._shard, session=session, pins=len(parked.pins))
        command = commands.ParkSession(session=session, since_ns=since_ns, pins=parked.pins)
        await self._take(session, (), command)
        self._table.park(session, parked)
        self._on_unpinned()

    async def _take(self, session: int, inos: Sequence[int], command: commands.Command) -> None:
        """Propose a revocation once the client has stopped trusting its leases."""
        entry, batch = self._table.sessions.get(session), [command]
        if inos and self._level() >= levels.LOST_DELEGATIONS:
            exact = self._level() >= levels.EXACT_HISTORIES
            begin = commands.RecordChanges(session=session, inos=tuple(inos), is_exact=exact)
            batch.insert(0, begin)
        if inos and self._level() >= levels.RETURNING_CLIENTS:
            batch.insert(0, commands.GrantCredit(session=session, inos=tuple(inos)))
        with self._deciding(session):
            if entry is not None:
                self._table.lapse(entry, inos)
                await trio.sleep_until(entry.trusted_until())
            await self._propose(*batch)
            if entry is not None:
                self._table.drop_reads(entry)
            self._table.settle(session)

    async def admit(self, command: commands.OpenSession | commands.ResumeSession) -> None:
        """Propose the opening or the return of a session. Raises Retryable."""
        with self._deciding(command.session):
            await self._propose(command)

    def is_deciding(self, session: int) -> bool:
        """Return whether a change of a session's state is being proposed."""
        return session in self._running

    async def settle(self, sessions: Iterable[int]) -> None:
        """Stop waiting for sessions whose leases ran out before they reached this new leader."""

        async def settle_one(session: int) -> None:
            await self.concluded(session)
            if session in self._table.unasserted and self._level() >= levels.STALLS:
                await self.revoke(session, ())  # or a later leader would accept its READ leases
            self._table.settle(session)

        await run_all(settle_one, sorted(sessions))

    async def expire(
        self, session: int, *, when_untrusted: bool = False, may_return: bool = True
    ) -> None:
        """End a session, with all its leases, pins and locks. Raises Retryable.

        `when_untrusted` first waits until the client must have stopped trusting its leases.
        """
        entry = self._table.sessions.get(session)
        with self._deciding(session):
            if entry is not None:
                entry.doomed = True
                if when_untrusted:
                    await trio.sleep_until(entry.trusted_until())
            LOG.info("session_expire", shard=self._shard, session=session)
            batch: list[commands.Command] = [commands.ExpireSession(session=session)]
            if may_return and self._level() >= levels.RETURNING_CLIENTS:
                batch.insert(0, commands.GrantCredit(session=session))
            await self._propose(*batch)
            was_absent = session in self._table.absent
            if self._table.forget(session) or was_absent:
                self._on_unpinned()
        self._in_doubt.discard(session)
        self._succeeded_at.pop(session, None)

    async def end(self, session: int) -> None:
        """Expire a session that its client closed; on failure it times out later."""
        with contextlib.suppress(Retryable):
            await self.expire(session, may_return=False)

    async def concluded(self, session: int) -> None:
        """Wait until the state shows every revocation and expiry of a session. Raises Retryable."""
        while session in self._running or session in self._in_doubt:
            if session in self._running:
                await self._running[session][0].wait()
                continue
            self._in_doubt.remove(session)
            with self._deciding(session):
                await self._propose()  # entries are applied in order

    @contextlib.contextmanager
    def _deciding(self, session: int) -> Iterator[None]:
        done = trio.Event()
        running = self._running.setdefault(session, [])
        running.append(done)
        try:
            yield
        except BaseException:
            self._in_doubt.add(session)
            raise
        finally:
            running.remove(done)
            if not running:
                del self._running[session]
            done.set()
