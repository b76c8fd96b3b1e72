"""Typed definitions of gRPC methods, and the tables that connect them to their handlers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from cfs.net.grpc.codec import Message

RequestT = TypeVar("RequestT", bound=Message)
ReplyT = TypeVar("ReplyT", bound=Message)


@dataclass(frozen=True)
class Method(Generic[RequestT, ReplyT]):
    """A unary method; `path` is `/PACKAGE.SERVICE/NAME`."""

    path: str
    request: type[RequestT]
    reply: type[ReplyT]


Handlers = Mapping[str, tuple[Method[Any, Any], Callable[[Any], Awaitable[Message]]]]
"""The methods of a server with their handlers, by path."""


def serves(
    method: Method[RequestT, ReplyT], handler: Callable[[RequestT], Awaitable[ReplyT]]
) -> Handlers:
    """Return a table of one handler, whose types the type checker compares with the method's.

    A handler fails with `RpcError`, or any other CfsError or OSError (see `status_of`). It is
    cancelled when the caller's deadline passes, or the caller gives up.
    """
    return {method.path: (method, handler)}
