"""`cfs node add`, `drain`, `out`, `remove`, `set`, `processes`, `usage` and `disks`."""

from __future__ import annotations

import json
import shlex
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer
from rich.box import SIMPLE_HEAD
from rich.table import Table

from cfs.cli.calls import call_admin
from cfs.cli.commands.jobs import (
    ADMIN,
    Detach,
    Directory,
    MaxRate,
    show_started,
    start_and_follow,
)
from cfs.cli.commands.members import enrol_here, make_token
from cfs.cli.commands.status import fetch
from cfs.cli.member_names import NODES, member_named
from cfs.cli.output.placement import WIDTH, Domain, describe_tolerance, show_plan
from cfs.cli.output.report import Events, Json, report
from cfs.cli.output.rows import print_table
from cfs.cli.output.screen import Console
from cfs.cli.output.totals import size
from cfs.cli.sections import SectionedGroup
from cfs.core.api import admin
from cfs.core.api.cluster import Role
from cfs.core.api.root import Status
from cfs.core.errors import Malformed, Refused
from cfs.core.place import classes
from cfs.core.place.domains import exposure
from cfs.fs.display.classes import disk_rows
from cfs.fs.display.escaping import one_line
from cfs.fs.node.quantity import optional_rate

aliases = typer.Typer(
    help="Aliases of `cfs node` commands.", no_args_is_help=True, cls=SectionedGroup
)
"""The hidden group below `cfs admin` that keeps these commands' former spellings working."""

LOOPBACK = "127.0.0.1"
Name = Annotated[str, typer.Argument(help="A node as `cfs node list` shows it, or its machine.")]


