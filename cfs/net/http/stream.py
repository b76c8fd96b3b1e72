"""Socket I/O for HTTP, with or without TLS, and timeouts for slow peers.

As in `cfs.net.tls`, sockets are driven directly, so bytes move between the kernel and the caller's
buffer without a copy.

A slow peer is served: a program may stop reading a download for as long as it works on what it has.
Such a peer only loses its connection if the service needs it for another (`slow_from`). Only time
spent waiting for the peer counts against it, never this process's own work.
"""

from __future__ import annotations

import contextlib
import math
import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import cast

import trio

from cfs.core.errors import CfsError
from cfs.net.http.message import Buffer
from cfs.net.tls import RECORD_BYTES, handshake

STALL_S = 86_400.0
"""A peer that neither sends nor receives a body for this long is disconnected."""
SLOW_S = 30.0
"""The pause after which a peer counts as slow."""
RATE_MIN = 1024
"""The average rate in bytes per second below which a peer counts as slow."""
PIECE_BYTES = 256 << 10
"""Maximum bytes per OpenSSL or system call, which limits the delay for other tasks."""
CALLS_PER_TURN = 16

_ReadRecord = Callable[[int, memoryview], int]


class Gone(CfsError):
    """The error raised when an HTTP client disconnects or transfers data too slowly.

    `slow` is set in the second case.
    """

    def __init__(self, message: str, *, slow: bool = False) -> None:
        super().__init__(message)
        self.slow = slow


class Stream:
    """The socket of one HTTP connection, with or without TLS, for use by a single task."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self.secure = isinstance(sock, ssl.SSLSocket)
        self.received = 0
        self.sent = 0
        self.waits = 0
        """How often the peer has kept this side waiting."""
        self.slow_from = math.inf
        """When the peer counts as slow if the current wait for it lasts; infinite without one."""
        self._waited_s = 0.0
        self._moved_before = 0
        self._waiting = trio.CancelScope()
        self._calls = 0
        self._read: Callable[[memoryview], int] = sock.recv_into
        if isinstance(sock, ssl.SSLSocket):
            self._read = partial(_read_records, cast("_ReadRecord", sock.read))

    def begin(self) -> None:
        """Restart the measurement of the peer's transfer rate."""
        self._waited_s = 0.0
        self._moved_before = self.received + self.sent

    def give_up(self) -> None:
        """End the current wait for the peer as if it had timed out."""
        self._waiting.cancel()

    async def receive_into(self, buffer: memoryview, timeout_s: float = math.inf) -> int:
        """Read at least one byte from the socket; return 0 at the end of the stream.

        Raises Gone.
        """
        count = await self._transfer(self._read, buffer, timeout_s)
        self.received += count
        return count

    async def send(self, data: Buffer) -> None:
        """Send all the given bytes to the HTTP client. Raises Gone."""
        view, at = memoryview(data), 0
        while at < len(view):
            count = await self._transfer(self._sock.send, view[at : at + PIECE_BYTES], math.inf)
            at += count
            self.sent += count

    async def _transfer(
        self, call: Callable[[memoryview], int], buffer: memoryview, timeout_s: float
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
            await self._wait(timeout_s, reads=reads)

    async def _wait(self, timeout_s: float, *, reads: bool) -> None:
        self.waits += 1
        started = trio.current_time()
        moved = self.received + self.sent - self._moved_before
        self.slow_from = started + min(SLOW_S, SLOW_S + moved / RATE_MIN - self._waited_s)
        self._waiting = trio.CancelScope(deadline=started + min(timeout_s, STALL_S))
        try:
            with self._waiting:
                if reads:
                    await trio.lowlevel.wait_readable(self._sock)
                else:
                    await trio.lowlevel.wait_writable(self._sock)
        finally:
            self.slow_from = math.inf
        self._waited_s += trio.current_time() - started
        if self._waiting.cancelled_caught:
            raise Gone("the connection is too slow", slow=True)

    def finish(self) -> None:
        """Half-close the HTTP socket for sending; later input can only be discarded."""
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_WR)
        self._read = self._sock.recv_into  # bypass TLS, which the shutdown has ended

    def close(self) -> None:
        """Close the socket immediately."""
        trio.lowlevel.notify_closing(self._sock)
        self._sock.close()


def _read_records(read: _ReadRecord, buffer: memoryview) -> int:
    """Read the available TLS records, up to `PIECE_BYTES`. Raises the errors of `read`.

    OpenSSL returns one record per call. Passing each up separately would cost more than decrypting
    it.
    """
    size = min(len(buffer), PIECE_BYTES)
    filled = count = read(size, buffer)
    with contextlib.suppress(ssl.SSLWantReadError, ssl.SSLWantWriteError):
        while count == RECORD_BYTES and filled < size:  # a short record is usually the last
            count = read(size - filled, buffer[filled:])
            filled += count
    return filled


async def accept_tls(sock: socket.socket, context: ssl.SSLContext) -> socket.socket:
    """Perform the server side of the TLS handshake. Raises OSError."""
    wrapped = context.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
    try:
        await handshake(wrapped)
    except BaseException:
        wrapped.close()
        raise
    return wrapped
