"""A FUSE session that carries unanswered requests across a daemon handover.

A lock request can block indefinitely, so a handover cannot wait for it. Nor can it be dropped: the
kernel sends a request only once, and its caller would hang unkillably. (Since 7.40 the kernel can
resend unanswered requests, but most kernels are older.) These requests are therefore handed over in
wire format and restarted by the successor, or by this daemon if the handover fails.

A restarted request loses its position in the lock's wait queue.

The other requests in flight must end first. One of them can wait for an invalidation, and that for
a page or directory which an unread request locks. The paused session then reads on. It serves the
requests on the inodes that are being invalidated, and suspends the rest, so that busy programs
cannot delay the handover indefinitely. It also serves the daemon's own child processes, for which a
request may be waiting.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Collection

import trio

from cfs.core.errors import DeadlineExceeded
from cfs.fs.gateway.fuse.kernel.message import HEAD_BYTES, HEADER, Request
from cfs.fs.gateway.fuse.kernel.opcodes import LAYOUTS, Opcode
from cfs.fs.gateway.fuse.kernel.replies import PendingReply
from cfs.fs.gateway.fuse.kernel.session import Session
from cfs.fs.gateway.fuse.unread_requests import POLL_S

STALL_S = 1.0
"""A paused session resumes all suspended requests after this time, and each doubling of it."""
_WITHOUT_LOCKS = frozenset({Opcode.GETATTR, Opcode.STATX, Opcode.OPEN})
"""These requests are in no invalidation's way, and would only wait for it themselves."""


class Relay(Session):
    """Suspends FUSE requests for a handover to another mount daemon, and restarts them."""

    unanswered: tuple[bytes, ...] = ()
    """Suspended FUSE requests, which are restarted when serving resumes."""
    children: Collection[int] = ()
    """The ids of the processes that call the mount for this daemon."""

    async def serve(self, nursery: trio.Nursery) -> bool:
        """Restart the suspended FUSE requests, then serve new ones as `Session.serve` does."""
        self._nursery = nursery
        self._resume()
        return await super().serve(nursery)

    async def settle(
        self,
        deadline: float,
        invalidating: Callable[[], set[int]],
        events: Collection[trio.Event] = (),
    ) -> None:
        """Wait for the in-flight requests of a paused session, then suspend the lock waits.

        `invalidating` returns the inodes that have a notification in flight. The `events` are
        awaited like requests. Raises DeadlineExceeded, after which `serve` resumes all requests.
        """
        began, stall_s = trio.current_time(), STALL_S
        while not all(event.is_set() for event in events) or any(
            request.opcode != Opcode.SETLKW for request, _ in self._waiting.values()
        ):
            if trio.current_time() >= deadline:
                raise DeadlineExceeded(f"{len(self._waiting)} requests wait for the cluster")
            if (nodes := invalidating() | self._retrieved.keys()) or self.children:
                self._suspend_unread()
                if (elapsed_s := trio.current_time() - began) < stall_s:
                    self._resume(nodes)
                else:  # a rename, for example, also locks other inodes than its own
                    self._resume()
                    stall_s = 2 * elapsed_s
            await trio.sleep(POLL_S)
        self._dropping = True
        for _, waits in self._waiting.values():
            waits.cancel()
        while self._waiting:  # noqa: ASYNC110 cancelled tasks end at their next step
            await trio.sleep(POLL_S)
        self._dropping = False

    def _suspend_unread(self) -> None:
        head, rest, unread = self._head, self._receive_buffer.free_area, []
        with contextlib.suppress(OSError):  # the queue is empty, or `serve` will meet the error
            while count := os.readv(self._device, (head, rest)):
                unread.append(bytes(head[:count]) + rest[: max(0, count - HEAD_BYTES)])
        self.unanswered += tuple(unread)

    def _resume(self, nodes: set[int] | None = None) -> None:
        """Restart the suspended requests in their order: all, or those that may lock `nodes`.

        The requests of `children` are always restarted.
        """
        kept = []
        for request in self.unanswered:
            _, opcode, _, node, _, _, pid, *_ = HEADER.unpack_from(request)
            is_needed = nodes is None or (node in nodes and opcode not in _WITHOUT_LOCKS)
            if is_needed or pid in self.children:
                self._restart(request)
            else:
                kept.append(request)
        self.unanswered = tuple(kept)

    def _restart(self, request: bytes) -> None:
        """Dispatch a request in wire format as if it had just been read."""
        self._head[:] = request[:HEAD_BYTES].ljust(HEAD_BYTES, b"\0")
        rest = memoryview(request)[HEAD_BYTES:]
        self._receive_buffer.free_area[: len(rest)] = rest
        self._take(len(request))

    async def _wait(self, opcode: int, unique: int, work: PendingReply) -> None:
        request, scope = self._waiting[unique]
        await super()._wait(opcode, unique, work)
        if self._dropping and scope.cancelled_caught:
            self.unanswered = (_encode(request), *self.unanswered)  # ahead of its INTERRUPT


def _encode(request: Request) -> bytes:
    """Encode a lock request back into its FUSE wire format."""
    assert request.opcode == Opcode.SETLKW
    layout = LAYOUTS[request.opcode].body
    assert layout is not None
    body = layout.pack(*request.fields)
    head = HEADER.pack(
        HEADER.size + len(body),
        request.opcode,
        request.unique,
        request.node,
        request.uid,
        request.gid,
        request.pid,
        0,
        0,
    )
    return head + body
