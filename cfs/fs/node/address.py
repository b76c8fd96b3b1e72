"""Chooses a node's listen address, and checks whether other machines can reach it.

Each member resolves the name given with `--host` on its own, and the node's machine may get a
different result. Debian writes `127.0.1.1 NAME` into `/etc/hosts`, and a node listening only there
would be unreachable. A node therefore listens on all addresses if its host name resolves to
loopback or to several addresses, and otherwise on the one address.
"""

from __future__ import annotations

import errno
import ipaddress
import socket
from pathlib import Path

import trio

from cfs.fs.membership.member_transport import MemberTransport
from cfs.fs.node.quantity import PORT_MAX, ConfigurationError
from cfs.net.tls import TlsListener

LOCAL = "localhost"
_BIND_V6_ONLY = Path("/proc/sys/net/ipv6/bindv6only")


def is_free(address: tuple[str, int]) -> bool:
    """Return whether a TCP address is free to bind."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in address[0] else socket.AF_INET) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(address)
    except OSError:
        return False
    return True


class NodeTransport(MemberTransport):
    """A transport that listens on the addresses at which other machines reach this host."""

    async def listen(self, host: str, port: int) -> TlsListener:
        """Listen for TLS connections at the address where other machines reach this host.

        Raises ConfigurationError, in addition to the errors of `Transport.listen`.
        """
        if port > PORT_MAX:
            raise ConfigurationError(
                f"{port} is not a valid port; join this node again with another"
            )
        return await super().listen(await trio.to_thread.run_sync(listening, host), port)


def listening(host: str) -> str:
    """Return the listen address for a node's host name; may block in the resolver."""
    resolved = addresses(host)
    if _literal(host) or _is_local(host) or not resolved:
        return host
    if len(resolved) == 1 and not ipaddress.ip_address(resolved[0]).is_loopback:
        return host
    return _wildcard_address()


def warning(host: str) -> str:
    """Return a warning if other machines probably cannot reach this host, else ""."""
    resolved = addresses(host)
    if not resolved:
        return f"this machine cannot resolve {host}, so the node cannot start; see /etc/hosts"
    if (_literal(host) or _is_local(host)) and ipaddress.ip_address(resolved[0]).is_loopback:
        return f"only this machine reaches {host}: other machines cannot join"
    if not any(map(_is_ours, resolved)):
        return (
            f"{host} is {' and '.join(resolved)}, which is not this machine: the node cannot start"
        )
    return ""


def addresses(host: str) -> list[str]:
    """Resolve a host to its addresses, without IPv6 scopes; empty if it is unknown."""
    try:
        resolved = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return []
    return list(dict.fromkeys(str(entry[4][0]).partition("%")[0] for entry in resolved))


def _literal(host: str) -> bool:
    try:
        ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return False
    return True


def _is_local(host: str) -> bool:
    """Return whether a name means this machine by definition: RFC 6761, 6.3."""
    name = host.lower().removesuffix(".")
    return name == LOCAL or name.endswith("." + LOCAL)


def _is_ours(address: str) -> bool:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError as error:
        return error.errno not in {errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT}
    return True


def _wildcard_address() -> str:
    """Return the wildcard address, dual-stack if the kernel supports that."""
    try:
        both = _BIND_V6_ONLY.read_text().strip() == "0" and socket.has_dualstack_ipv6()
    except OSError:
        both = False
    return "::" if both else "0.0.0.0"  # noqa: S104 - every peer must present a certificate
