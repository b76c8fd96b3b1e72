"""`cfs volume`: trees with their own keys, limits and clients. These need an administrator."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.calls import call_admin
from cfs.cli.commands import jobs
from cfs.cli.commands.classes import ASSIGN_S
from cfs.cli.commands.jobs import ADMIN, Detach, Directory
from cfs.cli.commands.quota import parse_limit
from cfs.cli.commands.status import fetch
from cfs.cli.output.report import Events, Json, report
from cfs.cli.output.rows import print_table
from cfs.cli.output.totals import size
from cfs.core.api import admin
from cfs.core.api.volumes import DEFAULT_NAME, Phase, check_name, path_of
from cfs.core.errors import NotFound, Refused
from cfs.core.place.classes import DEFAULT
from cfs.fs.node.quantity import ConfigurationError, parse_count, parse_rate, parse_size

app = typer.Typer(
    help="Give tenants trees of their own, with separate keys and limits.", no_args_is_help=True
)

Name = Annotated[str, typer.Argument(help="The name of the volume.")]
Quota = Annotated[
    str, typer.Option(help="Limit on the size of files, trash and attributes: 500G, or none.")
]
Inodes = Annotated[str, typer.Option(help="Limit on files, directories and links: 2M, or none.")]
Stored = Annotated[
    str,
    typer.Option(
        help="Limit on raw space, with snapshots and uncommitted data: 2T, or none. A volume "
        "with a quota has a default."
    ),
]
Operations = Annotated[
    str, typer.Option(help="Limit on the requests a second of all its tenants: 2000, or none.")
]
Bandwidth = Annotated[
    str, typer.Option(help="Limit on the traffic of all its tenants: 100M, or none.")
]
StorageClass = Annotated[str, typer.Option("--class", help="The storage class of its data.")]


@app.command()
def create(
    name: Name,
    *,
    quota: Quota = "",
    inodes: Inodes = "",
    stored: Stored = "",
    operations: Operations = "",
    bandwidth: Bandwidth = "",
    storage_class: StorageClass = "",
    directory: Directory = ADMIN,
    as_json: Events = False,
) -> None:
    """Create a volume: an empty tree with its own keys and deduplication.

    Give a machine access with `cfs node token --volume NAME`. If the command is interrupted, run it
    again.
    """
    limits = _limits(name, quota, inodes, stored, operations, bandwidth)
    _check_class(directory, storage_class)
    created = call_admin(directory, admin.VolumeCreate(name=name), timeout_s=ASSIGN_S)
    row = _apply(directory, limits, storage_class, as_json=as_json)
    fact = f"created the volume {name}" if created.changed else f"the volume {name} exists already"
    message = f"{fact}, with {_describe(row)}; next: cfs node token --volume {name}"
    report("created", message, as_json=as_json, changed=created.changed, **admin.plain(row))


@app.command("set")
def set_volume(
    name: Name,
    *,
    quota: Quota = "",
    inodes: Inodes = "",
    stored: Stored = "",
    operations: Operations = "",
    bandwidth: Bandwidth = "",
    storage_class: StorageClass = "",
    directory: Directory = ADMIN,
    as_json: Events = False,
) -> None:
    """Change a volume's limits or its storage class.

    Settings that you omit are unchanged. A limit below the current usage blocks growth, but deletes
    nothing.
    """
    limits = _limits(name, quota, inodes, stored, operations, bandwidth)
    if limits == admin.VolumeSet(name=name) and not storage_class:
        raise ConfigurationError(
            f"nothing to change in the volume {name!r}: give a limit, such as --quota, or --class"
        )
    _check_class(directory, storage_class)
    row = _apply(directory, limits, storage_class, as_json=as_json)
    report("set", f"the volume {name} has {_describe(row)}", as_json=as_json, **admin.plain(row))


@app.command("list")
def list_volumes(*, directory: Directory = ADMIN, as_json: Json = False) -> None:
    """List the volumes with their usage and limits.

    All other data is in the volume `default`, which has no limits of its own.
    """
    rows = call_admin(directory, admin.VolumeList()).volumes
    if as_json:
        typer.echo(json.dumps([admin.plain(row) for row in rows], indent=2))
        return
    if not rows:
        typer.echo("There are no volumes. Create one with: cfs volume create NAME")
        return
    columns = "volume", "state", "class", "used", "quota", "inodes", "stored", "rates", "clients"
    cells = [
        (
            row.name,
            row.state,
            row.storage_class,
            size(row.bytes),
            "none" if row.bytes_max is None else size(row.bytes_max),
            f"{row.inodes:,}" + ("" if row.inodes_max is None else f" of {row.inodes_max:,}"),
            size(row.stored_bytes)
            + (f" of {size(row.stored_bytes_allowed)}" if row.stored_bytes_allowed else ""),
            ", ".join(_rates(row)) or "none",
            str(row.clients),
        )
        for row in rows
    ]
    print_table(columns, [cells], right={3, 4, 5, 7})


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


def _limits(
    name: str, quota: str, inodes: str, stored: str, operations: str, bandwidth: str
) -> admin.VolumeSet:
    return admin.VolumeSet(
        name=name,
        bytes=parse_limit(quota, parse_size),
        inodes=parse_limit(inodes, parse_count),
        stored_bytes=_positive("--stored", stored, parse_size),
        operations_per_s=_positive("--operations", operations, parse_count),
        bytes_per_s=_positive("--bandwidth", bandwidth, parse_rate),
    )


def _positive(option: str, text: str, parse: Callable[[str], int]) -> int | None:
    limit = parse_limit(text, parse)
    if limit == 0:
        raise ConfigurationError(f"{option} {text} would stop the volume: give more, or none")
    return limit


def _check_class(directory: Path, name: str) -> None:
    """Refuse an unknown storage class before anything is changed."""
    if name not in ("", DEFAULT) and all(c.name != name for c in fetch(directory).map.classes):
        raise NotFound(f"there is no storage class {name!r}; see cfs class list")


def _apply(
    directory: Path, limits: admin.VolumeSet, storage_class: str, *, as_json: bool
) -> admin.VolumeRow:
    """Set a volume's limits and class, wait until they are in effect, and return the volume."""
    started = [call_admin(directory, limits).job]
    if storage_class:
        request = admin.ClassAssign(path=path_of(limits.name), name=storage_class)
        started.append(call_admin(directory, request, timeout_s=ASSIGN_S).id)
    for number in filter(None, started):
        jobs.follow(directory, number, as_json=as_json)
    return call_admin(directory, admin.VolumeList(name=limits.name)).volumes[0]


def _describe(row: admin.VolumeRow) -> str:
    limits = [] if row.bytes_max is None else [f"a quota of {size(row.bytes_max)}"]
    limits += [] if row.inodes_max is None else [f"{row.inodes_max:,} inodes"]
    limits += [f"{size(row.stored_bytes_max)} stored"] if row.stored_bytes_max else []
    described = ", ".join(limits + _rates(row)) or "no limits"
    in_class = "" if row.storage_class == DEFAULT else f", in the class {row.storage_class}"
    return described + in_class


def _rates(row: admin.VolumeRow) -> list[str]:
    limits = [f"{row.operations_per_s:,} operations/s"] if row.operations_per_s else []
    return limits + ([f"{size(row.bytes_per_s)}/s"] if row.bytes_per_s else [])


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
