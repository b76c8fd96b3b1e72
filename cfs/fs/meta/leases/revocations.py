"""Takes leases and locks from clients that do not answer, as little as possible at a time.

    revoke  another client needs a lease: the session loses that lease and all READ leases
    expire  another client needs a lock of a dead client, or the session has long been silent: the
            session loses everything

A READ lease protects a cache, and is revoked after one lease term. A WRITE lease protects changes
that programs rely on, so from feature level 8 it lasts as long as a lock. Below level 6, a
revocation is an expiry too.

Both go through the log, after the client has stopped trusting its leases. A session is not reopened
while either is undecided (`concluded`), so the reply to the client tells it everything that it has
lost. `docs/design/leases.md` has the safety argument.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import Any

import trio

from cfs.core import levels
from cfs.core.errors import Retryable
from cfs.core.kv import Reader
from cfs.core.meta import commands, read
from cfs.fs.meta.leases.leases import TERM_MS, LeaseTable
from cfs.net.log import LOG
from cfs.net.tasks import run_all

RESTART_S = 15.0
"""How long a killed mount daemon's locks wait for its successor, which needs a few seconds."""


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

    def succeeded(self, state: Reader, session: int, name: str) -> None:
        """Note that a member's new process reports the end of its earlier session."""
        if session not in self._succeeded_at and 0 < session < 1 << 63:
            record = read.session(state, session)
            if record is not None and record.open and record.name == name:
                self._succeeded_at[session] = trio.current_time()

    def grace_s(self) -> float:
        """Return how long a silent client keeps its locks and open files against other clients."""
        return self._lock_grace_s() if self._level() >= levels.STALLS else 0.0

    def is_dead(self, session: int, term_over_at: float) -> bool:
        """Return whether a client is presumed dead, and no longer trusts its leases.

        The operating system closes the connections of a process that dies, and a live client would
        have connected again. Only a client that is merely silent gets the grace period.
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
        now, grace_s = trio.current_time(), self.grace_s()
        entry = self._table.sessions.get(session)
        # A session that is renewed afterwards runs on a copy of the reporting machine.
        renewed_at = -math.inf if entry is None else entry.renewed_at
        if self._succeeded_at.get(session, -math.inf) > renewed_at:
            grace_s = 0.0
        if entry is None:
            return now >= term_over_at + grace_s
        if now < entry.trusted_until():
            return False
        if now >= entry.renewed_at + grace_s:
            return True
        return now >= entry.peer.hung_up_at + reconnect_s

    async def revoke(self, session: int, inos: Sequence[int]) -> None:
        """Take a session's READ leases, and its WRITE leases on `inos`. Raises Retryable."""
        if self._level() < levels.STALLS:
            await self.expire(session, when_untrusted=True)
            return
        entry = self._table.sessions.get(session)
        with self._deciding(session):
            if entry is not None:
                self._table.lapse(entry, inos)
                await trio.sleep_until(entry.trusted_until())
            LOG.info("leases_revoke", shard=self._shard, session=session, inodes=len(inos))
            await self._propose(commands.RevokeLeases(session=session, inos=tuple(inos)))
            if entry is not None:
                self._table.drop_reads(entry)
            self._table.settle(session)

    async def settle(self, sessions: Iterable[int]) -> None:
        """Stop waiting for sessions whose leases ran out before they reached this new leader."""

        async def settle_one(session: int) -> None:
            await self.concluded(session)
            if session in self._table.unasserted and self._level() >= levels.STALLS:
                await self.revoke(session, ())  # or a later leader would accept its READ leases
            self._table.settle(session)

        await run_all(settle_one, sorted(sessions))

    async def expire(self, session: int, *, when_untrusted: bool = False) -> None:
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
            await self._propose(commands.ExpireSession(session=session))
            was_absent = session in self._table.absent
            if self._table.forget(session) or was_absent:
                self._on_unpinned()
        self._in_doubt.discard(session)
        self._succeeded_at.pop(session, None)

    async def end(self, session: int) -> None:
        """Expire a session that its client closed; on failure it times out later."""
        with contextlib.suppress(Retryable):
            await self.expire(session)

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
