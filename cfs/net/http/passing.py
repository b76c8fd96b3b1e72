"""Passes accepted connections to another process, which serves them as its own."""

from __future__ import annotations

import contextlib
import errno
import socket
from typing import Any


def pass_on(connection: socket.socket, channel: socket.socket) -> bool:
    """Send a connection over a non-blocking Unix socket, and return whether that succeeded."""
    try:
        socket.send_fds(channel, [b"c"], [connection.fileno()])
    except OSError:  # the receiver has stopped, or is far behind
        return False
    return True


class Passed(socket.socket):
    """The receiving end of such a socket, which stands in for a non-blocking listening one."""

    def accept(self) -> tuple[socket.socket, Any]:
        """Return the next connection and its peer's address. Raises OSError without one."""
        message, descriptors, _, _ = socket.recv_fds(self, 1, 1)
        if not descriptors:
            raise OSError(errno.EMFILE if message else errno.EPIPE, "no connection was received")
        connection = socket.socket(fileno=descriptors[0])
        try:
            return connection, connection.getpeername()
        except OSError:  # the peer has reset it
            connection.close()
            raise

    def close(self) -> None:
        """Refuse further connections, and close those that wait."""
        with contextlib.suppress(OSError):
            self.shutdown(socket.SHUT_RD)
            while self.recv(1):  # the kernel closes a descriptor that is not received
                pass
        super().close()
