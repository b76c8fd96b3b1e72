"""A metadata shard leader's lease table: which sessions may cache which inodes.

READ leases and OPEN pins are volatile and live here; WRITE leases are replicated in the shard's
state. A client stops trusting its leases `TERM_MS` after it *sent* its last acknowledged renewal.
The leader counts from when it *received* that renewal, so it always waits longer than the client
trusts.

A session belongs to the member (role and name) that opened it with this leader. Requests for it
from any other member are refused.

A session that has not answered a recall is *lapsed*: it is neither renewed nor served until its
client has acknowledged the revocation (`recalls`). An open file may be protected by nothing but its
lease, so the revoked leases count as pins until then. Of a *parked* session only pins remain
(`silent_sessions`).

The table only passes events to each inode's state machine, `cfs.core.leases.leader`, which decides.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import trio

from cfs.core.api.meta import Held, Lease
from cfs.core.errors import Refused, SessionExpired, SessionUnknown
from cfs.core.leases.leader import LeaderLease, is_late
from cfs.net.rpc import Peer

TERM_MS = 3000
"""How long a client's caching leases last without renewal, in milliseconds.

After a leader dies, it counts from the last heartbeat plus the 0.75 s leader lease (`grace_ends`),
and sessions get 2 s after an election (<= 2.2 s). Either way mutations pause for less than 5 s.
"""
MARGIN_MS = 250
"""Extra wait after a lease term, to allow for clock drift."""
REASSERT_MS = 2000
"""The minimum time that clients get to reclaim their leases from a new shard leader.

Clients renew three times a lease term.
"""
FORGET_S = 60.0
"""The silence after which a client session is parked or expired, although it blocks no other.

A longer `lock_grace_s` replaces it.
"""
_UNUSED = LeaderLease()


class Session:
    """A metadata shard leader's in-memory state for one client session."""

    __slots__ = (
        "doomed",
        "drained",
        "failing_since",
        "generation",
        "lapsed",
        "opened",
        "owner",
        "peer",
        "presumed",
        "read",
        "reconnected",
        "renewed_at",
        "restarts",
        "serial",
        "session",
        "stored_at",
        "stored_ops",
        "stored_seq",
        "unpinned",
        "uploaded_at",
    )

    def __init__(self, session: int, peer: Peer, now: float) -> None:
        self.session = session
        self.owner = peer.role, peer.name
        self.peer = peer
        self.renewed_at = now
        self.read: set[int] = set()
        self.opened: set[int] = set()
        self.presumed: set[int] = set()
        """The inodes in `opened` that the client has not pinned itself."""
        self.generation = 0
        """The highest `Renew.generation` that the client has sent."""
        self.unpinned: tuple[int, ...] | None = None
        """See `Renew.unpinned`."""
        self.drained = 0
        """The highest `Renew.drained` that is recorded, or is being proposed."""
        self.doomed = False
        self.lapsed = False
        self.restarts = False
        self.serial = 0
        """See `Renew.serial`."""
        self.reconnected = trio.Event()
        self.stored_at = -math.inf
        """When the shard last stored a change that the client had buffered or queued."""
        self.stored_ops = self.stored_seq = 0
        """The number of those changes in this term, and the sequence number after the last."""
        self.uploaded_at = -math.inf
        """When the client last reported an upload that advances, or that waits for the cluster."""
        self.failing_since: dict[str, float] = {}
        """The storage classes whose nodes it cannot reach, each with its first such report."""

    def note_uploads(self, uploads: Mapping[str, bool]) -> None:
        """Take a renewal's `Renew.uploads`."""
        now, since = trio.current_time(), self.failing_since
        self.failing_since = {name: since.get(name, now) for name, ok in uploads.items() if not ok}
        if any(uploads.values()):
            self.uploaded_at = now

    def note_stored(self, first_seq: int, count: int) -> None:
        """Count buffered or queued changes as progress, unless they are a repetition."""
        self.stored_ops += count
        if first_seq + count > self.stored_seq:
            self.stored_seq, self.stored_at = first_seq + count, trio.current_time()

    def bind(self, peer: Peer) -> None:
        """Attach the client session to a connection, which must come from the session's owner.

        Raises Refused for another member.
        """
        if peer is not self.peer:
            if (peer.role, peer.name) != self.owner or peer.scope != self.peer.scope:
                raise not_owned(self.session, peer)
            self.peer = peer

    def check_not_lapsed(self) -> None:
        """Raise SessionUnknown if the client must first learn which leases were revoked."""
        if self.lapsed:
            raise SessionUnknown(f"session {self.session} has lost leases; open it, then retry")

    def heard_at(self) -> float:
        """Return the last sign of life. On a slow link, renewals wait behind a large request."""
        return max(self.renewed_at, self.peer.trickled_at)

    def is_gone(self) -> bool:
        """Return whether the client's process is known to have ended.

        A proxy closes its connections when a link fails, so that proves nothing of a mount.
        """
        return self.doomed or (self.peer.hung_up_at < math.inf and not self.restarts)

    def trusted_until(self) -> float:
        """Return the trio time by which the client has stopped trusting its leases."""
        return self.renewed_at + (TERM_MS + MARGIN_MS) / 1000


