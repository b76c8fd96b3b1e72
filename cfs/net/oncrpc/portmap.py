"""The port mapper (version 2) and rpcbind (versions 3 and 4) protocols of RFC 1833.

The built-in port mapper knows only this server's programs. It accepts no registrations and forwards
no calls.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from cfs.core.errors import CfsError, Refused, Unavailable
from cfs.net.oncrpc import client
from cfs.net.oncrpc.client import Target
from cfs.net.oncrpc.dispatch import Procedure, Program
from cfs.net.oncrpc.message import Call, Origin
from cfs.net.oncrpc.xdr import FALSE, linked_list, opaque, u32

PROGRAM, PORT = 100_000, 111
RPCBIND_SOCKET = "/run/rpcbind.sock"
_SET, _UNSET, _GET, _DUMP, _GETVERSADDR = 1, 2, 3, 4, 9
_MAPPING = struct.Struct(">4I")
_STRING_MAX = 255


class Binding(NamedTuple):
    """The port of one version of a program, on TCP or UDP."""

    program: int
    version: int
    protocol: int
    port: int

    def encode(self, host: str) -> bytes:
        """Encode an RPC program's port registration as rpcbind's `rpcb` structure."""
        netid = (b"tcp" if self.protocol == socket.IPPROTO_TCP else b"udp") + b"6" * (":" in host)
        strings = netid, _universal_address(host, self.port), b"cfs"
        return u32(self.program) + u32(self.version) + b"".join(map(opaque, strings))


class PortMapper:
    """Answers port mapper and rpcbind queries about a fixed set of RPC programs."""

    def __init__(self, bindings: Sequence[Binding]) -> None:
        protocols = socket.IPPROTO_TCP, socket.IPPROTO_UDP
        own = [Binding(PROGRAM, version, p, PORT) for version in (2, 3, 4) for p in protocols]
        self._bindings = [*own, *bindings]
        shared = {
            _SET: Procedure(_refuse),
            _UNSET: Procedure(_refuse),
            _DUMP: Procedure(self._dump, udp=False),
        }
        address = Procedure(self._get_address)
        self.program: Program = {
            2: {**shared, _GET: Procedure(self._get_port)},
            3: {**shared, _GET: address},
            4: {**shared, _GET: address, _GETVERSADDR: address},
        }

    def _port(self, program: int, protocol: int, version: int | None = None) -> int:
        """Return the port of an RPC program, or 0 if it is not registered.

        Most queries match any version, and the program reports a mismatch.
        """
        matches = (b for b in self._bindings if (b.program, b.protocol) == (program, protocol))
        return next((b.port for b in matches if version in {None, b.version}), 0)

    async def _get_port(self, call: Call) -> bytes:
        program, _, protocol, _ = call.arguments.numbers(_MAPPING)
        return u32(self._port(program, protocol))

    async def _get_address(self, call: Call) -> bytes:
        program, version = call.arguments.u32(), call.arguments.u32()
        netid = call.arguments.opaque(_STRING_MAX)
        protocol = _protocol(tcp=netid.startswith(b"tcp") if netid else call.origin.tcp)
        port = self._port(program, protocol, version if call.procedure == _GETVERSADDR else None)
        return opaque(_universal_address(call.origin.local, port) if port else b"")

    async def _dump(self, call: Call) -> bytes:
        if call.version == 2:
            return linked_list(_MAPPING.pack(*binding) for binding in self._bindings)
        return linked_list(binding.encode(call.origin.local) for binding in self._bindings)


class Registration:
    """This server's entries in the machine's own rpcbind."""

    def __init__(self, bindings: Sequence[Binding], hosts: Sequence[str]) -> None:
        self._entries = {b.encode(host): b for b in bindings for host in hosts}
        self._registered: set[bytes] = set()

    async def register(self) -> None:
        """Register this server's RPC programs with rpcbind, or confirm their registration.

        Raises Refused rather than replace another server's entries.
        """
        for entry, binding in self._entries.items():
            if not (await client.call(Target(RPCBIND_SOCKET), PROGRAM, 3, _SET, entry)).flag():
                self._registered.discard(entry)
                raise Refused(
                    f"rpcbind lists another server for RPC program {binding.program}: stop this "
                    "machine's NFS server, NFSv3 mounts and rpc.statd (see 'rpcinfo -p')"
                )
            self._registered.add(entry)

    async def unregister(self) -> None:
        """Remove the entries that `register` added, if rpcbind still runs."""
        with suppress(CfsError):
            while self._registered:
                await client.call(
                    Target(RPCBIND_SOCKET), PROGRAM, 3, _UNSET, self._registered.pop()
                )


async def find(origin: Origin, program: int, version: int) -> Target:
    """Ask a client's port mapper where to call the client back. Raises as `client.call`."""
    mapper = Target((origin.address, PORT), origin.tcp, origin.local)
    query = Binding(program, version, _protocol(tcp=origin.tcp), 0)
    if ":" in origin.address:
        reply = await client.call(mapper, PROGRAM, 3, _GET, query.encode(origin.address))
        parts = reply.opaque(_STRING_MAX).split(b".")[-2:]
        valid = len(parts) == 2 and all(part.isdigit() for part in parts)
        port = int(parts[0]) << 8 | int(parts[1]) if valid else 0
    else:
        port = (await client.call(mapper, PROGRAM, 2, _GET, _MAPPING.pack(*query))).u32()
    if not 0 < port < 1 << 16:
        raise Unavailable(f"{origin.address} does not serve RPC program {program}")
    return mapper._replace(address=(origin.address, port))


async def _refuse(_call: Call) -> bytes:
    return FALSE


def _protocol(*, tcp: bool) -> int:
    return socket.IPPROTO_TCP if tcp else socket.IPPROTO_UDP


def _universal_address(host: str, port: int) -> bytes:
    return f"{host}.{port >> 8}.{port & 0xFF}".encode()
