"""Tells a slow upload from a stalled one, for the commands that wait until a mount has stored all.

Dirty data shrinks only at a commit, which can take minutes on a slow link. The daemon therefore
also reports the bytes that its peers have acknowledged. It asks the kernel, because the native
engine has connections of its own.
"""

from __future__ import annotations

import contextlib
import math
import socket
import struct
from pathlib import Path

from cfs.fs.gateway.unstored_query import Unstored

RATE_MIN = 2048
"""The bytes per second that count as an upload; several times those of the lease renewals."""
COPIES_MAX = 8
"""How often the dirty data may be sent without a commit, in fragments and in retries."""
OVERHEAD_BYTES = 256 << 10
"""The allowance for requests and new connections."""
_BYTES_ACKED = struct.Struct("=120xQ")
"""`tcpi_bytes_acked` in Linux's `struct tcp_info`."""


class SentBytes:
    """Counts the bytes that the peers of this process's TCP connections have acknowledged."""

    def __init__(self) -> None:
        self._total = 0
        self._by_socket: dict[str, int] = {}

    def read(self) -> int:
        """Return the total, which omits the last bytes of the connections that have ended."""
        earlier, self._by_socket = self._by_socket, {}
        for path in Path("/proc/self/fd").glob("*"):
            with contextlib.suppress(OSError, struct.error):  # closed meanwhile, or not TCP
                if (name := path.readlink().name).startswith("socket:"):
                    self._by_socket[name] = _acknowledged(int(path.name))
        self._total += sum(
            max(0, count - earlier.get(name, 0)) for name, count in self._by_socket.items()
        )
        return self._total


def _acknowledged(descriptor: int) -> int:
    borrowed = socket.socket(fileno=descriptor)
    try:
        info = borrowed.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_ACKED.size)
    finally:
        borrowed.detach()
    return int(_BYTES_ACKED.unpack(info)[0])


class Progress:
    """Follows the reports of one mount daemon."""

    def __init__(self) -> None:
        self._least = math.inf
        self._sent_max = self._sent = 0
        self._at = 0.0

    def advances(self, report: Unstored, now: float) -> bool:
        """Return whether the daemon has stored or uploaded anything since its last report.

        Uploads that the cluster keeps refusing count only up to a limit.
        """
        is_first, left = self._least == math.inf, report.size + report.changes
        is_sending = report.sent_bytes - self._sent > RATE_MIN * (now - self._at)
        self._sent, self._at = report.sent_bytes, now
        if left < self._least:
            self._least, self._sent_max = left, self._sent + COPIES_MAX * left + OVERHEAD_BYTES
            return not is_first
        return is_sending and self._sent <= self._sent_max
