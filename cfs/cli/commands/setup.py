"""`cfs setup`: install a whole cluster on one machine, under systemd.

It does what `cfs cluster init` and `cfs node join` do, with the same names and directories, so the
result grows like any cluster. Every step is skipped if it has been done.
"""

from __future__ import annotations

import ipaddress
import os
import time
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli import joining, reinstall, unit_disks, units, up_disks, up_key
from cfs.cli.calls import call_admin
from cfs.cli.commands import cluster, members
from cfs.cli.commands.status import fetch, show
from cfs.cli.output.placement import Domain
from cfs.cli.output.report import Events, report
from cfs.core.api import admin as api
from cfs.core.api.cluster import Role
from cfs.core.api.root import Status
from cfs.core.errors import Refused
from cfs.fs.disk import media
from cfs.fs.display.escaping import quoted
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node import address
from cfs.fs.node.configuration import FILE_NAME, load
from cfs.fs.node.quantity import (
    ConfigurationError,
    parse_host,
    parse_name,
    parse_profile,
    profile_for,
)
from cfs.fs.root.bootstrap import PLACEMENT_COUNT, SHARD_COUNT
from cfs.net.token import decode_token

ROLES = (Role.STORAGE, Role.CLIENT, Role.GATEWAY)
CONSOLE_UNIT = "cfs-console"
S3_PORT, CONSOLE_PORT = 9000, 7480
"""The ports in the units."""
SETTLE_S = 30.0
"""How long to wait for a healthy status with a mirror, before showing the status as it is."""


