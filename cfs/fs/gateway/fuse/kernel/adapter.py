"""The interface through which a gateway changes how its private mount behaves."""

from __future__ import annotations

from typing import Protocol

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


async def result_of(result: HandlerResult) -> bytes:
    """Return the reply body of a handler, whether or not it has to wait."""
    if result is None:
        return DONE
    return result if isinstance(result, bytes) else await result
