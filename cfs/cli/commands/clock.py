"""`cfs admin clock`: show the cluster's time, or accept a leap of it."""

from __future__ import annotations

from typing import Annotated

import typer

from cfs.cli.calls import call_admin
from cfs.cli.commands.jobs import ADMIN, Directory
from cfs.cli.output.report import Json, report
from cfs.core.api import admin


def clock(
    *,
    accept: Annotated[
        bool, typer.Option("--accept", help="Declare the time right after a leap.")
    ] = False,
    directory: Directory = ADMIN,
    as_json: Json = False,
) -> None:
    """Show the cluster's time, which decides schedules and expiry.

    It is the median of the nodes' clocks. After most clocks have jumped, or after a shutdown of
    more than a day, expiry keeps to the earlier time for a while.

    Warning: after --accept, everything that has expired by the new time is deleted.
    """
    state = call_admin(directory, admin.ClockAccept() if accept else admin.ClockStatus())
    report("clock", state.summary, as_json=as_json, **admin.plain(state))
