"""The simulated network: byte streams between hosts, with latency, partitions and resets.

Streams behave like TCP: bytes arrive in order or not at all. A blocked direction holds bytes back
until it is unblocked. A broken connection delivers part of the data in flight and is then closed or
reset. A host without power is silent. Only one-way messages are dropped, duplicated and reordered,
by `FaultySender` in `watch`. Sending and receiving come from the memory transport
(`cfs.net.memory`).
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any

import trio

from cfs.core.errors import Refused, Unavailable
from cfs.net import memory
from cfs.net.tls import REACH_LIMIT_S
from tests.sim.buckets import SimS3

if TYPE_CHECKING:
    import random

    from tests.sim.trace import Trace

END, RESET = b"", None
PACKET_BYTES = 4096
"""The size of the pieces in which data crosses a link with a limited rate."""


class SimPipe(memory.Pipe):
    """One direction of a connection, which delivers data after a delay."""

    def __init__(self, network: Network, source: str, target: str) -> None:
        super().__init__()
        self.network = network
        self.source = source
        self.target = target
        self.flight: deque[tuple[float, bytes | None]] = deque()
        self.flight_bytes = 0
        self.dropping = False
        """Whether this direction of a simulated network connection silently drops all data."""
        self.last_due = 0.0
        self.unsent: deque[bytes] = deque()
        """The packets that wait for the source's `Uplink`."""

    @property
    def room(self) -> int:
        return memory.PIPE_BYTES - self.flight_bytes - len(self.data)

    def put(self, piece: Any) -> None:
        piece = bytes(piece)
        self.network.sent(self, piece)
        is_limited = self.network.rate_of(self) or self.source in self.network.uplinks
        step = PACKET_BYTES if is_limited else max(1, len(piece))
        for at in range(0, max(1, len(piece)), step):
            self._send(piece[at : at + step])

    def end(self) -> None:
        self._send(END)

    def _send(self, piece: bytes) -> None:
        if self.dropping:
            return
        self.flight_bytes += len(piece)
        if (uplink := self.network.uplinks.get(self.source)) is None:
            self.depart(piece)
        else:
            uplink.queue(self, piece)

    def depart(self, piece: bytes) -> None:
        """Put data that has left its host on its way."""
        if self.dropping:
            return
        due = max(self.last_due, self.network.now() + self.network.delay(self.source, self.target))
        if piece and (rate := self.network.rate_of(self)):
            due += len(piece) / rate
        self.last_due = due
        self.flight.append((due, piece))
        self.network.clock.at(due, self.arrive)

    def arrive(self) -> None:
        """Deliver simulated network data whose latency has elapsed, unless it is partitioned."""
        if self.network.is_blocked(self.source, self.target):
            self.network.held.setdefault((self.source, self.target), []).append(self)
            return
        now = self.network.now()
        while self.flight and self.flight[0][0] <= now and not self.dropping:
            self.take(self.flight.popleft()[1])

    def take(self, piece: bytes | None) -> None:
        if piece is RESET:
            self.reset = True
        elif piece == END:
            self.ended = True
        else:
            self.flight_bytes -= len(piece)
            self.data += piece
        self.waiting.unpark_all()

    def drop_all(self) -> None:
        self.dropping = True
        self.flight.clear()


class Uplink:
    """A host's limited outgoing bandwidth, which its connections share packet by packet."""

    def __init__(self, clock: Any, rate: float) -> None:
        self.rate = rate
        """Bytes per second; it may change at any time."""
        self._clock = clock
        self._turns: deque[SimPipe] = deque()

    def queue(self, pipe: SimPipe, packet: bytes) -> None:
        pipe.unsent.append(packet)
        if len(pipe.unsent) == 1:
            self._turns.append(pipe)
            if len(self._turns) == 1:
                self._begin_packet()

    def _begin_packet(self) -> None:
        pipe = self._turns[0]
        size = 0 if pipe.dropping else len(pipe.unsent[0])
        self._clock.at(self._clock.now + size / self.rate, self._end_packet)

    def _end_packet(self) -> None:
        pipe = self._turns.popleft()
        pipe.depart(pipe.unsent.popleft())
        if pipe.unsent:
            self._turns.append(pipe)
        if self._turns:
            self._begin_packet()


class SimConnection(memory.MemoryConnection):
    """One end of a simulated network connection, made of one pipe per direction."""

    def __init__(self, peer: Any, inbound: SimPipe, outbound: SimPipe) -> None:
        super().__init__(peer.role, peer.name, peer.serial, inbound, outbound)
        self.peer_scope = peer.scope

    def _refused(self) -> bool:
        return self._inbound.reset or self._outbound.reset

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._outbound.end()
            self._inbound.waiting.unpark_all()
            self._outbound.waiting.unpark_all()
            self._inbound.network.connections.pop(self._inbound, None)


class SimListener(memory.MemoryListener):
    """Accepts connections, and refuses those beyond the listen backlog (`memory.BACKLOG`)."""

    def enqueue(self, connection: SimConnection) -> None:
        try:
            self.arrive.send_nowait(connection)
        except trio.WouldBlock:
            connection.close()


