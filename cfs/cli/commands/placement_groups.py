"""`cfs admin groups`: shows and raises the number of placement groups."""

from __future__ import annotations

import json
from typing import Annotated

import typer

from cfs.cli.calls import call_admin
from cfs.cli.commands.jobs import ADMIN, Directory
from cfs.cli.output.report import Json, report
from cfs.core.api import admin
from cfs.core.root.splits import GROUPS_MAX

app = typer.Typer(help="Show or raise the number of placement groups.", no_args_is_help=True)


@app.command("show")
def show_groups(directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Show the number of placement groups, and whether a split is due."""
    status = call_admin(directory, admin.GroupsGet())
    if as_json:
        typer.echo(json.dumps(admin.plain(status), indent=2))
        return
    typer.echo(f"placement groups  {status.groups} (splits are limited to {status.limit})")
    typer.echo(f"storage nodes     {status.storage_nodes}")
    typer.echo(f"automatic split   {_next_split(status)}")


@app.command("set")
def set_groups(
    count: Annotated[
        int, typer.Argument(min=1, max=GROUPS_MAX, help="A multiple of the current number.")
    ],
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Split the placement groups into a larger number. This cannot be undone.

    The cluster stays online, and no data moves until the next rebalance.
    """
    groups = call_admin(directory, admin.GroupsSet(count=count)).groups
    text = f"the cluster has {groups} placement groups; to spread them now: cfs admin rebalance"
    report("split", text, as_json=as_json, groups=groups)


def _next_split(status: admin.PlacementGroups) -> str:
    if not status.groups_per_node:
        return "off (groups_per_node is 0)"
    if status.target > status.groups:
        when = f"waiting while {status.blocked_by}" if status.blocked_by else "about to start"
        return f"to {status.target} groups, {when}"
    if 2 * status.groups > status.limit:
        return "none, because it would exceed the limit"
    return f"not due (groups_per_node is {status.groups_per_node})"
