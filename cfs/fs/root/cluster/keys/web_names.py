"""Decides which names a gateway's HTTPS certificate may have, from `cfs gateway domains`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from ipaddress import IPv4Network, IPv6Network, ip_network

from cfs.core.errors import Malformed

LOOPBACK = ("localhost", "127.0.0.1/32", "::1/128")
"""Always allowed, because only a client on the gateway's machine reaches it under these names."""
_DOMAIN = re.compile(r"([\w-]{1,63}\.){0,32}(?!\d+$)[\w-]{1,63}", re.ASCII)


def canonical(entry: str) -> str:
    """Return the stored form of a domain, address or network. Raises Malformed."""
    if (network := _network(entry)) is not None:
        return str(network)
    if not _DOMAIN.fullmatch(entry):
        raise Malformed(
            f"{entry!r} is neither a domain nor a network; write s3.example.com, which includes "
            "its subdomains, or 192.0.2.0/24"
        )
    return entry.lower()


def is_allowed(name: str, entries: Sequence[str]) -> bool:
    """Return whether a host name, wildcard or address is covered; no entries means no limit."""
    return not entries or any(_covers(entry, name) for entry in (*entries, *LOOPBACK))


def _covers(entry: str, name: str) -> bool:
    network, address = _network(entry), _network(name)
    if network is not None and address is not None:
        return address.network_address in network
    return network is None and address is None and f".{name.lower()}".endswith(f".{entry}")


def _network(text: str) -> IPv4Network | IPv6Network | None:
    try:
        return ip_network(text)
    except ValueError:
        return None
