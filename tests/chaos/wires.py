"""Network namespaces with their own addresses, joined by a bridge in another namespace.

The host's network is not touched: every link connects namespaces created here, and deleting those
(as `guard` does) removes everything. A process enters only the network namespace (`nsenter`), so
its mounts are visible to all processes.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

TIMEOUT_S = 180.0
"""Timeout for a command; generous, for loaded machines."""
PORTS = "7000-7199"
RELAY_PORT = 7900
RELAY_MARK = 0x77
"""The firewall mark of the fault proxy's own connections, which are not redirected again."""


def sh(*command: object, check: bool = True) -> str:
    """Run a program and return its standard output."""
    done = subprocess.run(
        [str(w) for w in command], capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    if check and done.returncode:
        raise AssertionError(f"{command} gave {done.returncode}: {done.stderr.strip()}")
    return done.stdout


class Wires:
    """The network namespaces of a set of named machines."""

    def __init__(self, names: tuple[str, ...]) -> None:
        self._prefix = f"cfs{os.getpid()}-"
        self.names = names
        self.address = {name: f"10.199.0.{n}" for n, name in enumerate(names, 1)}

    def space(self, name: str) -> str:
        """Return the name of a machine's network namespace."""
        return self._prefix + name

    def make(self) -> None:
        """Create the namespaces, the bridge, the links and the packet filter chains."""
        self._add("hub")
        hub = self.space("hub")
        sh("ip", "-n", hub, "link", "add", "br0", "type", "bridge")
        sh("ip", "-n", hub, "link", "set", "br0", "up")
        for name in self.names:
            self._add(name)
            space = self.space(name)
            sh(
                "ip",
                "-n",
                hub,
                "link",
                "add",
                f"v-{name}",
                "type",
                "veth",
                "peer",
                "name",
                "eth0",
                "netns",
                space,
            )
            sh("ip", "-n", hub, "link", "set", f"v-{name}", "master", "br0", "up")
            sh("ip", "-n", space, "link", "set", "lo", "up")
            sh("ip", "-n", space, "addr", "add", f"{self.address[name]}/24", "dev", "eth0")
            sh("ip", "-n", space, "link", "set", "eth0", "up")
            filter_ = "type filter hook {} priority 0; policy accept;"
            self.nft(
                name,
                "add table inet cut",
                f"add chain inet cut in {{ {filter_.format('input')} }}",
                "add table inet broken",
                f"add chain inet broken out {{ {filter_.format('output')} }}",
                "add table ip relay",
                "add chain ip relay out { type nat hook output priority -100; }",
            )

    def _add(self, name: str) -> None:
        sh("ip", "netns", "add", self.space(name))

    def inside(self, name: str) -> list[str]:
        """Return the command prefix that runs a program in a machine's network."""
        return ["nsenter", f"--net=/run/netns/{self.space(name)}"]

    @contextlib.contextmanager
    def entered(self, name: str) -> Iterator[None]:
        """Move the calling thread into a machine's network for the duration of the block."""
        own, other = Path("/proc/thread-self/ns/net"), Path("/run/netns", self.space(name))
        with own.open() as outside, other.open() as inside:
            assert ctypes.CDLL(None).setns(inside.fileno(), 0) == 0
            try:
                yield
            finally:
                assert ctypes.CDLL(None).setns(outside.fileno(), 0) == 0

    def pids(self, name: str) -> list[int]:
        """Return the processes in a machine's network."""
        return [int(pid) for pid in sh("ip", "netns", "pids", self.space(name)).split()]

    def nft(self, name: str, *rules: str) -> None:
        """Change a machine's packet filter."""
        sh(*self.inside(name), "nft", "; ".join(rules))

    # --- faults

    def link(self, name: str, *, up: bool) -> None:
        """Take a test machine's network link down, or bring it back up."""
        sh("ip", "-n", self.space("hub"), "link", "set", f"v-{name}", "up" if up else "down")

    def drop_from(self, name: str, to: str) -> None:
        """Drop the packets that machine `name` receives from machine `to`."""
        self.nft(name, f"add rule inet cut in ip saddr {self.address[to]} drop")

    def stop_dropping(self, name: str) -> None:
        """Stop dropping a machine's incoming packets."""
        self.nft(name, "flush chain inet cut in")

    def rate(self, name: str, rate: str | None) -> None:
        """Limit a machine's outgoing bandwidth, for example to `1mbit`; None lifts the limit."""
        space = self.space(name)
        if rate is None:
            sh("tc", "-n", space, "qdisc", "del", "dev", "eth0", "root", check=False)
        else:
            sh(
                "tc",
                "-n",
                space,
                "qdisc",
                "replace",
                "dev",
                "eth0",
                "root",
                "tbf",
                "rate",
                rate,
                "burst",
                "32kb",
                "latency",
                "400ms",
            )

    def redirect(self, name: str, *, on: bool) -> None:
        """Enable or disable routing a machine's new cluster connections through its proxy."""
        self.nft(name, "flush chain ip relay out")
        if on:
            self.nft(
                name,
                f"add rule ip relay out meta mark {RELAY_MARK} accept",
                f"add rule ip relay out tcp dport {PORTS} redirect to :{RELAY_PORT}",
            )

    def breaking(self, name: str, *, on: bool) -> None:
        """Reset a machine's connections to the cluster, those that exist and new ones."""
        self.nft(name, "flush chain inet broken out")
        if on:
            self.nft(name, f"add rule inet broken out tcp dport {PORTS} reject with tcp reset")
