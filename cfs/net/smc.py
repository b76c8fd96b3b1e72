"""Stream sockets that carry their data by RDMA, using Linux's SMC-R (RFC 7609).

An SMC socket is used like a TCP socket, so TLS runs on it unchanged. The kernel opens a TCP
connection, negotiates over it, and then writes data directly into the peer's memory. If either end
cannot do that, it silently keeps to TCP; `smc_diag` reports the outcome.
"""

from __future__ import annotations

import contextlib
import os
import re
import socket
from concurrent.futures import ThreadPoolExecutor

from cfs.core.errors import Refused

IPPROTO_SMC = 256
KERNEL_MIN = 6, 12
"""The oldest kernel known to work. On 6.1, connecting hangs, and the process cannot be killed."""
_CLOSERS = ThreadPoolExecutor(16, "cfs-close")
"""Starts threads on demand. The limit on open files bounds its queue."""
_TCP_ESTABLISHED = b"\1"


def require_support() -> None:
    """Raise Refused unless this machine's kernel has working SMC sockets."""
    release = os.uname().release
    if tuple(map(int, re.findall(r"\d+", release)[:2])) < KERNEL_MIN:
        raise Refused(
            f"RDMA needs Linux {KERNEL_MIN[0]}.{KERNEL_MIN[1]} or later, because SMC-R can hang in "
            f"older kernels, and this is Linux {release}: upgrade the kernel"
        )
    try:
        socket.socket(socket.AF_INET, socket.SOCK_STREAM, IPPROTO_SMC).close()
    except OSError as error:
        raise Refused(
            f"RDMA needs SMC sockets, which Linux {release} does not provide here "
            f"({error.strerror}): run 'modprobe smc'"
        ) from None


def is_negotiating(sock: socket.socket) -> bool:
    """Return whether an SMC socket that is still connecting has reached its peer by TCP."""
    return (
        sock.proto == IPPROTO_SMC
        and sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) == _TCP_ESTABLISHED
    )


def close(sock: socket.socket) -> None:
    """Close a TCP or SMC socket without blocking.

    Closing an SMC socket can wait for seconds if it has unsent data or is negotiating, even in
    non-blocking mode, so a thread does it.
    """
    if sock.proto != IPPROTO_SMC:
        sock.close()
    elif (descriptor := sock.detach()) >= 0:
        with contextlib.suppress(RuntimeError):  # without a new thread, the call stays queued
            _CLOSERS.submit(os.close, descriptor)
