"""Finds the client behind load balancers, from `X-Forwarded-For` and `X-Forwarded-Proto`.

Any client can send these headers, so they count only on connections from a trusted network. Each
proxy appends the address that it saw: the client is the last entry that is not a trusted proxy.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address

from cfs.net.http.message import BadRequest, Request

Network = IPv4Network | IPv6Network
_WITH_PORT = re.compile(r"\[(.*)\](?::\d+)?|([\d.]+):\d+")


class TrustedProxies:
    """The networks of the HTTP proxies whose `X-Forwarded-*` headers are trusted."""

    def __init__(self, networks: Iterable[Network] = ()) -> None:
        self._networks = tuple(networks)

    def resolve(self, request: Request) -> Request:
        """Return the HTTP request with its client's address and protocol. Raises BadRequest."""
        if not self._networks or not self._trusts(_address(request.peer)):
            return request
        peer = request.peer
        forwarded = request.headers.get("x-forwarded-for")
        for entry in reversed(forwarded.split(",")) if forwarded else ():
            address = _address(entry.strip())
            peer = str(address)
            if not self._trusts(address):
                break
        secure = request.secure
        if protocols := request.headers.get("x-forwarded-proto"):
            secure = all(protocol.strip().lower() == "https" for protocol in protocols.split(","))
        return replace(request, peer=peer, secure=secure)

    def _trusts(self, address: IPv4Address | IPv6Address) -> bool:
        return any(address in network for network in self._networks)


def _address(text: str) -> IPv4Address | IPv6Address:
    match = _WITH_PORT.fullmatch(text)
    try:
        address = ip_address(match[1] or match[2] or "" if match else text)
    except ValueError:
        raise BadRequest(400, f"X-Forwarded-For has {text!r}, which is not an IP address") from None
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address
