"""NLM lock requests that were answered with BLOCKED and wait in their shard's queue.

When its turn comes, the gateway takes the lock and calls the client back. The grant is
*unconfirmed* until the client accepts it or repeats its request. It is undone only if the client
rejects it or cancels the request, never after a timeout: the client may be using the lock.

Requests are not stored. Clients repeat a blocked request (Linux every 30 s), which covers a lost
callback and a failover. From feature level 7, a lock that was granted here is marked in its stored
`pid`, so that any gateway can undo the grant when the client cancels its request. A grant that
converts or extends one of the client's locks loses the mark, and stays until the client unlocks.
"""

from __future__ import annotations

import errno
import secrets
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import trio
from msgspec.structs import replace

from cfs.core.api.locking import Lock, LockKind
from cfs.core.errors import CfsError, FsError
from cfs.fs.client.host_locks import HostLocks
from cfs.fs.gateway.nfs import owners
from cfs.net.log import LOG
from cfs.net.oncrpc.message import Origin

BLOCKED_MAX = 1024
"""The maximum number of NFS lock requests that may wait at one gateway.

Each blocked request is a task here and on its shard's leader.
"""
FIRST_WAIT_S = 0.1
"""How long an NFS lock request waits before it is answered with BLOCKED.

A deadlock or a quick grant within this time is reported without a callback.
"""
FORGET_S = 300.0
"""How long a blocked NFS lock request is kept if its client does not repeat it.

After that, the client has probably died.
"""
CALLBACK_RETRY_S = 5.0

Notify = Callable[[bytes], Awaitable[None]]
"""A function that sends an NFS client the NLM GRANTED callback with a given cookie."""


@dataclass(eq=False)
class _Request:
    op: Lock
    origin: Origin
    ticket: int = field(default_factory=lambda: secrets.randbits(63))
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    decided: trio.Event = field(default_factory=trio.Event)
    replied: trio.Event = field(default_factory=trio.Event)
    granted: bool = False
    error: CfsError | None = None
    callbacks: int = 0

    @property
    def cookie(self) -> bytes:
        return self.ticket.to_bytes(8, "big")


class BlockedLocks:
    """The blocking lock requests of one gateway."""

    def __init__(self, nursery: trio.Nursery, locks: HostLocks, marks: Callable[[], bool]) -> None:
        self._marks = marks
        """Tells whether the cluster's feature level allows marked locks."""
        self._nursery = nursery
        self._locks = locks
        self._requests: dict[tuple[int, ...], _Request] = {}

    def __len__(self) -> int:
        return len(self._requests)

    async def lock(self, op: Lock, origin: Origin, notify: Notify) -> bool:
        """Take a lock, or return False and `notify` the client later. Raises EDEADLK, ENOLCK."""
        request = self._requests.get(_key(op))
        if request is None or request.decided.is_set():
            self.supersede(op)
            if (refused := await owners.take(self._locks, op)) is None:
                return True
            op = refused
            request = self._requests.get(_key(op)) or self._enqueue(op, origin, notify)
        request.scope.deadline = trio.current_time() + FORGET_S
        try:
            with trio.move_on_after(FIRST_WAIT_S):
                await request.decided.wait()
        finally:
            request.replied.set()
        if request.decided.is_set():
            self._forget(request)
        if request.error is not None:
            raise request.error
        return request.granted

    def supersede(self, op: Lock) -> None:
        """Forget unacknowledged NLM grants that overlap their owner's new lock or unlock."""
        for request in list(self._requests.values()):
            old, forms = request.op, (op.owner, owners.older(op).owner)
            same_owner = (old.ino, old.host) == (op.ino, op.host) and old.owner in forms
            if request.granted and same_owner and old.start <= op.end and op.start <= old.end:
                self._forget(request)

    async def cancel(self, op: Lock) -> None:
        """Cancel a blocked NLM lock request, and undo a grant the client has not acknowledged."""
        request = self._requests.get(_key(op)) or self._requests.get(_key(owners.older(op)))
        if request is not None:
            await self._withdraw(request)
        elif self._marks():
            await owners.release(self._locks, self._undoing(op))

    async def answered(self, origin: Origin, cookie: bytes, *, accepted: bool) -> None:
        """Handle a client's response to the GRANTED callback."""
        for request in list(self._requests.values()):
            if request.cookie == cookie and request.origin.address == origin.address:
                # A client also rejects the repetition of a callback that it has accepted.
                if accepted or request.callbacks > 1:
                    self._forget(request)
                else:
                    await self._withdraw(request)

    async def rebooted(self, host: int, boot: int | None) -> None:
        """Cancel the blocked lock requests that an NFS client made before it rebooted.

        None of them takes a lock after the return.
        """
        for request in list(self._requests.values()):
            if request.op.host == host and request.op.boot != boot:
                self._forget(request)
                await request.decided.wait()

    def abandon(self, local: str) -> None:
        """End the requests that were sent to a floating IP address which has moved away."""
        for request in list(self._requests.values()):
            if request.origin.local == local:
                self._forget(request)

    def _enqueue(self, op: Lock, origin: Origin, notify: Notify) -> _Request:
        if len(self._requests) >= BLOCKED_MAX:
            raise FsError(errno.ENOLCK, f"{BLOCKED_MAX} lock requests are already blocked")
        request = self._requests[_key(op)] = _Request(op, origin)
        self._nursery.start_soon(self._wait, request, notify)
        return request

    async def _wait(self, request: _Request, notify: Notify) -> None:
        try:
            with request.scope:
                while not request.granted:
                    await self._locks.wait_for_turn(request.op, request.ticket)
                    await trio.lowlevel.checkpoint_if_cancelled()
                    with trio.CancelScope(shield=True):  # a cancellation must know the outcome
                        pid = _mark(request.op) if self._marks() else request.op.pid
                        request.granted = await self._locks.set(replace(request.op, pid=pid))
                request.decided.set()
                await request.replied.wait()
                while True:
                    request.callbacks += 1
                    await notify(request.cookie)
                    await trio.sleep(CALLBACK_RETRY_S * request.callbacks)
        except CfsError as error:
            LOG.info("nfs_lock_wait_failed", client=request.origin.address, error=str(error))
            request.error = error
        finally:
            request.decided.set()
            self._forget(request)

    async def _withdraw(self, request: _Request) -> None:
        self._forget(request)
        if not request.decided.is_set():
            await request.decided.wait()
        if request.granted:
            await self._locks.set(self._undoing(request.op))

    def _undoing(self, op: Lock) -> Lock:
        return replace(op, kind=int(LockKind.NONE), only_pid=_mark(op) if self._marks() else 0)

    def _forget(self, request: _Request) -> None:
        request.scope.cancel()
        if self._requests.get(_key(request.op)) is request:
            del self._requests[_key(request.op)]


def _mark(op: Lock) -> int:
    """Return the `pid` of a lock that was granted to this request after it had waited."""
    return op.pid | (1 + op.kind) << 32


def _key(op: Lock) -> tuple[int, ...]:
    return op.ino, op.host, op.owner, op.start, op.end, op.kind
