"""Queues metadata operations acknowledged before they are sent, and orders others after them.

Under a delegation (`delegation`) an operation completes in the cache and is queued, chained, in the
shard's data lane. An inode with queued operations is *pending*: its cached attributes are newer
than any reply, it cannot be evicted, and requests to the shard about it wait.

A crash leaves a prefix of this order:

* within a shard the lane is FIFO, and it also carries the commits of the files involved;
* an operation for another shard is queued only after all earlier operations have completed;
* a synchronous operation (`synchronous`) waits for the whole queue, and while it is in flight no
  operation on the same inodes is queued.

An operation that was made under a lock can be lost with that lock (`locked_changes`), and takes all
later ones with it. Only a program that holds that lock may therefore queue a change behind it.

So the queue serves one shard at a time. Callers that it cannot take wait in order of arrival, and
while one waits, the present shard keeps the queue only for the rest of its turn. A program that has
waited for the changes under other locks gets a turn of the same length, in which other programs
with locks wait. A busy program thus hardly delays one that makes few changes.

A queued operation was validated against state that no other client may change, so it should fail
only if a lease was lost. If it does fail, `lane` decides which others fail with it. The caches
of all inodes involved are dropped, each failed operation is logged by name, and fsync and close
report EIO. After a lost lease, so does the next operation in the directory, and the program
is fenced (`programs`).

No lease keeps a shard from reclaiming an unlinked inode; only a pin does. Such an inode must be
pinned before an operation on it is queued, and stays pinned until that operation completes.
"""

from __future__ import annotations

import contextlib
import errno
import math
from collections.abc import AsyncIterator, Iterable
from typing import Any, Protocol

import trio
from msgspec.structs import replace

from cfs.core.api.meta import (
    Acquire,
    Attr,
    Release,
    ReserveInos,
    ResumeLeases,
    SetAttr,
    SuspendLeases,
)
from cfs.core.errors import CfsError, DeadlineExceeded, FsError
from cfs.core.meta.operations import OPERATIONS
from cfs.fs.client.inodes.inode import Inode, Inodes
from cfs.fs.client.leases.in_flight import InFlight, Touched
from cfs.fs.client.limits import Limits
from cfs.fs.client.programs import CLAIMS, Cause, Program, Programs
from cfs.fs.client.recovery_log import RecoveryLog
from cfs.fs.client.shards.backlog import Backlog
from cfs.fs.client.shards.dependencies import describe
from cfs.fs.client.shards.lane import Lane, PendingOp
from cfs.net.log import LOG
from cfs.net.pacer import Pacer

TURN_S = 0.05
"""How long one shard's operations are queued ahead of a waiting caller."""
_UNORDERED = (Acquire, Release, ReserveInos, ResumeLeases, SuspendLeases)
"""The metadata operations that may overtake queued ones, because they change nothing visible."""


class QueueListener(Protocol):
    """Updates the cache when queued metadata operations complete or fail."""

    def completed(self, inode: Inode, attr: Any) -> None:
        """Cache an inode's attributes after its last queued metadata operation has completed."""
        ...

    def operation_lost(self, op: Any) -> None:
        """Note that a queued operation has failed; `lost` follows for each of its inodes."""
        ...

    def lost(self, ino: int, error: FsError, *, expired: bool) -> None:
        """Invalidate a cached inode after a queued metadata operation on it failed.

        `expired` means that leases were lost.
        """
        ...