class SimTransport:
    """A simulated process's network endpoint, identified by role, name and certificate serial."""

    def __init__(self, network: Network, process: Any) -> None:
        self.network = network
        self.process = process
        self.role = process.role
        self.name = getattr(process, "member_name", process.name)
        self.serial = process.serial
        self.scope = process.scope

    def reload(self, identity: Any) -> None:
        del identity

    async def listen(self, host: str, port: int) -> SimListener:
        await trio.lowlevel.checkpoint()
        listener = SimListener(self.network, (host, port), self)
        self.network.listeners[host, port] = listener
        return listener

    async def connect(self, host: str, port: int) -> SimConnection:
        with trio.move_on_after(REACH_LIMIT_S):
            return await self._connect(host, port)
        raise Unavailable(f"{host}:{port}: ETIMEDOUT")

    async def _connect(self, host: str, port: int) -> SimConnection:
        network, source = self.network, self.process.name
        await network.transit(source, host)
        listener = network.listeners.get((host, port))
        if listener is None:
            if host in network.without_power:
                await trio.sleep_forever()
            raise Unavailable(f"{host}:{port}: connection refused")
        server = listener.owner
        if server.role not in ("meta", "storage"):
            raise Refused(f"{host}:{port} has role {server.role}, which accepts no connections")
        out, back = SimPipe(network, source, host), SimPipe(network, host, source)
        ours = SimConnection(server, back, out)
        theirs = SimConnection(self, out, back)
        network.connections[out] = network.connections[back] = (out, back)
        due = network.now() + network.delay(source, host)
        network.clock.at(due, lambda: listener.enqueue(theirs))
        await network.transit(host, source)
        return ours


class Network:
    """The simulated network: all links between hosts, and their injected faults.

    A host has the name of its process.
    """

    def __init__(self, clock: Any, rng: random.Random, trace: Trace) -> None:
        self.clock = clock
        self.rng = rng
        self.trace = trace
        self.s3 = SimS3()
        self.listeners: dict[tuple[str, int], SimListener] = {}
        self.connections: dict[SimPipe, tuple[SimPipe, SimPipe]] = {}
        self.blocked: dict[tuple[str, str], int] = {}
        self.held: dict[tuple[str, str], list[SimPipe]] = {}
        self.without_power: set[str] = set()
        self.opened = trio.lowlevel.ParkingLot()
        self.slow: dict[tuple[str, str], float] = {}
        """Injected network latency in seconds, by (source host, target host)."""
        self.rates: dict[tuple[str, str], float] = {}
        """The bytes per second of each connection, by (source host, target host)."""
        self.uplinks: dict[str, Uplink] = {}
        self.base_s = 0.0003
        self.jitter_s = 0.0005
        self.bytes = 0

    def now(self) -> float:
        return self.clock.now

    def delay(self, source: str, target: str) -> float:
        more = self.slow.get((source, target), 0.0)
        return self.base_s + self.jitter_s * self.rng.random() + more * self.rng.random()

    def rate_of(self, pipe: SimPipe) -> float:
        return self.rates.get((pipe.source, pipe.target), 0.0)

    def sent(self, pipe: SimPipe, piece: bytes) -> None:
        self.bytes += len(piece)
        self.trace.bytes(pipe.source, pipe.target, piece)

    async def transit(self, source: str, target: str) -> None:
        """Wait as long as a small packet takes between two hosts of the simulated network."""
        await trio.sleep(self.delay(source, target))
        while self.is_blocked(source, target):
            await self.opened.park()

    # --- faults

    def limit_uplink(self, host: str, rate: float) -> None:
        """Limit the bytes per second that a host sends on all its connections together."""
        self.uplinks.setdefault(host, Uplink(self.clock, rate)).rate = rate

    def is_blocked(self, source: str, target: str) -> bool:
        return (source, target) in self.blocked

    def block(self, source: str, target: str) -> None:
        """Hold back simulated network traffic from one host to another.

        Each call needs a matching `unblock`.
        """
        link = (source, target)
        self.blocked[link] = self.blocked.get(link, 0) + 1

    def unblock(self, source: str, target: str) -> None:
        link = (source, target)
        self.blocked[link] -= 1
        if not self.blocked[link]:
            del self.blocked[link]
            for pipe in self.held.pop(link, []):
                pipe.arrive()
            self.opened.unpark_all()

    def break_connections(self, host: str, *, reset: bool, part: bool) -> int:
        """Break all network connections of a simulated host.

        With `part`, some data in flight still arrives.
        """
        pairs = {id(p): p for p in self.connections.values() if host in (p[0].source, p[0].target)}
        for out, back in pairs.values():
            self.break_pair(out, back, reset=reset, part=part)
        return len(pairs)

    def break_pair(self, out: SimPipe, back: SimPipe, *, reset: bool, part: bool) -> None:
        """Break one simulated network connection, possibly in the middle of a message."""
        for pipe in (out, back):
            pieces = [piece for _, piece in pipe.flight if piece]
            pipe.flight.clear()
            arrives = pieces[: self.rng.randrange(len(pieces) + 1)] if part else []
            if arrives:  # in a stream, only the last delivered piece can be truncated
                arrives[-1] = arrives[-1][: self.rng.randrange(1, len(arrives[-1]) + 1)]
            for piece in arrives:
                pipe.take(piece)
            pipe.dropping = True
            pipe.take(RESET if reset else END)
            self.connections.pop(pipe, None)

    def silence(self, host: str) -> None:
        """Power off a host without any signal to its peers."""
        self.without_power.add(host)
        for out, back in list(self.connections.values()):
            if host in (out.source, out.target):
                out.drop_all()
                back.drop_all()
        self.forget(host)

    def forget(self, host: str) -> None:
        """Remove a host's listening sockets from the simulated network."""
        for address in [a for a in self.listeners if a[0] == host]:
            del self.listeners[address]

    def power_on(self, host: str) -> None:
        """Make a host reachable again and reset its old connections."""
        if host in self.without_power:
            self.without_power.discard(host)
            for pipe, (out, back) in list(self.connections.items()):
                if pipe in self.connections and host in (out.source, out.target):
                    self.break_pair(out, back, reset=True, part=False)
