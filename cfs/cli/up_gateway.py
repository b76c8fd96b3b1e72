"""The gateway that `cfs up` starts in STATE/gateway.

`ports.json` there records the port of each protocol that was ever requested, so that a later
`cfs up` serves existing mounts again. NFS and SMB are served on loopback, and S3 at the address in
the file `s3`.
"""

from __future__ import annotations

import itertools
import json
import os
import socket
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from cfs.cli import up_smb
from cfs.cli.calls import call_admin
from cfs.core.api import admin
from cfs.core.errors import CfsError, Refused
from cfs.fs.disk.whole import write_whole
from cfs.fs.gateway.smb.samba import check_machine
from cfs.fs.node import processes
from cfs.fs.node.address import is_free
from cfs.fs.node.quantity import parse_address

NAME = "gateway"
HOST = "127.0.0.1"
PORTS_FILE = "ports.json"
S3_FILE = "s3"
START_S = 60.0
STOP_S = 60.0
RELEASE_S = 5.0
"""How long the children of a killed gateway may keep its port."""
_ALL_ADDRESSES = ("", "0.0.0.0", "::")  # noqa: S104 - binds nothing
_Port = Annotated[int, msgspec.Meta(ge=1, le=65535)]


def protocols(*, nfs: bool, smb: bool) -> list[str]:
    """Return the gateway protocols requested from `cfs up`: NFS, SMB, both or none.

    Raises Refused if this machine cannot serve one.
    """
    if smb:
        check_machine()
    return [name for name, wanted in (("nfs", nfs), ("smb", smb)) if wanted]


def was_requested(state: Path) -> bool:
    """Return whether an earlier `cfs up` has started the gateway."""
    return any((state / NAME / name).exists() for name in (PORTS_FILE, S3_FILE))


def s3_url(state: Path) -> str:
    """Return the address at which this machine reaches the gateway's S3, or "" if it has none."""
    if not (listen := _s3_address(state)):
        return ""
    host, port = _reachable(listen)
    return f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"


def check_s3(state: Path, listen: str) -> None:
    """Raise CfsError unless the gateway can listen at an address, or has its port already."""
    if not listen:
        return
    host, port = parse_address(listen)
    is_ours = processes.running(state / NAME) is not None and s3_url(state).endswith(f":{port}")
    if not is_free((host, 0 if is_ours else port)):
        raise Refused(
            f"S3 cannot be served at {listen}; choose a free port at an address of this machine"
        )


def warnings(state: Path) -> list[str]:
    """Return a warning if S3 listens on all addresses, which the printed URL does not show."""
    listen = _s3_address(state)
    if not listen or parse_address(listen)[0] not in _ALL_ADDRESSES:
        return []
    return [f"S3 listens on all addresses ({listen}), also at later starts; --s3 changes that"]


def start(
    state: Path,
    requested: Collection[str],
    s3: str,
    free_port: Callable[[], int],
    metrics: str,
    *,
    grant: bool = True,
) -> list[str]:
    """Start the gateway of `cfs up`, and return the commands with which clients mount it.

    It must be enrolled, and serves the given protocols and those of earlier runs. `s3` is a new
    address for S3, or empty. Without `grant`, a new protocol gets no export, share or user.
    """
    directory = state / NAME
    file, output = directory / PORTS_FILE, directory / "log/output.log"
    ports = _read_ports(file, s3 or _s3_address(state))
    if _served_ports(directory) not in (None, ports):  # the file was edited
        processes.stop(directory, timeout_s=STOP_S)
    if new := [protocol for protocol in requested if protocol not in ports]:
        if grant and "nfs" in new:
            _export_to_loopback(state / "admin")
        if grant and "smb" in new:
            up_smb.prepare(state)
        ports |= {protocol: free_port() for protocol in new}
        write_whole(file, json.dumps(ports).encode(), mode=0o644)
        processes.stop(directory, timeout_s=STOP_S)
    if s3 not in ("", _s3_address(state)):
        write_whole(directory / S3_FILE, f"{s3}\n".encode(), mode=0o644)
        processes.stop(directory, timeout_s=STOP_S)
    addresses = [(HOST, port) for port in ports.values()]
    options, hints = ["--metrics", metrics] if metrics else [], []
    if listen := _s3_address(state):
        options += ["--s3", listen]
        addresses.append(_reachable(listen))
    if port := ports.get("nfs"):
        options += ["--nfs", "--nfs-listen", f"{HOST}:{port}", "--no-portmapper"]
        hints.append(_nfs_hint(state, port))
    if port := ports.get("smb"):
        options += ["--smb", "--smb-listen", f"{HOST}:{port}"]
        hints.append(up_smb.mount_hint(state, HOST, port))
    if addresses and processes.running(directory) is None:
        _require_free(listen, ports, file)
        arguments = ["serve", "gateway", "--dir", str(directory.absolute()), *options]
        processes.start(arguments, directory, output)
        _wait_until_listening(directory, addresses, output)
    return hints


