"""Keeps the sessions of clients that have been silent for over a minute, at almost no cost.

Such a session is *parked*. Its READ leases are revoked, and its pins move from the leader's memory
into its record. Its WRITE leases and locks are replicated already, and stay until another client
wants them. No leader, present or later, waits for a parked session.

A session expires instead when it has been silent for `silent_session_s`, when an administrator ends
it, or when its process is known to be gone. So does one that has no changes to lose (`no_grace`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable

import trio

from cfs.core import levels
from cfs.core.api.session import KeptSpace, SilentSession, SilentSessions
from cfs.core.errors import NotFound, Refused, Retryable
from cfs.core.ids import ROOT_INO
from cfs.core.meta import file_locks, keys, read, records
from cfs.fs.kv.prefetch import is_cold, rehearse_each, restarting
from cfs.fs.meta.leases.kept_space import Holdings, KeptSpaces
from cfs.fs.meta.leases.leases import FORGET_S, LeaseTable, Parked
from cfs.fs.meta.leases.recalls import AWAKE_S, Recalls
from cfs.fs.meta.leases.revocations import Revocations
from cfs.fs.meta.replicas.host import Group
from cfs.net.accounts import BOUNDS
from cfs.net.log import LOG
from cfs.net.ports import WallClock

PINS_MAX = 32_768
"""The most pins in a session's record, about 300 KB. Unlinked inodes come first."""
LISTED_S = 5.0
"""The silence from which a session is listed and can be ended; its leases have run out by then."""
UPLOADING_S = 15.0
"""The same for a client that was uploading: its data can fill a link's queue for seconds."""
LISTED_MAX = 1024