class Parked(NamedTuple):
    """The member and the pins of a parked session."""

    name: str
    pins: tuple[int, ...]
    may_be_older: bool = True
    """Whether its client may run an older release. A new leader does not know."""


def not_owned(session: int, peer: Peer) -> Refused:
    """Return the error for a request that uses another cluster member's session."""
    return Refused(
        f"session {session} does not belong to {peer.role} {peer.name}", foreign_session=True
    )


def grace_ends(now: float, others_over: float) -> float:
    """Return when the grace period for reclaiming leases from a new leader ends, in trio time.

    Volatile leases that are not reasserted have expired by then.

    Every renewal was answered under a leader's lease, so none later than `others_over`, when all
    earlier leaders' leases had ended; the election has used up a part of the term since.
    """
    term_over = min(now, others_over) + (TERM_MS + MARGIN_MS) / 1000
    return max(term_over, now + REASSERT_MS / 1000)


class LeaseTable:
    """The in-memory (unreplicated) leases of one metadata shard, for one term of leadership."""

    def __init__(self) -> None:
        self.sessions: dict[int, Session] = {}
        self.unasserted: set[int] = set()
        """The client sessions that have not reclaimed their leases since the leader changed."""
        self.absent: set[int] = set()
        """The sessions whose pins this leader does not know, even if it waits for them no more."""
        self.parked: dict[int, Parked] = {}
        self.asserted = trio.Event()
        self._leases: dict[int, LeaderLease] = {}
        self._openers: dict[int, tuple[int, ...]] = {}
        """The client sessions that hold each inode open.

        There is usually one, for which a tuple takes 48 bytes and a set 216.
        """

    # --- sessions

    def require_session(self, session: int, peer: Peer, *, bind: bool = True) -> Session:
        """Return a client session that is open with this leader.

        With `bind`, its recalls go to this connection from now on.

        Raises SessionUnknown, SessionExpired, or Refused if it belongs to another member.
        """
        entry = self.sessions.get(session)
        if entry is None:
            message = f"session {session} is not open with this leader; open it, then retry"
            raise SessionUnknown(message)
        if bind:
            entry.bind(peer)
        elif (peer.role, peer.name) != entry.owner:
            raise not_owned(session, peer)
        if entry.doomed:
            raise SessionExpired(f"session {session} did not answer a recall in time")
        entry.check_not_lapsed()
        return entry

    def open(self, session: int, peer: Peer, held: Iterable[Held]) -> Session:
        """Register a client session with this leader, or attach it to a new connection.

        The leases in `held` apply only to a new session.
        """
        entry = self.sessions.get(session)
        if entry is None:
            entry = self.sessions[session] = Session(session, peer, trio.current_time())
            for lease in held:
                self._use(lease.ino).reasserted(session, lease.modes)
                self._index(entry, lease.ino)
            for ino in self._unpark(session):
                self.pin(entry, ino)
                entry.presumed.add(ino)
        entry.bind(peer)
        entry.renewed_at = max(entry.renewed_at, trio.current_time())
        entry.reconnected.set()
        entry.reconnected = trio.Event()
        self.settle(session)
        self.absent.discard(session)
        return entry

    def lapse(self, entry: Session, inos: Iterable[int]) -> None:
        """Stop serving a session that is about to lose its READ leases and those on `inos`."""
        entry.lapsed = True
        for ino in {*entry.read, *inos} - entry.opened:
            self.pin(entry, ino)
            entry.presumed.add(ino)

    def resume(self, entry: Session) -> None:
        """Serve a lapsed session again, after its client has reasserted its pins."""
        entry.lapsed = False
        for ino in list(entry.presumed):
            self._unpin(entry, ino)

    def drop_reads(self, entry: Session) -> None:
        """Remove all READ leases of a session."""
        for ino in list(entry.read):
            self._drop_read(entry, ino)

    def extend_deadlines(self, seconds: float) -> None:
        """Extend all leases by the time this leader was suspended and could not renew them."""
        for entry in self.sessions.values():
            entry.renewed_at = min(entry.renewed_at + seconds, trio.current_time())

    def settle(self, session: int) -> None:
        """Stop waiting for a client session to reclaim its leases after a leader change."""
        if session in self.unasserted:
            self.unasserted.discard(session)
            self.asserted.set()
            self.asserted = trio.Event()

    def forget(self, session: int) -> set[int]:
        """Drop a client session and its leases; return the inodes that it had open."""
        self.settle(session)
        self.absent.discard(session)
        entry = self.sessions.pop(session, None)
        if entry is None:
            return set(self._unpark(session))
        self.drop_reads(entry)
        opened = set(entry.opened)
        for ino in opened:
            self._unpin(entry, ino)
        return opened

    def park(self, session: int, parked: Parked) -> None:
        """Keep nothing of a session but some pins, until it is opened or forgotten."""
        self.forget(session)
        self.parked[session] = parked
        for ino in parked.pins:
            self._openers[ino] = (*self._openers.get(ino, ()), session)

    def _unpark(self, session: int) -> tuple[int, ...]:
        pins = self.parked.pop(session).pins if session in self.parked else ()
        for ino in pins:
            self._remove_opener(session, ino)
        return pins

    # --- leases

    def of(self, ino: int) -> LeaderLease:
        """Return an inode's state machine, for questions only."""
        return self._leases.get(ino) or _UNUSED

    def grant(self, entry: Session, ino: int, writer: int | None, modes: int) -> int:
        """Grant READ and OPEN as far as possible; return the modes that the reply may report."""
        if modes & Lease.OPEN:
            self.pin(entry, ino)
        held = self._use(ino).grant(entry.session, writer, modes)
        self._index(entry, ino)
        return held | (Lease.OPEN if ino in entry.opened else Lease.NONE)

    def downgrade(self, entry: Session, ino: int, writer: int | None) -> None:
        """Record READ for a release of WRITE that waits for nothing."""
        self._use(ino).downgrade(entry.session, writer)
        self._index(entry, ino)

    def hand_back(self, entry: Session, ino: int, writer: int | None) -> bool:
        """Record READ for a release of WRITE; return False if the release would have to wait."""
        may_release = self._use(ino).hand_back(entry.session, writer)
        self._index(entry, ino)
        return may_release

    def drop(self, entry: Session, drops: Iterable[Held], generation: int) -> None:
        """Remove the READ leases and pins that a renewal gives up, unless it is late."""
        entry.generation = max(entry.generation, generation)
        for drop in () if is_late(generation, entry.generation) else drops:
            if drop.modes & Lease.READ and drop.ino in entry.read:
                self._drop_read(entry, drop.ino)
            if drop.modes & Lease.OPEN and drop.ino in entry.opened:
                self._unpin(entry, drop.ino)

    def read_inos(self) -> list[int]:
        """List the inodes on which any client session holds a READ lease."""
        return [ino for ino, lease in self._leases.items() if lease.readers]

    def mark_pending(self, session: int, inos: Iterable[int]) -> None:
        """Withhold leases on inodes from all clients but the one that is about to change them.

        This lasts until `clear_pending`.
        """
        for ino in inos:
            self._use(ino).begin_change(session)

    def clear_pending(self, session: int, inos: Iterable[int]) -> None:
        """Stop withholding leases on inodes that a client session was about to change.

        This undoes one `mark_pending`.
        """
        for ino in inos:
            self._leases[ino].end_change(session)
            self._prune(ino)

    # --- recalls

    def begin_recall(self, session: int, ino: int) -> None:
        """Grant a session no lease on an inode until `end_recall`."""
        self._use(ino).begin_recall(session)

    def answered(
        self, entry: Session, ino: int, writer: int | None, *, writes: bool, downgrades: bool
    ) -> bool:
        """Take the answer to a recall; return whether to propose the end of the WRITE lease."""
        if self.sessions.get(entry.session) is not entry:
            return False
        lease = self._leases[ino]
        is_returned = lease.answered(entry.session, writer, writes=writes, downgrades=downgrades)
        self._index(entry, ino)
        return is_returned

    def end_recall(self, session: int, ino: int) -> None:
        """Note that a recall was abandoned, or that its outcome is in the log."""
        self._leases[ino].end_recall(session)
        self._prune(ino)

    # --- pins

    def pin(self, entry: Session, ino: int) -> None:
        """Record that a client holds an inode open."""
        entry.presumed.discard(ino)
        if ino not in entry.opened:
            entry.opened.add(ino)
            self._openers[ino] = (*self._openers.get(ino, ()), entry.session)

    def openers(self, ino: int) -> list[int]:
        """List the client sessions that hold the inode open."""
        return list(self._openers.get(ino, ()))

    def opened(self, ino: int) -> bool:
        """Return whether any client session holds the inode open."""
        return ino in self._openers

    def _unpin(self, entry: Session, ino: int) -> None:
        entry.opened.remove(ino)
        entry.presumed.discard(ino)
        self._remove_opener(entry.session, ino)

    def _remove_opener(self, session: int, ino: int) -> None:
        if others := tuple(s for s in self._openers[ino] if s != session):
            self._openers[ino] = others
        else:
            del self._openers[ino]

    # --- the table of state machines

    def _use(self, ino: int) -> LeaderLease:
        lease = self._leases.get(ino)
        if lease is None:
            lease = self._leases[ino] = LeaderLease()
        return lease

    def _drop_read(self, entry: Session, ino: int) -> None:
        self._leases[ino].drop(entry.session)
        self._index(entry, ino)

    def _index(self, entry: Session, ino: int) -> None:
        """Update a session's list of READ leases after an event."""
        if entry.session in self._leases[ino].readers:
            entry.read.add(ino)
        else:
            entry.read.discard(ino)
            self._prune(ino)

    def _prune(self, ino: int) -> None:
        if self._leases[ino].is_unused:
            del self._leases[ino]
