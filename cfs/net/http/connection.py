"""Serves the requests of one HTTP connection, one at a time.

The connection closes after a response if either side asks for that, or if a request body remains
unread. Incoming data is then discarded for a short time, because closing a socket with unread bytes
resets it and can lose the response.
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial

import trio

from cfs.core.errors import CfsError
from cfs.net.http import head
from cfs.net.http.body import StreamBody
from cfs.net.http.message import (
    BadRequest,
    ErrorResponder,
    Pieces,
    Request,
    RequestHandler,
    Response,
    plain_text_error,
)
from cfs.net.http.stream import Gone, Stream
from cfs.net.log import LOG
from cfs.net.tasks import run_all

IDLE_S = 75.0
"""The timeout after which an idle HTTP connection is closed.

It is above the usual 60 s of load balancers, so that they close first.
"""
HEAD_S = 15.0
READ_BYTES = 16 << 10
UNREAD_BYTES_MAX = 256 << 10
"""The largest unread HTTP request body that is drained to keep the connection reusable."""
LINGER_S = 2.0


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceSettings:
    """The handler and settings shared by all connections of an HTTP service."""

    answer: RequestHandler
    refuse: ErrorResponder = plain_text_error
    name: str = "http"
    log_level: str = "info"


class Connection:
    """One client connection of an HTTP service."""

    def __init__(self, stream: Stream, peer: str, number: str, settings: ServiceSettings) -> None:
        self.idle_since: float | None = trio.current_time()
        """When the HTTP connection became idle, or None while a request is in flight."""
        self.closing = False
        """Whether to close the HTTP connection after the current response."""
        self._scope = trio.CancelScope()
        self.stream = stream
        self._peer = peer
        self._number = number
        self._count = 0
        self._settings = settings
        self._buffered = bytearray()

    def end(self) -> None:
        """Close the HTTP connection after the current response, or immediately if it is idle."""
        self.closing = True
        if self.idle_since is not None:
            self._scope.cancel()

    async def run(self) -> None:
        """Serve requests until either side closes the HTTP connection."""
        try:
            with self._scope:
                while not self.closing and await self._next():
                    self.idle_since = trio.current_time()
        except Gone:
            return

    async def _next(self) -> bool:
        """Serve one HTTP request; return whether the connection can be reused."""
        self._count += 1
        request_id = f"{self._number}{self._count:04X}"
        try:
            request_head = await self._head()
        except BadRequest as error:
            self.idle_since = None
            response = self._settings.refuse(error.status, str(error), request_id)
            await self._send(response, None, close=True)
            self._log(request_id, "-", "-", error.status, 0.0, why=str(error))
            await self._linger()
            return False
        if request_head is None:
            return False
        body, waits = StreamBody(request_head, self.stream, self._buffered), self.stream.waits
        if request_head.expects and body.done:
            # Without it `aws s3` misreads the next answer on this connection, and waits a minute.
            await self.stream.send(head.CONTINUE)
        request = Request(
            id=request_id,
            method=request_head.method,
            path=request_head.path,
            query=request_head.query,
            headers=request_head.headers,
            body=body,
            peer=self._peer,
            secure=self.stream.secure,
            has_waited=lambda: self.stream.waits != waits,
        )
        return await self._exchange(request, body, request_head)

    async def _head(self) -> head.Head | None:
        """Read the next request's headers; return None on end of stream or idle timeout."""
        buffer = memoryview(bytearray(READ_BYTES))
        deadline = trio.current_time() + IDLE_S
        while True:
            if self._buffered:
                if self.idle_since is not None:
                    self.idle_since = None
                    self.stream.begin()
                    deadline = trio.current_time() + HEAD_S
                request_head = head.parse(self._buffered)
                if request_head is not None:
                    return request_head
            try:
                count = await self.stream.receive_into(buffer, deadline - trio.current_time())
            except Gone as error:
                if error.slow and self._buffered:
                    raise BadRequest(408, "the request headers did not arrive in time") from None
                return None
            if not count:
                return None
            self._buffered += buffer[:count]

    async def _exchange(self, request: Request, body: StreamBody, request_head: head.Head) -> bool:
        started, sent_before = time.perf_counter(), self.stream.sent
        response = await self._answer(request)
        unread = not body.done
        skips = unread and not body.expected and (body.length or 0) <= UNREAD_BYTES_MAX
        close = request_head.close or self.closing or (unread and not skips)
        cut = "the connection ended"
        try:
            send = partial(self._send, response, request_head, close=close)
            await (send() if response.work is None else _run_concurrently(send, response.work))
            cut = ""
        except Gone:
            raise
        except Exception as error:  # noqa: BLE001 - fail this response, not the service
            cut = f"the response body could not be read completely: {error}"
            if not isinstance(error, CfsError):
                LOG.exception("http_answer_failed", service=self._settings.name, id=request.id)
            return False
        finally:
            self._log(
                request.id,
                request.method,
                request.path,
                response.status,
                time.perf_counter() - started,
                sent=self.stream.sent - sent_before,
                **({"cut": cut} if cut else {}),
            )
        if unread and not close:
            close = not await self._skip(body)
        if close:
            await self._linger()
        return not close

    async def _answer(self, request: Request) -> Response:
        settings = self._settings
        try:
            return await settings.answer(request)
        except BadRequest as error:
            return settings.refuse(error.status, str(error), request.id)
        except Exception:  # noqa: BLE001 - as above
            LOG.exception("http_answer_failed", service=settings.name, id=request.id)
            reason = f"internal server error; see request {request.id} in the server log"
            return settings.refuse(500, reason, request.id)

    async def _send(
        self, response: Response, request_head: head.Head | None, *, close: bool
    ) -> None:
        """Send an HTTP response. Raises Gone, and any error from the body generator."""
        headers = dict(response.headers)
        body, length, status = response.body, response.length, response.status
        if not isinstance(body, AsyncGenerator):
            length = len(body) if length is None else length
        bare = status in {204, 304} or (request_head is not None and request_head.method == "HEAD")
        chunked = length is None and not bare and (request_head is None or request_head.current)
        if length is not None and status not in {204, 304}:
            headers["content-length"] = str(length)
        if chunked:
            headers["transfer-encoding"] = "chunked"
        if close:
            headers["connection"] = "close"
        first = head.compose(status, headers)
        if not bare and not isinstance(body, AsyncGenerator) and len(body) <= READ_BYTES:
            await self.stream.send(first + body)
            return
        await self.stream.send(first)
        if isinstance(body, AsyncGenerator):
            if bare:
                await body.aclose()
            else:
                await self._send_pieces(body, length, chunked=chunked)
        elif not bare:
            await self.stream.send(body)

    async def _send_pieces(self, pieces: Pieces, length: int | None, *, chunked: bool) -> None:
        left = length
        async with aclosing(pieces):
            async for piece in pieces:
                if left is not None:
                    left -= len(piece)
                    assert left >= 0, "the response is longer than its declared length"
                if chunked and len(piece):
                    await self.stream.send(b"%x\r\n" % len(piece))
                await self.stream.send(piece)
                if chunked and len(piece):
                    await self.stream.send(b"\r\n")
                del piece  # its buffer can take another piece
        if chunked:
            await self.stream.send(b"0\r\n\r\n")
        assert not left, "the response is shorter than its declared length"

    async def _skip(self, body: StreamBody) -> bool:
        """Drain the rest of an HTTP request body; return whether its end was reached."""
        buffer = memoryview(bytearray(READ_BYTES))
        size = 0
        try:
            while size <= UNREAD_BYTES_MAX:
                count = await body.receive_into(buffer)
                if not count:
                    return True
                size += count
        except BadRequest:
            return False
        return False

    async def _linger(self) -> None:
        """Discard input briefly before closing, so that the HTTP client can read the response."""
        self.stream.finish()
        buffer = memoryview(bytearray(READ_BYTES))
        with trio.move_on_after(LINGER_S):
            while await self.stream.receive_into(buffer, LINGER_S):
                pass

    def _log(
        self, request_id: str, method: str, path: str, status: int, seconds: float, **more: object
    ) -> None:
        log = LOG.frequent if self._settings.log_level == "info" else LOG.debug
        log(
            "http_request",
            service=self._settings.name,
            id=request_id,
            method=method,
            path=path,
            status=status,
            ms=round(seconds * 1000, 1),
            peer=self._peer,
            **more,
        )


async def _run_concurrently(*steps: Callable[[], Awaitable[None]]) -> None:
    """Run the given async functions concurrently to completion, even if one fails."""
    await run_all(lambda step: step(), steps)
