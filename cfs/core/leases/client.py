"""The state machine of one client's lease on one inode.

    state      the client may              entered by              left by
    NONE       only call the shard
    ACQUIRING  do as before                `acquire`               `granted`, `acquire_ended`
    READ       serve from its cache        `granted`, `surrender`, `recall`, `lose`
                                           `downgrade`
    WRITE      also change cached state    `granted`, `created`    `recall`, `lose`, `release`,
                                           `resumed`               `downgrade`, `suspend`
    SUSPENDED  serve from its cache        `suspend`               `resumed`, `granted`, and all
                                                                   that end WRITE
    RECALLED   finish work in progress     `recall`, `hand_back`,  `answer`
                                           `give_up`
    RELEASING  only call the shard         `release`, `send_drop`  `released`, `dropped`

The invariant is that the shard has on record every lease in `modes`, for as long as the session is
trusted. Replies overtake each other and the messages that end a lease, so the client numbers its
requests. Each event that may end a lease raises a *cutoff* to the `newest` request number, and
replies up to the cutoff are not cached. `floor` is the cutoff of the whole shard, which a
reassertion raises.

A release must not end a lease that is granted later. A numbered one cannot (`leader.is_released`),
so RELEASING ends when it is sent. Any other keeps grants out until it can no longer take effect.

A suspended lease is a WRITE lease without a grace period. The shard never has a lease on record as
suspended while its client may change the inode.
"""

from __future__ import annotations

import enum

import msgspec

from cfs.core.api.meta import Lease

_READ, _WRITE = int(Lease.READ), int(Lease.WRITE)


class State(enum.Enum):
    """The state of a client's lease on an inode."""

    NONE = enum.auto()
    ACQUIRING = enum.auto()
    READ = enum.auto()
    WRITE = enum.auto()
    SUSPENDED = enum.auto()
    RECALLED = enum.auto()
    RELEASING = enum.auto()


class Action(enum.Enum):
    """The action that the client must take after an event."""

    IGNORE = enum.auto()
    WAIT = enum.auto()
    """Repeat the event once the recall, release or request that is in progress has ended."""
    SEND = enum.auto()
    CACHE = enum.auto()
    FORGET = enum.auto()
    """Drop all cached state."""
    KEEP_ATTRIBUTES = enum.auto()
    """Drop all cached state except the attributes."""