class Queue:
    """Operations acknowledged to applications but not yet confirmed by their shards."""

    def __init__(
        self,
        inodes: Inodes,
        limits: Limits,
        recovery_log: RecoveryLog,
        pacer: Pacer,
        programs: Programs,
        backlog: Backlog | None = None,
    ) -> None:
        self.programs = programs
        self.newest_of: dict[Program, PendingOp] = {}
        """The last queued operation of each program."""
        self._pacer = pacer
        self.recovery_log = recovery_log
        self.listener: QueueListener
        self.in_flight = InFlight(inodes)
        self._inodes = inodes
        self._limits = limits
        self._newest: PendingOp | None = None
        self._lane: Lane | None = None
        self._turn_ends = 0.0
        self._turn_of: Program = None
        """The program that has waited for this turn because of locks, if any."""
        self._line = trio.StrictFIFOLock()
        self.length = 0
        """Number of queued metadata operations."""
        self._bytes = 0
        self.backlog = backlog or Backlog()
        self.lost_count = 0
        """Number of operations that failed after they were acknowledged to the application."""

    # --- queueing

    def admits(self, lane: Lane, inos: Iterable[int]) -> bool:
        """Return whether an asynchronous metadata change to these inodes may be queued now."""
        if self._is_full() or not self._pacer.admits_operation() or self._locks_intervene(lane):
            return False
        if lane is not self._lane:
            if self.length or self._line.locked():
                return False
        elif self._line.locked() and trio.current_time() >= self._turn_ends:
            return False
        return not self.in_flight.bars or not self.in_flight.conflicts(tuple(inos))

    async def wait_for_space(self, lane: Lane, deadline: float) -> None:
        """Wait until the metadata write-back queue can take an operation for a given shard.

        It must have space, and hold no operations for another shard or under locks that the caller
        lacks. Raises DeadlineExceeded.
        """
        if self._pacer.is_limited:
            await self._pacer.wait_operation()
            deadline = self._pacer.extend(deadline, self._limits.timeout_s)
        began, is_for_locks = trio.current_time(), False
        with trio.move_on_at(deadline):
            async with self._line:
                while True:
                    if self.length and (self._is_full() or lane is not self._lane):
                        await self.wait_for(self._newest, deadline)
                    elif self._locks_intervene(lane):
                        is_for_locks = True
                        await self._wait_for_locks(lane)
                    else:
                        break
                self._begin_turn(lane)
                if is_for_locks:
                    now, self._turn_of = trio.current_time(), self.programs.current()
                    self._turn_ends = now + min(TURN_S, now - began)
            return
        raise DeadlineExceeded("timed out waiting for earlier queued operations")

    def _locks_intervene(self, lane: Lane) -> bool:
        """Return whether the caller lacks a queued change's lock, or would end another's turn."""
        locks = self.programs.own_locks()
        if not lane.lock_sets.are_within(locks):
            return True
        if not (locks and self.length) or self._turn_of in {None, self.programs.current()}:
            return False
        return trio.current_time() < self._turn_ends

    async def _wait_for_locks(self, lane: Lane) -> None:
        if lane.lock_sets.are_within(self.programs.own_locks()):
            with trio.move_on_at(self._turn_ends):
                await self.wait_for(self._newest, math.inf)
        else:
            lane.hurry()
            await lane.lock_sets.ended.wait()

    def _is_full(self) -> bool:
        return self.length >= self._limits.queue_ops or not self.backlog.admits(self._bytes)

    def _begin_turn(self, lane: Lane) -> None:
        self._lane, self._turn_ends, self._turn_of = lane, trio.current_time() + TURN_S, None

    def put(self, lane: Lane, op: Any, inos: tuple[int, ...]) -> PendingOp:
        """Queue a metadata operation to send later; the caller updates the cached inodes now."""
        versions = {i.ino: i.attr.version for i in map(self._inodes.get, inos) if i and i.attr}
        waiting = lane.enqueue(
            op, chained=True, lazy=True, on_reply=self._on_reply, inos=inos, versions=versions
        )
        if lane is not self._lane:
            self._begin_turn(lane)
        self._newest = self.newest_of[waiting.program] = waiting
        self.length += 1
        self._bytes += waiting.size
        self._pacer.count_operation()
        for ino in inos:
            inode = self._inodes[ino]
            if inode.pending is None:
                inode.refs += 1
            if inode.pending is None or inode.pending.is_durable:
                self.recovery_log.queued(ino)
            inode.pending = waiting
        return waiting

    def journaled(self, operations: Iterable[PendingOp]) -> None:
        """Note that a journal has made queued operations durable."""
        for waiting in operations:
            waiting.is_durable = True
            for ino in waiting.inos:
                if self._pending(ino) is waiting:
                    self.recovery_log.applied(ino)

    def count_commit(self, attr: Attr, behind: Iterable[PendingOp]) -> None:
        """Add a stored commit to a file's version in the cache and in the operations behind it.

        A commit is not counted when it is queued. If it then failed, another client's change would
        produce the expected version, and the shard would accept outdated operations.
        """
        inode = self._inodes.get(attr.ino)
        if inode is None:
            return
        expected = []
        for waiting in behind if inode.pending else ():
            if waiting.versions and attr.ino in waiting.versions:
                expected.append(waiting.versions)
            if waiting is inode.pending:
                break
        cached = inode.attr
        assumed = expected[0][attr.ino] if expected else (cached or attr).version
        if assumed >= attr.version:  # another reply has overtaken that of the commit
            return
        for versions in expected:
            versions[attr.ino] += 1
        if cached is not None:
            inode.attr = replace(cached, version=cached.version + 1)

    def _on_reply(self, waiting: PendingOp) -> None:
        self.length -= 1
        self._bytes -= waiting.size
        if waiting is self._newest:
            self._newest = None
        if self.newest_of.get(waiting.program) is waiting:
            del self.newest_of[waiting.program]
        if (failure := waiting.failure) is not None:
            self._lose(waiting, failure)
            return
        attrs = {} if waiting.result is None else {a.ino: a for a in waiting.result.attrs}
        for ino, attr in attrs.items():
            inode = self._inodes.get(ino)
            if inode is None:
                continue
            inode.local_only = False
            if inode.file is not None and resizes(waiting.op):
                # Even without the lease, or the resize would look like another client's write.
                inode.file.base_version = attr.data_version
            if inode.pending is waiting:
                _clear_pending(inode)
                self.recovery_log.applied(ino)
                self.listener.completed(inode, attr)

    def _lose(self, waiting: PendingOp, failure: CfsError) -> None:
        op = waiting.op
        about = OPERATIONS[type(op)].about(op)
        self.lost_count += 1
        LOG.error(
            "operation_lost",
            operation=type(op).__name__,
            inos=about,
            what=describe(op),
            error=str(failure),
        )
        if waiting.unleased and waiting.program is not None and isinstance(op, CLAIMS):
            self.programs.fence(waiting.program, Cause(change=waiting.tenure.changes))
        self.listener.operation_lost(op)
        error = FsError(errno.EIO, f"{type(op).__name__} was lost: {failure}")
        for ino in dict.fromkeys((*waiting.inos, *about)):
            inode = self._inodes[ino]
            if inode.pending is waiting:
                _clear_pending(inode)
            inode.local_only = False
            self.listener.lost(ino, error, expired=waiting.unleased)
            if inode.pending is None:
                self.recovery_log.applied(ino)

    # --- waiting

    async def wait_for_inode(self, ino: int, deadline: float = math.inf) -> None:
        """Wait for the inode's currently queued metadata operations. Raises DeadlineExceeded."""
        await self.wait_for(self._pending(ino), deadline)

    async def settled(self, ino: int, deadline: float = math.inf) -> None:
        """Wait until an inode has no queued metadata operations. Raises DeadlineExceeded.

        The caller must block new operations, or this may never return; otherwise use
        `wait_for_inode`.
        """
        while (waiting := self._pending(ino)) is not None:
            await self.wait_for(waiting, deadline)

    async def drained(self, deadline: float = math.inf) -> None:
        """Wait until all metadata operations queued before the call have completed."""
        await self.wait_for(self._newest, deadline)

    async def wait_for_program(self, program: Program, deadline: float) -> None:
        """Wait for the operations that a program has queued so far. Raises DeadlineExceeded."""
        await self.wait_for(self.newest_of.get(program), deadline)

    def unconfirmed(self) -> list[PendingOp]:
        """Return the queued operations that are not known to be durable, in order."""
        pending = self._lane.pending() if self._lane is not None else ()
        return [waiting for waiting in pending if waiting.inos and not waiting.is_durable]

    def concerns(self, ino: int) -> bool:
        """Return whether an inode has queued metadata operations."""
        return self._pending(ino) is not None

    def _pending(self, ino: int) -> PendingOp | None:
        inode = self._inodes.get(ino)
        return None if inode is None else inode.pending

    async def wait_for(self, waiting: PendingOp | None, deadline: float) -> None:
        """Send a queued operation now, and wait for its reply. Raises DeadlineExceeded."""
        if waiting is not None and not waiting.done.is_set():
            assert self._lane is not None
            self._lane.hurry()
            with trio.move_on_at(deadline):
                await waiting.done.wait()
            if not waiting.done.is_set():
                raise DeadlineExceeded("timed out waiting for earlier queued operations")

    # --- synchronous requests

    async def before_read(self, request: Any, deadline: float) -> None:
        """Before reading an inode's metadata, wait for this client's queued changes to it.

        Operations queued later make a stale reply uncacheable.
        """
        if self.length:
            for field in ("ino", "parent"):
                ino = getattr(request, field, 0)
                if ino:
                    await self.wait_for_inode(ino, deadline)

    @contextlib.asynccontextmanager
    async def synchronous(
        self, op: Any, touched: Touched, deadline: float, *, follows: bool = False
    ) -> AsyncIterator[None]:
        """Make a synchronous metadata operation wait for queued ones, and block conflicting ones.

        Nothing is queued meanwhile on the inodes that it names or may delete. Otherwise an
        acknowledged create in a directory that is being removed would be lost. An operation that
        `follows` the queued ones in their own lane need not wait for them.
        """
        about = OPERATIONS[type(op)].about(op)
        if isinstance(op, _UNORDERED):
            # a lease is kept until the operations queued under it have completed
            for ino in op.inos if isinstance(op, Release) else about:
                await self.settled(ino, deadline)
            yield
            return
        inos = {*about, *touched.blocked}
        self.in_flight.ending(touched.ends)
        self.in_flight.block_queueing(inos)
        try:
            if self.length and not follows:
                await self.drained(deadline)
            yield
        finally:
            self.in_flight.ended(touched.ends)
            self.in_flight.unblock_queueing(inos)


def resizes(op: Any) -> bool:
    """Return whether an operation sets the size of a file."""
    return isinstance(op, SetAttr) and op.size is not None


def _clear_pending(inode: Inode) -> None:
    """Mark an inode as having no queued metadata operations."""
    inode.pending = None
    inode.refs -= 1
