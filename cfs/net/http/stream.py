"""Socket I/O for HTTP, with or without TLS, and timeouts for slow peers.

As in `cfs.net.tls`, sockets are driven directly, so bytes move between the kernel and the caller's
buffer without a copy. Only time spent waiting for the peer counts towards its timeouts, never this
process's own work.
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
from cfs.net.tls import RECORD_BYTES, handshake

STALL_S = 30.0
"""A peer that neither sends nor receives for this long is disconnected."""
RATE_MIN = 1024
"""Minimum average transfer rate in bytes per second, measured while waiting for the peer."""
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
        self.waited_s = 0.0
        """The time spent waiting for the HTTP client, for enforcing a minimum transfer rate.

        It counts from the start of the current measurement.
        """
        self._moved_before = 0
        self._grace_s = STALL_S
        self._calls = 0
        self._read: Callable[[memoryview], int] = sock.recv_into
        if isinstance(sock, ssl.SSLSocket):
            self._read = partial(_read_records, cast("_ReadRecord", sock.read))

    def begin(self, grace_s: float | None = None) -> None:
        """Restart the measurement that enforces an HTTP client's minimum transfer rate.

        `grace_s` may pass without any progress.
        """
        self.waited_s = 0.0
        self._grace_s = STALL_S if grace_s is None else grace_s
        self._moved_before = self.received + self.sent

    async def receive_into(self, buffer: memoryview, timeout_s: float = STALL_S) -> int:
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
            count = await self._transfer(self._sock.send, view[at : at + PIECE_BYTES], STALL_S)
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
        started = trio.current_time()
        moved = self.received + self.sent - self._moved_before
        left_s = min(timeout_s, self._grace_s + moved / RATE_MIN - self.waited_s)
        with trio.move_on_after(max(0, left_s)) as scope:
            if reads:
                await trio.lowlevel.wait_readable(self._sock)
            else:
                await trio.lowlevel.wait_writable(self._sock)
        self.waited_s += trio.current_time() - started
        if scope.cancelled_caught:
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
