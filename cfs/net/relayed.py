"""A connection whose TLS ends in the native engine, which relays frames through a local socket.

The engine verifies the peer's certificate for every frame. It first sends that certificate in DER,
after its length as a big-endian u32.
"""

from __future__ import annotations

import socket

import trio

from cfs.core.errors import Refused, Unavailable
from cfs.net.certificates import member_uri, subject_of


class RelayedConnection:
    """Implements `Connection` once `identify` has returned."""

    def __init__(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        self._sock = sock

    async def identify(self, cluster_id: bytes) -> str:
        """Wait for the handshake, and return the peer's URI. Raises Unavailable, Refused."""
        length = int.from_bytes(await self._receive(4))
        subject = self.peer_subject = subject_of(await self._receive(length))
        if subject.cluster_id != cluster_id:
            raise Refused(f"{subject.name} belongs to cluster {subject.cluster_id.hex()}")
        self.peer_role, self.peer_name = subject.role, subject.name
        self.peer_serial, self.peer_scope = subject.serial, subject.scope
        return member_uri(cluster_id, subject.role, subject.name, subject.scope)

    def send_now(self, part: bytes | bytearray | memoryview) -> int:
        """Send as much as fits without blocking, and return the count. Raises Unavailable."""
        try:
            return self._sock.send(part)
        except BlockingIOError:
            return 0
        except OSError as error:
            raise _ended(error) from None

    async def send(self, parts: list[bytes | bytearray | memoryview]) -> None:
        """Send all the given bytes. Raises Unavailable."""
        rest = memoryview(b"".join(parts))
        try:
            while rest := rest[self.send_now(rest) :]:
                await trio.lowlevel.wait_writable(self._sock)
        except trio.ClosedResourceError as error:
            raise _ended(error) from None

    async def receive_into(self, buffer: memoryview) -> int:
        """Read at least one byte into a buffer; return 0 at the end. Raises Unavailable."""
        try:
            await trio.lowlevel.wait_readable(self._sock)
            return self._sock.recv_into(buffer)
        except (OSError, ValueError, trio.ClosedResourceError) as error:
            raise _ended(error) from None

    def close(self) -> None:
        """Close the socket, upon which the engine closes the connection."""
        if self._sock.fileno() >= 0:
            trio.lowlevel.notify_closing(self._sock)
            self._sock.close()

    reset = close

    def hung_up(self) -> bool:
        """Return False, because the engine does not report how a connection has ended."""
        return False

    async def _receive(self, count: int) -> bytes:
        whole = rest = memoryview(bytearray(count))
        while rest:
            if not (received := await self.receive_into(rest)):
                raise Unavailable("the TLS handshake failed")
            rest = rest[received:]
        return bytes(whole)


def _ended(error: Exception) -> Unavailable:
    return Unavailable(f"a connection through the engine has ended: {error}")
