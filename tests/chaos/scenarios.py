"""The named fault scenarios. Each runs for a given time and then reverts its faults."""

from __future__ import annotations

import random
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from tests.chaos.cluster import Cluster
from tests.chaos.machines import Server

SCENARIOS: dict[str, Callable[[Nemesis], None]] = {}


def scenario(function: Callable[[Nemesis], None]) -> Callable[[Nemesis], None]:
    """Register a function as a fault scenario of the chaos tests, under its own name."""
    SCENARIOS[function.__name__.replace("_", "-")] = function
    return function


class Nemesis:
    """The state of a fault injection scenario: cluster, randomness, deadline and fault counts."""

    def __init__(self, cluster: Cluster, rng: random.Random, seconds: float) -> None:
        self.cluster = cluster
        self.wires = cluster.wires
        self.rng = rng
        self.seconds = seconds
        self.until = time.monotonic() + seconds
        self.counts: Counter[str] = Counter()
        self.killable = list(cluster.servers)
        """The test servers that brief injected faults may kill or power off."""
        self.killable_clients = list(cluster.clients)
        self._stop = threading.Event()

    def rounds(self, *, rest_s: float = 3.0) -> Iterator[None]:
        """Yield whenever the next fault should be injected, with pauses, until the test ends."""
        while time.monotonic() < self.until:
            yield
            self.sleep(rest_s * (0.5 + self.rng.random()))

    def sleep(self, seconds: float) -> None:
        """Sleep for `seconds`, but not past the scenario's deadline."""
        self._stop.wait(max(0.0, min(seconds, self.until - time.monotonic())))

    def length(self, low: float = 1.0, high: float = 8.0) -> float:
        return low + (high - low) * self.rng.random()

    def server(self) -> Server:
        """Choose a server, preferring the one that leads the most Raft groups."""
        if self.rng.random() < 0.5:
            return self.cluster.leader()
        return self.rng.choice(self.cluster.servers)

    @contextmanager
    def down(self, server: Server) -> Iterator[None]:
        """Prevent automatic restarts of a test server's processes inside a `with` block."""
        self.cluster.held.add(server.name)
        try:
            yield
        finally:
            self.cluster.held.discard(server.name)


# --- links


@scenario
def partition(nemesis: Nemesis) -> None:
    """Inject faults that take one server's network link down."""
    for _ in nemesis.rounds():
        server = nemesis.server()
        nemesis.counts["links down"] += 1
        nemesis.wires.link(server.name, up=False)
        nemesis.sleep(nemesis.length())
        nemesis.wires.link(server.name, up=True)


@scenario
def one_way(nemesis: Nemesis) -> None:
    """Inject one-way partitions: a server can send to some machines but not receive from them."""
    for _ in nemesis.rounds():
        server = nemesis.server()
        others = [n for n in nemesis.wires.names if n != server.name]
        for other in nemesis.rng.sample(others, nemesis.rng.randrange(1, len(others))):
            nemesis.counts["one-way cuts"] += 1
            nemesis.wires.drop_from(server.name, other)
        nemesis.sleep(nemesis.length())
        nemesis.wires.stop_dropping(server.name)


@scenario
def bridge(nemesis: Nemesis) -> None:
    """Inject partial partitions: two servers cannot reach each other, but both reach the third."""
    for _ in nemesis.rounds():
        first, other = (s.name for s in nemesis.rng.sample(nemesis.cluster.servers, 2))
        nemesis.counts["bridging cuts"] += 1
        nemesis.wires.drop_from(first, other)
        nemesis.wires.drop_from(other, first)
        nemesis.sleep(nemesis.length())
        nemesis.wires.stop_dropping(first)
        nemesis.wires.stop_dropping(other)


@scenario
def client_cut(nemesis: Nemesis) -> None:
    """Inject faults that take a client's network link down, often until its leases expire."""
    for _ in nemesis.rounds():
        client = nemesis.rng.choice(nemesis.cluster.clients)
        nemesis.counts["client links down"] += 1
        nemesis.wires.link(client.name, up=False)
        nemesis.sleep(nemesis.length())
        nemesis.wires.link(client.name, up=True)


def _relayed(nemesis: Nemesis, counter: str, **settings: float) -> None:
    for name in nemesis.wires.names:
        nemesis.cluster.relay(name)
    nemesis.until = time.monotonic() + nemesis.seconds  # starting the relays took a while
    for _ in nemesis.rounds(rest_s=1.0):
        name = nemesis.rng.choice(nemesis.wires.names)
        nemesis.counts[counter] += 1
        nemesis.cluster.relay(name).configure(**settings)
        nemesis.sleep(nemesis.length(3.0))
        nemesis.cluster.relay(name).configure()


@scenario
def delay(nemesis: Nemesis) -> None:
    """Inject latency and jitter into one machine's network connections."""
    _relayed(nemesis, "delays", delay_ms=40, jitter_ms=150)


@scenario
def throttle(nemesis: Nemesis) -> None:
    """Inject faults that throttle one machine's network connections to 64 KiB/s."""
    _relayed(nemesis, "throttles", rate=65536)


