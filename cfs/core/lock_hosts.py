"""Identifies the NFS clients that hold file locks.

Their locks are stored under a *host id* in place of a session id. They therefore outlive the
gateway that took them, and every gateway can change them.

    bit 63       set; session ids are below 2^63
    bit 62       set for IPv6
    bits 61..24  the client's IPv4 address, or a hash of its IPv6 address
    bits 23..0   a hash of its unqualified host name, which separates clients behind one NAT
"""

from __future__ import annotations

from hashlib import blake2b
from ipaddress import IPv4Address, ip_address

HOST_BIT = 1 << 63
PID_MASK = 0xFFFF_FFFF
"""The bits above these mark a lock that was granted after a wait, and can be undone."""
_IPV6_BIT = 1 << 62
_NAME_BITS = 24


def is_host(number: int) -> bool:
    """Return whether a lock holder's id denotes an NFS client rather than a CFS client session."""
    return HOST_BIT <= number < 2 * HOST_BIT


def hosts_at(address: str) -> tuple[int, int]:
    """Return the first and last lock holder id that NFS clients at an IP address can have."""
    parsed = ip_address(address)
    if isinstance(parsed, IPv4Address):
        first = HOST_BIT | int(parsed) << _NAME_BITS
    else:
        first = HOST_BIT | _IPV6_BIT | _hash(parsed.packed, 38) << _NAME_BITS
    return first, first + (1 << _NAME_BITS) - 1


def host_id(address: str, name: bytes) -> int:
    """Return an NFS client's lock holder id, derived from its IP address and short host name.

    Its reboot notification may spell the domain differently.
    """
    return hosts_at(address)[0] | _hash(name.partition(b".")[0].lower(), _NAME_BITS)


def describe(host: int) -> str:
    """Describe the NFS client that a lock holder id denotes, for messages to operators."""
    if host & _IPV6_BIT:
        return "an NFS client on IPv6"
    return f"NFS client {IPv4Address(host >> _NAME_BITS & 0xFFFF_FFFF)}"


def _hash(data: bytes, bits: int) -> int:
    return int.from_bytes(blake2b(data, digest_size=8).digest(), "big") >> (64 - bits)
