"""`cfs admin upgrade`: show the progress of an upgrade, and raise the feature level."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.calls import call_admin
from cfs.cli.commands.jobs import ADMIN, Directory
from cfs.cli.output.report import Json
from cfs.cli.waiting import poll_while
from cfs.core.api import admin

app = typer.Typer(help="Check and finish a rolling upgrade.", no_args_is_help=True)

STARTING_S = 15.0
"""How long to wait for offline nodes, which may have just been restarted."""
ADOPT_S = 30.0


@app.command()
def status(directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Show the feature level and the members that still need upgrading."""
    _show(call_admin(directory, admin.UpgradeStatus()), as_json=as_json)


@app.command()
def finish(
    directory: Directory = ADMIN,
    shut_out: Annotated[  # noqa: FBT002
        bool,
        typer.Option("--shut-out", help="Proceed even if that evicts mounts with older software."),
    ] = False,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Finish an upgrade by raising the feature level.

    Run this once every machine has the new release. It cannot be undone: the cluster starts writing
    new formats and rejects older software, so rollback is no longer possible. It is refused while a
    node is offline or runs an older release.
    """
    _show(raise_level(directory, shut_out=shut_out), as_json=as_json)


def raise_level(directory: Path, *, shut_out: bool = False) -> admin.UpgradeProgress:
    """Raise the feature level, and wait briefly for all nodes to adopt it. Raises Refused."""
    fetch_state = partial(call_admin, directory, admin.UpgradeStatus())
    poll_while(
        fetch_state, lambda state: bool(state.away) and state.level < state.newest, STARTING_S
    )
    call_admin(directory, admin.UpgradeFinish(shut_out=shut_out))
    return poll_while(fetch_state, lambda state: bool(state.behind), ADOPT_S)


def _show(state: admin.UpgradeProgress, *, as_json: bool) -> None:
    if as_json:
        typer.echo(json.dumps(admin.plain(state), indent=2))
        return
    typer.echo(
        f"the cluster is at level {state.level}; this software supports feature levels up to "
        f"{state.newest}"
    )
    for label, names in (
        ("older software, to be upgraded", state.older),
        ("mounts with older software (cfs remount DIR there)", state.mounts),
        ("offline", state.away),
        ("not at this level yet", state.behind),
    ):
        if names:
            typer.echo(f"{label}: {', '.join(names)}")
    if state.level < state.newest:
        typer.echo("rollback is possible until you run: cfs admin upgrade finish")
