"""The client's lease state machine, and the lock ordering.

    state     the client may               granted READ  granted WRITE  recalled  answered  lost
    NONE      only call the shard          READ          WRITE          RECALLED  -         NONE
    READ      serve from its cache         READ          WRITE          RECALLED  -         NONE
    WRITE     also change cached state     WRITE         WRITE          RECALLED  -         NONE
    RECALLED  finish work in progress      RECALLED      RECALLED       -         NONE      RECALLED

Each transition is a method here, and nothing else changes `Inode.modes` or `Inode.recall`. Cached
state is valid in READ and WRITE, and in RECALLED until it is dropped (`lost`), as long as the
shard's session is trusted. An interrupted recall leaves the lease as it is at that point. A recall
that downgrades the lease grants READ before it is answered, and so ends in READ.

When the client wants a recalled WRITE lease again, the shard may not have processed its return yet,
so the leader makes the request wait for that. Below level 7 the client does not rely on this, and
requests READ first (`returned`), which the shard grants only afterwards.

The client also releases leases voluntarily when it holds too many: READ with a renewal
(`Session.release_later`), WRITE as an ordered operation (`release`), which `granted` cancels if it
has not been sent.

Lock ordering: a task that holds one lock may wait only for those to its right.

    acquiring a lease      `Inode.taking`, `File.acquiring`, the names lane
    releasing a lease      `Inode.recall`, `File.flush_lock`, the data lane

The names lane may wait for a recall from another client; the data lane never does. A recall needs
nothing from the first row, so two clients never deadlock.
"""

from __future__ import annotations

import contextlib
import enum
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable

import trio

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.meta import Lease
from cfs.core.errors import CfsError
from cfs.core.ids import Ino, shard_of
from cfs.fs.client.inodes.inode import Inode, Inodes
from cfs.fs.client.leases.replies import Replies
from cfs.fs.client.limits import Limits
from cfs.fs.client.shards.session import Session
from cfs.net.log import LOG

RETURNED_MAX = 65_536
"""Maximum number of returned leases tracked until their metadata shard has processed the return.

A shard processes a recall reply within milliseconds.
"""


class State(enum.Enum):
    """The state of this client's lease on an inode."""

    NONE = "none"
    READ = "read"
    WRITE = "write"
    RECALLED = "recalled"


class Step(enum.Enum):
    """An event that changes the state of a lease."""

    GRANTED_READ = "granted READ"
    GRANTED_WRITE = "granted WRITE"
    RECALLED = "recalled"
    ANSWERED = "answered"
    LOST = "lost"


_HELD = {
    Step.GRANTED_WRITE: State.WRITE,
    Step.RECALLED: State.RECALLED,
    Step.LOST: State.NONE,
}
NEXT: dict[State, dict[Step, State]] = {
    State.NONE: {Step.GRANTED_READ: State.READ, **_HELD},
    State.READ: {Step.GRANTED_READ: State.READ, **_HELD},
    State.WRITE: {Step.GRANTED_READ: State.WRITE, **_HELD},
    State.RECALLED: {
        Step.GRANTED_READ: State.RECALLED,
        Step.GRANTED_WRITE: State.RECALLED,
        Step.ANSWERED: State.NONE,
        Step.LOST: State.RECALLED,
    },
}
"""The transition table of the client's lease state machine.

The module docstring describes it.
"""


def state_of(inode: Inode) -> State:
    """Return the state of an inode's lease."""
    if inode.recall is not None:
        return State.RECALLED
    if inode.modes & Lease.WRITE:
        return State.WRITE
    return State.READ if inode.modes & Lease.READ else State.NONE


class Leases:
    """Performs the lease state transitions of one client."""

    def __init__(self, inodes: Inodes, session: Session, replies: Replies, limits: Limits) -> None:
        self._inodes = inodes
        self._session = session
        self._replies = replies
        self._limits = limits
        self._returned: OrderedDict[int, None] = OrderedDict()
        self._releases: dict[int, list[int]] = {}
        """WRITE leases waiting to be released, by shard."""
        self.let_go: Callable[[Iterable[int]], Awaitable[None]]
        """Callback that invalidates the kernel's cache of the given inodes."""

    # --- granted

    def granted(self, inode: Inode, modes: int) -> None:
        """Note that the metadata shard has granted a READ lease, a WRITE lease or both."""
        if modes & ~inode.modes:
            before = state_of(inode)
            inode.modes |= modes
            step = Step.GRANTED_WRITE if modes & Lease.WRITE else Step.GRANTED_READ
            assert state_of(inode) is NEXT[before][step]
        self._session.keep(inode.ino, modes)
        waiting = self._releases.get(inode.shard) if modes & Lease.WRITE else None
        if waiting and inode.ino in waiting:
            waiting.remove(inode.ino)

    def created(self, inode: Inode) -> None:
        """Record READ and WRITE leases on a new inode that exists only in this client's cache.

        Its shard grants both when it creates the inode.
        """
        inode.local_only = True
        inode.modes = int(Lease.READ | Lease.WRITE)

    # --- recalled

    @contextlib.asynccontextmanager
    async def recalled(self, ino: int, *, writes: bool = True) -> AsyncIterator[Inode]:
        """Mark an inode's lease as being recalled during a `with` block, one recall at a time.

        `writes` is False if the leader recalls only READ.
        """
        self._replies.close_ino(ino, grants=writes)
        inode = self._inodes[ino]
        inode.refs += 1
        try:
            while inode.recall is not None:
                await inode.recall.wait()
            inode.recall = trio.Event()
            try:
                yield inode
            finally:
                inode.recall.set()
                inode.recall = None
        finally:
            inode.refs -= 1

    def returned(self, inode: Inode) -> None:
        """Record that a recalled WRITE lease was returned but the shard may not know yet."""
        if self._session.level() >= levels.TURNS:
            return
        self._returned[inode.ino] = None
        self._returned.move_to_end(inode.ino)
        if len(self._returned) > RETURNED_MAX:
            self._returned.popitem(last=False)

    def is_returned(self, inode: Inode) -> bool:
        """Return whether this client gave back an inode's lease but the shard may not know yet."""
        return inode.ino in self._returned

    def return_confirmed(self, inode: Inode) -> None:
        """Record that the metadata shard knows that this client gave back an inode's lease."""
        self._returned.pop(inode.ino, None)

    # --- lost or released

    def lost(self, inode: Inode) -> None:
        """Mark all leases on an inode as lost, which invalidates its cached state.

        See `Cache.forget`.
        """
        before = state_of(inode)
        if inode.file is not None:
            inode.file.end_loan()
        inode.modes = 0
        inode.epoch = next(self._inodes.epochs)
        assert state_of(inode) is NEXT[before][Step.LOST]

    def release(self, ino: int) -> None:
        """Schedule the WRITE lease of an inode without uncommitted changes for batched release."""
        self._releases.setdefault(shard_of(Ino(ino)), []).append(ino)

    def send(self, nursery: trio.Nursery) -> None:
        """Send the scheduled lease releases to the metadata shards."""
        releases, self._releases = self._releases, {}
        for shard, inos in releases.items():
            nursery.start_soon(self._send, shard, tuple(inos))

    async def _send(self, shard: int, inos: tuple[int, ...]) -> None:
        deadline = trio.current_time() + self._limits.timeout_s
        for ino in inos:
            self._replies.hold_ino(ino)
        try:
            await self.let_go(inos)
            await self._session.mutate(shard, meta.Release(inos=inos), deadline=deadline)
        except CfsError as error:
            LOG.info("release_failed", shard=shard, error=str(error))
        finally:
            for ino in inos:
                self._replies.release_ino(ino)
