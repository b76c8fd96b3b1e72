"""Passes events to each inode's lease state machine, and carries out the actions that it returns.

`cfs.core.leases.client` has the states. Cached state is valid while `Inode.modes` is not 0 and the
shard's session is trusted.

When the client wants a recalled WRITE lease again, the shard may not have processed its return yet,
so the leader makes the request wait for that. Below level 7 the client does not rely on this, and
requests READ first (`returned`), which the shard grants only afterwards.

The client also releases leases voluntarily when it holds too many: READ with a renewal (`drops`),
WRITE as an ordered operation (`release`). It suspends a WRITE lease that it no longer uses, or
keeps only READ of it (`idle_writes`).

Lock ordering: a task that holds one lock may wait only for those to its right.

    acquiring a lease      `Inode.taking`, `File.acquiring`, the names lane
    releasing a lease      `Inode.recall`, `File.flush_lock`, the data lane

The names lane may wait for a recall from another client; the data lane never does. A recall needs
nothing from the first row, so two clients never deadlock.
"""

from __future__ import annotations

import contextlib
import math
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator

import trio

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.meta import Lease
from cfs.core.errors import CfsError, DeadlineExceeded
from cfs.core.ids import Ino, shard_of
from cfs.core.leases.client import Action
from cfs.fs.client.inodes.inode import Inode, Inodes
from cfs.fs.client.leases.replies import Replies
from cfs.fs.client.shards.session import Session
from cfs.net.activity import current_activity
from cfs.net.log import LOG

RETURNED_MAX = 65_536
"""Maximum number of returned leases tracked until their metadata shard has processed the return.

A shard processes a recall reply within milliseconds.
"""
DOWNGRADES_MAX = 512
"""Maximum number of leases that one operation downgrades or suspends."""


