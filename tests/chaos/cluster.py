"""A cluster of three servers and two clients, set up role by role as in `docs/install.md`.

A supervisor thread restarts exited processes as systemd would, unless their machine is in `held`.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess
import tempfile
import threading
import time
from pathlib import Path
from typing import Any, Self

from tests.chaos.guard import Guard
from tests.chaos.machines import CFS, Client, Process, Relays, Server
from tests.chaos.wires import TIMEOUT_S, Wires, sh

SERVERS, CLIENTS = ("a", "b", "c"), ("d", "e")
META_PORT, STORAGE_PORT = 7001, 7101
RESTART_S = 1.0
NO_ANSWER = (AssertionError, OSError, subprocess.TimeoutExpired, ValueError)


class Cluster:
    """All machines of a chaos test run."""

    machines: tuple[str, ...] = SERVERS + CLIENTS

    def __init__(
        self,
        *,
        kind: str = "ext4",
        log_directory: Path | None = None,
        program: tuple[str, ...] = CFS,
    ) -> None:
        self.program = program
        self.base = Path(tempfile.mkdtemp(prefix="cfs-chaos-"))
        self.kind = kind
        self.log_directory = log_directory
        """The directory to which the cluster's logs are copied when a chaos test ends, if any."""
        self.wires = Wires(self.machines)
        self._guard = Guard(self.wires.space(""), self.base)
        self.servers: list[Server] = []
        self.clients: list[Client] = []
        self.services: dict[str, Process] = {}
        """Further processes to restart, by a name that starts with their machine's."""
        self.relays: dict[str, Relays] = {}
        self.held: set[str] = set()
        """The test servers that fault injection keeps down, which must not be restarted."""
        self.restarts = 0
        self._stopping = threading.Event()
        self._supervisor = threading.Thread(target=self._supervise, daemon=True)

    def __enter__(self) -> Self:
        try:
            self._make()
        except BaseException:
            self.remove()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.remove()

    def cfs(self, machine: str, *args: object) -> str:
        """Run the cfs command on a machine."""
        return sh(*self.wires.inside(machine), *self.program, *args)

    def _make(self) -> None:
        self.wires.make()
        for name in SERVERS:
            self.servers.append(
                Server(self.wires, name, self.base, kind=self.kind, program=self.program)
            )
        first = self.servers[0]
        admin = self.base / "admin"
        self.cfs(
            "a",
            "cluster",
            "init",
            "--dir",
            first.disk / "meta",
            "--admin",
            admin,
            "--name",
            "chaos",
            "--node",
            "a",
            "--host",
            first.address,
            "--port",
            META_PORT,
            "--shards",
            2,
            "--groups",
            16,
        )
        self._configure("a", "meta", first.disk / "meta")
        first.processes[0].start()
        self._await_listener("a", META_PORT)
        for server in self.servers[1:]:
            self._join(server, "meta", server.name, META_PORT)
            server.processes[0].start()
        for server in self.servers:
            self._join(
                server,
                "storage",
                f"{server.name}-disk",
                STORAGE_PORT,
                "--domain",
                server.name,
                "--disk",
                server.disk / "data",
            )
            server.processes[1].start()
        self._supervisor.start()
        for name in CLIENTS:
            client = Client(self.wires, name, self.base, self.program)
            self.clients.append(client)
            token = self._token("client")
            self.cfs(
                name,
                "node",
                "join",
                "--token",
                token,
                "--dir",
                client.directory,
                "--name",
                f"{name}-client",
            )
            self._configure(name, "client", client.directory)
        self.settle(90)
        for client in self.clients:
            client.start()

    def _await_listener(self, machine: str, port: int) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while not sh(*self.wires.inside(machine), "ss", "-Hltn", f"sport = :{port}"):
            assert time.monotonic() < deadline, f"{machine} does not listen on port {port}"
            time.sleep(0.2)

    def _token(self, role: str) -> str:
        return self.cfs("a", "node", "token", "--dir", self.base / "admin", "--role", role).strip()

    def _join(self, server: Server, role: str, name: str, port: int, *more: object) -> None:
        token = self._token(role)
        self.cfs(
            server.name,
            "node",
            "join",
            "--token",
            token,
            "--dir",
            server.disk / role,
            "--name",
            name,
            "--host",
            server.address,
            "--port",
            port,
            *more,
        )
        self._configure(server.name, role, server.disk / role)

    def _configure(self, machine: str, role: str, directory: Path) -> None:
        """Let a subclass edit a member's `cfs.toml` before its first start."""

    def _supervise(self) -> None:
        down: dict[str, float] = {}
        while not self._stopping.wait(0.2):
            for server in self.servers:
                if server.name in self.held or all(p.alive for p in server.processes):
                    down.pop(server.name, None)
                elif time.monotonic() - down.setdefault(server.name, time.monotonic()) > RESTART_S:
                    server.start()
                    self.restarts += 1
            for name, process in list(self.services.items()):
                if name.split()[0] in self.held or process.alive:
                    down.pop(name, None)
                elif time.monotonic() - down.setdefault(name, time.monotonic()) > RESTART_S:
                    process.start()
                    self.restarts += 1

    # --- inspection

    def status(self) -> dict[str, Any]:
        """Return the output of `cfs status --json` on the first client."""
        status: dict[str, Any] = json.loads(
            self.cfs("d", "status", "--dir", self.base / "admin", "--json")
        )
        return status

    def processes(self) -> dict[str, Process]:
        """Return the processes that were started here, by names such as `a meta`."""
        nodes = {
            f"{server.name} {role}": process
            for server in self.servers
            for role, process in zip(("meta", "storage"), server.processes, strict=True)
        }
        mounts = {f"{client.name} mount": client.process for client in self.clients}
        return nodes | mounts | self.services

    def unexpected_exits(self) -> list[str]:
        """Describe the exits that no injected fault caused, since the last call."""
        return [
            f"{name} exited unexpectedly, with {code}"
            for name, process in self.processes().items()
            for code in process.take_crashes()
        ]

    def leader(self) -> Server:
        """Return the server that leads the most Raft groups, or the first one if unknown."""
        with contextlib.suppress(*NO_ANSWER):
            leads = {
                node["name"]: sum(g["role"] == "leader" for g in node["heartbeat"]["groups"])
                for node in self.status()["nodes"]
                if node["role"] == "meta" and node["heartbeat"]
            }
            if leads:
                most = max(leads, key=lambda name: leads[name])
                return next(s for s in self.servers if s.name == most)
        return self.servers[0]

    def settle(self, seconds: float) -> None:
        """Wait until the cluster reports that it is healthy and every node is in service."""
        deadline = time.monotonic() + seconds
        why = "?"
        while time.monotonic() < deadline:
            try:
                status = self.status()
            except NO_ANSWER as error:
                why = str(error)
            else:
                out = [
                    f"{n['name']} is {n['state']}" for n in status["nodes"] if n["state"] != "in"
                ]
                if len(status["nodes"]) < 2 * len(SERVERS):
                    out.append(f"{len(status['nodes'])} nodes")
                if not out and status["health"] == "ok":
                    return
                why = "; ".join([*out, f"{status['health']}: {status['problems']}"])
            time.sleep(1.0)
        raise AssertionError(f"not healthy within {seconds} s: {why}")

    # --- relays

    def relay(self, name: str) -> Relays:
        """Return a machine's fault-injecting proxy, starting it on first use."""
        if name not in self.relays:
            self.relays[name] = Relays(self.wires, name)
        return self.relays[name]

    def end_relays(self) -> None:
        for relay in self.relays.values():
            relay.end()
        self.relays.clear()

    # --- teardown

    def remove(self) -> None:
        """Stop all processes and remove the namespaces, mounts and files."""
        self._stopping.set()
        if self._supervisor.is_alive():
            self._supervisor.join()
        with self._guard:
            if self.log_directory is not None:
                shutil.rmtree(self.log_directory, ignore_errors=True)
                self.log_directory.mkdir(parents=True)
                for log in self.base.glob("*.log"):
                    shutil.copy(log, self.log_directory)