def setup(
    host: Annotated[str, typer.Option(help="Address at which other machines reach this one.")],
    disks: Annotated[
        list[Path], typer.Option("--disk", help="Where a data disk is mounted; repeat it for each.")
    ],
    name: Annotated[str, typer.Option(help="Name of the cluster. Default: cfs.")] = "",
    node: Annotated[
        str, typer.Option(help="Name of this machine. Default: the first part of its host name.")
    ] = "",
    domain: Domain = "",
    profile: Annotated[
        str,
        typer.Option(
            help="Erasure coding profile. Default: 1+1, 2+1 from three disks, 4+2 from six."
        ),
    ] = "",
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Install a cluster on this machine, with a mount, S3 and the console.

    Run this as root. It creates the members in /var/lib/cfs and starts their systemd units. Run it
    again after an interruption, and after `cfs node restore-meta`. More machines can join later.
    """
    if os.geteuid():
        raise Refused("only root can install systemd units: use sudo, or try CFS with cfs up")
    base = units.BASE_DIRECTORY
    meta, admin = base / Role.META, base / Role.ADMIN
    host, is_new = parse_host(host), not NodeDirectory(meta).exists()
    paths = up_disks.checked(disks, base / Role.STORAGE)
    if not (base / Role.STORAGE / FILE_NAME).exists():
        unit_disks.require_usable(paths, (Role.STORAGE, Role.META))
    if is_new:
        _create(host, paths, name or "cfs", node or _machine_name(host), domain, profile)
    member = NodeDirectory(meta).membership()
    # Before the start, which would fail at a former address.
    _require_same("host", host, load(meta / FILE_NAME).node.host or member.host)
    units.start([units.UNITS[Role.META]], as_json=as_json)
    if not NodeDirectory(admin).exists():
        members.create_admin(meta, admin, "admin")
    status = fetch(admin)
    current = status.map.node(member.node_id)
    assert current is not None
    _require_same("name", name, status.map.name)
    _require_same("node", node, current.name)
    _require_same("domain", domain, current.domain)
    if profile and parse_profile(profile) != status.map.profile:
        raise Refused("the cluster has another profile: omit --profile; see cfs admin profile set")
    machine = joining.JoinOptions(name=member.name, host=host, domain=current.domain, disks=paths)
    for role in ROLES:
        _join(role, machine)
        if role == Role.STORAGE and not is_new:  # revocations wait until the mirror has its disks
            units.start([units.unit_for(role)], as_json=as_json)
    _name_console(host)
    units.start([*map(units.unit_for, ROLES), CONSOLE_UNIT], as_json=as_json)
    status = _settled_status(admin, member.node_id)
    _report(status, host, is_new=is_new, as_json=as_json)
    _require_disks(status, paths)


def _create(
    host: str, disks: tuple[Path, ...], name: str, node: str, domain: str, profile: str
) -> None:
    base = units.BASE_DIRECTORY
    reinstall.require_unused(disks, base / Role.META)
    system = media.hardware_of(next(path for path in (base, *base.parents) if path.exists()))
    on_system = [disk for disk in disks if media.hardware_of(disk).drives & system.drives]
    devices = media.count_devices(disks)
    if on_system and not profile:
        raise ConfigurationError(
            f"--disk {quoted(on_system[0])} is on the system disk: mount a data disk there, or "
            "confirm this layout by choosing a --profile"
        )
    if devices == 1 and not profile:
        raise ConfigurationError(
            "one device cannot survive a failure: add a --disk on another, or write --profile 1+0"
        )
    chosen = parse_profile(profile) if profile else profile_for(devices)
    up_disks.check_profile({node: disks}, chosen, None)
    if warning := address.warning(host):
        if "cannot start" in warning:
            raise ConfigurationError(f"{warning}; correct --host")
        typer.echo(f"! {warning}", err=True)
    cluster.create(
        directory=base / Role.META,
        host=host,
        port=joining.PORTS[Role.META],
        admin=base / Role.ADMIN,
        name=name,
        node=node,
        domain=domain,
        profile=f"{chosen.data}+{chosen.parity}",
        shards=SHARD_COUNT,
        groups=PLACEMENT_COUNT,
        log_file="",
    )


def _machine_name(host: str) -> str:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return parse_name(host.partition(".")[0], "node name")
    return parse_name(os.uname().nodename.partition(".")[0], "node name")


def _require_same(option: str, value: str, actual: str) -> None:
    """Raise Refused if an option contradicts the existing cluster."""
    if value not in ("", actual):
        advice = f", or first run cfs node readdress {actual}={value}" if option == "host" else ""
        raise Refused(f"this machine was set up with --{option} {actual}: write that{advice}")


def _join(role: Role, machine: joining.JoinOptions) -> None:
    base = units.BASE_DIRECTORY
    if (base / role / FILE_NAME).exists():
        return
    options = joining.options_for_role(role, machine)
    if role != Role.STORAGE and not NodeDirectory(base / role).exists():
        reinstall.release_name(base / Role.ADMIN, role, options.name)
    token = decode_token(members.make_token(base / Role.ADMIN, role))
    joining.enrol(token, base / role, options)


def _name_console(host: str) -> None:
    """Make the console accept `host` and link to it; by default it knows only the host name."""
    if host.isascii() and "%" not in host:  # a certificate can hold no other
        units.preset_options(CONSOLE_UNIT, f"--listen :{CONSOLE_PORT} --domain {host}")


def _settled_status(admin: Path, node_id: int) -> Status:
    deadline = time.monotonic() + SETTLE_S
    while True:
        status = fetch(admin)
        beats = [node.heartbeat for node in status.nodes if node.heartbeat]
        is_mirrored = any(b.node_id == node_id and b.counters.get("mirror_copies") for b in beats)
        if (status.health == "ok" and is_mirrored) or time.monotonic() >= deadline:
            return status
        time.sleep(0.5)


def _require_disks(status: Status, disks: tuple[Path, ...]) -> None:
    node_id = NodeDirectory(units.BASE_DIRECTORY / Role.STORAGE).membership().node_id
    for node in status.nodes:
        if node.heartbeat and node.heartbeat.node_id == node_id and node.heartbeat.store:
            unit_disks.require_open(disks, node.heartbeat.store)


def _report(status: Status, host: str, *, is_new: bool, as_json: bool) -> None:
    base = units.BASE_DIRECTORY
    host = f"[{host}]" if ":" in host else host
    s3, console = f"http://{host}:{S3_PORT}", f"https://{host}:{CONSOLE_PORT}"
    has_keys = not is_new and call_admin(base / Role.ADMIN, api.S3KeyList()).keys
    key_line = f"s3:    {s3}" if has_keys else up_key.connection_hint(base, s3, None)
    master_key = base / Role.META / "master.key"
    if not as_json:
        show(status)
    report(
        "installed",
        f"mounted at /cfs\n{key_line}\nweb:   {console}  sign in: cfs console\n"
        f"keep a copy of {master_key} off this machine: without it, the loss of the system disk "
        "loses all data",
        as_json=as_json,
        health=status.health,
        problems=status.problems,
        causes=status.summary,
        s3=s3,
        console=console,
        master_key=master_key,
    )
