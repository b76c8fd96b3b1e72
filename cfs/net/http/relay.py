"""Has another process of the same service answer small HTTP requests, over a Unix stream socket.

Each message is four bytes of length and a msgpack array. Requests overlap, and the messages of one
turn of the event loop share a write. The other process gets the request as it arrived, with its
client's address, and makes every check itself. A connection has one request at a time, so the
limit on connections also limits the messages that wait.
"""

from __future__ import annotations

import itertools
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Generic, TypeVar

import msgspec
import trio

from cfs.net.http.message import BadRequest, BytesBody, Request, RequestHandler, Response
from cfs.net.log import LOG
from cfs.net.tasks import open_tasks

BODY_BYTES_MAX = 64 << 10
"""The largest request body that is relayed. It is read before the request is authenticated."""
_LENGTH_BYTES = 4
_READ_BYTES = 256 << 10


class _Request(msgspec.Struct, array_like=True):
    number: int
    id: str
    method: str
    path: str
    query: str
    headers: dict[str, str]
    body: bytes
    peer: str
    secure: bool


class _Response(msgspec.Struct, array_like=True):
    number: int
    status: int
    headers: dict[str, str] = {}
    body: bytes = b""
    failure: str = ""
    """If not empty, the reason for a response that the HTTP service builds itself."""


_Message = TypeVar("_Message", _Request, _Response)


class _Link(Generic[_Message]):
    """One end of the socket."""

    def __init__(self, sock: socket.socket, incoming: type[_Message]) -> None:
        self._stream = trio.SocketStream(trio.socket.from_stdlib_socket(sock))
        self._decoder: msgspec.msgpack.Decoder[_Message] = msgspec.msgpack.Decoder(incoming)
        self._unsent = bytearray()
        self._has_unsent = trio.Event()

    def send(self, message: _Request | _Response) -> None:
        data = msgspec.msgpack.encode(message)
        self._unsent += len(data).to_bytes(_LENGTH_BYTES, "little") + data
        self._has_unsent.set()

    async def run(self, receive: Callable[[_Message], None]) -> None:
        """Exchange messages until the other end is closed."""
        unread = bytearray()
        async with self._stream, open_tasks() as tasks:
            tasks.start_soon(self._write)
            with suppress(trio.BrokenResourceError):  # its process has died with unread messages
                while data := await self._stream.receive_some(_READ_BYTES):
                    unread += data
                    while len(unread) >= (end := _end_of_message(unread)):
                        receive(self._decoder.decode(unread[_LENGTH_BYTES:end]))
                        del unread[:end]
            tasks.cancel_scope.cancel()

    async def _write(self) -> None:
        with suppress(trio.BrokenResourceError):  # the reader notices it too
            while True:
                await self._has_unsent.wait()
                data, self._unsent, self._has_unsent = self._unsent, bytearray(), trio.Event()
                await self._stream.send_all(data)


def _end_of_message(data: bytearray) -> int:
    return _LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES], "little")


class Relay:
    """The end that sends requests. Its process must exit if the other one does."""

    def __init__(self, sock: socket.socket) -> None:
        self._link = _Link(sock, _Response)
        self._numbers = itertools.count()
        self._waiting: dict[int, trio.Event] = {}
        self._responses: dict[int, _Response] = {}

    async def run(self) -> None:
        """Send the requests and receive their responses, until cancelled."""
        await self._link.run(self._receive)

    async def answer(self, request: Request) -> Response:
        """Return the other process's response. Raises BadRequest, as for a body over the limit."""
        number, body = next(self._numbers), await request.body.read(BODY_BYTES_MAX)
        line = request.id, request.method, request.path, request.query
        headers = dict(request.headers)
        self._link.send(_Request(number, *line, headers, body, request.peer, request.secure))
        answered = self._waiting[number] = trio.Event()
        try:
            await answered.wait()
            response = self._responses[number]
        finally:
            del self._waiting[number]
            self._responses.pop(number, None)
        if response.failure:
            raise BadRequest(response.status, response.failure)
        return Response(status=response.status, headers=response.headers, body=response.body)

    def _receive(self, response: _Response) -> None:
        if (answered := self._waiting.get(response.number)) is not None:
            self._responses[response.number] = response
            answered.set()


async def serve_relayed(sock: socket.socket, answer: RequestHandler) -> None:
    """Answer the requests of a `Relay` until its end is closed; responses must not be streams."""
    link = _Link(sock, _Request)

    async def handle(sent: _Request) -> None:
        link.send(await _answer(sent, answer))

    async with open_tasks() as tasks:
        await link.run(lambda sent: tasks.start_soon(handle, sent))
        tasks.cancel_scope.cancel()


async def _answer(sent: _Request, answer: RequestHandler) -> _Response:
    request = Request(
        id=sent.id,
        method=sent.method,
        path=sent.path,
        query=sent.query,
        headers=sent.headers,
        body=BytesBody(sent.body),
        peer=sent.peer,
        secure=sent.secure,
        has_waited=lambda: False,
    )
    try:
        response = await answer(request)
        assert isinstance(response.body, bytes | bytearray | memoryview), "it is a stream"
        return _Response(sent.number, response.status, dict(response.headers), bytes(response.body))
    except BadRequest as error:
        return _Response(sent.number, error.status, failure=str(error))
    except Exception:  # noqa: BLE001 - fail this request, not the service
        LOG.exception("http_answer_failed", id=sent.id)
        reason = f"internal server error; see request {sent.id} in the server log"
        return _Response(sent.number, 500, failure=reason)