@aliases.command()
def add(
    name: Annotated[str, typer.Argument(help="Unique name of the new node.")],
    role: Annotated[str, typer.Option(help="storage or meta.")] = "storage",
    directory: Directory = ADMIN,
    node_dir: Annotated[
        Path | None,
        typer.Option(help="Node directory on this machine. Omit to add another machine."),
    ] = None,
    host: Annotated[str, typer.Option(help="Address at which other nodes reach it.")] = LOOPBACK,
    port: Annotated[int, typer.Option(help="Port to listen on.")] = 0,
    domain: Domain = "",
    disk: Annotated[
        list[Path] | None, typer.Option(help="Data directory of a storage disk. Repeatable.")
    ] = None,
    log_file: Annotated[str, typer.Option(help="Log file. Default: standard error.")] = "",
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Add a storage or metadata node.

    With --node-dir, the node is enrolled on this machine. Otherwise this prints the commands to run
    on the new machine. Afterwards, `cfs admin rebalance` moves data to a new storage node.
    """
    if role not in ("storage", "meta"):
        raise Refused(
            f"the role must be storage or meta, not {role}; for other roles use 'cfs "
            "node token' and 'cfs node join'"
        )
    token = make_token(directory, role)
    if node_dir is None:
        where = shlex.join(
            [
                "--host",
                "HOST" if host == LOOPBACK else host,
                "--port",
                str(port or "PORT"),
                "--domain",
                domain or name,
                *(f"--disk={path}" for path in disk or ()),
                *([f"--log-file={log_file}"] if log_file else []),
            ]
        )
        report(
            "invited",
            f"on the new machine, within an hour:\n"
            f"  cfs node join --dir DIR --name {name} {where} --token {token}\n"
            f"  cfs serve {role} --dir DIR\n"
            f"then here: cfs admin rebalance --dir {directory}",
            as_json=as_json,
            name=name,
            role=role,
            domain=domain or name,
            token=token,
        )
        return
    enrol_here(
        node_dir,
        token=token,
        name=name,
        role=role,
        host=host,
        port=port,
        domain=domain or name,
        disks=tuple(disk or ()),
        log_file=log_file,
    )
    then = "" if role == "meta" else f"\nthen: cfs admin rebalance --dir {directory}"
    message = f"{name} has joined; start it: cfs serve {role} --dir {node_dir}{then}"
    report("joined", message, as_json=as_json, name=name, role=role, directory=node_dir)


@aliases.command()
def drain(
    name: Name,
    directory: Directory = ADMIN,
    max_rate: MaxRate = "",
    detach: Detach = False,  # noqa: FBT002
    as_json: Events = False,  # noqa: FBT002
    undo: Annotated[  # noqa: FBT002
        bool, typer.Option("--undo", help="Return the node or disk to service.")
    ] = False,
    disk: Annotated[str | None, typer.Option(help="Drain and remove only this disk.")] = None,
) -> None:
    """Move all data off a node, or off one disk, before removing it.

    Each copy is verified before the original is deleted, so redundancy never drops below the
    profile. The drain is refused if too few failure domains would remain.

    With `--disk`, the data moves to the node's other disks, and the node then releases the disk.
    """
    name = member_named(directory, name, NODES if disk is None else [Role.STORAGE])
    if disk is not None and undo:
        call_admin(directory, admin.DiskDrainUndo(node=name, disk=disk))
        message = one_line(f"disk {disk} of {name} is back in service")
        report("returned", message, as_json=as_json, name=name, disk=disk)
        return
    if disk is not None:
        rate = optional_rate(max_rate)
        job = call_admin(directory, admin.DiskDrain(node=name, disk=disk, rate=rate))
        done = one_line(f"disk {disk} of {name} is empty and out of use: unmount it")
        show_started(directory, job.id, as_json=as_json, detach=detach, summary=lambda _job: done)
        return
    if undo:
        call_admin(directory, admin.DrainUndo(node=name))
        report("returned", f"{name} is back in service", as_json=as_json, name=name)
        return
    start_and_follow(
        directory, "drain", {"node": name}, rate=max_rate, as_json=as_json, detach=detach
    )
    if not detach and not as_json:
        typer.echo(f"{name} is empty; remove it with: cfs node remove {name} --dir {directory}")


@aliases.command()
def out(name: Name, directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Rebuild a failed node's data now.

    The node must be down. Without this command, the rebuild starts after the `grace_s` setting. If
    the node comes back after all, it returns to service.
    """
    name = member_named(directory, name, NODES)
    call_admin(directory, admin.NodeOut(node=name))
    message = f"{name} is out, and its data is rebuilt on other nodes; see cfs status"
    report("out", message, as_json=as_json, name=name)


@aliases.command()
def remove(name: Name, directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Remove a drained or failed node from the cluster.

    The node must be empty or in the state `out`. Its certificates are revoked.

    A dead node becomes `out`, and its data is rebuilt elsewhere, after the `grace_s` setting. To
    rebuild sooner, use `cfs node out`.
    """
    name = member_named(directory, name, NODES)
    call_admin(directory, admin.NodeRemove(node=name))
    message = f"{name} was removed from the cluster: stop it and delete its directory"
    report("removed", message, as_json=as_json, name=name)


@aliases.command("set")
def set_node(
    name: Name,
    directory: Directory = ADMIN,
    weight: Annotated[
        float | None, typer.Option(help="Relative capacity. Initially it follows the disks.")
    ] = None,
    auto_weight: Annotated[  # noqa: FBT002
        bool, typer.Option("--auto-weight", help="Let the weight follow the disks again.")
    ] = False,
    domain: Domain = "",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would move.")] = False,  # noqa: FBT002
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Set a node's weight or failure domain.

    Shows the resulting data movement. Metadata replicas move immediately; file data moves with the
    next `cfs admin rebalance`.
    """
    name, path = member_named(directory, name, NODES), domain or None
    planned = weight
    if auto_weight:
        if weight is not None:
            raise Malformed("--weight and --auto-weight exclude each other: give one of them")
        planned = call_admin(directory, admin.NodeWeigh(node=name, dry_run=True)).weight
    plan = call_admin(directory, admin.RebalancePlan(node=name, domain=path, weight=planned))
    if not dry_run:
        call_admin(directory, admin.NodeSet(node=name, domain=path, weight=weight))
        if auto_weight:
            call_admin(directory, admin.NodeWeigh(node=name))
    if as_json:
        typer.echo(json.dumps(admin.plain(plan), indent=2))
        return
    show_plan(plan)
    if plan.replicas:
        typer.echo(f"{plan.replicas} metadata replicas move")
    if dry_run:
        typer.echo("dry run: nothing is changed")
    elif plan.moves:
        typer.echo(
            f"{name} is updated; to move the data, run: cfs admin rebalance --dir {directory}"
        )
    else:
        typer.echo(f"{name} is updated")


def processes(
    name: Name,
    count: Annotated[int, typer.Argument(help="Number of processes, initially 1.")],
    directory: Directory = ADMIN,
    first_port: Annotated[
        int | None,
        typer.Option(help="Lowest port for new processes. Default: the node's port plus 1."),
    ] = None,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Set how many processes, and so cores, a metadata node uses.

    The node starts or stops them, and its shards move between them online. Each has its own port,
    which all nodes and clients must be able to reach.
    """
    name = member_named(directory, name, [Role.META])
    request = admin.NodeProcesses(node=name, count=count, first_port=first_port)
    addresses = call_admin(directory, request).processes
    lines = [one_line(f"{process} at {address}") for process, address in addresses.items()]
    message = "\n".join([*lines, "shards move in the background; see cfs status"])
    report("set", message, as_json=as_json, name=name, processes=addresses)


@aliases.command("list")
def list_nodes(
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """List nodes with their state, weight and stored data.

    For clients and certificates, see `cfs node list`.
    """
    status = fetch(directory)
    rows = node_rows(status)
    if as_json:
        typer.echo(json.dumps(rows, indent=2))
        return
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in ("node", "role", "state", "domain", "weight", "groups", "moving", "stored"):
        table.add_column(column, no_wrap=True)
    for row in rows:
        stored = size(row["stored"]) if row["role"] == "storage" else ""
        table.add_row(*(one_line(row[c]) for c in tuple(row)[:-1]), stored)
    console = Console(width=WIDTH)
    console.print(table)
    paths = {n.node_id: n.domain for n in status.map.nodes if n.role == "storage"}
    for pool in classes.pools(status.map, len(status.map.placement)):
        each = pool.storage_class
        prefix = f"class {classes.shown(each.name)}: " if status.map.classes else ""
        levels = exposure(status.map.placement[pool.part], paths)
        for line in describe_tolerance(levels, each.profile.parity):
            console.print(prefix + line)


def disks(*, directory: Directory = ADMIN, as_json: Json = False) -> None:
    """List the disks of all storage nodes with their classes."""
    status = fetch(directory)
    rows = disk_rows(status)
    warnings = [  # a node reports a disk that it cannot open only here
        f"{node.name}: {text}"
        for node in status.nodes
        if node.heartbeat is not None and node.heartbeat.store is not None
        for text in node.heartbeat.store.warnings
    ]
    if as_json:
        typer.echo(json.dumps({"disks": msgspec.to_builtins(rows), "warnings": warnings}, indent=2))
        return
    cells = [
        (r.node, r.disk_class, r.detected, size(r.stored), size(r.free), drives, r.disk)
        for r in rows
        for drives in [",".join(r.drives) or "unknown"]
    ]
    heads = ("node", "class", "detected", "stored", "free", "drives", "disk")
    print_table(heads, [cells], right=(3, 4))
    for warning in warnings:
        typer.echo(one_line(warning), err=True)


def node_rows(status: Status) -> list[dict[str, Any]]:
    """Return one table row per node, with its placement groups and stored bytes."""
    rows = []
    for node, node_status in zip(status.map.nodes, status.nodes, strict=True):
        lists = (
            status.map.placement
            if node.role == "storage"
            else [g.voters + g.learners for g in status.map.groups]
        )
        store = node_status.heartbeat.store if node_status.heartbeat is not None else None
        parties = [(m.source, m.target) for m in status.map.moves]
        rows.append(
            {
                "name": node.name,
                "role": node.role.value,
                "state": node.state.value,
                "domain": node.domain,
                "weight": node.weight,
                "groups": sum(node.node_id in members for members in lists),
                "moving": sum(node.node_id in pair for pair in parties),
                "stored": store.stored if store is not None else 0,
            }
        )
    return rows
