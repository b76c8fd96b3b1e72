"""The state machine that decides the fate of one file's uncommitted data: store, wait or discard.

    state      the data was written                    with its lease   after a loss of the lease
    CLEAN      -
    GUARDED    under no lock, or under locks that      STORE            WAIT for the next grant
               the shards still have on record
    UNLOCKED   under a lock that its program gave up   STORE            DISCARD
    FORFEITED  under a lock that its program has lost  DISCARD          DISCARD

No other client sees a file while its WRITE lease is on record. Data that is stored under an
unbroken lease therefore counts as written before any later holder of a lock has looked. After a
loss of the lease, the data is stored only if no other session has changed the file, and none can
have taken one of its locks.

The data knows the locked files that covered the writes, and the `Tenure` of each writing program:
its exclusive locks at that moment, and the changes of names that it had made, which may be lock
files. An event has the same effect whether it comes before or after the loss of the lease.
"""

from __future__ import annotations

import enum
from collections.abc import Collection
from typing import NamedTuple

import msgspec

WRITERS_MAX = 256
"""The most programs that are remembered for a file that never becomes clean."""
ANY_FILE = 0
"""Stands for all the files that a program locks, if they are too many to list."""


class State(enum.IntEnum):
    """The state of a file's uncommitted data. The higher of two states applies to their union."""

    CLEAN = 0
    GUARDED = 1
    UNLOCKED = 2
    FORFEITED = 3


class Verdict(enum.Enum):
    """The action that the client must take with a file's uncommitted data."""

    STORE = enum.auto()
    WAIT = enum.auto()
    """Reach the shards of the data's locks, and then acquire the WRITE lease again."""
    DISCARD = enum.auto()


class Grant(NamedTuple):
    """The facts that a client has when it gets a lost WRITE lease back."""

    base_version: int
    """The data version on which the uncommitted data builds."""
    data_version: int
    own_since: int
    """The data version since which only this session has changed the file's data."""
    is_permitted: bool
    """Whether the file's protection and set-id bits, and a gateway's lease, still allow them."""
    knows_locks: bool
    """Whether the client would know by now if it had lost one of the data's locks."""


class Tenure(NamedTuple):
    """The locks on which a program may rely when it makes a change."""

    files: frozenset[int] = frozenset()
    """The files on which it holds an exclusive lock."""
    changes: int = 0
    """The number of the client's latest change of metadata."""


NO_TENURE = Tenure()


def includes(files: Collection[int], ino: int, *, is_holder: bool) -> bool:
    """Return whether a tenure's files include one, given whether its program has locked that."""
    return ino in files or (is_holder and ANY_FILE in files)


