"""`cfs volume remove`: destroys a volume's keys and deletes its files."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from cfs.cli.calls import call_admin
from cfs.cli.commands import jobs
from cfs.cli.commands.jobs import ADMIN, Detach, Directory
from cfs.cli.commands.volume import Name, app
from cfs.cli.output.report import Events
from cfs.cli.output.totals import size
from cfs.core.api import admin
from cfs.core.api.volumes import DEFAULT_NAME, Phase, check_name
from cfs.core.errors import Refused


@app.command()
def remove(
    name: Name,
    *,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    detach: Detach = False,
    directory: Directory = ADMIN,
    as_json: Events = False,
) -> None:
    """Remove a volume permanently: revoke its tenants, destroy its keys and delete its files.

    Its data becomes unreadable in all snapshots and at the second site. Only earlier backups can
    bring it back. If the command is interrupted, run it again.
    """
    number = 0
    if check_name(name) != DEFAULT_NAME:
        (volume,) = call_admin(directory, admin.VolumeList(name=name)).volumes
        number = _confirmed(volume, yes=yes)
    job = call_admin(directory, admin.VolumeRemove(name=name, number=number)).id

    def summary(done: admin.Job) -> str:
        if refusal := done.result.get("refused"):
            raise Refused(refusal)
        return f"removed the volume {name}; only earlier backups still have its keys"

    if detach:
        jobs.show_started(directory, job, as_json=as_json, detach=True)
    else:
        summary(jobs.follow(directory, job, as_json=as_json, summary=summary))


def _confirmed(volume: admin.VolumeRow, *, yes: bool) -> int:
    """Return the number of the volume once its removal is confirmed. Raises Refused."""
    effect = (
        f"destroys the volume {volume.name} (inodes: {volume.inodes:,}; data: "
        f"{size(volume.bytes)}; clients: {volume.clients}) with its snapshots"
    )
    is_asked = not yes and volume.state != Phase.REMOVING
    if is_asked and not (
        sys.stdin.isatty() and typer.confirm(f"This {effect}. Continue?", err=True)
    ):
        raise Refused(f"this {effect}, and was not started: confirm it with --yes")
    return volume.number
