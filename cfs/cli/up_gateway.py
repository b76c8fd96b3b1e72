"""The gateway that `cfs up` starts on loopback, in STATE/gateway.

`ports.json` there records the port of each protocol that was ever requested, so that a later
`cfs up` serves existing mounts again.
"""

from __future__ import annotations

import json
import socket
import time
from collections.abc import Callable, Collection
from pathlib import Path

from cfs.cli import up_smb
from cfs.cli.calls import call_admin
from cfs.core.api import admin
from cfs.fs.gateway.smb.samba import check_machine
from cfs.fs.node import processes

NAME = "gateway"
HOST = "127.0.0.1"
PORTS_FILE = "ports.json"
START_S = 60.0
STOP_S = 60.0


def protocols(*, nfs: bool, smb: bool) -> list[str]:
    """Return the gateway protocols requested from `cfs up`: NFS, SMB, both or none.

    Raises Refused if this machine cannot serve one.
    """
    if smb:
        check_machine()
    return [name for name, wanted in (("nfs", nfs), ("smb", smb)) if wanted]


def start(
    state: Path, requested: Collection[str], free_port: Callable[[], int], metrics: str
) -> list[str]:
    """Start the gateway of `cfs up`, and return the commands with which clients mount it.

    It must be enrolled, and serves the given protocols and those of earlier runs.
    """
    directory = state / NAME
    file, output = directory / PORTS_FILE, directory / "log/output.log"
    ports: dict[str, int] = json.loads(file.read_text()) if file.exists() else {}
    if new := [protocol for protocol in requested if protocol not in ports]:
        if "nfs" in new:
            _export_to_loopback(state / "admin")
        if "smb" in new:
            up_smb.prepare(state)
        ports |= {protocol: free_port() for protocol in new}
        file.write_text(json.dumps(ports))
        processes.stop(directory, timeout_s=STOP_S)
    options, hints = ["--metrics", metrics] if metrics else [], []
    if port := ports.get("nfs"):
        options += ["--nfs", "--nfs-listen", f"{HOST}:{port}", "--no-portmapper"]
        mount = f"vers=3,tcp,port={port},mountport={port},nolock"
        hints.append(f"nfs:   sudo mount -t nfs -o {mount} {HOST}:/ /mnt")
    if port := ports.get("smb"):
        options += ["--smb", "--smb-listen", f"{HOST}:{port}"]
        hints.append(up_smb.mount_hint(state, HOST, port))
    if ports and processes.running(directory) is None:
        arguments = ["serve", "gateway", "--dir", str(directory.absolute()), *options]
        processes.start(arguments, directory, output)
        _wait_until_listening(directory, ports.values(), output)
    return hints


def _export_to_loopback(directory: Path) -> None:
    """Export the whole file system over NFS to the loopback address, unless it is exported.

    An operator or the primary site may have added the export.
    """
    exports = call_admin(directory, admin.NfsExportList()).exports
    if not any((export.path, export.network) == ("/", f"{HOST}/32") for export in exports):
        # Root is not squashed: it can read the cluster's keys on this machine anyway.
        call_admin(directory, admin.NfsExportAdd(path="/", networks=(HOST,), squash="none"))


def _wait_until_listening(directory: Path, ports: Collection[int], output: Path) -> None:
    deadline = time.monotonic() + START_S
    while not all(map(_accepts, ports)):
        if processes.running(directory) is None or time.monotonic() > deadline:
            raise processes.ProcessError(
                f"the gateway did not start; {output} ends with: {processes.last_line(output)}"
            )
        time.sleep(0.1)


def _accepts(port: int) -> bool:
    with socket.socket() as sock:
        sock.settimeout(1.0)
        return sock.connect_ex((HOST, port)) == 0
