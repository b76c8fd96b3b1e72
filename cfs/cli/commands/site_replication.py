"""`cfs site pause`, `resume` and `throttle`: the operator's controls over replication."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.calls import call_admin
from cfs.cli.commands.jobs import ADMIN, Directory
from cfs.cli.commands.site import app
from cfs.cli.output.report import Json
from cfs.core.api import admin
from cfs.fs.display.escaping import one_line
from cfs.fs.node.quantity import parse_rate

PAUSE_S = 60.0
"""Timeout for pausing site replication, which first finishes applying the current update."""


@app.command()
def pause(directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Pause replication; the secondary keeps its current recovery point.

    This works at either site, and only the same site can resume it. A failover ends the pause.
    """
    _change(directory, admin.SiteReplication(paused=True), as_json=as_json)


@app.command()
def resume(directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Resume replication that was paused at this site."""
    _change(directory, admin.SiteReplication(paused=False), as_json=as_json)


@app.command()
def throttle(
    rate: Annotated[str, typer.Argument(help="Bytes per second, such as 20M, or none.")],
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Limit the bandwidth of replication.

    Each site has a limit of its own, and the lower one applies, also to a running transfer.
    """
    _change(directory, admin.SiteReplication(rate=parse_rate(rate)), as_json=as_json)


def _change(directory: Path, request: admin.SiteReplication, *, as_json: bool) -> None:
    state = call_admin(directory, request, timeout_s=PAUSE_S)
    message = one_line(state.summary) or f"the limit applies once {state.name} has a second site"
    typer.echo(json.dumps(admin.plain(state), indent=2) if as_json else message)
