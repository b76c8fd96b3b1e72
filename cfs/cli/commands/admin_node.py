"""`cfs admin node`: add, drain, remove, list nodes; their weight and failure domain."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.box import SIMPLE_HEAD
from rich.table import Table

from cfs.cli.commands.jobs import ADMIN, Detach, Directory, MaxRate, ask_admin, start_and_follow
from cfs.cli.commands.node import enrol_here, make_token
from cfs.cli.commands.status import fetch
from cfs.cli.output.placement import WIDTH, Domain, exposed, show_plan
from cfs.cli.output.report import Events, Json, report
from cfs.cli.output.screen import Console, one_line
from cfs.cli.output.totals import size
from cfs.core.api import admin
from cfs.core.api.root import Status
from cfs.core.errors import Refused
from cfs.core.place.domains import exposure

app = typer.Typer(help="Add, drain, remove, list nodes.", no_args_is_help=True)

Name = Annotated[str, typer.Argument(help="From `cfs admin node list`.")]


@app.command()
def add(
    name: Annotated[str, typer.Argument(help="Name of the new node, unique.")],
    role: Annotated[str, typer.Option(help="storage or meta.")] = "storage",
    directory: Directory = ADMIN,
    node_dir: Annotated[
        Path | None, typer.Option(help="Its directory, on this machine; none: another machine.")
    ] = None,
    host: Annotated[str, typer.Option(help="Address it serves at.")] = "127.0.0.1",
    port: Annotated[int, typer.Option(help="Port it serves at.")] = 0,
    domain: Domain = "",
    disk: Annotated[
        list[Path] | None, typer.Option(help="Storage: a disk's directory; repeatable.")
    ] = None,
    log_file: Annotated[str, typer.Option(help="Log file; empty: standard error.")] = "",
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Let a new node join; it takes its share of the data with `cfs admin rebalance`."""
    if role not in ("storage", "meta"):
        raise Refused(
            f"a node is storage or meta, not {role}; others join with 'cfs node token' and "
            "'cfs node join'"
        )
    token = make_token(directory, role)
    if node_dir is None:
        where = f"--host HOST --port PORT --domain {domain or name}"
        report(
            "invited",
            f"on the new machine, within an hour:\n"
            f"  cfs node join --dir DIR --name {name} {where} --token {token}\n"
            f"  cfs serve {role} --dir DIR\n"
            f"then here: cfs admin rebalance --dir {directory}",
            as_json=as_json, name=name, role=role, domain=domain or name, token=token,
        )  # fmt: skip
        return
    enrol_here(
        node_dir, token=token, name=name, role=role, host=host, port=port, domain=domain or name,
        disks=tuple(disk or ()), log_file=log_file,
    )  # fmt: skip
    then = "" if role == "meta" else f"\nthen: cfs admin rebalance --dir {directory}"
    said = f"{name} has joined; start it: cfs serve {role} --dir {node_dir}{then}"
    report("joined", said, as_json=as_json, name=name, role=role, directory=node_dir)


@app.command()
def drain(
    name: Name,
    directory: Directory = ADMIN,
    max_rate: MaxRate = "",
    detach: Detach = False,  # noqa: FBT002
    as_json: Events = False,  # noqa: FBT002
    undo: Annotated[bool, typer.Option("--undo", help="Stop, and use the node again.")] = False,  # noqa: FBT002
) -> None:
    """Empty a node: its data moves to others, proven there before it goes here.

    Redundancy is never below the profile meanwhile; refused when too few domains would be left.
    """
    if undo:
        ask_admin(directory, admin.DrainUndo(node=name))
        report("returned", f"{name} is in again", as_json=as_json, name=name)
        return
    start_and_follow(
        directory, "drain", {"node": name}, rate=max_rate, as_json=as_json, detach=detach
    )
    if not detach and not as_json:
        typer.echo(f"{name} is empty; shut it out: cfs admin node remove {name} --dir {directory}")


@app.command()
def remove(name: Name, directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Forget a node that is empty or out, and refuse its certificates."""
    ask_admin(directory, admin.NodeRemove(node=name))
    said = f"{name} is no part of the cluster any more: stop it and delete its directory"
    report("removed", said, as_json=as_json, name=name)


@app.command("set")
def set_node(
    name: Name,
    directory: Directory = ADMIN,
    weight: Annotated[float | None, typer.Option(help="Relative capacity; usual: 1.")] = None,
    domain: Domain = "",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show what would move only.")] = False,  # noqa: FBT002
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Set a node's weight or failure domain, and show what is to move then.

    Data moves with the next `cfs admin rebalance`, replicas of metadata at once.
    """
    path = domain or None
    plan = ask_admin(directory, admin.RebalancePlan(node=name, domain=path, weight=weight))
    if not dry_run:
        ask_admin(directory, admin.NodeSet(node=name, domain=path, weight=weight))
    if as_json:
        typer.echo(json.dumps(admin.plain(plan), indent=2))
        return
    show_plan(plan)
    if plan.replicas:
        typer.echo(f"{plan.replicas} replicas of metadata move")
    if dry_run:
        typer.echo("nothing is changed: this is how it would be")
    elif plan.moves:
        typer.echo(f"{name} is set; set others, then: cfs admin rebalance --dir {directory}")
    else:
        typer.echo(f"{name} is set")


@app.command("list")
def list_nodes(
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """List nodes: state, failure domain, weight, placement groups or replicas, bytes stored."""
    found = fetch(directory)
    rows = node_rows(found)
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
    paths = {n.node_id: n.domain for n in found.map.nodes if n.role == "storage"}
    for line in exposed(exposure(found.map.placement, paths), found.map.profile.parity):
        console.print(line)


def node_rows(found: Status) -> list[dict[str, Any]]:
    """Give the nodes with what they hold."""
    rows = []
    for node, shown in zip(found.map.nodes, found.nodes, strict=True):
        lists = found.map.placement if node.role == "storage" else [
            g.voters + g.learners for g in found.map.groups
        ]  # fmt: skip
        store = shown.heartbeat.store if shown.heartbeat is not None else None
        parties = [(m.source, m.target) for m in found.map.moves]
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
