"""`cfs node maintenance`: prepare a machine for a planned outage."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli import location
from cfs.cli.calls import call_admin
from cfs.cli.output.report import Json, report
from cfs.cli.waiting import poll_while
from cfs.core.api import admin
from cfs.core.errors import Refused
from cfs.fs.display.escaping import one_line
from cfs.fs.node.quantity import ConfigurationError, parse_duration
from cfs.net.clocks import format_time

STALL_S = 45.0
"""How long to wait for the next leadership or address to move; a failed transfer pauses 30 s."""


def maintenance(
    name: Annotated[
        str, typer.Argument(help="A machine, or one of its nodes or gateways. Omit it to list.")
    ] = "",
    directory: location.Administrator = location.ADMIN,
    duration: Annotated[
        str, typer.Option("--for", help="How long the machine may be away: 30m, 2h; at most 7d.")
    ] = "",
    end: Annotated[bool, typer.Option("--end", help="End the maintenance now.")] = False,  # noqa: FBT002
    detach: Annotated[  # noqa: FBT002
        bool, typer.Option("--detach", help="Do not wait until the machine can be stopped.")
    ] = False,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Prepare a machine for a planned outage.

    Moves Raft leadership and service addresses to other machines, and postpones the rebuild of this
    machine's data until the time is over. It is refused if the cluster cannot serve without the
    machine. Repeat it to set a new end.
    """
    if bool(duration) + end != bool(name) or (detach and not duration):
        raise ConfigurationError(
            "these options do not fit together: write NAME --for 2h, NAME --end, or neither"
        )
    if end:
        ended = call_admin(directory, admin.MaintenanceEnd(node=name))
        fact = "is no longer" if ended.changed else "was not"
        message = one_line(f"{ended.machine} {fact} in maintenance")
        report("ended", message, as_json=as_json, **admin.plain(ended))
    elif duration:
        request = admin.MaintenanceStart(node=name, duration_s=parse_duration(duration))
        window = call_admin(directory, request)
        if not detach:
            window = _wait(directory, window)
        report("started", _describe(window), as_json=as_json, **admin.plain(window))
    else:
        windows = call_admin(directory, admin.MaintenanceList()).windows
        text = "\n".join(map(_describe, windows)) or "no machine is in maintenance"
        typer.echo(json.dumps(list(map(admin.plain, windows)), indent=2) if as_json else text)


def _wait(directory: Path, window: admin.MaintenanceWindow) -> admin.MaintenanceWindow:
    """Wait until a machine has handed everything over. Raises Refused if that stalls."""
    machine = window.machine

    def current() -> admin.MaintenanceWindow:
        for candidate in call_admin(directory, admin.MaintenanceList()).windows:
            if candidate.machine == machine:
                return candidate
        raise Refused(f"the maintenance of {machine} has ended already: choose a longer time")

    while before := _left(window):
        window = poll_while(current, lambda now: _left(now) >= before, STALL_S)
        if _left(window) >= before:
            raise Refused(
                f"{machine} is in maintenance, but {_duties(window)}: see cfs status and cfs "
                "gateway list, or accept that clients wait when it stops"
            )
    return window


def _left(window: admin.MaintenanceWindow) -> int:
    return window.leads + len(window.addresses)


def _duties(window: admin.MaintenanceWindow) -> str:
    duties = [f"it still leads {window.leads} Raft groups"] if window.leads else []
    if window.addresses:
        duties.append(f"no other gateway serves {', '.join(window.addresses)} yet")
    return ", and ".join(duties)


def _describe(window: admin.MaintenanceWindow) -> str:
    members = ", ".join((*window.nodes, *window.gateways))
    return one_line(
        f"{window.machine} ({members}) is in maintenance until {format_time(window.until_ms)}: "
        f"{_duties(window) or 'it can be stopped'}"
    )
