"""Parses the bytes received on a connection into frames.

Small frames are parsed from one reused buffer; data that the caller keeps is copied out (small
payloads) or decoded (msgspec copies bytes). A large frame is received directly into its own memory,
so that a large payload is never copied.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING

import trio

from cfs.core.errors import Malformed, Unavailable
from cfs.net.congestion import NOTE_S
from cfs.net.frame import HEADER_BYTES, Header, Received, parse_header

if TYPE_CHECKING:
    from cfs.net.ports import Connection

BUFFER_BYTES = 128 << 10
DIRECT_BYTES = 32 << 10
"""The size from which an RPC frame's body is received into a buffer of its own."""


class Receiver:
    """Reads the RPC frames of a connection in order.

    `admit` may raise before a body is given any memory. `trickling` is called every `NOTE_S` while
    the bytes of one frame keep arriving, even if the connection cannot decrypt them yet.
    """

    def __init__(
        self, connection: Connection, admit: Callable[[Header], None], trickling: Callable[[], None]
    ) -> None:
        self._trickling = trickling
        self._note_at = math.inf
        """When `trickling` is due; infinite between frames."""
        self._connection = connection
        if hasattr(connection, "on_partial_record"):
            connection.on_partial_record = self._note_progress
        self._admit = admit
        self._view = memoryview(bytearray(BUFFER_BYTES))
        self._start = 0
        self._end = 0
        self.last_heard = trio.current_time()
        self.data_at = -math.inf
        """When a payload, or part of a large or slow frame, last arrived."""
        self.large_bytes = 0
        """The size of the large frame that is being received."""

    @property
    def has_unread(self) -> bool:
        """Whether bytes of a further frame are in the buffer."""
        return self._end > self._start

    def close(self) -> None:
        """Free the RPC connection's receive buffer after the last read.

        A reference cycle may keep this object alive.
        """
        self._view = memoryview(b"")
        self._start = self._end = 0

    def next_buffered(self) -> tuple[Header, Received, Received] | None:
        """Return the next RPC frame's header, message and payload if it is fully buffered.

        The message is a view that the next receive overwrites; the payload is the caller's.
        """
        if self._end - self._start < HEADER_BYTES:
            return None
        return self._buffered(parse_header(self._view, self._start))

    def _buffered(self, header: Header) -> tuple[Header, Received, Received] | None:
        body = self._start + HEADER_BYTES
        message_end = body + header.message_bytes
        end = message_end + header.payload_bytes
        if end > self._end:
            return None
        self._admit(header)
        self._start, self._note_at = end, math.inf
        payload = b""
        if header.payload_bytes:
            payload, self.data_at = self._view[message_end:end].tobytes(), self.last_heard
        return header, self._view[body:message_end], payload

    async def next(self) -> tuple[Header, Received, Received] | None:
        """Wait for the next frame; None when the peer closed between frames."""
        while True:
            if self._end - self._start >= HEADER_BYTES:
                header = parse_header(self._view, self._start)
                if header.message_bytes + header.payload_bytes >= DIRECT_BYTES:
                    return await self._next_large(header)
                if (frame := self._buffered(header)) is not None:
                    return frame
            if self.has_unread:
                self._note_progress()
            if not await self._fill():
                return None

    def _note_progress(self) -> None:
        """Record that bytes of an incomplete frame have arrived."""
        self.last_heard = now = trio.current_time()
        if now >= self._note_at:
            self.data_at, self._note_at = now, now + NOTE_S
            self._trickling()
        else:
            self._note_at = min(self._note_at, now + NOTE_S)

    async def _fill(self) -> bool:
        """Compact the RPC receive buffer and read more bytes into it; return False at EOF.

        Unparsed bytes move to the front.
        """
        rest = self._end - self._start
        if self._start:
            if rest:
                self._view[:rest] = self._view[self._start : self._end].tobytes()
            self._start, self._end = 0, rest
        count = await self._connection.receive_into(self._view[rest:])
        if count == 0:
            if rest:
                raise Malformed("the stream ended inside a frame", reason="truncated")
            return False
        self._end = rest + count
        self.last_heard = trio.current_time()
        return True

    async def _next_large(self, header: Header) -> tuple[Header, Received, Received]:
        self._admit(header)
        self._start += HEADER_BYTES
        self.data_at = self.last_heard  # the buffer may hold the whole frame already
        self._note_progress()
        self.large_bytes = header.message_bytes + header.payload_bytes
        message = await self._take(header.message_bytes)
        payload = await self._take(header.payload_bytes)
        self.large_bytes, self._note_at = 0, math.inf
        return header, message, payload

    async def _take(self, count: int) -> memoryview:
        """Receive exactly `count` bytes from the connection into a newly allocated buffer."""
        target = memoryview(bytearray(count))
        filled = min(count, self._end - self._start)
        target[:filled] = self._view[self._start : self._start + filled]
        self._start += filled
        while filled < count:
            received = await self._connection.receive_into(target[filled:])
            if received == 0:
                raise Unavailable("the connection ended inside a frame")
            filled += received
            self._note_progress()
            self.data_at = self.last_heard
        return target