def _read_ports(file: Path, s3: str) -> dict[str, int]:
    """Return the ports by protocol. Raises Refused if an edit has made the file unusable."""
    try:
        text = file.read_text("utf-8-sig") if file.exists() else "{}"
        ports = msgspec.json.decode(text, type=dict[Literal["nfs", "smb"], _Port])
    except (msgspec.DecodeError, UnicodeError) as error:
        raise Refused(
            f'{file} is invalid ({error}); write it like {{"nfs": 2049, "smb": 4455}}'
        ) from None
    taken = [(HOST, port) for port in ports.values()] + ([_reachable(s3)] if s3 else [])
    if len(set(taken)) < len(taken):
        raise Refused(f"two of NFS, SMB and S3 have the same port; choose another in {file}")
    return {str(protocol): port for protocol, port in ports.items()}


def _served_ports(directory: Path) -> dict[str, int] | None:
    """Return the ports by protocol with which the gateway was started, or None if none runs."""
    running = processes.running(directory)
    for pid, words in processes.command_lines() if running else ():
        if pid == running:
            options = dict(itertools.pairwise(map(os.fsdecode, words)))
            listens = {name: options.get(f"--{name}-listen") for name in ("nfs", "smb")}
            return {name: parse_address(at)[1] for name, at in listens.items() if at}
    return None


def _nfs_hint(state: Path, port: int) -> str:
    """Return the line with the command that mounts the export, unless that was removed."""
    with suppress(CfsError):  # the status reports a cluster that does not answer
        exports = call_admin(state / "admin", admin.NfsExportList()).exports
        if not any(e.path == "/" and ip_address(HOST) in ip_network(e.network) for e in exports):
            return f"nfs:   {HOST}:{port}, but / is not exported to {HOST}; see cfs nfs export list"
    mount = f"vers=3,tcp,port={port},mountport={port},nolock"
    return f"nfs:   sudo mount -t nfs -o {mount} {HOST}:/ /mnt"


def _require_free(s3: str, ports: dict[str, int], ports_file: Path) -> None:
    """Raise ProcessError if another program has an address: it would pass for the gateway."""
    addresses = {name: f"{HOST}:{port}" for name, port in ports.items()}
    deadline = time.monotonic() + RELEASE_S
    for protocol, listen in {"s3": s3, **addresses}.items():
        while listen and not is_free(parse_address(listen)):
            if time.monotonic() > deadline:
                remedy = "address with --s3" if protocol == "s3" else f"port in {ports_file}"
                raise processes.ProcessError(
                    f"the gateway cannot serve {protocol.upper()} at {listen}: end the program "
                    f"that uses this port, or choose another {remedy}"
                )
            time.sleep(0.1)


def _s3_address(state: Path) -> str:
    file = state / NAME / S3_FILE
    return file.read_text().strip() if file.exists() else ""


def _reachable(listen: str) -> tuple[str, int]:
    host, port = parse_address(listen)
    return HOST if host in _ALL_ADDRESSES else host, port


def _export_to_loopback(directory: Path) -> None:
    """Export the whole file system over NFS to the loopback address, unless it is exported.

    An operator or the primary site may have added the export.
    """
    exports = call_admin(directory, admin.NfsExportList()).exports
    if not any((export.path, export.network) == ("/", f"{HOST}/32") for export in exports):
        # Root is not squashed: it can read the cluster's keys on this machine anyway.
        call_admin(directory, admin.NfsExportAdd(path="/", networks=(HOST,), squash="none"))


def _wait_until_listening(directory: Path, addresses: list[tuple[str, int]], output: Path) -> None:
    deadline = time.monotonic() + START_S
    while not all(map(_accepts, addresses)):
        if processes.running(directory) is None or time.monotonic() > deadline:
            raise processes.ProcessError(
                f"the gateway did not start; {output} ends with: {processes.last_line(output)}"
            )
        time.sleep(0.1)


def _accepts(address: tuple[str, int]) -> bool:
    try:
        socket.create_connection(address, timeout=1.0).close()
    except OSError:
        return False
    return True
