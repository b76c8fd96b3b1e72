"""etcd with three members on loopback: the reference for the cost of one durable change.

A change is a key that the leader stores through its JSON gateway, without TLS.
"""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any

from bench.cpu import CpuMeter
from bench.mounts import SystemFailedError, run, until
from cfs.cli.commands.up import free_port

_MEMBERS = ("a", "b", "c")
_VALUE = base64.b64encode(bytes(150)).decode()


def installed() -> bool:
    return bool(shutil.which("etcd"))


class Etcd:
    """A new etcd cluster for each run. It is no file system, so it has only one row."""

    key = label = "etcd"
    fsync = "a put returns when a majority of the 3 members has synced it"

    def __init__(self, state: Path) -> None:
        self._state = state
        self._processes: list[subprocess.Popen[bytes]] = []
        self._leader_port = 0

    def start(self) -> None:
        if not installed():
            raise SystemFailedError("apt-get install etcd-server")
        peers = {name: f"http://127.0.0.1:{free_port()}" for name in _MEMBERS}
        ports = {name: free_port() for name in _MEMBERS}
        for name, port in ports.items():
            command = (
                "etcd",
                f"--name={name}",
                f"--data-dir={self._state / name}",
                f"--initial-cluster={','.join(map('='.join, peers.items()))}",
                f"--listen-peer-urls={peers[name]}",
                f"--initial-advertise-peer-urls={peers[name]}",
                f"--listen-client-urls=http://127.0.0.1:{port}",
                f"--advertise-client-urls=http://127.0.0.1:{port}",
            )
            self._processes.append(subprocess.Popen(command, stderr=subprocess.DEVNULL))

        def find_leader() -> int:
            self._leader_port = next(filter(_leads, ports.values()), 0)
            return self._leader_port

        until(find_leader, "etcd elected no leader")

    def measure(self, count: int) -> tuple[float, dict[str, float]]:
        """Store keys one after the other; return their rate, and the CPU time of each."""
        with _connect(self._leader_port) as leader:
            meter, began = CpuMeter(), time.perf_counter()
            for number in range(count):
                _call(leader, "kv/put", key=base64.b64encode(b"%d" % number).decode(), value=_VALUE)
            return count / (time.perf_counter() - began), meter.per_operation(count)

    def stop(self) -> None:
        while self._processes:
            with self._processes.pop() as process:
                process.kill()
        shutil.rmtree(self._state, ignore_errors=True)

    def version(self) -> str:
        return run("etcd", "--version").split()[2] if installed() else ""


def _leads(port: int) -> bool:
    try:
        with _connect(port) as member:
            status = _call(member, "maintenance/status")
    except (OSError, SystemFailedError):
        return False
    return status.get("leader") == status["header"]["member_id"]


def _connect(port: int) -> contextlib.closing[http.client.HTTPConnection]:
    return contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=10))


def _call(member: http.client.HTTPConnection, method: str, **fields: str) -> dict[str, Any]:
    member.request("POST", f"/v3/{method}", json.dumps(fields).encode())
    response = member.getresponse()
    if response.status != http.HTTPStatus.OK:
        raise SystemFailedError(f"etcd refused {method}: {response.read().decode()}")
    return json.load(response)