class Leases:
    """Drives the lease state machines of one client."""

    def __init__(
        self,
        inodes: Inodes,
        session: Session,
        replies: Replies,
        let_go: Callable[[Iterable[int]], Awaitable[None]],
    ) -> None:
        """`let_go` ends what the kernel and the lock table do under the leases of some inodes."""
        self._inodes = inodes
        self._session = session
        self._replies = replies
        self.let_go = let_go
        self._returned: OrderedDict[int, None] = OrderedDict()
        self._releases: dict[int, None] = {}
        self._activity = current_activity()
        """The inodes for which a release of WRITE was scheduled."""
        self._released = trio.Event()
        self.given_up: set[int] = set()
        """The inodes whose WRITE leases only the operations in a data lane still rely on."""

    # --- acquiring

    def granted(self, ino: int, modes: int, token: int) -> Inode | None:
        """Take the leases that a reply grants; return the inode if the reply may be cached."""
        replies = self._replies
        inode = self._inodes.get(ino)
        lease = self._inodes.lease(ino) if inode is None else inode.lease
        floor = replies.floor(shard_of(Ino(ino)))
        if lease.granted(token, floor, modes, replies.newest) is not Action.CACHE:
            return None
        self._session.drops.cancel(ino, modes)
        return inode or self._inodes[ino]

    def created(self, inode: Inode) -> None:
        """Record READ and WRITE leases on a new inode that exists only in this client's cache."""
        inode.local_only = True
        inode.lease.created()

    def changed(self, ino: int) -> None:
        """Note that the shard has applied a change by this client."""
        self._inodes.lease(ino).changed(self._replies.newest)

    @contextlib.contextmanager
    def acquiring(self, ino: int) -> Iterator[bool]:
        """Yield whether an `Acquire` may be sent, and count it as in flight during the block."""
        lease = self._inodes.lease(ino)
        if lease.acquire() is Action.WAIT:
            yield False
            return
        try:
            yield True
        finally:
            lease.acquire_ended()

    def next_number(self, shard: int) -> int:
        """Return a number above those of the shard's grants so far, or 0 below level 8.

        It is the session's next sequence number, which a successor of this process continues.
        """
        is_numbered = self._session.level() >= levels.NUMBERED_GRANTS
        return self._session.next_sequence(shard) if is_numbered else 0

    async def wait_for_recall(self, ino: int, token: int) -> None:
        """Wait for the end of a recall that may spare a grant of WRITE."""
        while True:
            inode = self._inodes[ino]
            floor = self._replies.floor(inode.shard)
            if inode.lease.judge(token, floor, Lease.WRITE) is not Action.WAIT:
                return
            assert inode.recall is not None
            await inode.recall.wait()

    async def wait_for_release(self, inode: Inode, deadline: float) -> None:
        """Wait until no release keeps a grant out. Raises DeadlineExceeded."""
        with trio.move_on_at(deadline):
            while inode.lease.releasing:
                await self._released.wait()
            return
        raise DeadlineExceeded(f"inode {inode.ino}: timed out waiting for the release of its lease")

    # --- recalls

    @contextlib.asynccontextmanager
    async def recalled(self, ino: int, *, writes: bool = True) -> AsyncIterator[Inode]:
        """Mark an inode's lease as being recalled during a `with` block, one recall at a time.

        `writes` is False if the leader recalls only READ.
        """
        inode = self._inodes[ino]
        inode.refs += 1
        try:
            while inode.recall is not None:
                await inode.recall.wait()
            inode.lease.recall(self._replies.newest, writes=writes)
            with self._answering(inode):
                yield inode
        finally:
            inode.refs -= 1

    def hand_back(self, inode: Inode, recall: contextlib.ExitStack) -> meta.Release | None:
        """Return a release that leaves READ, if one may be sent; `recall` ends its recall."""
        if inode.lease.hand_back(self._replies.newest) is not Action.SEND:
            return None
        self._session.drops.cancel(inode.ino, Lease.READ)
        recall.enter_context(self._answering(inode))
        return meta.Release(inos=(inode.ino,), before=self.next_number(inode.shard))

    def give_up(self, inode: Inode, recall: contextlib.ExitStack) -> bool:
        """Stop using WRITE ahead of its queued release, if possible; `recall` ends its recall."""
        if inode.lease.give_up(self._replies.newest) is not Action.SEND:
            return False
        inode.refs += 1
        self.given_up.add(inode.ino)
        recall.enter_context(self._answering(inode))

        @recall.callback
        def ended() -> None:
            inode.refs -= 1
            self.given_up.remove(inode.ino)

        return True

    @contextlib.contextmanager
    def _answering(self, inode: Inode) -> Iterator[None]:
        answered = inode.recall = trio.Event()
        try:
            yield
        finally:
            inode.lease.answer(self._replies.newest)
            inode.recall = None
            answered.set()

    def surrender(self, inode: Inode, *, downgrades: bool) -> bool:
        """End a recalled lease; return whether the attributes stay cached under READ."""
        floor = self._replies.floor(inode.shard)
        action = inode.lease.surrender(self._replies.newest, floor, downgrades=downgrades)
        if action is Action.KEEP_ATTRIBUTES:
            self._session.drops.cancel(inode.ino, Lease.READ)
        return action is Action.KEEP_ATTRIBUTES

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

    # --- suspending

    def suspend(self, inodes: Iterable[Inode], nursery: trio.Nursery) -> None:
        """Waive the grace period of WRITE leases without uncommitted changes."""
        newest = self._replies.newest
        for shard, batch in _batches(i for i in inodes if i.lease.suspend(newest) is Action.SEND):
            inos = tuple(inode.ino for inode in batch)
            op = meta.SuspendLeases(inos=inos, before=self.next_number(shard))
            nursery.start_soon(self._send_suspension, shard, op, batch)

    async def _send_suspension(
        self, shard: int, op: meta.SuspendLeases, inodes: list[Inode]
    ) -> None:
        try:
            await self._session.mutate(shard, op, deadline=math.inf)
        except CfsError as error:
            LOG.info("suspension_failed", shard=shard, error=str(error))
        for inode in inodes:
            inode.lease.suspended()

    async def resume(self, inodes: Iterable[Inode], deadline: float) -> None:
        """Try to make the suspended leases of some inodes of one shard writable again."""
        batch = [inode for inode in inodes if inode.lease.is_resumable]
        if not batch:
            return
        op = meta.ResumeLeases(inos=tuple(inode.ino for inode in batch))
        with self._replies.request() as token:
            try:
                await self._session.mutate(batch[0].shard, op, deadline=deadline)
            except CfsError as error:
                LOG.debug("lease_not_taken", ino=batch[0].ino, error=str(error))
                return
            for inode in batch:
                inode.lease.resumed(token)

    # --- losing and releasing

    def lose(self, ino: int) -> None:
        """Stop using an inode's leases; `Cache.forget` also drops what they covered."""
        self._inodes.lease(ino).lose(self._replies.newest)

    def release(self, ino: int) -> None:
        """Schedule the WRITE lease of an inode without uncommitted changes for batched release."""
        self._inodes.lease(ino).release(self._replies.newest)
        self._releases[ino] = None
        self._activity.note()

    def downgrade(self, inodes: Iterable[Inode], nursery: trio.Nursery) -> list[Inode]:
        """Keep only READ of WRITE leases without uncommitted changes; return those inodes."""
        downgraded: list[Inode] = []
        for inode in inodes:
            if inode.lease.downgrade(self._replies.newest) is Action.SEND:
                self._session.drops.cancel(inode.ino, Lease.READ)
                downgraded.append(inode)
        for shard, batch in _batches(downgraded):
            inos = tuple(inode.ino for inode in batch)
            release = meta.Release(inos=inos, before=self.next_number(shard), keeps_read=True)
            nursery.start_soon(self._send, shard, release)
        return downgraded

    @property
    def has_releases(self) -> bool:
        """Whether any release is scheduled."""
        return bool(self._releases)

    def send(self, nursery: trio.Nursery) -> None:
        """Send the scheduled lease releases to the metadata shards."""
        scheduled, self._releases = self._releases, {}
        is_numbered = self._session.level() >= levels.NUMBERED_GRANTS
        by_shard: dict[int, list[int]] = {}
        for ino in scheduled:
            lease = self._inodes.lease(ino)
            action = lease.send_release(self._replies.newest, is_numbered=is_numbered)
            if action is Action.SEND:
                by_shard.setdefault(shard_of(Ino(ino)), []).append(ino)
            elif action is Action.WAIT:
                self._releases[ino] = None
        for shard, inos in by_shard.items():
            release = meta.Release(inos=tuple(inos), before=self.next_number(shard))
            nursery.start_soon(self._send, shard, release)

    async def _send(self, shard: int, release: meta.Release) -> None:
        try:
            if not release.keeps_read:
                await self.let_go(release.inos)
            # No deadline: the lane would go on sending the operation after it.
            await self._session.mutate(shard, release, deadline=math.inf)
        except CfsError as error:
            LOG.info("release_failed", shard=shard, error=str(error))
        finally:
            if not release.before:
                for ino in release.inos:
                    self._inodes.lease(ino).released(self._replies.newest)
                self._released.set()
                self._released = trio.Event()


def _batches(inodes: Iterable[Inode]) -> Iterator[tuple[int, list[Inode]]]:
    """Yield a shard and as many of its inodes as one operation may name."""
    by_shard: dict[int, list[Inode]] = {}
    for inode in inodes:
        by_shard.setdefault(inode.shard, []).append(inode)
    for shard, own in by_shard.items():
        for at in range(0, len(own), DOWNGRADES_MAX):
            yield shard, own[at : at + DOWNGRADES_MAX]
