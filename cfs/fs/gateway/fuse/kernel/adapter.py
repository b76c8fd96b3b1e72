"""The interface through which a gateway changes how its private mount behaves."""

from __future__ import annotations

from typing import Protocol

from cfs.fs.client.receive_buffer import ReceiveBuffer
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.overlay import Overlay
from cfs.fs.gateway.fuse.kernel.replies import DONE, Handler, HandlerResult

Table = dict[int, Handler]
"""The FUSE handlers by opcode."""


class Adapter(Protocol):
    """Adapts a mount to the one program that uses it."""

    @property
    def overlay(self) -> Overlay:
        """The permissions that the program sees."""
        ...

    def wrap(self, table: Table) -> Table:
        """Return the handlers to use. They see every request except READ."""
        ...

    def shown(self, name: bytes) -> bytes:
        """Return the name under which the kernel sees a stored name; `wrap` translates it back."""
        ...


async def resumed(handler: Handler, request: Request, data: bytes, buffer: ReceiveBuffer) -> bytes:
    """Run the handler of a request that has waited, given a copy of its data from before."""
    request.data = buffer.free_area[: len(data)]  # where WRITE expects it
    request.data[:] = data
    return await result_of(handler(request))


async def result_of(result: HandlerResult) -> bytes:
    """Return the reply body of a handler, whether or not it has to wait."""
    if result is None:
        return DONE
    return result if isinstance(result, bytes) else await result
