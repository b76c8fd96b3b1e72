"""Puts off a lease recall until the client's turn on a shared inode is over.

The shard leader says how long a turn may last (`cfs.fs.meta.leases.turns`). It ends earlier when
the inode is idle, so a client that waits for another lease gives this one up. Until then the lease
is used as if it had not been recalled, which is safe because the leader waits for the answer.

A turn costs log entries and the other clients' time. After one that has not paid, the client
*pauses*: it answers recalls at once, and asks for no lease that it can do without.
"""

from __future__ import annotations

import contextlib
import math
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator

import trio

from cfs.core.api.meta import Lease
from cfs.core.api.session import SHORT_TURN_MS
from cfs.fs.client.inodes.inode import Inode

SHORT_TURN_S = SHORT_TURN_MS / 1000
IDLE_SHARE = 0.25
"""The part of a writer's turn without a change that ends the turn, unless a lock is held."""
LISTING_IDLE_SHARE = 0.08
"""The same for the turn of a listing, without a lookup."""
SETUP_S_MIN = 0.05
"""The least time that a recall waits for the grant that it has overtaken."""
DIRTY_BYTES_MAX = 32 << 20
"""The dirty data that ends a turn, because the next client also waits for its upload.

It is four batches of the upload pipeline, whose stages overlap only between batches.
"""
PAYING_CHANGES = 6
"""The changes from which a turn has paid even if it was cut short."""
PAUSE_S_MIN, PAUSE_S_MAX = 0.05, 2.0
"""The pause after a turn that has not paid. It doubles until one does."""
CROWDED_S = 0.25
"""The wait for a directory that shows a queue of turns, behind which a pause would starve."""
RECENT_S = 5.0
"""How long the client expects another recall; longer than a round or a pause."""
LOCKING_S = 10.0
"""How long a shared file's locks travel with its lease after a request for a write lock."""
SHARED_MAX = 256
LISTINGS_MAX = 16


class Shared:
    """The client's use of one inode that other clients use too."""

    __slots__ = (
        "acquiring",
        "began",
        "changes",
        "is_crowded",
        "locking_until",
        "paid",
        "pause_s",
        "paused_until",
        "running",
        "size",
        "turn_s",
        "used_at",
        "wanted_at",
        "woken",
    )

    def __init__(self) -> None:
        self.began = self.used_at = self.wanted_at = -math.inf
        self.locking_until = self.paused_until = -math.inf
        self.changes = 0
        self.acquiring = 0
        self.running = 0
        """The requests about the inode that wait for the cluster."""
        self.turn_s = 0.0
        """The length of the turn whose end another client is waiting for; otherwise 0."""
        self.woken = trio.Event()
        self.paid = False
        self.is_crowded = False
        """Whether the last change of a directory, or request for it, waited for several turns."""
        self.pause_s = 0.0
        self.size = -1
        """The number of entries at the last recall, if the inode is known to be a directory."""

    @property
    def is_paused(self) -> bool:
        """Whether the client takes no turn for now."""
        return trio.current_time() < self.paused_until

    @property
    def is_recent(self) -> bool:
        """Whether another client is likely to want the inode again soon."""
        return trio.current_time() < self.wanted_at + RECENT_S

    def pause(self) -> None:
        """Take no turn for a while, unless each single change would wait for a round of turns."""
        if self.is_crowded:
            return
        self.paid = False
        if not self.is_paused:
            self.pause_s = min(PAUSE_S_MAX, max(PAUSE_S_MIN, 2 * self.pause_s))
            self.paused_until = trio.current_time() + self.pause_s

    def resume(self) -> None:
        """End a pause, and ask for the lease at the next change."""
        self.paid, self.pause_s, self.paused_until = True, 0.0, -math.inf

    def wake(self) -> None:
        """Make a waiting recall check whether the turn is over."""
        if self.turn_s:
            self.woken.set()
            self.woken = trio.Event()

    async def wait(self, until: Callable[[], float]) -> None:
        """Wait until a time that may change meanwhile."""
        while trio.current_time() < (deadline := until()):
            with trio.move_on_at(deadline):
                await self.woken.wait()


class _Listing:
    """A program's listing of a directory, and the lookups that follow it."""

    __slots__ = ("ended", "running", "used_at")

    def __init__(self) -> None:
        self.used_at = trio.current_time()
        self.running = 0
        self.ended = trio.Event()

    async def wait(self, turn_s: float) -> None:
        """Wait for at most a turn, while the listing goes on."""
        limit = trio.current_time() + turn_s
        while not self.ended.is_set():
            used_at = trio.current_time() if self.running else self.used_at
            until = min(limit, used_at + LISTING_IDLE_SHARE * turn_s)
            if trio.current_time() >= until:
                return
            with trio.move_on_at(until):
                await self.ended.wait()


