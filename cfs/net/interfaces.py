"""Moves IPv4 addresses between Linux machines: rtnetlink(7), gratuitous ARP and TCP tickles.

Changing addresses needs CAP_NET_ADMIN, and announcing them CAP_NET_RAW. All functions raise
OSError. None waits for the network.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from ipaddress import IPv4Interface
from pathlib import Path
from typing import NamedTuple

import trio

from cfs.core.api.gateways import Connection

_HEADER = struct.Struct("=IHHII")
_ADDRESS = struct.Struct("=BBBBI")
_LINK = struct.Struct("=BxHiII")
_ATTRIBUTE = struct.Struct("=HH")
_NLMSG_ERROR, _NLMSG_DONE = 2, 3
_RTM_GETLINK, _RTM_NEWADDR, _RTM_DELADDR, _RTM_GETADDR = 18, 20, 21, 22
_REQUEST, _ACK, _DUMP, _CREATE_OR_REPLACE = 0x1, 0x4, 0x300, 0x500
_IFA_ADDRESS, _IFA_LOCAL, _IFA_CACHEINFO = 1, 2, 6
_IFA_F_PERMANENT = 0x80
_IFF_RUNNING = 0x40
_ETHERNET, _ETH_P_IP, _ETH_P_ARP = 1, 0x0800, 0x0806
_ESTABLISHED = "01"


class Subnet(NamedTuple):
    """One of the machine's own addresses, and the index of its interface."""

    interface: int
    address: IPv4Interface


def subnets() -> list[Subnet]:
    """List the IP addresses of the interfaces that have a carrier, except floating addresses.

    Those are the ones that `lease` added.
    """
    links = map(_LINK.unpack_from, _netlink(_RTM_GETLINK, _DUMP, bytes(_LINK.size)))
    running = {index for _, _, index, flags, _ in links if flags & _IFF_RUNNING}
    return [one for one, left_s in _addresses() if one.interface in running and left_s is None]


def _addresses() -> Iterator[tuple[Subnet, int | None]]:
    """Yield the IPv4 addresses, with the remaining seconds of those that `lease` may have added."""
    for message in _netlink(_RTM_GETADDR, _DUMP, _ADDRESS.pack(socket.AF_INET, 0, 0, 0, 0)):
        _, prefix, flags, _, index = _ADDRESS.unpack_from(message)
        attributes = dict(_attributes(message[_ADDRESS.size :]))
        if local := attributes.get(_IFA_LOCAL):
            left_s = None
            if prefix == 32 and not flags & _IFA_F_PERMANENT:
                _, left_s = struct.unpack_from("=II", attributes[_IFA_CACHEINFO])
            yield Subnet(index, IPv4Interface((local, prefix))), left_s


async def source_towards(hosts: Iterable[str]) -> str:
    """Return the address from which this machine reaches the first routable host, or "".

    No packet is sent to the hosts.
    """
    for host in hosts:
        with suppress(OSError):
            family, kind, *_, address = (
                await trio.socket.getaddrinfo(host, 1, type=socket.SOCK_DGRAM)
            )[0]
            with trio.socket.socket(family, kind) as sock:
                await sock.connect(address)
                return str(sock.getsockname()[0])
    return ""


def lease(interface: int, address: str, seconds: int) -> None:
    """Add or renew an address. The kernel removes it after `seconds`, even if this process dies."""
    lifetime = _attribute(_IFA_CACHEINFO, struct.pack("=IIII", seconds, seconds, 0, 0))
    _netlink(_RTM_NEWADDR, _ACK | _CREATE_OR_REPLACE, _host_address(interface, address) + lifetime)


def remove(interface: int, address: str) -> None:
    """Remove a floating IP address from a network interface, unless it has already expired."""
    try:
        _netlink(_RTM_DELADDR, _ACK, _host_address(interface, address))
    except OSError as error:
        if error.errno not in {errno.EADDRNOTAVAIL, errno.ENODEV}:
            raise


def remove_expiring(seconds: int) -> None:
    """Remove the addresses that `lease` may have added for at most `seconds`, in any process."""
    for (interface, address), left_s in _addresses():
        if left_s is not None and left_s <= seconds:
            remove(interface, str(address.ip))


