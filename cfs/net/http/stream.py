"""Bytes of a socket, with or without TLS, and how slow a peer may be.

The sockets are driven directly, as in `cfs.net.tls`: bytes go from the kernel into the buffer that
the reader names, and from the buffer that holds an answer into the kernel. Only what is waited for
the peer counts against it, never the time that this process takes.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import cast

import trio

from cfs.core.errors import CfsError
from cfs.net.http.message import Buffer
from cfs.net.tls import RECORD_BYTES, shake_hands

STALL_S = 30.0
"""A peer that takes or gives nothing for so long is given up."""
RATE_MIN = 1024
"""Bytes a second that a peer takes or gives while it is waited for, on an average."""
PIECE_BYTES = 256 << 10
"""A piece is one call of OpenSSL, or of the kernel: others wait no longer."""
CALLS_PER_TURN = 16

_ReadRecord = Callable[[int, memoryview], int]


class Gone(CfsError):
    """The peer has left, or is too slow (`slow`)."""

    def __init__(self, message: str, *, slow: bool = False) -> None:
        super().__init__(message)
        self.slow = slow


class Stream:
    """One connected socket. One task uses it."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self.secure = isinstance(sock, ssl.SSLSocket)
        self.received = 0
        self.sent = 0
        self.waited_s = 0.0
        """For the peer, since `begin`."""
        self._moved_before = 0
        self._grace_s = STALL_S
        self._calls = 0
        self._read: Callable[[memoryview], int] = sock.recv_into
        if isinstance(sock, ssl.SSLSocket):
            self._read = partial(_records, cast("_ReadRecord", sock.read))

    def begin(self, grace_s: float | None = None) -> None:
        """Begin to judge the peer's speed anew; for `grace_s` it need not send or take anything."""
        self.waited_s = 0.0
        self._grace_s = STALL_S if grace_s is None else grace_s
        self._moved_before = self.received + self.sent

    async def receive_into(self, buffer: memoryview, patience_s: float = STALL_S) -> int:
        """Read at least one byte; 0 at the end. Raises Gone."""
        count = await self._done(self._read, buffer, patience_s)
        self.received += count
        return count

    async def send(self, data: Buffer) -> None:
        """Send all. Raises Gone."""
        view, at = memoryview(data), 0
        while at < len(view):
            count = await self._done(self._sock.send, view[at : at + PIECE_BYTES], STALL_S)
            at += count
            self.sent += count

    async def _done(
        self, call: Callable[[memoryview], int], buffer: memoryview, patience_s: float
    ) -> int:
        self._calls += 1
        if self._calls % CALLS_PER_TURN == 0:
            await trio.lowlevel.checkpoint()
        while True:
            try:
                return call(buffer)
            except (ssl.SSLWantReadError, BlockingIOError) as error:
                reads = call is self._read or isinstance(error, ssl.SSLWantReadError)
            except ssl.SSLWantWriteError:
                reads = False
            except (OSError, ValueError) as error:
                raise Gone(f"the connection ended: {error}") from None
            await self._wait(patience_s, reads=reads)

    async def _wait(self, patience_s: float, *, reads: bool) -> None:
        begun = trio.current_time()
        moved = self.received + self.sent - self._moved_before
        left_s = min(patience_s, self._grace_s + moved / RATE_MIN - self.waited_s)
        with trio.move_on_after(max(0, left_s)) as scope:
            if reads:
                await trio.lowlevel.wait_readable(self._sock)
            else:
                await trio.lowlevel.wait_writable(self._sock)
        self.waited_s += trio.current_time() - begun
        if scope.cancelled_caught:
            raise Gone("the connection is too slow", slow=True)

    def finish(self) -> None:
        """Say that nothing more comes; what the peer still sends can only be thrown away."""
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_WR)
        self._read = self._sock.recv_into  # past TLS, which this has ended

    def close(self) -> None:
        """Close at once."""
        trio.lowlevel.notify_closing(self._sock)
        self._sock.close()


def _records(read: _ReadRecord, buffer: memoryview) -> int:
    """Read the records of TLS that have come, a piece at most. Raises as `read`.

    OpenSSL gives one a call. Handed up one by one they cost more than opening them does.
    """
    size = min(len(buffer), PIECE_BYTES)
    have = count = read(size, buffer)
    with contextlib.suppress(ssl.SSLWantReadError, ssl.SSLWantWriteError):
        while count == RECORD_BYTES and have < size:  # a short one was most likely the last
            count = read(size - have, buffer[have:])
            have += count
    return have


async def secured(sock: socket.socket, context: ssl.SSLContext) -> socket.socket:
    """Shake hands as the server. Raises OSError."""
    wrapped = context.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
    try:
        await shake_hands(wrapped)
    except BaseException:
        wrapped.close()
        raise
    return wrapped