class Fate(msgspec.Struct, gc=False):
    """The state of one file's uncommitted data. Only its own methods change it.

    The *sent* data belongs to a flush, and the *unsent* data was written since that began.
    """

    sent: State = State.CLEAN
    unsent: State = State.CLEAN
    sent_locks: frozenset[int] = frozenset()
    unsent_locks: frozenset[int] = frozenset()
    sent_held: frozenset[int] = frozenset()
    unsent_held: frozenset[int] = frozenset()
    """The `Tenure.files` of the writes."""
    changes: int = 0
    """The `Tenure.changes` of the last write."""
    writers: tuple[int | None, ...] = ()
    """The programs that have written since the file was clean; None stands for a gateway."""

    @property
    def state(self) -> State:
        """The state of all the data, which is committed or discarded together."""
        return max(self.sent, self.unsent)

    @property
    def locks(self) -> frozenset[int]:
        """The locked files that covered the writes."""
        return self.sent_locks | self.unsent_locks

    @property
    def tenure(self) -> Tenure:
        """All the locks on which the data relies, and the `Tenure.changes` of the last write."""
        return Tenure(self.locks | self.sent_held | self.unsent_held, self.changes)

    def is_under(self, ino: int, holders: Collection[int | None] = ()) -> bool:
        """Return whether data was written under a lock on a file, which the `holders` have had."""
        return any(self._under(ino, holders))

    def _under(self, ino: int, holders: Collection[int | None]) -> tuple[bool, bool]:
        """Answer `is_under` for the sent data and for the unsent data."""
        wrote = any(writer is not None and writer in holders for writer in self.writers)
        return (
            ino in self.sent_locks or includes(self.sent_held, ino, is_holder=wrote),
            ino in self.unsent_locks or includes(self.unsent_held, ino, is_holder=wrote),
        )

    # --- the data

    def write(
        self, program: int | None, locks: Collection[int] = (), tenure: Tenure = NO_TENURE
    ) -> None:
        """Note a write under the WRITE lease, and the locked files that cover it."""
        self.unsent = self.unsent or State.GUARDED
        if program not in self.writers:
            self.writers = (*self.writers[-WRITERS_MAX:], program)
        if locks and not self.unsent_locks.issuperset(locks):
            self.unsent_locks = self.unsent_locks.union(locks)
        held, self.changes = tenure
        if not held <= self.unsent_held:
            self.unsent_held |= held

    def send(self) -> None:
        """Note that a flush has taken all the data. After a refusal it stays `sent`."""
        self.sent, self.sent_locks = self.state, self.locks
        self.unsent, self.unsent_locks = State.CLEAN, frozenset()
        self.sent_held, self.unsent_held = self.sent_held | self.unsent_held, frozenset()

    def stored(self) -> None:
        """Note that the shard has the sent data."""
        self.sent, self.sent_locks, self.sent_held = State.CLEAN, frozenset(), frozenset()

    def clean(self) -> None:
        """Note that all the data is stored or discarded."""
        self.send()
        self.stored()
        self.writers, self.changes = (), 0

    # --- its locks

    def locks_lost(self, ino: int) -> None:
        """Note that the client has lost its locks on a file."""
        self._reach(State.FORFEITED, sent=ino in self.sent_locks, unsent=ino in self.unsent_locks)

    def locks_ended(self, ino: int, holders: Collection[int | None]) -> None:
        """Note that other clients may lock a file, on which the `holders` had locks."""
        sent, unsent = self._under(ino, holders)
        self._reach(State.UNLOCKED, sent=sent, unsent=unsent)

    def holder_stopped(self, program: int, ino: int) -> None:
        """Note that a program has lost an exclusive lock on a file while it held it."""
        if program in self.writers:
            sent, unsent = self._under(ino, (program,))
            self._reach(State.FORFEITED, sent=sent, unsent=unsent)

    def program_stopped(self, program: int, change: int) -> None:
        """Note that a program has lost the change of a name that has a given number."""
        if program in self.writers and self.changes >= change:
            self._reach(State.FORFEITED)

    def handle_fenced(self) -> None:
        """Note that a writable handle of the file has lost a lock, which may be on any file."""
        self._reach(State.UNLOCKED)

    def _reach(self, state: State, *, sent: bool = True, unsent: bool = True) -> None:
        if sent and self.sent:
            self.sent = max(self.sent, state)
        if unsent and self.unsent:
            self.unsent = max(self.unsent, state)

    # --- verdicts

    def verdict(self, *, is_leased: bool) -> Verdict:
        """Decide on the data, given whether the lease under which it was written still lasts."""
        state = self.state
        if state is State.FORFEITED or (state is State.UNLOCKED and not is_leased):
            return Verdict.DISCARD
        return Verdict.STORE if is_leased else Verdict.WAIT

    def granted(self, grant: Grant) -> Verdict:
        """Decide on the data when its lost lease is granted again; WAIT leaves the grant unused."""
        is_current = grant.own_since <= grant.base_version <= grant.data_version
        if self.verdict(is_leased=False) is Verdict.DISCARD:
            return Verdict.DISCARD
        if not (is_current and grant.is_permitted):
            return Verdict.DISCARD
        return Verdict.STORE if grant.knows_locks else Verdict.WAIT
