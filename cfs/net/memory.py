"""An in-memory transport with connections inside one process, for tests.

A pipe holds at most `PIPE_BYTES`, and a sender blocks while it is full, as on a socket. The
simulator's network (`tests/sim/network.py`) builds on this and adds latency.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from cfs.core.api.volumes import DEFAULT_SCOPE, Scope
from cfs.core.errors import Refused, Unavailable
from cfs.net.ports import Connection, Listener

PIPE_BYTES = 256 << 10
BACKLOG = 64
"""The maximum number of connections that may wait to be accepted."""


class Pipe:
    """The buffer for one direction of an in-memory connection."""

    def __init__(self) -> None:
        self.data = bytearray()
        self.ended = False
        self.reset = False
        """Whether the connection was reset, losing undelivered data."""
        self.is_abandoned = False
        """Whether the end of the stream stands for a reset by its sender."""
        self.waiting = trio.lowlevel.ParkingLot()

    @property
    def room(self) -> int:
        """The free bytes in the in-memory connection's buffer."""
        return PIPE_BYTES - len(self.data)

    def put(self, piece: memoryview) -> None:
        """Append data, which must fit, to the in-memory connection's buffer."""
        self.data += piece
        self.waiting.unpark_all()

    def end(self) -> None:
        """Signal end of stream to the reader of the in-memory connection."""
        self.ended = True
        self.waiting.unpark_all()


class MemoryConnection:
    """One end of an in-memory connection. Setting `cut` silently drops all traffic."""

    def __init__(self, role: str, name: str, serial: int, inbound: Pipe, outbound: Pipe) -> None:
        self.peer_role = role
        self.peer_name = name
        self.peer_serial = serial
        self.peer_scope = DEFAULT_SCOPE
        self._inbound = inbound
        self._outbound = outbound
        self._closed = False
        self.cut = False

    def send_now(self, part: bytes | bytearray | memoryview) -> int:
        """Send as much as fits without blocking and return the count. Raises Unavailable."""
        if self._closed or self._refused():
            raise self._gone()
        if self.cut:
            return len(part)
        count = min(len(part), self._outbound.room)
        if count > 0:
            self._outbound.put(memoryview(part)[:count])
        return max(count, 0)

    def _refused(self) -> bool:
        """Return whether the other end of the in-memory connection is known to have closed."""
        return self._outbound.ended

    def _gone(self) -> Unavailable:
        return Unavailable(f"connection to {self.peer_role} {self.peer_name} is closed")

    async def send(self, parts: list[bytes | bytearray | memoryview]) -> None:
        """Send all the given bytes. Raises Unavailable if the peer is gone."""
        for part in parts:
            view = memoryview(part)
            while view:
                if sent := self.send_now(view):
                    view = view[sent:]
                else:
                    await self._outbound.waiting.park()

    async def receive_into(self, buffer: memoryview) -> int:
        """Read at least one byte into a buffer; return 0 at the end of the stream."""
        inbound = self._inbound
        while not self._closed:
            if inbound.data and not self.cut:
                count = min(len(buffer), len(inbound.data))
                buffer[:count] = inbound.data[:count]
                del inbound.data[:count]
                inbound.waiting.unpark_all()
                return count
            if inbound.reset:
                break
            if inbound.ended and not self.cut:
                return 0
            await inbound.waiting.park()
        raise self._gone()

    def close(self) -> None:
        """Close the connection immediately; pending RPCs raise Unavailable."""
        if not self._closed:
            self._closed = True
            self._inbound.waiting.unpark_all()
            if not self.cut:
                self._outbound.end()
                self._inbound.end()

    def reset(self) -> None:
        """Close the connection so that the peer cannot take it for the end of this process."""
        self._outbound.is_abandoned |= not self._closed
        self.close()

    def hung_up(self) -> bool:
        """Return whether the peer has closed the connection, rather than anybody has reset it."""
        return self._inbound.ended and not self._inbound.is_abandoned


class MemoryListener:
    """A listener that accepts in-memory connections from within the same process.

    They come from `MemoryTransport.connect`.
    """

    def __init__(
        self, network: MemoryNetwork, address: tuple[str, int], owner: MemoryTransport
    ) -> None:
        self._network = network
        self._address = address
        self.owner = owner
        self.arrive, self._arrivals = trio.open_memory_channel[MemoryConnection](BACKLOG)

    @property
    def port(self) -> int:
        """The port number on which this listener accepts connections."""
        return self._address[1]

    async def serve(self, handler: Callable[[Connection], object]) -> None:
        """Accept connections and pass each to a handler, until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                async for connection in self._arrivals:
                    nursery.start_soon(self._serve_connection, handler, connection)
        finally:
            if self._network.listeners.get(self._address) is self:
                del self._network.listeners[self._address]

    @staticmethod
    async def _serve_connection(
        handler: Callable[[Connection], object], connection: MemoryConnection
    ) -> None:
        try:
            await handler(connection)  # type: ignore[misc]  # the port says: an async function
        finally:
            connection.close()


class MemoryNetwork:
    """The registry of in-memory listeners, by address."""

    def __init__(self) -> None:
        self.listeners: dict[tuple[str, int], MemoryListener] = {}
        self._port = 40_000

    def free_port(self) -> int:
        """Return a port number that has never been used in the in-memory network."""
        self._port += 1
        return self._port


class MemoryTransport:
    """An in-memory transport that authenticates with a given role, name and serial."""

    def __init__(
        self,
        network: MemoryNetwork,
        *,
        role: str,
        name: str,
        serial: int = 0,
        scope: Scope = DEFAULT_SCOPE,
    ) -> None:
        self._network = network
        self.scope = scope
        self.role = role
        self.name = name
        self.serial = serial

    async def connect(self, host: str, port: int) -> MemoryConnection:
        """Open an in-memory connection to the listener at an address."""
        listener = self._network.listeners.get((host, port))
        if listener is None:
            await trio.lowlevel.checkpoint()
            raise Unavailable(f"{host}:{port}: connection refused")
        server = listener.owner
        if server.role not in ("meta", "storage"):
            raise Refused(f"{host}:{port} has role {server.role}, which is not a server role")
        ours, theirs = Pipe(), Pipe()
        accepted = MemoryConnection(self.role, self.name, self.serial, ours, theirs)
        accepted.peer_scope = self.scope
        await listener.arrive.send(accepted)
        return MemoryConnection(
            server.role, server.name, server.serial, inbound=theirs, outbound=ours
        )

    async def listen(self, host: str, port: int) -> Listener:
        """Register an in-memory listener at an address."""
        await trio.lowlevel.checkpoint()
        address = (host, port or self._network.free_port())
        if address in self._network.listeners:
            raise Unavailable(f"{host}:{port}: the address is in use")
        listener = MemoryListener(self._network, address, self)
        self._network.listeners[address] = listener
        return listener
