"""What is asked and what is answered.

Names of headers are in small letters; values are texts in Latin-1, which loses no byte. A path and
a query stay as they were sent: percent signs mean different things to different services.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Protocol

from cfs.core.errors import CfsError

Buffer = bytes | bytearray | memoryview
Pieces = AsyncGenerator[Buffer, None]


class BadRequest(CfsError):
    """What a peer sent is no request that can be answered; `status` says in what way."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class CutOff(BadRequest):
    """The peer left before the end of its body."""

    def __init__(self) -> None:
        super().__init__(400, "the body is cut off")


class Body(Protocol):
    """The bytes that follow a head. Who does not read them lets the connection end."""

    length: int | None
    """None when only the end will tell."""

    async def receive_into(self, buffer: memoryview) -> int:
        """Read at least one byte; 0 at the end. Raises BadRequest when it is cut off or slow."""
        ...

    async def line(self, most: int) -> bytes:
        """Read a line with its end; less where the body ends, or of one longer than `most`."""
        ...

    async def read(self, most: int) -> bytes:
        """Give the whole body. Raises BadRequest, also when it is longer than `most`."""
        ...


@dataclass(slots=True, kw_only=True, eq=False)
class Request:
    """One request; `path` and `query` as they were sent, without the question mark."""

    id: str
    method: str
    path: str
    query: str
    headers: Mapping[str, str]
    body: Body
    peer: str
    """The address it came from: that of a balancer, if there is one."""
    secure: bool
    """It came through TLS."""


@dataclass(slots=True, kw_only=True, eq=False)
class Response:
    """One answer.

    `body` is bytes, or pieces as they come. With pieces, `length` is their sum; None: it is not
    known before the last. To HEAD no body is sent: give the `length` that GET would have.
    """

    status: int = 200
    headers: Mapping[str, str] = field(default_factory=dict)
    body: Buffer | Pieces = b""
    length: int | None = None
    work: Callable[[], Awaitable[None]] | None = None
    """Runs while the body is sent, and to its end even if the peer leaves."""


Answer = Callable[[Request], Awaitable[Response]]
"""Answers a request. What it raises is a bug: it is logged, and the peer is told 500."""

Refuse = Callable[[int, str, str], Response]
"""Words a refusal of the service itself: status, reason, the request's id."""


def refuse_plainly(status: int, reason: str, request_id: str) -> Response:
    """Give the reason as a line of text."""
    del request_id
    return Response(
        status=status,
        headers={"content-type": "text/plain; charset=utf-8"},
        body=f"{reason}\n".encode(),
    )
