"""HTTP request and response types.

Header names are lower case. Values are decoded as Latin-1, which preserves every byte. The path and
query are not percent-decoded, because services interpret them differently.
"""

from __future__ import annotations

import io
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Protocol

from cfs.core.errors import CfsError

Buffer = bytes | bytearray | memoryview
Pieces = AsyncGenerator[Buffer, None]


class BadRequest(CfsError):
    """An invalid request; `status` is the HTTP status to respond with."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class CutOff(BadRequest):
    """The peer disconnected before the end of the HTTP request body."""

    def __init__(self) -> None:
        super().__init__(400, "the body is truncated")


class Body(Protocol):
    """The body of an HTTP request. Leaving it unread may close the connection."""

    length: int | None
    """The HTTP request body's length in bytes, or None for chunked transfer encoding."""

    async def receive_into(self, buffer: memoryview) -> int:
        """Read at least one byte of the HTTP request body into a buffer; return 0 at its end.

        Raises BadRequest when it is cut off or slow.
        """
        ...

    async def line(self, limit: int) -> bytes:
        """Read a line of the HTTP request body with its terminator, up to `limit` bytes.

        It also stops at the body's end.
        """
        ...

    async def read(self, limit: int) -> bytes:
        """Return the entire HTTP request body.

        Raises BadRequest, also if it exceeds `limit` bytes.
        """
        ...


class BytesBody:
    """A request body in memory."""

    def __init__(self, data: bytes) -> None:
        self.length: int | None = len(data)
        self._stream = io.BytesIO(data)

    async def receive_into(self, buffer: memoryview) -> int:
        """Copy the next bytes into a buffer; return 0 at the end."""
        return self._stream.readinto(buffer)

    async def line(self, limit: int) -> bytes:
        """Return the next line with its terminator, up to `limit` bytes."""
        return self._stream.readline(limit)

    async def read(self, limit: int) -> bytes:
        """Return the entire body. Raises BadRequest if it exceeds `limit` bytes."""
        if (self.length or 0) > limit:
            raise BadRequest(413, f"the body has {self.length} bytes; the limit is {limit}")
        return self._stream.read()


@dataclass(slots=True, kw_only=True, eq=False)
class Request:
    """An HTTP request; `path` and `query` are as sent, without the question mark."""

    id: str
    method: str
    path: str
    query: str
    headers: Mapping[str, str]
    body: Body
    peer: str
    """The address that the HTTP request came from, which may be that of a load balancer."""
    secure: bool
    """Whether the HTTP request arrived over TLS."""
    has_waited: Callable[[], bool] = field(default=lambda: True)
    """Callback that returns whether reading the body has waited for the client, or may have."""


@dataclass(slots=True, kw_only=True, eq=False)
class Response:
    """An HTTP response.

    `body` is bytes or an async generator. For a generator, `length` is the total size, or None if
    unknown. A response to HEAD has no body; set the `length` that GET would return.
    """

    status: int = 200
    headers: Mapping[str, str] = field(default_factory=dict)
    body: Buffer | Pieces = b""
    length: int | None = None
    work: Callable[[], Awaitable[None]] | None = None
    """A task that runs while the HTTP response is sent, even if the client disconnects."""


RequestHandler = Callable[[Request], Awaitable[Response]]
"""An HTTP request handler. An unexpected exception is logged and becomes status 500."""

ErrorResponder = Callable[[int, str, str], Response]
"""Builds the server's own error responses from a status, a reason and the HTTP request id."""


def plain_text_error(status: int, reason: str, request_id: str) -> Response:
    """Return an error response with the reason as plain text."""
    del request_id
    return Response(
        status=status,
        headers={"content-type": "text/plain; charset=utf-8"},
        body=f"{reason}\n".encode(),
    )
