"""The queue of operations already shown as done, and the order between it and all others.

Under a delegation (`delegation`) an operation is answered from the cache and put in line here: the
shard's data lane, chained. What is in line for an inode is *pending*: its attributes here are newer
than any reply's, its inode stays in the cache, and whoever wants to ask a shard about it waits.

Order, which is what a crash leaves a prefix of:

* within a shard the lane is first in, first out; commits of the files concerned are in it too;
* an operation for another shard is put in line when everything before it is answered;
* an operation that goes the synchronous way (`alone`) waits for everything in line, and while it
  is under way nothing that touches the same inodes is put in line.

An operation in line was validated against what nobody else may change, so it should not fail unless
the session expired. If it does fail, `lane` decides which others fail with it. The caches of all
inodes concerned are dropped, each failed operation is logged by name, and fsync and close report
EIO. After an expired session, so does the next operation in the directory.

No lease keeps a shard from reclaiming an inode without a name; only a pin does. So such an inode
must be pinned for an operation on it to be put in line, and stays pinned until that is answered.
"""

from __future__ import annotations

import contextlib
import errno
import math
from collections.abc import AsyncIterator, Iterable
from typing import Any, Protocol

import structlog
import trio

from cfs.core.api.meta import Acquire, Release, ReserveInos
from cfs.core.errors import DeadlineExceeded, FsError
from cfs.core.meta.operations import OPERATIONS
from cfs.fs.client.inodes.inode import Inode, Inodes
from cfs.fs.client.leases.underway import Touched, Underway
from cfs.fs.client.limits import Limits
from cfs.fs.client.shards.dependencies import describe
from cfs.fs.client.shards.lane import Lane, Waiting

_LOG = structlog.get_logger()
_FREE = (Acquire, Release, ReserveInos)
"""Operations that no other one waits for: nobody can see them."""


class Keeper(Protocol):
    """Who keeps what operations in line have made of the cache."""

    def answered(self, inode: Inode, attr: Any) -> None:
        """Take in the attributes of an inode for which nothing is pending any more."""
        ...

    def lost(self, ino: int, error: FsError, *, expired: bool) -> None:
        """Forget an inode that a failed operation concerns; `expired`: the session was lost."""
        ...


class Queue:
    """What one client has shown as done and its shards have not answered."""

    def __init__(self, inodes: Inodes, limits: Limits) -> None:
        self.keeper: Keeper
        self.underway = Underway(inodes)
        self._inodes = inodes
        self._limits = limits
        self._newest: Waiting | None = None
        self._lane: Lane | None = None
        self.length = 0
        """Operations in line."""
        self.lost_count = 0
        """Operations that were shown as done, and failed."""

    # --- putting in line

    def admits(self, lane: Lane, inos: Iterable[int]) -> bool:
        """Tell whether an operation on `inos` may be put in line now."""
        if self.length >= self._limits.queue_ops:
            return False
        if self.length and lane is not self._lane:
            return False
        return not self.underway.bars or not self.underway.in_the_way(tuple(inos))

    async def room(self, lane: Lane, deadline: float) -> None:
        """Wait until there is room, and nothing in line for another shard."""
        while self.length and (self.length >= self._limits.queue_ops or lane is not self._lane):
            await self._wait(self._newest, deadline)

    def put(self, lane: Lane, op: Any, inos: tuple[int, ...]) -> None:
        """Put an operation in line; what it makes of `inos` is in the cache already."""
        waiting = lane.enqueue(op, chained=True, lazy=True, told=self._answered)
        self._lane, self._newest = lane, waiting
        self.length += 1
        waiting.inos = inos
        for ino in inos:
            inode = self._inodes[ino]
            if inode.pending is None:
                inode.pins += 1
            inode.pending = waiting

    def _answered(self, waiting: Waiting) -> None:
        self.length -= 1
        if waiting is self._newest:
            self._newest = None
        failure = waiting.failure
        op = waiting.op
        about = OPERATIONS[type(op)].about(op)
        if failure is not None:
            self.lost_count += 1
            _LOG.error(
                "operation_lost", operation=type(op).__name__, inos=about, what=describe(op),
                error=str(failure),
            )  # fmt: skip
        attrs = {} if waiting.result is None else {a.ino: a for a in waiting.result.attrs}
        if failure is None:
            for ino, attr in attrs.items():
                inode = self._inodes.get(ino)
                if inode is None:
                    continue
                inode.made = False
                if inode.pending is waiting:
                    _end(inode)
                    self.keeper.answered(inode, attr)
            return
        error = FsError(errno.EIO, f"{type(op).__name__} was lost: {failure}")
        for ino in dict.fromkeys((*waiting.inos, *about)):
            inode = self._inodes[ino]
            if inode.pending is waiting:
                _end(inode)
            inode.made = False
            self.keeper.lost(ino, error, expired=waiting.unleased)

    # --- waiting

    async def passed(self, ino: int, deadline: float = math.inf) -> None:
        """Return when what is in line now for an inode is answered. Raises DeadlineExceeded."""
        await self._wait(self._pending(ino), deadline)

    async def settled(self, ino: int, deadline: float = math.inf) -> None:
        """Return when nothing that concerns an inode is in line. Raises DeadlineExceeded.

        For those who keep others from putting more in line: else it may not end (`passed`).
        """
        while (waiting := self._pending(ino)) is not None:
            await self._wait(waiting, deadline)

    async def drained(self, deadline: float = math.inf) -> None:
        """Return when everything put in line before the call is answered."""
        await self._wait(self._newest, deadline)

    def concerns(self, ino: int) -> bool:
        """Tell whether something is in line for an inode."""
        return self._pending(ino) is not None

    def _pending(self, ino: int) -> Waiting | None:
        inode = self._inodes.get(ino)
        return None if inode is None else inode.pending

    async def _wait(self, waiting: Waiting | None, deadline: float) -> None:
        if waiting is not None and not waiting.done.is_set():
            assert self._lane is not None
            self._lane.hurry()
            with trio.move_on_at(deadline):
                await waiting.done.wait()
            if not waiting.done.is_set():
                raise DeadlineExceeded("operations before this one are not answered")

    # --- the synchronous way

    async def before_read(self, request: Any, deadline: float) -> None:
        """Wait for what is in line now about the inode or directory a shard is asked about.

        What is put in line later closes the fence that the answer has to pass.
        """
        if self.length:
            for field in ("ino", "parent"):
                ino = getattr(request, field, 0)
                if ino:
                    await self.passed(ino, deadline)

    @contextlib.asynccontextmanager
    async def alone(self, op: Any, touched: Touched, deadline: float) -> AsyncIterator[None]:
        """Hold an operation that is sent synchronously in its place in the order.

        Nothing is put in line meanwhile on what it names or may end: an entry made in a directory
        that is being removed would be lost, though it was shown as made.
        """
        about = OPERATIONS[type(op)].about(op)
        if isinstance(op, _FREE):
            # a lease is kept until the operations that were queued under it are answered
            for ino in op.inos if isinstance(op, Release) else about:
                await self.settled(ino, deadline)
            yield
            return
        inos = {*about, *touched.kept}
        self.underway.ending(touched.ends)
        self.underway.begin_bar(inos)
        try:
            if self.length:
                await self.drained(deadline)
            yield
        finally:
            self.underway.ended(touched.ends)
            self.underway.end_bar(inos)


def _end(inode: Inode) -> None:
    """Note that nothing is pending for an inode any more."""
    inode.pending = None
    inode.pins -= 1