def announce(interface: int, address: str) -> None:
    """Broadcast a gratuitous ARP request, so that neighbours send the address's traffic here."""
    name, packed = socket.if_indextoname(interface), socket.inet_aton(address)
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
        sock.bind((name, 0))
        *_, hardware, mac = sock.getsockname()
        if hardware == _ETHERNET:
            head = struct.pack("!HHBBH", _ETHERNET, _ETH_P_IP, 6, 4, 1)
            request = head + mac + packed + bytes(6) + packed
            sock.sendto(request, (name, _ETH_P_ARP, 0, 0, b"\xff" * 6))


def connections(addresses: Collection[str] | None) -> list[Connection]:
    """List the established TCP connections to these local addresses, or to any."""

    def endpoint(text: str) -> tuple[str, int]:
        address, _, port = text.partition(":")
        words = struct.iter_unpack("!I", bytes.fromhex(address))
        packed = b"".join(struct.pack("=I", *word) for word in words)
        family = socket.AF_INET if len(packed) == 4 else socket.AF_INET6
        # A socket for both families, such as the SMB forwarder's, maps IPv4 addresses.
        return socket.inet_ntop(family, packed).removeprefix("::ffff:"), int(port, 16)

    tables = filter(Path.exists, (Path("/proc/self/net/tcp"), Path("/proc/self/net/tcp6")))
    rows = (line.split() for table in tables for line in table.read_text().splitlines()[1:])
    established = ((*endpoint(r[1]), *endpoint(r[2])) for r in rows if r[3] == _ESTABLISHED)
    return [one for one in established if addresses is None or one[0] in addresses]


def tickle(orphaned: Iterable[Connection]) -> None:
    """Make clients notice that their connections to an address's previous holder are dead.

    A client that waits for a reply sends nothing until its timeout. It does answer an ACK with a
    wrong sequence number, and this machine's kernel answers that with a reset.
    """
    for address, port, client, client_port in orphaned:
        segment = struct.pack("!HHIIBBH", port, client_port, 0, 0, 5 << 4, 0x10, 1024)
        covered = socket.inet_aton(address) + socket.inet_aton(client) + b"\0\6\0\x14" + segment
        checksum = -sum(struct.unpack("!14H", covered)) % 0xFFFF
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
        with socket.socket(socket.AF_INET, kind, socket.IPPROTO_TCP) as sock:
            sock.bind((address, 0))
            sock.sendto(segment + struct.pack("!HH", checksum, 0), (client, 0))


def _host_address(interface: int, address: str) -> bytes:
    """Encode an address as a /32, which never becomes the source of outgoing connections."""
    packed = socket.inet_aton(address)
    head = _ADDRESS.pack(socket.AF_INET, 32, 0, 0, interface)
    return head + _attribute(_IFA_LOCAL, packed) + _attribute(_IFA_ADDRESS, packed)


def _attribute(kind: int, value: bytes) -> bytes:
    return _ATTRIBUTE.pack(_ATTRIBUTE.size + len(value), kind) + value


def _attributes(data: bytes) -> Iterator[tuple[int, bytes]]:
    while data:
        length, kind = _ATTRIBUTE.unpack_from(data)
        yield kind, data[_ATTRIBUTE.size : length]
        data = data[(length + 3) & ~3 :]


def _netlink(kind: int, flags: int, body: bytes) -> list[bytes]:
    """Send one request to the kernel and return the bodies of its replies."""
    replies: list[bytes] = []
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as sock:
        sock.settimeout(1.0)
        sock.send(_HEADER.pack(_HEADER.size + len(body), kind, _REQUEST | flags, 1, 0) + body)
        while True:
            data = sock.recv(1 << 16)
            while data:
                length, reply, *_ = _HEADER.unpack_from(data)
                if reply in {_NLMSG_ERROR, _NLMSG_DONE}:
                    if number := -struct.unpack_from("=i", data, _HEADER.size)[0]:
                        raise OSError(number, os.strerror(number))
                    return replies
                replies.append(data[_HEADER.size : length])
                data = data[(length + 3) & ~3 :]
