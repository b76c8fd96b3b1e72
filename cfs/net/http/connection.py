"""One peer: its requests in turn, each answered before the next is looked at.

An answer ends the connection when the peer or the service wants that, or when the peer sends a body
that nobody read: then the rest is thrown away for a moment, since a socket that is closed with
bytes unread takes back what was sent last.
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial

import structlog
import trio

from cfs.core.errors import CfsError
from cfs.net.http import head
from cfs.net.http.body import StreamBody
from cfs.net.http.message import (
    Answer,
    BadRequest,
    Pieces,
    Refuse,
    Request,
    Response,
    refuse_plainly,
)
from cfs.net.http.stream import Gone, Stream
from cfs.net.tasks import run_all

IDLE_S = 75.0
"""More than the minute of most balancers: whoever sends requests is to end a connection."""
HEAD_S = 15.0
READ_BYTES = 16 << 10
UNREAD_BYTES_MAX = 256 << 10
"""So much of a body that nobody read is read to keep the connection."""
LINGER_S = 2.0

_LOG = structlog.get_logger()


@dataclass(frozen=True, slots=True, kw_only=True)
class Manner:
    """How a service answers, the same for all its connections."""

    answer: Answer
    refuse: Refuse = refuse_plainly
    name: str = "http"
    log_level: str = "info"


class Connection:
    """One peer of a service."""

    def __init__(self, stream: Stream, peer: str, number: str, manner: Manner) -> None:
        self.idle_since: float | None = trio.current_time()
        """None while a request is under way."""
        self.closing = False
        """End after the present answer."""
        self._scope = trio.CancelScope()
        self._stream = stream
        self._peer = peer
        self._number = number
        self._count = 0
        self._manner = manner
        self._early = bytearray()

    def end(self) -> None:
        """End when the request under way is answered, or at once without one."""
        self.closing = True
        if self.idle_since is not None:
            self._scope.cancel()

    async def run(self) -> None:
        """Answer requests until either side has enough."""
        try:
            with self._scope:
                while not self.closing and await self._next():
                    self.idle_since = trio.current_time()
        except Gone:
            return

    async def _next(self) -> bool:
        """Answer one request; tell whether another may follow."""
        self._count += 1
        request_id = f"{self._number}{self._count:04X}"
        self._stream.begin(IDLE_S)
        try:
            found = await self._head()
        except BadRequest as error:
            self.idle_since = None
            said = self._manner.refuse(error.status, str(error), request_id)
            await self._send(said, None, close=True)
            self._log(request_id, "-", "-", error.status, 0.0, why=str(error))
            await self._linger()
            return False
        if found is None:
            return False
        body = StreamBody(found, self._stream, self._early)
        if found.expects and body.done:
            # Without it `aws s3` misreads the next answer on this connection, and waits a minute.
            await self._stream.send(head.CONTINUE)
        request = Request(
            id=request_id, method=found.method, path=found.path, query=found.query,
            headers=found.headers, body=body, peer=self._peer, secure=self._stream.secure,
        )  # fmt: skip
        return await self._exchange(request, body, found)

    async def _head(self) -> head.Head | None:
        """Give the next head; None when none comes."""
        buffer = memoryview(bytearray(READ_BYTES))
        ends = trio.current_time() + IDLE_S
        while True:
            if self._early:
                if self.idle_since is not None:
                    self.idle_since = None
                    self._stream.begin()
                    ends = trio.current_time() + HEAD_S
                found = head.parse(self._early)
                if found is not None:
                    return found
            try:
                count = await self._stream.receive_into(buffer, ends - trio.current_time())
            except Gone as error:
                if error.slow and self._early:
                    raise BadRequest(408, "the head of the request did not come in time") from None
                return None
            if not count:
                return None
            self._early += buffer[:count]

    async def _exchange(self, request: Request, body: StreamBody, asked: head.Head) -> bool:
        begun, sent_before = time.perf_counter(), self._stream.sent
        response = await self._answer(request)
        unread = not body.done
        skips = unread and not body.expected and (body.length or 0) <= UNREAD_BYTES_MAX
        close = asked.close or self.closing or (unread and not skips)
        cut = "the connection ended"
        try:
            send = partial(self._send, response, asked, close=close)
            await (send() if response.work is None else _together(send, response.work))
            cut = ""
        except Gone:
            raise
        except Exception as error:  # noqa: BLE001 - one answer ends, not the service
            cut = f"the answer could not be read to its end: {error}"
            if not isinstance(error, CfsError):
                _LOG.exception("http_answer_failed", service=self._manner.name, id=request.id)
            return False
        finally:
            self._log(
                request.id, request.method, request.path, response.status,
                time.perf_counter() - begun, sent=self._stream.sent - sent_before,
                **({"cut": cut} if cut else {}),
            )  # fmt: skip
        if unread and not close:
            close = not await self._skip(body)
        if close:
            await self._linger()
        return not close

    async def _answer(self, request: Request) -> Response:
        manner = self._manner
        try:
            return await manner.answer(request)
        except BadRequest as error:
            return manner.refuse(error.status, str(error), request.id)
        except Exception:  # noqa: BLE001 - as above
            _LOG.exception("http_answer_failed", service=manner.name, id=request.id)
            reason = f"this is a fault of the server; its log has it as {request.id}"
            return manner.refuse(500, reason, request.id)

    async def _send(self, response: Response, asked: head.Head | None, *, close: bool) -> None:
        """Send an answer. Raises Gone, and whatever its pieces raise."""
        headers = dict(response.headers)
        body, length, status = response.body, response.length, response.status
        if not isinstance(body, AsyncGenerator):
            length = len(body) if length is None else length
        bare = status in {204, 304} or (asked is not None and asked.method == "HEAD")
        chunked = length is None and not bare and (asked is None or asked.current)
        if length is not None and status not in {204, 304}:
            headers["content-length"] = str(length)
        if chunked:
            headers["transfer-encoding"] = "chunked"
        if close:
            headers["connection"] = "close"
        first = head.compose(status, headers)
        if not bare and not isinstance(body, AsyncGenerator) and len(body) <= READ_BYTES:
            await self._stream.send(first + body)
            return
        await self._stream.send(first)
        if isinstance(body, AsyncGenerator):
            if bare:
                await body.aclose()
            else:
                await self._send_pieces(body, length, chunked=chunked)
        elif not bare:
            await self._stream.send(body)

    async def _send_pieces(self, pieces: Pieces, length: int | None, *, chunked: bool) -> None:
        left = length
        async with aclosing(pieces):
            async for piece in pieces:
                if left is not None:
                    left -= len(piece)
                    assert left >= 0, "an answer is longer than it says"
                if chunked and len(piece):
                    await self._stream.send(b"%x\r\n" % len(piece))
                await self._stream.send(piece)
                if chunked and len(piece):
                    await self._stream.send(b"\r\n")
        if chunked:
            await self._stream.send(b"0\r\n\r\n")
        assert not left, "an answer is shorter than it says"

    async def _skip(self, body: StreamBody) -> bool:
        """Read what is left of a body; tell whether it came."""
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
        """Let the peer read the answer before the connection is closed; see the module."""
        self._stream.finish()
        buffer = memoryview(bytearray(READ_BYTES))
        with trio.move_on_after(LINGER_S):
            while await self._stream.receive_into(buffer, LINGER_S):
                pass

    def _log(
        self, request_id: str, method: str, path: str, status: int, seconds: float, **more: object
    ) -> None:
        say = _LOG.info if self._manner.log_level == "info" else _LOG.debug
        say(
            "http_request", service=self._manner.name, id=request_id, method=method, path=path,
            status=status, ms=round(seconds * 1000, 1), peer=self._peer, **more,
        )  # fmt: skip


async def _together(*steps: Callable[[], Awaitable[None]]) -> None:
    """Run each to its end, also when another fails."""
    await run_all(lambda step: step(), steps)
