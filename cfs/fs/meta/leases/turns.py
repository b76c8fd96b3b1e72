"""Shares out contended inodes in bounded turns, on a metadata shard leader.

Requests for WRITE queue at the inode's latch, in order of arrival. The first one recalls the
holder, and the recall says how long the holder's turn may last. The inode's other writers wait for
a turn; any other session cuts it short, unless there are many writers. The reads and lock requests
that waited for a recall are served before the next writer.

Turns only delay recalls and grants, by limited times. Safety does not depend on them, and a new
leader starts without any.
"""

from __future__ import annotations

import contextlib
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence

import trio

from cfs.core.api.session import SHORT_TURN_MS

TURN_S = 0.1
TURN_COMMITS = 40
"""A turn lasts `TURN_S`, or as long as this many commits on a slow cluster.

Passing a lease on takes as long as five to ten commits.
"""
ROUND_S = 0.4
"""The limit on the sum of the turns that a writer waits for."""
LISTING_TURNS, LISTING_S_MAX = 4, 0.8
"""The length of the turn of the sessions that are listing a directory, and its limit."""
PASSING_S = 0.25
"""How long a grant waits for the reads, and then the locks, that the previous lease has delayed."""
PASSED_S_MAX = 3.0
"""The sum of others' turns after which a writer that asks for none stops waiting for them."""
CROWD = 3
"""From this many writers, readers wait for a turn too: a writer that is cut short loses a round."""
WRITER_S = 5.0
"""How long a session counts as a writer of an inode; longer than one round."""
SHARED_S = 10.0
SHARED_MAX = 4096
"""How long an inode counts as shared after its last conflict, and how many do."""


class _Writer:
    __slots__ = ("at", "passed_s")

    def __init__(self) -> None:
        self.at = 0.0
        self.passed_s = 0.0
        """The turns offered to other sessions since this one last asked for the lease."""


class _Shared:
    """The recent users of one contended inode."""

    __slots__ = ("conflict_at", "lockers", "owed_until", "writers")

    def __init__(self) -> None:
        self.conflict_at = 0.0
        self.writers: dict[int, _Writer] = {}
        self.owed_until = 0.0
        """Until when readers wait for a turn too, because the writers have waited for them."""
        self.lockers: dict[int, trio.Event] = {}

    def recent_writers(self) -> dict[int, _Writer]:
        horizon = trio.current_time() - WRITER_S
        self.writers = {session: w for session, w in self.writers.items() if w.at > horizon}
        return self.writers


class Turns:
    """The turns on the contended inodes of one shard."""

    def __init__(self, is_enabled: Callable[[], bool]) -> None:
        self.is_enabled = is_enabled
        self._shared: OrderedDict[int, _Shared] = OrderedDict()
        self._reads: dict[int, list[trio.Event]] = {}
        """The reads that wait for the recall of a WRITE lease, by inode."""
        self._commit_s = 0.0

    # --- the users of an inode

    def is_shared(self, ino: int) -> bool:
        """Return whether clients have recently competed for an inode."""
        return self._get(ino) is not None

    def note_conflict(self, ino: int) -> None:
        """Count an inode as shared from now on."""
        if not self.is_enabled():
            return
        shared = self._shared[ino] = self._shared.get(ino) or _Shared()
        self._shared.move_to_end(ino)
        shared.conflict_at = trio.current_time()
        while len(self._shared) > SHARED_MAX or not self.is_shared(next(iter(self._shared))):
            self._shared.popitem(last=False)

    def note_writer(self, session: int, ino: int, *, wants_turn: bool) -> None:
        """Count a session among the writers of an inode, if the inode is shared."""
        if (shared := self._get(ino)) is not None:
            writer = shared.recent_writers().setdefault(session, _Writer())
            writer.at = trio.current_time()
            if wants_turn:
                writer.passed_s = 0.0

    def is_only_writer(self, session: int, ino: int) -> bool:
        """Return whether no other session is known to have changed an inode recently."""
        shared = self._get(ino)
        return shared is None or shared.recent_writers().keys() <= {session}

    def waits_for_turns(self, session: int, ino: int) -> bool:
        """Return whether a session's request lets the holders of an inode finish their turns."""
        if (shared := self._get(ino)) is None:
            return False
        writers = shared.recent_writers()
        if (writer := writers.get(session)) is None:
            return bool(session) and len(writers) >= CROWD
        return writer.passed_s < PASSED_S_MAX

    # --- the length of turns

    def offer_ms(self, holder: int, ino: int, *, writes: bool, is_awaited: bool) -> int:
        """Return the length of the turn to announce in a recall, or 0 for none."""
        if (shared := self._get(ino)) is None:
            return 0
        if not is_awaited:
            owed_ms = round(1000 * (shared.owed_until - trio.current_time()))
            return max(SHORT_TURN_MS, min(owed_ms, round(1000 * TURN_S))) if writes else 0
        turn_s = max(TURN_S, TURN_COMMITS * self._commit_s)
        if not writes:
            return round(1000 * min(LISTING_S_MAX, LISTING_TURNS * turn_s))
        others = [w for session, w in shared.recent_writers().items() if session != holder]
        turn_s = min(turn_s, ROUND_S / max(1, len(others)))
        for writer in others:
            writer.passed_s += turn_s
        return max(SHORT_TURN_MS, round(1000 * turn_s))

    def note_commit(self, seconds: float) -> None:
        """Record the duration of a commit, which measures the speed of the cluster."""
        self._commit_s += (seconds - self._commit_s) / 4

    def note_listing(self, ino: int, seconds: float) -> None:
        """Repay the writers of an inode for the time that they have waited for a reader."""
        if (shared := self._get(ino)) is not None:
            shared.owed_until = max(shared.owed_until, trio.current_time() + seconds)

    # --- between two writers

    async def let_others_pass(self, ino: int) -> None:
        """Wait briefly for the reads and lock requests that the previous writer has delayed."""
        with trio.move_on_after(PASSING_S):
            for served in list(self._reads.get(ino, ())):
                await served.wait()
        shared = self._get(ino)
        if shared is not None and shared.lockers:
            with trio.move_on_after(PASSING_S):
                for retried in list(shared.lockers.values()):
                    await retried.wait()
            shared.lockers.clear()

    @contextlib.contextmanager
    def reading(self, inos: Sequence[int]) -> Iterator[None]:
        """Keep the next writers of these inodes waiting, briefly, until the block ends."""
        served = trio.Event()
        for ino in inos:
            self._reads.setdefault(ino, []).append(served)
        try:
            yield
        finally:
            served.set()
            for ino in inos:
                self._reads[ino].remove(served)
                if not self._reads[ino]:
                    del self._reads[ino]

    def lock_refused(self, session: int, ino: int) -> None:
        """Note that a WRITE lease has kept a session from locking a file; it will try again."""
        self.note_conflict(ino)
        if (shared := self._get(ino)) is not None:
            shared.lockers.setdefault(session, trio.Event())

    def lock_retried(self, session: int, ino: int) -> None:
        """Stop waiting for a session's lock request."""
        shared = self._shared.get(ino)
        if shared is not None and session in shared.lockers:
            shared.lockers.pop(session).set()

    def _get(self, ino: int) -> _Shared | None:
        shared = self._shared.get(ino)
        return shared if shared and trio.current_time() < shared.conflict_at + SHARED_S else None
