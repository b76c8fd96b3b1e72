"""`cfs admin upgrade`: where an upgrade stands, and its last step, after which none leads back."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.commands.jobs import ADMIN, Directory, ask_admin
from cfs.cli.output.report import Json
from cfs.cli.waiting import ask_while
from cfs.core.api import admin

app = typer.Typer(help="See where an upgrade stands, and finish it.", no_args_is_help=True)

STARTING_S = 15.0
"""A node that is not heard of may just have been started: systemd returns before it serves."""
TAKEN_ON_S = 30.0


@app.command()
def status(directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Show the cluster's level, and who keeps it from rising."""
    _show(ask_admin(directory, admin.UpgradeStatus()), as_json=as_json)


@app.command()
def finish(
    directory: Directory = ADMIN,
    shut_out: Annotated[  # noqa: FBT002 - an option
        bool, typer.Option("--shut-out", help="Even if mounts still run older software.")
    ] = False,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Let the cluster write what only the new software reads. There is no way back.

    From then on older software is refused. Refused while a node runs it, or is away.
    """
    _show(raise_level(directory, shut_out=shut_out), as_json=as_json)


def raise_level(directory: Path, *, shut_out: bool = False) -> admin.Standing:
    """Raise the level, and wait for a while until every node is at it. Raises Refused."""
    standing = partial(ask_admin, directory, admin.UpgradeStatus())
    ask_while(standing, lambda found: bool(found.away) and found.level < found.newest, STARTING_S)
    ask_admin(directory, admin.UpgradeFinish(shut_out=shut_out))
    return ask_while(standing, lambda found: bool(found.behind), TAKEN_ON_S)


def _show(found: admin.Standing, *, as_json: bool) -> None:
    if as_json:
        typer.echo(json.dumps(admin.plain(found), indent=2))
        return
    typer.echo(f"the cluster is at level {found.level}, this software runs up to {found.newest}")
    for said, names in (
        ("older software, to be upgraded", found.older),
        ("mounts with older software (cfs remount DIR there)", found.mounts),
        ("not heard of", found.away),
        ("not at this level yet", found.behind),
    ):
        if names:
            typer.echo(f"{said}: {', '.join(names)}")
    if found.level < found.newest:
        typer.echo("going back is possible until: cfs admin upgrade finish")
