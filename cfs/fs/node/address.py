"""Where a node serves: on which addresses it listens, and whether others can reach it there.

Members find each other by the host that was given with `--host`, each by its own names. What that
host is on the node's own machine may differ: Debian writes `127.0.1.1 NAME` into `/etc/hosts`, and
nobody would find a node that listened there alone. So a node listens on every address of its
machine where its host is a name for loopback or for several addresses, and on the one it names
otherwise.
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
_ONLY_SIX = Path("/proc/sys/net/ipv6/bindv6only")


def is_free(address: tuple[str, int]) -> bool:
    """Tell whether a process could listen there now."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(address)
        except OSError:
            return False
        return True


class NodeTransport(MemberTransport):
    """Listens where others reach this machine by the host that they know."""

    async def listen(self, host: str, port: int) -> TlsListener:
        """See `Transport.listen`. Raises ConfigurationError, too."""
        if port > PORT_MAX:
            raise ConfigurationError(f"{port} is no port; let this node join anew with another")
        return await super().listen(await trio.to_thread.run_sync(listening, host), port)


def listening(host: str) -> str:
    """Give the address on which a node with this host listens; asks the resolver, and may wait."""
    found = addresses(host)
    if _literal(host) or _is_local(host) or not found:
        return host
    if len(found) == 1 and not ipaddress.ip_address(found[0]).is_loopback:
        return host
    return _every_address()


def warning(host: str) -> str:
    """Say why others would not reach a node at this host, as far as it shows here; else nothing."""
    found = addresses(host)
    if not found:
        return f"this machine does not know {host}: the node starts once it does, see /etc/hosts"
    if (_literal(host) or _is_local(host)) and ipaddress.ip_address(found[0]).is_loopback:
        return f"only this machine reaches {host}: no other can join"
    if not any(map(_is_ours, found)):
        return f"{host} is {' and '.join(found)}, which is not this machine: no node starts here"
    return ""


def addresses(host: str) -> list[str]:
    """Give every address of a host, as this machine knows it, without scopes; none: unknown."""
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return []
    return list(dict.fromkeys(str(entry[4][0]).partition("%")[0] for entry in found))


def _literal(host: str) -> bool:
    try:
        ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return False
    return True


def _is_local(host: str) -> bool:
    """Tell whether a name means this machine by definition: RFC 6761, 6.3."""
    name = host.lower().removesuffix(".")
    return name == LOCAL or name.endswith("." + LOCAL)


def _is_ours(address: str) -> bool:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError as error:
        return error.errno != errno.EADDRNOTAVAIL
    return True


def _every_address() -> str:
    """Give the address that stands for all: of both families where the kernel lets one socket."""
    try:
        both = _ONLY_SIX.read_text().strip() == "0" and socket.has_dualstack_ipv6()
    except OSError:
        both = False
    return "::" if both else "0.0.0.0"  # noqa: S104 - every peer shows a certificate