@scenario
def broken(nemesis: Nemesis) -> None:
    """Inject faults that reset one machine's TCP connections in the middle of transfers."""
    _relayed(nemesis, "reset periods", break_every_s=0.5)


@scenario
def rate(nemesis: Nemesis) -> None:
    """Inject faults that limit a server's outgoing traffic to 400 kbit/s, using tc-tbf(8)."""
    for _ in nemesis.rounds():
        server = nemesis.server()
        nemesis.counts["rate limits"] += 1
        nemesis.wires.rate(server.name, "400kbit")
        nemesis.sleep(nemesis.length(3.0))
        nemesis.wires.rate(server.name, None)


# --- processes and machines


@scenario
def kill(nemesis: Nemesis) -> None:
    """Inject faults that kill one server's processes with SIGKILL."""
    for _ in nemesis.rounds():
        server = nemesis.server()
        nemesis.counts["servers killed"] += 1
        with nemesis.down(server):
            server.kill()
            nemesis.sleep(nemesis.length(0.1, 5.0))


@scenario
def stop(nemesis: Nemesis) -> None:
    """Inject faults that suspend one server's processes with SIGSTOP and later resume them."""
    for _ in nemesis.rounds():
        server = nemesis.server()
        nemesis.counts["servers stopped"] += 1
        server.signal(signal.SIGSTOP)
        nemesis.sleep(nemesis.length())
        server.signal(signal.SIGCONT)


@scenario
def power(nemesis: Nemesis) -> None:
    """Emulate power loss on one or all servers (FS_IOC_SHUTDOWN without a journal flush)."""
    for _ in nemesis.rounds():
        everyone = nemesis.rng.random() < 0.4
        servers = nemesis.cluster.servers if everyone else [nemesis.server()]
        nemesis.counts["all servers without power" if everyone else "servers without power"] += 1
        nemesis.cluster.held.update(s.name for s in servers)
        for server in servers:
            server.cut_power()
        nemesis.sleep(nemesis.length(0.1, 3.0))
        nemesis.cluster.held.clear()


@scenario
def full(nemesis: Nemesis) -> None:
    """Inject faults that fill up one server's local file system."""
    for _ in nemesis.rounds():
        server = nemesis.server()
        nemesis.counts["disks full"] += 1
        server.fill(leave=nemesis.rng.choice((0, 1 << 20, 70 << 20)))
        nemesis.sleep(nemesis.length(3.0))
        server.unfill()


@scenario
def client_kill(nemesis: Nemesis) -> None:
    """Inject faults that kill a mount daemon with SIGKILL and then mount again."""
    for _ in nemesis.rounds():
        client = nemesis.rng.choice(nemesis.cluster.clients)
        nemesis.counts["clients killed"] += 1
        client.kill()
        nemesis.sleep(nemesis.length(0.1, 2.0))
        client.start()


@scenario
def client_stop(nemesis: Nemesis) -> None:
    """Inject faults that suspend a mount daemon with SIGSTOP, often until its leases expire."""
    for _ in nemesis.rounds():
        client = nemesis.rng.choice(nemesis.cluster.clients)
        nemesis.counts["clients stopped"] += 1
        client.process.signal(signal.SIGSTOP)
        nemesis.sleep(nemesis.length())
        client.process.signal(signal.SIGCONT)


@scenario
def mixed(nemesis: Nemesis) -> None:
    """Inject brief partitions, kills, suspensions and power losses in turn; CI runs this."""
    faults = [cut_once, kill_once, stop_once, power_once, client_once]
    nemesis.rng.shuffle(faults)
    for number, _ in enumerate(nemesis.rounds(rest_s=0.8)):
        faults[number % len(faults)](nemesis)


def cut_once(nemesis: Nemesis) -> None:
    server = nemesis.cluster.leader()
    nemesis.counts["links down"] += 1
    nemesis.wires.link(server.name, up=False)
    nemesis.sleep(nemesis.length(1.5, 3.5))
    nemesis.wires.link(server.name, up=True)


def kill_once(nemesis: Nemesis) -> None:
    nemesis.counts["servers killed"] += 1
    nemesis.rng.choice(nemesis.killable).kill()
    nemesis.sleep(1.0)


def stop_once(nemesis: Nemesis) -> None:
    server = nemesis.rng.choice(nemesis.cluster.servers)
    nemesis.counts["servers stopped"] += 1
    server.signal(signal.SIGSTOP)
    nemesis.sleep(nemesis.length(1.0, 3.0))
    server.signal(signal.SIGCONT)


def power_once(nemesis: Nemesis) -> None:
    server = nemesis.rng.choice(nemesis.killable)
    nemesis.counts["servers without power"] += 1
    with nemesis.down(server):
        server.cut_power()


def client_once(nemesis: Nemesis) -> None:
    client = nemesis.rng.choice(nemesis.killable_clients)
    nemesis.counts["clients killed"] += 1
    client.kill()
    client.start()
