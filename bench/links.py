"""Machines in network namespaces, joined by links with delay and loss, and clusters on them.

Delayed packets pass through a VDE hub and `wirefilter`, which need no netem in the kernel. They
copy every packet in user space, so they limit the bandwidth whatever the delay; compare only runs
through the same links. `tests.chaos.guard` removes everything, however the benchmark ends.
"""

from __future__ import annotations

import json
import re
import signal
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from bench.mounts import CFS, SystemFailedError, run, until
from cfs.fs.gateway.fuse.attachment import device_of
from tests.chaos.guard import Guard
from tests.chaos.machines import Process
from tests.chaos.wires import Wires

FIRST_PORT = 7001
START_S = 180
QUEUE_PACKETS = 20_000
"""Enough for the bursts of several connections, so that only the chosen loss occurs."""


class Probe(NamedTuple):
    """The measurements of ping and iperf3 between two machines."""

    round_trip_ms: float
    stream_mb_s: float


@contextmanager
def machines(*names):
    """Yield the `Machines` with these names, and remove them afterwards."""
    wires, base = Wires(names), Path(tempfile.mkdtemp(prefix="cfs-bench-"))
    base.chmod(0o755)  # PostgreSQL's user must reach a mount
    with Guard(wires.space(""), base):
        wires.make()
        made = Machines(wires, base)
        try:
            yield made
        finally:
            made.kill()


class Machines:
    """Named machines on one bridge. `base` holds all their files."""

    def __init__(self, wires, base):
        self.wires, self.base = wires, base
        self._processes = []
        self._filter = None

    def run(self, machine, *command):
        return run(*self.wires.inside(machine), *command, timeout_s=3600)

    def start(self, machine, name, *command):
        process = Process(self.wires, machine, self.base / f"{name}.log", *command)
        process.start()
        self._processes.append(process)
        return process

    def kill(self):
        for process in reversed(self._processes):
            process.signal(signal.SIGKILL)
        if self._filter is not None:
            self._filter.kill()
            self._filter.communicate()

    def delay(self, directions, milliseconds):
        """Delay the packets of some (source, target) pairs by whole milliseconds; call once."""
        hub = self.base / "hub"
        for tap in ("entry", "exit"):
            self.run("hub", "ip", "tuntap", "add", tap, "mode", "tap")
            self.run("hub", "ip", "link", "set", tap, "up", "txqueuelen", QUEUE_PACKETS)
        self.run("hub", "ip", "link", "set", "exit", "master", "br0")
        self.run("hub", "bridge", "link", "set", "dev", "exit", "learning", "off")
        self.start("hub", "hub", "vde_switch", "--daemon", "--hub", "--tap", "entry", "--sock", hub)
        until((hub / "ctl").exists, "vde_switch did not start")
        command = ("wirefilter", "-v", f"{hub}:tap://exit", "-d", f"{milliseconds:d}")
        self._filter = subprocess.Popen(  # it would end at the end of its input
            [*self.wires.inside("hub"), *command],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            start_new_session=True,
        )
        for source, target in directions:
            hook = f'type filter hook ingress device "v-{source}" priority 0;'
            self.wires.nft(
                "hub",
                "add table netdev far",
                f"add chain netdev far from_{source} {{ {hook} }}",
                f"add rule netdev far from_{source} ip daddr {self.wires.address[target]} "
                'fwd to "entry"',
            )

    def lose(self, machine, percent):
        """Drop a share of the packets that a machine receives from others, at random."""
        share = f"numgen random mod 10000 < {round(percent * 100)}"
        self.wires.nft(machine, f"add rule inet cut in iifname eth0 {share} drop")

    def use_congestion_control(self, machine, other, algorithm):
        """Choose the TCP congestion control for what one machine sends to another."""
        route = (self.wires.address[other], "dev", "eth0", "congctl", algorithm)
        self.run(machine, "ip", "route", "replace", *route)

    def probe(self, source, target, seconds):
        """Measure the idle round trip, and the rate of one TCP connection."""
        address = self.wires.address[target]
        self.run(source, "ping", "-c", 1, "-w", 30, address)
        pings = self.run(source, "ping", "-c", 50, "-i", 0.02, address)
        times = sorted(map(float, re.findall(r"time=([\d.]+)", pings)))
        server = self.start(target, "iperf3", "iperf3", "--server", "--one-off", "--bind", address)
        until(lambda: ":5201" in self.run(target, "ss", "-ltn"), "iperf3 did not start")
        stream = json.loads(self.run(source, "iperf3", "--json", "-c", address, "-t", seconds))
        server.end()
        return Probe(times[len(times) // 2], stream["end"]["sum_received"]["bits_per_second"] / 8e6)


class Cluster:
    """A cluster with the default settings, set up as in `docs/install.md`."""

    def __init__(self, hosts, name, first, *options):
        """Start the first metadata node on the machine `first`, where commands run too."""
        self._hosts, self.name, self._first = hosts, name, first
        self.state = hosts.base / name
        self.pids = {}
        self._nodes = 0
        place = self._place(first)
        directories = ("--dir", self.state / "meta1", "--admin", self.state / "admin")
        hosts.run(first, *CFS, "cluster", "init", "--name", name, *directories, *place, *options)
        self._start(first, "meta1", "serve", "meta")
        listening = f":{place[-1]} "
        until(lambda: listening in hosts.run(first, "ss", "-ltn"), f"{name} did not start", START_S)

    def cfs(self, *words):
        """Run an administrator's command."""
        return self._hosts.run(self._first, *CFS, *words, "--dir", self.state / "admin")

    def add(self, machine, role, name):
        disk = ("--domain", name, "--disk", self.state / f"{name}-disk")
        self._join(machine, role, name, *self._place(machine), *(disk if role == "storage" else ()))
        self._start(machine, name, "serve", role)

    def wait_until_ready(self, *, healthy=True):
        """Wait until all nodes are in service, and by default until the cluster is healthy."""

        def is_ready():
            status = json.loads(self.cfs("status", "--json"))
            states = [node["state"] for node in status["nodes"]]
            return states == ["in"] * self._nodes and (status["health"] == "ok" or not healthy)

        until(is_ready, f"{self.name} did not become healthy", START_S)

    def mount(self, machine, name, *options):
        mount = self._hosts.base / f"{self.name}-{name}"
        mount.mkdir()
        self._join(machine, "client", name)
        process = self._start(machine, name, "mount", "--foreground", *options, mount)
        until(lambda: device_of(str(mount)) or not process.alive, "nothing was mounted", START_S)
        if not process.alive:
            log = self._hosts.base / f"{self.name}-{name}.log"
            raise SystemFailedError(f"{name} did not mount: {log.read_text()[-1000:]}")
        return mount

    def _place(self, machine):
        self._nodes += 1
        return "--host", self._hosts.wires.address[machine], "--port", FIRST_PORT + self._nodes

    def _join(self, machine, role, name, *options):
        token = self.cfs("node", "token", "--role", role).strip()
        words = ("--token", token, "--dir", self.state / name, "--name", name, *options)
        self._hosts.run(machine, *CFS, "node", "join", *words)

    def _start(self, machine, name, *words):
        command = (*CFS, *words, "--dir", self.state / name)
        process = self._hosts.start(machine, f"{self.name}-{name}", *command)
        self.pids[name] = process.running.pid
        return process
