"""`cfs admin sessions`: list the sessions of silent clients, or end one."""

from __future__ import annotations

import json
from typing import Annotated

import typer
from rich.box import SIMPLE_HEAD
from rich.table import Table

from cfs.cli.calls import call_admin
from cfs.cli.commands.jobs import ADMIN, Directory
from cfs.cli.output.report import Json, report
from cfs.cli.output.screen import Console, styled
from cfs.core.api import admin
from cfs.core.errors import NotFound
from cfs.fs.display.escaping import one_line
from cfs.net.clocks import format_duration

WIDTH = 120


def sessions(
    *,
    end: Annotated[
        int | None,
        typer.Option(
            "--end",
            metavar="SESSION",
            min=1,
            help="End this silent session.",
        ),
    ] = None,
    directory: Directory = ADMIN,
    as_json: Json = False,
) -> None:
    """List the sessions of silent clients, or end one.

    A client that is asleep or offline keeps its locks and open files until another client wants
    them, for up to a week. Its open files take up space even after their removal.

    Warning: after --end, the client loses them, and may lose changes that it has not stored.
    """
    if end is not None:
        if end >> 63:
            raise NotFound(f"there is no session {end}; cfs admin sessions lists the silent ones")
        call_admin(directory, admin.SessionEnd(session=end))
        report("ended", f"session {end} has ended", as_json=as_json, session=end)
        return
    reply = call_admin(directory, admin.SessionList())
    if as_json:
        typer.echo(json.dumps(admin.plain(reply), indent=2))
        return
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    table.add_column("session", no_wrap=True)
    table.add_column("client", overflow="fold")
    for column in ("silent for", "changing", "locked", "open"):
        table.add_column(column, justify="right")
    for row in reply.sessions:
        counts = map(str, (row.changing, row.locked, row.open))
        table.add_row(
            str(row.session), one_line(row.client), format_duration(row.silent_s), *counts
        )
    console = Console(wide=WIDTH)
    console.print(table if reply.sessions else "no client is known to be silent")
    if reply.is_truncated:
        console.print(styled("! only the longest silent sessions are shown", "yellow"))
    for shard in reply.silent_shards:
        console.print(styled(f"! shard {shard} does not respond", "yellow"))