class Turns:
    """Tracks the use of shared inodes, to decide when a client's turns end."""

    def __init__(self) -> None:
        self.shared: OrderedDict[int, Shared] = OrderedDict()
        """The inodes that other clients have wanted most recently."""
        self.listings: dict[int, _Listing] = {}
        """The directories that were opened most recently, until their turns end."""

    def share(self, ino: int) -> Shared:
        """Note that another client wants an inode."""
        shared = self.shared[ino] = self.shared.get(ino) or Shared()
        self.shared.move_to_end(ino)
        shared.wanted_at = trio.current_time()
        if len(self.shared) > SHARED_MAX:
            self.shared.popitem(last=False)
        return shared

    # --- the use of an inode

    def changed(self, ino: int) -> None:
        """Note a change of a file's data or locks, or of a directory's entries."""
        if (shared := self.shared.get(ino)) is not None:
            shared.used_at = trio.current_time()
            shared.changes += 1
            if shared.turn_s and shared.used_at >= shared.began + shared.turn_s:
                shared.wake()  # perhaps the last lock was released

    def wrote(self, ino: int, dirty_bytes: int) -> None:
        """Note a write that leaves a file with this much dirty data."""
        self.changed(ino)
        if dirty_bytes >= DIRTY_BYTES_MAX and (shared := self.shared.get(ino)) is not None:
            shared.wake()

    def waited(self, inos: Iterable[int], seconds: float) -> None:
        """Note how long the shard took for an operation on these inodes."""
        for ino in inos:
            if (shared := self.shared.get(ino)) is not None and shared.size >= 0:
                shared.is_crowded = seconds > CROWDED_S
                if shared.is_crowded:
                    shared.resume()

    def opened_directory(self, ino: int) -> None:
        """Start a listing, which ends the turn of the previous one."""
        self._end_listing(ino)
        self.listing(ino)

    def listing(self, ino: int) -> None:
        """Note that a directory is being listed, even if a recall has ended its turn."""
        self.listings.setdefault(ino, _Listing())
        if len(self.listings) > LISTINGS_MAX:
            self._end_listing(next(iter(self.listings)))

    def looked_up(self, ino: int) -> None:
        """Note a lookup in a directory, which is probably part of a listing if there is one."""
        if (listing := self.listings.get(ino)) is not None:
            listing.used_at = trio.current_time()

    def _end_listing(self, ino: int) -> None:
        if (listing := self.listings.pop(ino, None)) is not None:
            listing.ended.set()

    def write_locking(self, ino: int) -> None:
        """Note a request for a write lock."""
        if (shared := self.shared.get(ino)) is not None:
            shared.locking_until = trio.current_time() + LOCKING_S

    def of_locks(self, ino: int) -> Shared | None:
        """Return the record of a file whose locks the clients take in turns."""
        shared = self.shared.get(ino)
        return shared if shared and trio.current_time() < shared.locking_until else None

    @contextlib.contextmanager
    def using(self, ino: int) -> Iterator[None]:
        """Count an inode as busy while a request about it waits for the cluster."""
        users = [user for user in (self.shared.get(ino), self.listings.get(ino)) if user]
        for user in users:
            user.running += 1
        try:
            yield
        finally:
            for user in users:
                user.running -= 1
                user.used_at = trio.current_time()

    @contextlib.contextmanager
    def acquiring(self, ino: int) -> Iterator[None]:
        """Mark a request for WRITE. It ends a listing's turn, and a writer's begins after it."""
        self._end_listing(ino)
        if (shared := self.shared.get(ino)) is None:
            yield
            return
        shared.acquiring += 1
        try:
            yield
        finally:
            shared.acquiring -= 1
            shared.began = shared.used_at = trio.current_time()
            shared.changes = 0
            shared.wake()

    # --- the end of a turn

    async def finish(self, inode: Inode, turn_s: float, *, writes: bool) -> None:
        """Return when the turn on an inode is over; `writes` is the leader's view of the lease."""
        ino = inode.ino
        if not writes:
            if inode.modes and (listing := self.listings.get(ino)) is not None:
                await listing.wait(turn_s)
                if self.listings.get(ino) is listing:
                    self._end_listing(ino)
            return
        is_new, shared = ino not in self.shared, self.share(ino)
        if is_new or shared.turn_s:
            return
        shared.turn_s = turn_s
        inode.refs += 1
        try:
            await _finish_writing(shared, inode)
        finally:
            inode.refs -= 1
            shared.turn_s = 0.0

    def shorten(self, ino: int, turn_s: float) -> None:
        """Cut short the turn for which a recall is waiting."""
        if (shared := self.shared.get(ino)) is not None:
            shared.turn_s = min(shared.turn_s, turn_s)
            shared.wake()


async def _finish_writing(shared: Shared, inode: Inode) -> None:
    recalled_at = trio.current_time()

    def end_of_setup() -> float:
        return recalled_at + max(SETUP_S_MIN, 3 * shared.turn_s) if shared.acquiring else -math.inf

    await shared.wait(end_of_setup)
    began = shared.began

    def is_full() -> bool:
        return inode.file is not None and inode.file.held >= DIRTY_BYTES_MAX

    def end() -> float:
        if not inode.modes & Lease.WRITE or is_full():
            return -math.inf
        turn_s = SHORT_TURN_S if shared.is_paused else shared.turn_s
        used_at = trio.current_time() if shared.running else shared.used_at
        if any(owner.ranges for owner in (inode.locks or {}).values()):
            # The next client could not grant locks itself.
            return min(max(began + turn_s, recalled_at) + turn_s, used_at + turn_s)
        return min(began + turn_s, used_at + max(SHORT_TURN_S, IDLE_SHARE * turn_s))

    await shared.wait(end)
    busy_s = shared.used_at - began
    wasted_s = trio.current_time() - max(shared.used_at, recalled_at)
    was_long = SHORT_TURN_S < shared.turn_s <= 2 * busy_s
    if is_full() or was_long or (shared.changes >= PAYING_CHANGES and wasted_s < busy_s):
        shared.resume()
    else:
        shared.pause()