class Silences:
    """The silent sessions of one metadata shard leader."""

    def __init__(
        self,
        *,
        group: Group,
        table: LeaseTable,
        recalls: Recalls,
        revocations: Revocations,
        clock: WallClock,
        level: Callable[[], int],
        silent_session_s: Callable[[], float],
        orphans: set[int],
    ) -> None:
        self._group = group
        self._table = table
        self._recalls = recalls
        self._revocations = revocations
        self._clock = clock
        self._level = level
        self._silent_session_s = silent_session_s
        self._orphans = orphans
        self._kept = KeptSpaces()
        self._inherited: frozenset[int] = frozenset()
        """The inodes that were unlinked before this term, which an absent client may have open."""
        self._read_to = math.inf
        """If there were too many of those, the last that was read. Any higher inode may be one."""

    def adopt(self) -> None:
        """Load the open sessions, and as many unlinked inodes as a parked session can pin."""
        orphans = read.orphans(self._group.state, 0, PINS_MAX)  # the reaper finds the others
        self._orphans.update(orphans)
        if len(orphans) == PINS_MAX:
            self._read_to = orphans[-1]
        table = self._table
        for session, record in read.sessions(self._group.state).items():
            if record.silent_since_ns:
                table.park(session, Parked(record.name, record.pins))
            elif record.open:
                table.unasserted.add(session)
        table.absent = set(table.unasserted)
        self._inherited = frozenset(self._orphans if table.absent else ())

    def unprotected(self, inos: Iterable[int]) -> list[int]:
        """Return the unlinked inodes that no session with unknown pins can have open."""
        waited_s = trio.current_time() - self._recalls.term_over_at
        is_over = self._level() < levels.SILENT_SESSIONS and waited_s >= self._revocations.grace_s()
        if is_over or not self._table.absent:
            return list(inos)
        return [ino for ino in inos if ino <= self._read_to and ino not in self._inherited]

    async def sweep(self, sessions: Iterable[int]) -> None:
        """Park or expire those of these sessions, and of the table's, that are due."""
        horizon = trio.current_time() - max(FORGET_S, self._revocations.grace_s())
        await trio.sleep(AWAKE_S)  # if this process has paused, its clients are credited now
        if self._recalls.term_over_at <= horizon:
            await self._retire(sessions, horizon)
        await self._measure_kept()

    async def _measure_kept(self) -> None:
        state, sessions = self._group.state, []
        for session, parked in list(self._table.parked.items()):
            await trio.lowlevel.checkpoint()
            record = await restarting(read.session, state, session)
            has_quotas = read.totals(state).limits
            leased = await restarting(read.leases_of, state, session) if has_quotas else ()
            inos = Holdings(frozenset(self._orphans.intersection(parked.pins)), frozenset(leased))
            if record is not None:
                sessions.append((session, parked.name, self._silent_s(session, record), inos))
        await self._kept.measure(state, sessions)

    def kept_space(self) -> tuple[KeptSpace, ...]:
        """Return the space that the sessions which are still parked kept at the last sweep."""
        return tuple(row for row in self._kept.rows if row.session in self._table.parked)

    async def _retire(self, sessions: Iterable[int], horizon: float) -> None:
        for session in sorted({*sessions, *self._table.sessions, *self._table.absent}):
            await self._rehearse_parking(session, horizon)
            entry = self._table.sessions.get(session)
            if entry is not None and entry.heard_at() > horizon:
                continue
            record = read.session(self._group.state, session)
            if record is None or not record.open or self._revocations.is_deciding(session):
                continue
            try:
                if self._has_ended(session, record):
                    await self._revocations.expire(session)
                elif not record.silent_since_ns or session not in self._table.parked:
                    await self._park(session, record)
            except Retryable as error:
                LOG.info("session_expire_failed", session=session, error=str(error))

    async def _rehearse_parking(self, session: int, horizon: float) -> None:
        entry = self._table.sessions.get(session)
        if is_cold() and entry is not None and entry.renewed_at <= horizon:
            leased = await restarting(read.leases_of, self._group.state, session)
            await rehearse_each(self._is_unlinked, {*leased, *entry.opened, *entry.read})

    def _has_ended(self, session: int, record: records.Session) -> bool:
        """Return whether a session that has been silent for a minute is not worth keeping."""
        if self._level() < levels.SILENT_SESSIONS or self._has_nothing_to_lose(session, record):
            return True
        return self._silent_s(session, record) >= self._silent_session_s()

    def _has_nothing_to_lose(self, session: int, record: records.Session) -> bool:
        """Return whether a session keeps no changes, or its process is known to be gone."""
        entry = self._table.sessions.get(session)
        if entry is not None and entry.is_gone():
            return True
        return record.no_grace or self._revocations.is_succeeded(session)

    def _may_be_older(self, session: int) -> bool:
        """Return whether a session may belong to an older release. A mount may have any role."""
        if (entry := self._table.sessions.get(session)) is not None:
            return entry.peer.newest < levels.newest()
        parked = self._table.parked.get(session)
        return parked is None or parked.may_be_older

    async def _park(self, session: int, record: records.Session) -> None:
        others = [s for s, other in self._table.parked.items() if other.name == record.name]
        if len(others) >= BOUNDS.sessions and session not in others:
            await self._revocations.expire(session)
            return
        pins = sorted(self._pins(session, record), key=lambda i: (not self._is_unlinked(i), i))
        since_ns = self._clock.time_ns() - int(self._silent_s(session, record) * 1e9)
        parked = Parked(record.name, tuple(pins[:PINS_MAX]), self._may_be_older(session))
        await self._revocations.park(session, parked, max(1, since_ns))

    def _is_unlinked(self, ino: int) -> bool:
        if ino in self._orphans:
            return True
        return ino > self._read_to and self._group.state.get(keys.orphan(ino)) is not None

    def _pins(self, session: int, record: records.Session) -> set[int]:
        """Return the inodes that a silent client may have open."""
        entry, parked = self._table.sessions.get(session), self._table.parked.get(session)
        if parked is not None:
            return set(parked.pins)
        if entry is None:
            return {*record.pins, *(ino for ino in self._inherited if ino in self._orphans)}
        leased = {*entry.presumed, *entry.read, *read.leases_of(self._group.state, session)}
        if entry.unpinned is not None:
            leased.intersection_update(entry.unpinned)
        return (entry.opened - entry.presumed) | leased

    def _silent_s(self, session: int, record: records.Session) -> float:
        """Return how long a session is known to have been silent."""
        if record.silent_since_ns:
            return max(FORGET_S, (self._clock.time_ns() - record.silent_since_ns) / 1e9)
        entry = self._table.sessions.get(session)
        heard_at = self._recalls.term_over_at if entry is None else entry.heard_at()
        return trio.current_time() - heard_at

    # --- for administrators

    def _is_silent(self, session: int, record: records.Session) -> bool:
        entry = self._table.sessions.get(session)
        was_uploading = entry is not None and entry.uploaded_at >= entry.renewed_at - LISTED_S
        return self._silent_s(session, record) >= (UPLOADING_S if was_uploading else LISTED_S)

    def report(self) -> SilentSessions:
        """List the silent sessions, and those that a higher feature level could evict."""
        state = self._group.state
        sessions = {s: record for s, record in read.sessions(state).items() if record.open}
        older = [
            (session, record.name)
            for session, record in sessions.items()
            if self._may_be_older(session) and not self._has_nothing_to_lose(session, record)
        ]
        silent = [
            (self._silent_s(session, record), session, record)
            for session, record in sessions.items()
            if self._is_silent(session, record)
        ]
        connected = self._table.sessions.keys() - {session for _, session, _ in silent}
        silent.sort(key=lambda row: row[0], reverse=True)
        rows = tuple(
            SilentSession(
                session=session,
                name=record.name,
                silent_s=silent_s,
                changing=sum(
                    not read.is_suspended(state, session, ino)
                    for ino in read.leases_of(state, session)
                ),
                locked=len(file_locks.locked_by(state, session) - {ROOT_INO}),
                opened=len(self._pins(session, record)),
            )
            for silent_s, session, record in silent[:LISTED_MAX]
        )
        return SilentSessions(
            sessions=rows,
            omitted=len(silent) - len(rows),
            maybe_older=dict(older[:LISTED_MAX]),
            connected=tuple(session for session, _ in older[:LISTED_MAX] if session in connected),
        )

    async def end(self, session: int) -> None:
        """Expire a silent session. Raises NotFound, Refused, Retryable."""
        await self._revocations.concluded(session)
        record = read.session(self._group.state, session) if 0 < session < 1 << 63 else None
        if record is None or not record.open:
            raise NotFound(
                f"there is no session {session}; cfs admin sessions lists the silent ones"
            )
        if not self._is_silent(session, record):
            raise Refused(
                f"session {session} of {record.name} is not silent; unmount there instead"
            )
        await self._revocations.expire(session, when_untrusted=True)
