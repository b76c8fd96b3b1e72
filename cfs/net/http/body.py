"""What follows a head: straight into the reader's buffer.

What came with the head is handed out first. A body in chunks (RFC 9112, 7.1) is read by the line
only where its lines are; its trailers are read and dropped. Who expects `100 Continue` gets it when
the body is first read: what is refused by its head alone is never sent.
"""

from __future__ import annotations

import re

from cfs.net.http.head import CONTINUE, Head
from cfs.net.http.message import BadRequest, CutOff
from cfs.net.http.stream import Gone, Stream

LINE_BYTES_MAX = 4096
TRAILERS_MAX = 32
AHEAD_BYTES = 512
"""Read at once where a line is wanted; what is behind it is copied once more."""
_SIZE = re.compile(rb"([0-9A-Fa-f]{1,15})[ \t]*(?:;[^\r\n]*)?\r\n")


class StreamBody:
    """The body of one request; `early`: bytes that came already, its own and later ones."""

    def __init__(self, head: Head, stream: Stream, early: bytearray) -> None:
        self.length = None if head.chunked else head.length
        self.expected = head.expects
        """The peer waits for `100 Continue`."""
        self._left = head.length
        self._chunked = head.chunked
        self._first = True
        self._stream = stream
        self._early = early

    @property
    def done(self) -> bool:
        """All was read."""
        return not self._left and not self._chunked

    async def receive_into(self, buffer: memoryview) -> int:
        """See `Body.receive_into`."""
        try:
            return await self._receive(buffer)
        except Gone as error:
            raise _broken(error) from None

    async def line(self, most: int) -> bytes:
        """See `Body.line`."""
        if self._chunked:
            return await self._slow_line(most)
        most = min(most, self._left)
        try:
            await self._begin()
            while (end := self._early.find(b"\n", 0, most) + 1) == 0 and len(self._early) < most:
                await self._more(AHEAD_BYTES)
        except Gone as error:
            raise _broken(error) from None
        end = end or most
        line = bytes(self._early[:end])
        del self._early[:end]
        self._left -= end
        return line

    async def _slow_line(self, most: int) -> bytes:
        """Read byte by byte: chunks may end within the line."""
        line, byte = bytearray(), memoryview(bytearray(1))
        while len(line) < most and not line.endswith(b"\n") and await self.receive_into(byte):
            line += byte
        return bytes(line)

    async def read(self, most: int) -> bytes:
        """See `Body.read`."""
        if (self.length or 0) > most:
            raise BadRequest(413, f"the body has {self.length} bytes; {most} is the most here")
        data = bytearray(min(self.length if self.length is not None else 4096, most) + 1)
        size = 0
        while True:
            if size == len(data):
                if size > most:
                    raise BadRequest(413, f"the body is longer than {most} bytes")
                data += bytes(min(size, most + 1 - size))
            with memoryview(data) as view:
                count = await self.receive_into(view[size:])
            if not count:
                return bytes(data[:size])
            size += count

    async def _receive(self, buffer: memoryview) -> int:
        if self.done:
            return 0
        await self._begin()
        if not self._left:
            await self._next_chunk()
            if not self._left:
                return 0
        count = min(self._left, len(buffer))
        if self._early:
            count = min(count, len(self._early))
            buffer[:count] = self._early[:count]
            del self._early[:count]
        else:
            count = await self._stream.receive_into(buffer[:count])
            if not count:
                raise Gone("the peer has left")
        self._left -= count
        return count

    async def _begin(self) -> None:
        if self.expected:
            self.expected = False
            if not self._early:
                await self._stream.send(CONTINUE)

    async def _more(self, most: int) -> None:
        """Read what is there, to be looked at before it is handed out."""
        more = bytearray(most)
        count = await self._stream.receive_into(memoryview(more))
        if not count:
            raise Gone("the peer has left")
        self._early += memoryview(more)[:count]

    async def _next_chunk(self) -> None:
        if not self._first and await self._line() != b"\r\n":
            raise BadRequest(400, "a chunk of the body is longer than it says")
        self._first = False
        said = _SIZE.fullmatch(await self._line())
        if said is None:
            raise BadRequest(400, "a chunk of the body does not begin with its size")
        self._left = int(said[1], 16)
        if self._left:
            return
        self._chunked = False
        for _ in range(TRAILERS_MAX):
            if await self._line() == b"\r\n":
                return
        raise BadRequest(400, f"more than {TRAILERS_MAX} lines follow the body")

    async def _line(self) -> bytes:
        while (end := self._early.find(b"\n") + 1) == 0:
            if len(self._early) > LINE_BYTES_MAX:
                raise BadRequest(400, "a line between the chunks of the body does not end")
            await self._more(LINE_BYTES_MAX)
        line = bytes(self._early[:end])
        del self._early[:end]
        if not line.endswith(b"\r\n") or b"\r" in line[:-2]:  # a proxy might split it otherwise
            raise BadRequest(400, "a line between the chunks of the body must end with CRLF")
        return line


def _broken(error: Gone) -> BadRequest:
    return BadRequest(408, "the body is too slow") if error.slow else CutOff()
