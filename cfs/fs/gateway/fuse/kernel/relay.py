"""A FUSE session that carries blocked lock requests across a daemon handover.

A lock request can block indefinitely, so a handover cannot wait for it. Nor can it be dropped: the
kernel sends a request only once, and its caller would hang unkillably. (Since 7.40 the kernel can
resend unanswered requests, but most kernels are older.) These requests are therefore handed over in
wire format and restarted by the successor, or by this daemon if the handover fails.

A restarted request loses its position in the lock's wait queue.
"""

from __future__ import annotations

import trio

from cfs.fs.gateway.fuse.kernel.message import HEAD_BYTES, HEADER, Request
from cfs.fs.gateway.fuse.kernel.opcodes import LAYOUTS, Opcode
from cfs.fs.gateway.fuse.kernel.replies import PendingReply
from cfs.fs.gateway.fuse.kernel.session import Session


class Relay(Session):
    """Restarts FUSE requests that were suspended for a handover to another mount daemon.

    `settle` also suspends requests.
    """

    unanswered: tuple[bytes, ...] = ()
    """Suspended FUSE requests, which are restarted when serving resumes."""

    async def serve(self, nursery: trio.Nursery) -> bool:
        """Restart the suspended FUSE requests, then serve new ones as `Session.serve` does."""
        self._nursery = nursery
        unanswered, self.unanswered = self.unanswered, ()
        for request in unanswered:
            self._restart(request)
        return await super().serve(nursery)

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
            self.unanswered += (_encode(request),)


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
