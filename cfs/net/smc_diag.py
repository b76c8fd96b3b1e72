"""Asks the kernel which SMC connections use RDMA, and why the others fell back to TCP.

This is the sock_diag(7) interface of <linux/smc_diag.h>, which needs no privileges. It reports no
IP addresses for these sockets, so they are matched by inode with the descriptors of this process,
including those of the native engine.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
from collections.abc import Iterator
from typing import NamedTuple, cast

_NETLINK_SOCK_DIAG = 4
_HEADER = struct.Struct("=IH10x")
"""struct nlmsghdr: length and type."""
_ATTRIBUTE = struct.Struct("=HH")
_SOCKET = struct.Struct("=xBBx2s50xQ")
"""struct smc_diag_msg: state, mode, local port (big endian) and inode."""
_REQUEST = struct.pack("=IHH8xB51x", 68, 20, 0x301, 43)
"""Length, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST | NLM_F_DUMP, and AF_SMC."""
_ERROR, _DONE = 2, 3
_ACTIVE = 1
_FALLBACK = 5
_TRANSPORTS = {0: "rdma", 1: "tcp", 2: "shared memory"}
_PEER_DECLINED = 0x05000000
_REASONS = {
    0x0101: "not enough memory for RDMA buffers",
    0x0201: "RDMA packets do not arrive",
    0x0202: "RDMA packets do not arrive",
    0x0301: "the peer does not offer RDMA",
    0x0302: "IPsec is in use",
    0x0303: "no usable RDMA adapter, or no common enterprise id",
    0x0307: "the subnets differ",
    0x030E: "no RDMA route",
}
"""Explanations of the kernel's SMC_CLC_DECL codes, by their upper 16 bits."""


class SmcConnection(NamedTuple):
    """An established SMC connection; `reason` explains a fallback to TCP."""

    inode: int
    local_port: int
    transport: str
    reason: str


def accepted(port: int) -> dict[tuple[str, int], SmcConnection]:
    """Return this process's connections on a local port, by remote address. Raises OSError."""
    by_inode = {c.inode: c for c in _connections() if c.local_port == port}
    found = {}
    for descriptor in map(int, os.listdir("/proc/self/fd")):  # noqa: PTH208 - only the names
        with contextlib.suppress(OSError):  # closed meanwhile, or not a socket
            if connection := by_inode.get(os.fstat(descriptor).st_ino):
                found[_remote_address(descriptor)] = connection
    return found


def _connections() -> list[SmcConnection]:
    found: list[SmcConnection] = []
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as link:
        link.settimeout(1)
        link.send(_REQUEST)
        while True:
            for kind, body in _split(link.recv(1 << 16), _HEADER):
                if kind in (_ERROR, _DONE):
                    if code := -struct.unpack_from("=i", body)[0]:
                        raise OSError(code, os.strerror(code))
                    return found
                if connection := _decode(body):
                    found.append(connection)


def _decode(message: bytes) -> SmcConnection | None:
    """Decode the kernel's description of a socket; None if it is not connected."""
    state, mode, port, inode = _SOCKET.unpack_from(message)
    if state != _ACTIVE:
        return None
    transport, reason = _TRANSPORTS.get(mode, "unknown"), ""
    if transport == "tcp":
        attributes = dict(_split(message[_SOCKET.size :], _ATTRIBUTE))
        ours, theirs = struct.unpack_from("=II", attributes.get(_FALLBACK, bytes(8)))
        code = theirs if ours == _PEER_DECLINED else ours
        reason = f"{_REASONS.get(code >> 16, 'declined')} ({code:#010x})"
    return SmcConnection(inode, int.from_bytes(port, "big"), transport, reason)


def _remote_address(descriptor: int) -> tuple[str, int]:
    # The family only sizes the buffer; an accepted socket's own, AF_SMC, is unknown to Python.
    borrowed = socket.socket(socket.AF_INET6, socket.SOCK_STREAM, 0, descriptor)
    try:
        return cast("tuple[str, int]", borrowed.getpeername()[:2])
    finally:
        borrowed.detach()


def _split(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """Yield the type and body of each netlink message or attribute."""
    offset = 0
    while offset + header.size <= len(data):
        length, kind = header.unpack_from(data, offset)
        yield kind, data[offset + header.size : offset + length]
        offset += max(header.size, length + -length % 4)
