"""`cfs nfs`: manage NFS exports, and release the locks of a lost client."""

from __future__ import annotations

import json
import re
import socket
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Annotated, Literal

import typer

from cfs.cli.calls import call_admin, run_once
from cfs.cli.gateway_volumes import (
    OnlyVolume,
    PathVolume,
    cluster_path,
    warn_about_gateways,
)
from cfs.cli.location import ADMIN, Administrator
from cfs.cli.output.gateways import print_table
from cfs.cli.output.report import Json, report
from cfs.cli.propagation import wait_for_gateways
from cfs.core import levels
from cfs.core.api import admin
from cfs.core.api.gateways import GATEWAYS_LEVEL, Export
from cfs.core.api.locking import UnlockHosts
from cfs.core.api.volumes import name_in
from cfs.core.lock_hosts import hosts_at
from cfs.fs.display.escaping import one_line
from cfs.fs.node.quantity import ConfigurationError

app = typer.Typer(help="Export directories over NFS.", no_args_is_help=True)
export_app = typer.Typer(help="Add, list and remove NFS exports.", no_args_is_help=True)
app.add_typer(export_app, name="export")

_HOST_NAME = re.compile(r"([\w-]+\.)*[a-z][\w-]*\.?", re.ASCII | re.IGNORECASE)
"""The last label starts with a letter, because the resolver would complete `10.1` to an address."""
ExportPath = Annotated[
    Path, typer.Argument(help="A directory on a mount, or its path from the root of CFS.")
]


@export_app.command()
def add(
    path: ExportPath,
    to: Annotated[
        list[str], typer.Option("--to", help="A client address, network or host name. Repeatable.")
    ],
    read_only: Annotated[bool, typer.Option("--read-only", help="Refuse all changes.")] = False,  # noqa: FBT002
    squash: Annotated[
        Literal["root", "all", "none"], typer.Option(help="The users that act as `nobody`.")
    ] = "root",
    insecure_ports: Annotated[  # noqa: FBT002
        bool,
        typer.Option(
            "--insecure-ports",
            help="Accept source ports above 1023. Any user of a client can then act as any other.",
        ),
    ] = False,
    volume: PathVolume = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Export a directory to client networks.

    Running it again for the same directory and network replaces the options. NFS trusts the user
    ids that clients send and does not encrypt, so export only to machines that you trust. A host
    name is looked up now, and its addresses are stored.
    """
    request = admin.NfsExportAdd(
        path=cluster_path(path, volume),
        networks=_networks(to),
        read_only=read_only,
        squash=squash,
        insecure_ports=insecure_ports,
    )
    reply = call_admin(directory, request)
    _report(directory, "added", "is exported to", reply, as_json=as_json)
    warn_about_gateways(directory, "nfs", _volume_of(reply.exports[0]))


@export_app.command("list")
def list_exports(
    volume: OnlyVolume = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """List the NFS exports."""
    listed = call_admin(directory, admin.NfsExportList()).exports
    exports = [export for export in listed if volume in ("", _volume_of(export))]
    if as_json:
        typer.echo(
            json.dumps([admin.plain(e) | {"volume": _volume_of(e)} for e in exports], indent=2)
        )
        return
    rows = [
        (
            e.path,
            e.network,
            "read-only" if e.read_only else "read-write",
            e.squash,
            "any" if e.insecure_ports else "privileged",
        )
        for e in exports
    ]
    print_table(("path", "clients", "access", "squash", "ports"), rows, "Nothing is exported.")


@export_app.command()
def remove(
    path: ExportPath,
    to: Annotated[
        list[str] | None, typer.Option("--to", help="Only for this network. Repeatable.")
    ] = None,
    volume: PathVolume = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Stop exporting a directory.

    Clients that have it mounted lose access. They keep their locks; see `cfs nfs unlock`.
    """
    request = admin.NfsExportRemove(path=cluster_path(path, volume), networks=_networks(to or []))
    _report(
        directory,
        "removed",
        "is no longer exported to",
        call_admin(directory, request),
        as_json=as_json,
    )


@app.command()
def unlock(
    client: Annotated[str, typer.Argument(help="The client's IP address.")],
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Release all file locks of an NFS client that will not come back.

    A client that reboots releases its own locks. A running client is not told that they are gone.
    `cfs explain FILE` shows which client holds a lock.
    """
    try:
        address = str(ip_address(client))
    except ValueError as error:
        raise ConfigurationError(f"{error}; write one such as 192.0.2.7") from None
    count = run_once(_unlock, directory, address)
    message = f"released {count} {'lock' if count == 1 else 'locks'} of {address}"
    report("released", message, as_json=as_json, client=address, locks=count)


async def _unlock(directory: Path, address: str) -> int:
    from cfs.fs.node.client_node import open_files  # noqa: PLC0415 - slow import

    first, last = hosts_at(address)
    async with open_files(directory) as files:
        levels.require(GATEWAYS_LEVEL, files.client.router.level(), "NFS")
        return await files.host_locks.release(UnlockHosts(first=first, last=last))


def _volume_of(export: Export) -> str:
    return name_in(export.path, export.volume)


def _networks(texts: list[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(network for text in texts for network in _networks_of(text)))


def _networks_of(text: str) -> list[str]:
    try:
        return [str(ip_network(text))]
    except ValueError as error:
        if not _HOST_NAME.fullmatch(text):
            raise ConfigurationError(
                f"--to: {error}; write 192.0.2.7, 192.0.2.0/24 or a host name"
            ) from None
    try:
        found = socket.getaddrinfo(text, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise ConfigurationError(
            f"--to: cannot look up the host {text}: {error}; write its address"
        ) from None
    return sorted({str(ip_network(row[4][0])) for row in found})


def _report(
    directory: Path, result: str, verb: str, reply: admin.NfsExports, *, as_json: bool
) -> None:
    wait_for_gateways(directory, "nfs")
    path, networks = reply.exports[0].path, [export.network for export in reply.exports]
    message = f"{one_line(path)} {verb} {', '.join(networks)}"
    report(result, message, as_json=as_json, path=path, networks=networks, changed=reply.changed)
