"""Opens the listening sockets of every protocol, also on a machine without IPv6.

The name resolver reports IPv6 addresses whether or not the kernel has them. The boot option
`ipv6.disable=1` removes the address family, and the sysctl `disable_ipv6` removes all addresses.
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Iterable, Sequence
from contextlib import ExitStack

from cfs.net.resolver import Address

ANY_IPV4, ANY_IPV6 = "0.0.0.0", "::"  # noqa: S104 - for the callers that serve all addresses

RESET_ON_CLOSE = struct.pack("ii", 1, 0)
"""The SO_LINGER with which a close discards unsent data and sends a reset."""
IP_PKTINFO = 8
"""From `linux/in.h`; Python has it only from 3.12."""


def listen(
    address: Address, kind: int = socket.SOCK_STREAM, *, protocol: int = 0, dual_stack: bool = False
) -> socket.socket:
    """Return a non-blocking socket that listens at one address. Raises OSError.

    With `dual_stack`, the IPv6 wildcard also accepts IPv4. A datagram socket reports the local
    address of each packet, from which the reply must be sent.
    """
    family, at = address
    with ExitStack() as stack:
        sock = stack.enter_context(socket.socket(family, kind, protocol))
        sock.setblocking(False)
        if at[0] == ANY_IPV6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, not dual_stack)
        if kind == socket.SOCK_STREAM:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        elif family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        else:
            sock.setsockopt(socket.IPPROTO_IP, IP_PKTINFO, 1)
        sock.bind(at)
        if kind == socket.SOCK_STREAM:
            sock.listen(socket.SOMAXCONN)
        stack.pop_all()
    return sock


def listen_at_all(
    addresses: Iterable[Address], kinds: Sequence[int] = (socket.SOCK_STREAM,)
) -> list[socket.socket]:
    """Listen at every address, or at none. Raises OSError."""
    with ExitStack() as stack:
        sockets = [stack.enter_context(listen(one, kind)) for one in addresses for kind in kinds]
        stack.pop_all()
    return sockets


def addresses_of(host: str, port: int) -> list[Address]:
    """Return the usable addresses for an IP address, or the wildcards if it is empty."""
    hosts = [host] if host else [ANY_IPV4, ANY_IPV6]
    return usable([(socket.AF_INET6 if ":" in h else socket.AF_INET, (h, port)) for h in hosts])


def usable(addresses: Iterable[Address]) -> list[Address]:
    """Omit repeated addresses, and those that need the IPv6 that this machine lacks.

    If none would remain, all do, so that listening fails with the kernel's reason.
    """
    unique = list(dict.fromkeys(addresses))
    kept = [one for one in unique if one[0] != socket.AF_INET6 or _has_ipv6(one[1][0])]
    return kept or unique


def _has_ipv6(host: str) -> bool:
    """Return whether IPv6 is enabled as far as an address needs it. A wildcard needs no address."""
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as probe:
            probe.bind((ANY_IPV6 if host == ANY_IPV6 else "::1", 0))
    except OSError as error:
        return error.errno not in {errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL}
    return True
