"""Reads HTTP request bodies directly into the caller's buffer.

Bytes that arrived with the headers are returned first. In a chunked body (RFC 9112, 7.1) only the
framing is read line by line, and trailers are discarded. `100 Continue` is sent on the first read,
so a client never uploads the body of a request that is refused on its headers alone.
"""

from __future__ import annotations

import re

from cfs.net.http.head import CONTINUE, Head
from cfs.net.http.message import BadRequest, CutOff
from cfs.net.http.stream import Gone, Stream

LINE_BYTES_MAX = 4096
TRAILERS_MAX = 32
READ_AHEAD_BYTES = 512
"""The bytes read ahead when looking for a line's end in an HTTP request body.

Bytes after the line cost one extra copy.
"""
_SIZE = re.compile(rb"([0-9A-Fa-f]{1,15})[ \t]*(?:;[^\r\n]*)?\r\n")


class StreamBody:
    """The body of one HTTP request, read from its connection on demand.

    `buffered` holds buffered bytes of this and later requests.
    """

    def __init__(self, head: Head, stream: Stream, buffered: bytearray) -> None:
        self.length = None if head.chunked else head.length
        self.expected = head.expects
        """Whether the HTTP client is waiting for `100 Continue` before it sends the body."""
        self._left = head.length
        self._chunked = head.chunked
        self._first = True
        self._error: BadRequest | None = None
        """The framing error after which the start of the next request is unknown."""
        self._stream = stream
        self._buffered = buffered

    @property
    def done(self) -> bool:
        """Whether the entire HTTP request body has been read."""
        return not self._left and not self._chunked

    async def receive_into(self, buffer: memoryview) -> int:
        """Read at least one byte of the HTTP request body into a buffer; return 0 at its end."""
        try:
            return await self._receive(buffer)
        except Gone as error:
            raise _to_bad_request(error) from None

    async def line(self, limit: int) -> bytes:
        """Read one line of the HTTP request body, with its terminator, up to `limit` bytes."""
        if self._chunked:
            return await self._slow_line(limit)
        limit = min(limit, self._left)
        try:
            await self._begin()
            while (end := self._buffered.find(b"\n", 0, limit) + 1) == 0 and len(
                self._buffered
            ) < limit:
                await self._read_ahead(READ_AHEAD_BYTES)
        except Gone as error:
            raise _to_bad_request(error) from None
        end = end or limit
        line = bytes(self._buffered[:end])
        del self._buffered[:end]
        self._left -= end
        return line

    async def _slow_line(self, limit: int) -> bytes:
        """Read a line of the body byte by byte, because HTTP chunks may end within the line."""
        line, byte = bytearray(), memoryview(bytearray(1))
        while len(line) < limit and not line.endswith(b"\n") and await self.receive_into(byte):
            line += byte
        return bytes(line)

    async def read(self, limit: int) -> bytes:
        """Return the entire HTTP request body.

        Raises BadRequest, also if it exceeds `limit` bytes.
        """
        if (self.length or 0) > limit:
            raise BadRequest(413, f"the body has {self.length} bytes; the limit is {limit}")
        data = bytearray(min(self.length if self.length is not None else 4096, limit) + 1)
        size = 0
        while True:
            if size == len(data):
                if size > limit:
                    raise BadRequest(413, f"the body is longer than {limit} bytes")
                data += bytes(min(size, limit + 1 - size))
            with memoryview(data) as view:
                count = await self.receive_into(view[size:])
            if not count:
                return bytes(data[:size])
            size += count

    async def _receive(self, buffer: memoryview) -> int:
        if self.done:
            return 0
        await self._begin()
        if self._error is not None:
            raise self._error
        if not self._left:
            try:
                await self._next_chunk()
            except (BadRequest, Gone) as error:
                self._error = _to_bad_request(error) if isinstance(error, Gone) else error
                raise
            if not self._left:
                return 0
        count = min(self._left, len(buffer))
        if self._buffered:
            count = min(count, len(self._buffered))
            buffer[:count] = self._buffered[:count]
            del self._buffered[:count]
        else:
            count = await self._stream.receive_into(buffer[:count])
            if not count:
                raise Gone("the peer disconnected")
        self._left -= count
        return count

    async def _begin(self) -> None:
        if self.expected:
            self.expected = False
            if not self._buffered:
                await self._stream.send(CONTINUE)

    async def _read_ahead(self, limit: int) -> None:
        """Receive up to `limit` bytes from the HTTP connection into the read-ahead buffer."""
        more = bytearray(limit)
        count = await self._stream.receive_into(memoryview(more))
        if not count:
            raise Gone("the peer disconnected")
        self._buffered += memoryview(more)[:count]

    async def _next_chunk(self) -> None:
        if not self._first and await self._line() != b"\r\n":
            raise BadRequest(400, "a chunk of the body is longer than its declared size")
        self._first = False
        size_line = _SIZE.fullmatch(await self._line())
        if size_line is None:
            raise BadRequest(400, "a chunk of the body does not begin with its size")
        self._left = int(size_line[1], 16)
        if self._left:
            return
        for _ in range(TRAILERS_MAX):
            if await self._line() == b"\r\n":
                self._chunked = False
                return
        raise BadRequest(400, f"the body has more than {TRAILERS_MAX} trailer lines")

    async def _line(self) -> bytes:
        while (end := self._buffered.find(b"\n") + 1) == 0:
            if len(self._buffered) > LINE_BYTES_MAX:
                raise BadRequest(400, "a line between the chunks of the body is too long")
            await self._read_ahead(LINE_BYTES_MAX)
        line = bytes(self._buffered[:end])
        del self._buffered[:end]
        if not line.endswith(b"\r\n") or b"\r" in line[:-2]:  # a proxy might split it otherwise
            raise BadRequest(400, "a line between the chunks of the body must end with CRLF")
        return line


def _to_bad_request(error: Gone) -> BadRequest:
    return BadRequest(408, "the body is arriving too slowly") if error.slow else CutOff()
