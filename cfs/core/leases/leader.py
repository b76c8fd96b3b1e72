"""The state machine of the leases on one inode, at the leader of its shard.

    a session is  after                       and then
    a reader      `grant`, `reasserted`       is recalled before another session's change
    changing      `begin_change`              no other session is granted a lease
    recalled      `begin_recall`              is granted nothing, and its `Acquire` waits

Changing is how a session *acquires* WRITE, and a recall lasts until the *release* of WRITE is in
the log. The invariant is that a change is proposed only while no other session has a lease, and
that none is granted until it is applied.

A new leader starts with an empty machine. The WRITE lease is replicated instead, so the events take
its holder as `writer`, and every replica applies `acquired` and `is_released`.
"""

from __future__ import annotations

import msgspec

from cfs.core.api.meta import Lease
from cfs.core.meta.records import Holder

_READ, _WRITE = int(Lease.READ), int(Lease.WRITE)


class LeaderLease(msgspec.Struct, gc=False):
    """The sessions that use one inode. Only its own methods change it.

    There is usually one session, for which a tuple takes 48 bytes and a set 216.
    """

    readers: tuple[int, ...] = ()
    changing: tuple[int, ...] = ()
    """A session for each change that is in progress; 0 stands for the cluster itself."""
    recalled: tuple[int, ...] = ()

    @property
    def is_unused(self) -> bool:
        """Whether the machine equals a new one."""
        return not (self.readers or self.changing or self.recalled)

    # --- reads

    def grant(self, session: int, writer: int | None, modes: int) -> int:
        """Grant READ if `modes` asks for it; return the modes that the reply may report."""
        if session in self.recalled:
            return 0
        if writer == session:
            # A release of WRITE may be on its way, and READ must outlast it.
            self._add_reader(session)
            return _READ | _WRITE
        if writer is not None or self._is_changed_by_another(session):
            return 0
        if modes & _READ:
            self._add_reader(session)
        return _READ if session in self.readers else 0

    def may_flush(self, session: int, writer: int) -> bool:
        """Return whether a read without a lease may ask the writer to flush and keep its lease."""
        return writer != session and writer not in self.recalled

    def is_flushed(self, writer: int, flushed: int | None) -> bool:
        """Return whether such a read may be served.

        `flushed` is the session that has answered a flush which was sent after the read arrived.
        """
        return writer == flushed

    def hand_back(self, session: int, writer: int | None) -> bool:
        """Return whether a release that leaves READ may be proposed without waiting."""
        if writer != session or session in self.recalled or self._is_changed_by_another(session):
            return False
        self._add_reader(session)
        return True

    def downgrade(self, session: int, writer: int | None) -> None:
        """Record READ ahead of a release that leaves it. A change that waits then recalls it."""
        if writer == session:
            self._add_reader(session)

    def drop(self, session: int) -> None:
        """Remove a READ lease that its client has given up, or no longer trusts."""
        self.readers = _without(self.readers, session)

    def reasserted(self, session: int, modes: int) -> None:
        """Record the READ lease that a session has from an earlier leader."""
        if modes & _READ:
            self._add_reader(session)

    def is_lost(self, session: int, writer: int | None, modes: int) -> bool:
        """Return whether a session has reasserted modes that are not on record."""
        if writer == session:
            return False
        return bool(modes & _WRITE or (modes & _READ and session not in self.readers))

    # --- changes

    def begin_change(self, session: int) -> None:
        """Withhold leases from all other sessions until `end_change`."""
        self.changing += (session,)

    def end_change(self, session: int) -> None:
        """Note that a change was applied or abandoned."""
        self.changing = _without(self.changing, session)

    def conflicts(self, session: int, writer: int | None, *, changes: bool) -> set[int]:
        """Return the sessions to recall before a session's change, or else its read."""
        sessions = {*self.readers} if changes else set()
        if writer is not None:
            sessions.add(writer)
        sessions.discard(session)
        return sessions

    def is_free(self, session: int) -> bool:
        """Return whether no other session has a READ lease or is about to change the inode."""
        return all(other == session for other in (*self.readers, *self.changing))

    # --- recalls

    def begin_recall(self, session: int) -> None:
        """Grant a session nothing until `end_recall`."""
        assert session not in self.recalled, "one recall at a time"
        self.recalled += (session,)

    def answered(self, session: int, writer: int | None, *, writes: bool, downgrades: bool) -> bool:
        """Take a client's answer to a recall; return whether to propose the end of its WRITE lease.

        `writes` and `downgrades` are the terms of the recall. A WRITE lease that was granted since
        it was sent is not part of the answer.
        """
        if downgrades:
            self._add_reader(session)
        else:
            self.drop(session)
        return writes and writer == session

    def end_recall(self, session: int) -> None:
        """Note that a recall was abandoned, or that its outcome is in the log."""
        self.recalled = _without(self.recalled, session)

    def forfeited(self, session: int) -> int:
        """Return the modes that a silent session may lose: WRITE only if another needs it."""
        return _READ | _WRITE if session in self.recalled else _READ

    def is_recalled(self, session: int) -> bool:
        """Return whether a session's `Acquire` must wait, so that a recall cannot end its lease."""
        return session in self.recalled

    def _add_reader(self, session: int) -> None:
        if session not in self.readers:
            self.readers += (session,)

    def _is_changed_by_another(self, session: int) -> bool:
        return bool(self.changing) and any(other != session for other in self.changing)


def needs_latch(session: int, writer: int | None, *, acquires: bool) -> bool:
    """Return whether a change must latch the inode.

    The next writer holds the latch while it waits for the present one's changes, so those take
    none. A repeated `Acquire` does, because the lease may be released ahead of it in the log.
    """
    return acquires or writer != session


def is_late(generation: int, newest: int) -> bool:
    """Return whether a client has abandoned a renewal, whose drops must then be ignored.

    `newest` is the highest generation that the session has sent. Older clients send 0.
    """
    return 0 < generation < newest


def is_fresh(quoted: tuple[int, ...] | None, challenge: tuple[int, ...]) -> bool:
    """Return whether a request may register a session with a leader that does not know it.

    The challenge changes with the leader's term and with the session's expiry. A request from
    before either would omit later leases, or hide the expiry. Older clients quote None.
    """
    return quoted is None or quoted == challenge


def acquired(holder: Holder | None, session: int, number: int) -> Holder:
    """Return the record of the WRITE lease after an `Acquire`; another session's is unchanged."""
    if holder is None or (holder.session == session and holder.number < number):
        return Holder(session, number)
    return holder


def is_released(holder: Holder | None, session: int, before: int) -> bool:
    """Return whether a `Release` of the grants below `before` ends a lease; 0 stands for all."""
    if holder is None or holder.session != session:
        return False
    return not before or holder.number < before


def _without(sessions: tuple[int, ...], session: int) -> tuple[int, ...]:
    if session not in sessions:
        return sessions
    at = sessions.index(session)
    return sessions[:at] + sessions[at + 1 :]
