"""The RPC dispatch table: the handler and the permitted callers of each method.

A handler is a plain function `(context, request, payload)` that returns the reply, `(reply,
payload)`, or an awaitable of either. Results that need no waiting are sent inline from the
connection's read loop, without a task. A `CfsError` raised by a handler reaches the caller. Callers
are authorised before their request is decoded.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, TypeAlias

import msgspec

from cfs.core import levels
from cfs.core.api.methods import BY_NAME, METHODS, Method, ReplyT, RequestT
from cfs.net.frame import Received
from cfs.net.meter import Meter

if TYPE_CHECKING:
    from cfs.net.peer import Peer


class Context(msgspec.Struct, kw_only=True):
    """The caller, method and deadline of an incoming request."""

    peer: Peer
    method: str
    deadline: float | None
    """The trio time at which the caller stops waiting, or None for no limit."""
    epoch: int
    """The epoch of the caller's cluster map."""


Answer = Any
Handler = Callable[[Context, Any, Any], Answer | Awaitable[Answer]]
_Reply: TypeAlias = ReplyT | tuple[ReplyT, Any]


def handles(
    method: Method[RequestT, ReplyT],
    handler: Callable[[Context, RequestT, Any], _Reply[ReplyT] | Awaitable[_Reply[ReplyT]]],
) -> dict[str, Handler]:
    """Return one row of a table of handlers; the type checker compares it with the method."""
    return {method.name: handler}


class Served(msgspec.Struct, frozen=True, kw_only=True):
    """An RPC method with its local handler."""

    method: Method[Any, Any]
    name: str
    handler: Handler | None


class Decoders(dict[int, Callable[[Received], Any]]):
    """Decoders by method number, created lazily because short commands need only a few."""

    def __init__(self, types: Mapping[int, type]) -> None:
        self._types = types

    def __missing__(self, number: int) -> Callable[[Received], Any]:
        """Create and cache the message decoder for an RPC method."""
        decoder: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(self._types[number])
        return self.setdefault(number, decoder.decode)


DECODE_REQUEST = Decoders({m.number: m.request for m in METHODS})
DECODE_REPLY = Decoders({m.number: m.reply for m in METHODS})


class Service:
    """The handlers and cluster state that a process provides to its connections.

    `epoch` returns the current map epoch. `on_epoch` is called for every frame with a newer epoch
    until `epoch` catches up. `refused` returns whether a serial is revoked. All three may run for
    every frame, so they must be cheap and never block. `level` returns the cluster's feature level.
    `meter` counts the requests of tenants, and `on_reply` gets the size of each large reply.
    """

    def __init__(
        self,
        *,
        handlers: Mapping[str, Handler],
        epoch: Callable[[], int],
        on_epoch: Callable[[int], None],
        refused: Callable[[int], bool] = lambda _serial: False,
        level: Callable[[], int] = lambda: levels.OLDEST,
        meter: Meter | None = None,
        on_reply: Callable[[int], None] = lambda _size: None,
    ) -> None:
        unknown = set(handlers) - set(BY_NAME)
        assert not unknown, f"handlers for methods that are not in the table: {unknown}"
        self.epoch = epoch
        self.on_epoch = on_epoch
        self.refused = refused
        self.level = level
        self.meter = meter
        self.on_reply = on_reply
        self.table: dict[int, Served] = {
            m.number: Served(method=m, name=m.name, handler=handlers.get(m.name)) for m in METHODS
        }