class ClientLease(msgspec.Struct, gc=False):
    """A client's lease on one inode. Only its own methods change it."""

    modes: int = 0
    """The READ and WRITE leases that cover the cached state."""
    recalled: int = 0
    """The modes that the recall in progress takes."""
    acquiring: int = 0
    """The number of `Acquire` operations in flight."""
    is_release_due: bool = False
    releasing: int = 0
    """The number of unnumbered releases of WRITE that may still take effect."""
    dropping: int = 0
    """The number of renewals that may still drop READ or the pin."""
    cutoff: int = 0
    write_cutoff: int = 0
    """A grant of WRITE alone to a later request is valid even up to `cutoff`.

    That request may have waited while READ was recalled or dropped, which does not concern it.
    """
    began: int = 0
    """The newest request when the present lease began."""
    granted_to: int = 0
    """The request whose reply has last granted a lease."""
    is_suspended: bool = False
    suspending: int = 0
    """The number of suspensions that may still take effect."""

    @property
    def state(self) -> State:
        """The state, as the module's table names it."""
        if self.recalled:
            return State.RECALLED
        if self.modes & _WRITE:
            return State.SUSPENDED if self.is_suspended else State.WRITE
        if self.is_release_due or self.releasing or self.dropping:
            return State.RELEASING
        if self.acquiring:
            return State.ACQUIRING
        return State.READ if self.modes else State.NONE

    @property
    def is_writable(self) -> bool:
        """Whether the client may begin to change the cached state."""
        return not (self.recalled or self.is_suspended) and self.modes & _WRITE != 0

    @property
    def is_resumable(self) -> bool:
        """Whether a `ResumeLeases` may be sent, which no suspension could overtake."""
        return self.is_suspended and not (self.suspending or self.recalled)

    def is_obsolete(self, oldest: int) -> bool:
        """Return whether a new machine would treat the requests from `oldest` on in this way."""
        is_unused = self.state is State.NONE and not self.suspending
        return is_unused and max(self.cutoff, self.write_cutoff) < oldest

    # --- replies

    def is_current(self, request: int, floor: int) -> bool:
        """Return whether nothing can have ended a READ lease or pin that a request was granted."""
        return request > self.cutoff and request > floor and not (self.dropping or self.releasing)

    def covers(self, request: int, floor: int) -> bool:
        """Return whether the present lease, if any, has lasted since the shard computed a reply."""
        is_covered = request > self.began or request == self.granted_to
        return is_covered and self.is_current(request, floor)

    def judge(self, request: int, floor: int, modes: int) -> Action:
        """Return what `granted` would, without changing anything."""
        if modes != _WRITE:
            return Action.CACHE if self.is_current(request, floor) else Action.IGNORE
        if self.releasing or request <= floor:
            return Action.IGNORE
        if request > self.write_cutoff:
            return Action.WAIT if self.recalled else Action.CACHE
        return Action.CACHE if request > self.cutoff else Action.IGNORE

    def granted(self, request: int, floor: int, modes: int, newest: int) -> Action:
        """Take the lease that the reply to a request grants: CACHE, IGNORE or WAIT."""
        action = self.judge(request, floor, modes)
        if action is Action.CACHE:
            if not self.modes:
                self.began = newest
            self.modes |= modes
            self.granted_to = request
            if modes & _WRITE:
                self.is_release_due = self.is_suspended = False
        return action

    def created(self) -> None:
        """Take the leases that the shard will grant when it creates the inode."""
        self.modes = _READ | _WRITE

    def outdate(self, newest: int) -> None:
        """Keep the replies to all requests in flight out of the cache."""
        self.cutoff = self.write_cutoff = newest

    def changed(self, newest: int) -> None:
        """Note a change by this client, which the attributes in a grant on its way may predate."""
        self.write_cutoff = newest

    # --- acquiring

    def acquire(self) -> Action:
        """Ask for WRITE: SEND, which `acquire_ended` must follow, or WAIT."""
        if self.releasing:
            return Action.WAIT
        self.acquiring += 1
        return Action.SEND

    def acquire_ended(self) -> None:
        """Note that an `Acquire` was answered or abandoned."""
        self.acquiring -= 1

    # --- suspending

    def suspend(self, newest: int) -> Action:
        """Stop making changes under an unused WRITE lease: SEND or IGNORE.

        The suspension must be numbered like a release, and `suspended` must follow it.
        """
        if not self.is_writable or self.acquiring:
            return Action.IGNORE
        self.is_suspended = True
        self.suspending += 1
        self.outdate(newest)
        return Action.SEND

    def suspended(self) -> None:
        """Note that a suspension can no longer take effect."""
        self.suspending -= 1

    def resumed(self, request: int) -> None:
        """Take the reply to a `ResumeLeases`, unless the lease was suspended again since."""
        if request > self.write_cutoff:
            self.is_suspended = False

    # --- recalls

    def recall(self, newest: int, *, writes: bool) -> None:
        """Begin a recall; `writes` is False if the leader will drop no WRITE lease for it."""
        assert not self.recalled, "one recall at a time"
        self.recalled = _READ | _WRITE if writes else _READ
        self._outdate_recalled(newest)

    def hand_back(self, newest: int) -> Action:
        """Begin a recall of the client's own, in which a release leaves READ: SEND or IGNORE."""
        if not self.is_writable or self.dropping:
            return Action.IGNORE
        self.modes |= _READ  # a new leader must learn of it
        self.recall(newest, writes=True)
        return Action.SEND

    def give_up(self, newest: int) -> Action:
        """Begin a recall of the client's own, in which a release leaves nothing: SEND or IGNORE.

        The release must be numbered and follow the queued changes. `answer` follows its reply.
        """
        if not self.is_writable:
            return Action.IGNORE
        self.recall(newest, writes=True)
        self.lose(newest)
        return Action.SEND

    def surrender(self, newest: int, floor: int, *, downgrades: bool) -> Action:
        """End a recalled lease whose changes are all stored: FORGET or KEEP_ATTRIBUTES.

        `downgrades` means that the leader will record READ in place of WRITE.
        """
        was_written = self.modes & _WRITE
        self.recalled |= was_written
        self.is_suspended = False
        self._outdate_recalled(newest)
        if downgrades and was_written and self.is_current(newest + 1, floor):
            self.modes, self.began = _READ, newest
            return Action.KEEP_ATTRIBUTES
        self.modes = 0
        return Action.FORGET

    def answer(self, newest: int) -> None:
        """End a recall. One that was interrupted before `surrender` leaves the lease as it is."""
        self._outdate_recalled(newest)
        self.recalled = 0

    def _outdate_recalled(self, newest: int) -> None:
        self.cutoff = newest
        if self.recalled & _WRITE:
            self.write_cutoff = newest

    # --- losing and releasing

    def lose(self, newest: int) -> None:
        """Stop using the leases, whether or not the shard still has them on record."""
        self.modes, self.is_suspended = 0, False
        self.outdate(newest)

    def release(self, newest: int) -> None:
        """Stop using the leases, and have WRITE released unless it is granted again first."""
        self.lose(newest)
        self.is_release_due = True

    def downgrade(self, newest: int) -> Action:
        """Keep only READ, and the cache, of an unused WRITE lease: SEND or IGNORE.

        The release must be numbered, and must ask the leader to record READ.
        """
        if not self.modes & _WRITE or self.recalled or self.acquiring or self.dropping:
            return Action.IGNORE
        self.modes, self.is_suspended = _READ, False
        self.outdate(newest)
        return Action.SEND

    def send_release(self, newest: int, *, is_numbered: bool) -> Action:
        """Decide on a release that was scheduled: SEND, IGNORE or WAIT.

        `released` must follow the sending of one that is not numbered.
        """
        if not self.is_release_due:
            return Action.IGNORE
        if self.acquiring:
            return Action.WAIT
        self.is_release_due = False
        self.releasing += not is_numbered
        self.outdate(newest)
        return Action.SEND

    def released(self, newest: int) -> None:
        """Note that an unnumbered release can no longer take effect."""
        self.releasing -= 1
        self.outdate(newest)

    def send_drop(self, modes: int) -> int:
        """Return which of READ and OPEN a renewal may drop; if any, `dropped` must follow."""
        modes &= ~self.modes
        self.dropping += bool(modes)
        return modes

    def dropped(self, newest: int) -> None:
        """Note that a renewal's drop can no longer take effect."""
        self.dropping -= 1
        self.cutoff = newest
