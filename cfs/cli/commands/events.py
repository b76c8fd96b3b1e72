"""`cfs admin events`: the cluster's event log."""

from __future__ import annotations

import json
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.calls import call_admin, until_interrupted
from cfs.cli.commands.jobs import ADMIN, Directory
from cfs.cli.output.report import Events
from cfs.core.api import admin
from cfs.core.errors import DeadlineExceeded, Retryable
from cfs.fs.display.escaping import one_line

WATCH_S = 1.0


def events(
    directory: Directory = ADMIN,
    limit: Annotated[
        int, typer.Option("--limit", "-n", min=0, help="Maximum number of events.")
    ] = 50,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Wait for new events.")] = False,  # noqa: FBT002
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Show the cluster's event log.

    Use this to reconstruct an incident. The log records node state changes, leader elections,
    joins, jobs, scrub findings and changed settings.
    """
    reply = call_admin(directory, admin.EventList(limit=limit))
    with until_interrupted():
        _show(directory, reply, follow=follow, as_json=as_json)


def _show(directory: Path, reply: admin.Events, *, follow: bool, as_json: bool) -> None:
    while True:
        for event in reply.events:
            typer.echo(json.dumps(admin.plain(event)) if as_json else _line(event))
        if not follow:
            return
        last = reply.events[-1].number if reply.events else reply.last
        time.sleep(WATCH_S)
        try:
            reply = call_admin(directory, admin.EventList(after=last, limit=1000))
        except (Retryable, DeadlineExceeded):
            reply = admin.Events(events=(), last=last)


def _line(event: admin.EventRow) -> str:
    at = datetime.fromtimestamp(event.at_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%SZ")
    return f"{at}  {event.kind:<12}{one_line(event.text)}"
