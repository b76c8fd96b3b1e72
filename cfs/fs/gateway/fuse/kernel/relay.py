"""A connection whose requests outlast the process that has read them.

Locks are waited for as long as others hold them, so a daemon that gives its mount to another one
cannot wait for them. Nor may it leave them: the kernel sends a request once, and its caller would
wait for ever, unkillable. (Since 7.40 the kernel can be asked to send again what is not answered;
most have no such call.) So these requests go along, as the kernel has written them, and are taken
up by whoever serves next: the other process, or this one when nobody takes the mount.

Their place in line is given up: who waited for a lock waits behind the others then.
"""

from __future__ import annotations

import trio

from cfs.fs.gateway.fuse.kernel.message import HEAD_BYTES, HEADER, Request
from cfs.fs.gateway.fuse.kernel.opcodes import LAYOUTS, Opcode
from cfs.fs.gateway.fuse.kernel.replies import Later
from cfs.fs.gateway.fuse.kernel.session import Session


class Relay(Session):
    """Serves one connection, from where another process or `settle` left it."""

    unanswered: tuple[bytes, ...] = ()
    """Requests that were read and are to be taken up by the next `serve`."""

    async def serve(self, nursery: trio.Nursery) -> bool:
        """See `Session.serve`."""
        self._nursery = nursery
        unanswered, self.unanswered = self.unanswered, ()
        for request in unanswered:
            self._head[:] = request[:HEAD_BYTES].ljust(HEAD_BYTES, b"\0")
            rest = request[HEAD_BYTES:]
            self._landing.room[: len(rest)] = rest
            self._take(len(request))
        return await super().serve(nursery)

    async def _wait(self, opcode: int, unique: int, work: Later) -> None:
        request, scope = self._waiting[unique]
        await super()._wait(opcode, unique, work)
        if self._dropping and scope.cancelled_caught:
            self.unanswered += (_written(request),)


def _written(request: Request) -> bytes:
    """Give a request of a lock as the kernel wrote it."""
    assert request.opcode == Opcode.SETLKW
    layout = LAYOUTS[request.opcode].body
    assert layout is not None
    body = layout.pack(*request.fields)
    head = HEADER.pack(
        HEADER.size + len(body), request.opcode, request.unique, request.node, request.uid,
        request.gid, request.pid, 0, 0,
    )  # fmt: skip
    return head + body
