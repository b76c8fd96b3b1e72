"""`cfs snapshot`: create, schedule, list, compare, delete and restore snapshots.

`create`, `schedule`, `list` and `delete` call the root leader as an administrator (`--dir`). `diff`
and `restore` work through a mount, with the caller's own permissions.
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Iterable
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Annotated

import typer
from rich.box import SIMPLE_HEAD
from rich.table import Table

from cfs.cli import calls, location
from cfs.cli.calls import call_root
from cfs.cli.commands.jobs import Detach
from cfs.cli.copy_job import Rate, run_copy_job
from cfs.cli.mounted import SNAPSHOTS, directory_of, in_snapshot, is_mounted, locate, related
from cfs.cli.output.report import Events, Json, report
from cfs.cli.output.screen import Console
from cfs.cli.recreated import check_parents, recreate_parents
from cfs.cli.trees import Change, differences
from cfs.core.api import admin
from cfs.core.api.methods import ROOT_SNAPSHOTS
from cfs.core.api.snapshots import GetSnapshots, GetSnapshotsReply, is_local
from cfs.core.api.volumes import DEFAULT_NAME, check_name, path_of, split_path
from cfs.core.errors import NotFound, Refused
from cfs.core.ids import DEFAULT_VOLUME, ROOT_INO
from cfs.core.root.snapshots import PERIODS_S
from cfs.fs.display.escaping import one_line, stored_path
from cfs.fs.node.configuration import ConfigurationError, nearest

app = typer.Typer(
    help="Create, schedule, compare and restore snapshots.",
    no_args_is_help=True,
)

WIDTH = 140
SNAPSHOT_TIMEOUT_S = 120.0
Directory = location.Administrator
ADMIN = location.ADMIN
Name = Annotated[str, typer.Argument(help="Name of the snapshot.")]
Subtree = Annotated[
    Path | None,
    typer.Argument(
        help="A directory on a mount, or below /.volumes. Default: the CFS root.", parser=Path
    ),
]
Volume = Annotated[
    str, typer.Option("--volume", help="Act on this volume instead of the default one.")
]
Local = Annotated[
    bool,
    typer.Option("--local", help="Keep at this site only; the other site cannot delete it."),
]


@app.command()
def create(
    name: Name,
    path: Subtree = None,
    local: Local = False,  # noqa: FBT002
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
    volume: Volume = "",
) -> None:
    """Take a snapshot of the file system, a volume or a directory tree.

    A snapshot is a read-only, point-in-time view that includes the completed writes of every
    client. Browse it in DIR/.snapshots/NAME. At a secondary site the snapshot is always local.
    """
    scope, inside = _scope(directory, path, volume)
    request = admin.SnapshotCreate(name=name, scope=scope, path=inside, local=local)
    local = call_admin(directory, request).local
    shown = one_line(name)
    where = " at this site only" if local else ""
    message = f"created snapshot {shown}{where}; browse it in DIR/{SNAPSHOTS}/{shown}"
    report("created", message, as_json=as_json, name=name, path=inside, local=local)


@app.command("list")
def list_snapshots(
    path: Annotated[
        Path | None,
        typer.Argument(help="Only list snapshots at, above or below this directory.", parser=Path),
    ] = None,
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
    volume: Volume = "",
) -> None:
    """List the snapshots of one volume, oldest first, and its snapshot schedules."""
    inside = stored_path(_full_path(path, volume))
    try:
        volume, number = _volume_at(directory, inside)
    except NotFound:
        if path is None or not is_mounted(path):
            raise
        volume, number = DEFAULT_NAME, DEFAULT_VOLUME  # without volumes, /.volumes is ordinary
    reply: GetSnapshotsReply = call_root(directory, ROOT_SNAPSHOTS, GetSnapshots(volume=number))
    snapshots = [item for item in reply.snapshots if related(item.path, inside)]
    # local and replicated snapshots arrive separately
    if any(is_local(item.epoch) for item in snapshots):
        snapshots.sort(key=lambda item: item.created_ms)
    all_schedules = call_admin(directory, admin.ScheduleList()).schedules
    schedules = [
        item for item in all_schedules if item.volume == volume and related(item.path, inside)
    ]
    if as_json:
        plain = [
            {"name": s.name, "path": s.path, "created_ms": s.created_ms, "schedule": s.schedule}
            | {"local": is_local(s.epoch), "volume": volume}
            for s in snapshots
        ]
        planned = [admin.plain(item) for item in schedules]
        typer.echo(json.dumps({"snapshots": plain, "schedules": planned}, indent=2))
        return
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in ("name", "path", "taken", "by"):
        table.add_column(column, no_wrap=column != "path")
    for item in snapshots:
        taken = datetime.fromtimestamp(item.created_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S Z")
        by = (item.schedule.split("/")[0] or "hand") + (", local" if is_local(item.epoch) else "")
        table.add_row(one_line(item.name), one_line(item.path), taken, by)
    console = Console(width=WIDTH)
    console.print(table)
    for plan in schedules:
        kept = ",".join(f"{period}={count}" for period, count in plan.keep.items())
        kind = "local schedule" if plan.local else "schedule"
        console.print(f"{kind} of {one_line(plan.path)}: {kept}", soft_wrap=True)
    if path is None and not number and len(reply.epochs) > len(reply.snapshots):
        console.print("other volumes have snapshots too: cfs snapshot list --volume NAME")


@app.command()
def delete(
    names: Annotated[list[str], typer.Argument(help="Names of snapshots.")],
    directory: Directory = ADMIN,
    as_json: Events = False,  # noqa: FBT002
    volume: Volume = "",
) -> None:
    """Delete snapshots; their space is freed in the background."""
    for name in names:
        call_admin(directory, admin.snapshot_deletion(name, volume or DEFAULT_NAME))
        report("deleted", f"deleted {one_line(name)}", as_json=as_json, name=name)


@app.command()
def schedule(
    keep: Annotated[
        str,
        typer.Option(
            "--keep", help="Retention: hourly=24,daily=7 (also minutely, weekly), or none."
        ),
    ],
    path: Subtree = None,
    local: Local = False,  # noqa: FBT002
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
    volume: Volume = "",
) -> None:
    """Schedule automatic snapshots and their retention.

    At a secondary site the schedule is always local.
    """
    kept = parse_keep(keep)
    scope, inside = _scope(directory, path, volume)
    request = admin.SnapshotSchedule(scope=scope, path=inside, keep=kept, local=local)
    reply = call_admin(directory, request)
    kind = "local schedule" if reply.local else "schedule"
    message = f"the {kind} keeps {keep}" if kept else f"{kind} removed; existing snapshots are kept"
    if reply.local_remains:
        message += "; the local schedule is unchanged (use --local for it)"
    report("scheduled", message, as_json=as_json, path=inside, keep=kept, local=reply.local)


@app.command()
def diff(
    path: Annotated[Path, typer.Argument(help="A directory on a mount.", parser=Path)],
    old: Annotated[str, typer.Argument(help="A snapshot.")],
    new: Annotated[str, typer.Argument(help="A later snapshot. Default: the live tree.")] = "",
    as_json: Json = False,  # noqa: FBT002
    _cluster: location.ImpliedByPath = None,
) -> None:
    """Show the changes since a snapshot, or between two snapshots.

    Each path is marked as added (+), removed (-), modified (M) or changed in attributes only (m).
    """
    place = locate(path)
    after = in_snapshot(place, new) if new else place.path
    _show(differences(in_snapshot(place, old), after), as_json=as_json)


@app.command()
def restore(
    name: Name,
    path: Annotated[Path, typer.Argument(help="A file or directory on a mount.", parser=Path)],
    keep_new: Annotated[  # noqa: FBT002
        bool, typer.Option("--keep-new", help="Keep files created after the snapshot.")
    ] = False,
    dry_run: Annotated[  # noqa: FBT002
        bool, typer.Option("--dry-run", help="Only show what would change.")
    ] = False,
    rate: Rate = "",
    detach: Detach = False,  # noqa: FBT002
    as_json: Events = False,  # noqa: FBT002
    _cluster: location.ImpliedByPath = None,
) -> None:
    """Roll a file or directory back to a snapshot.

    Files created after the snapshot are removed unless you use --keep-new. No data is copied. To
    recover a single file, you can also copy it out of DIR/.snapshots/NAME.

    A file is not replaced if its data in the snapshot turns out to be lost.

    The rollback runs as a cluster job, which continues if this command is interrupted. The tree
    stays usable meanwhile. Each file is replaced atomically, except that it is overwritten in place
    if it has several hard links or a quota leaves no space for a second copy.
    """
    place = locate(path)
    source = in_snapshot(place, name)
    if dry_run:
        if not os.path.isdir(place.path):  # noqa: PTH112
            raise NotFound(f"{path} is not a directory: --dry-run compares directories")
        _show(differences(place.path, source, removals=not keep_new), as_json=as_json)
        return
    recreate_parents(place, source)
    run_copy_job(
        replace(place, path=source),
        place,
        restore=True,
        remove=not keep_new,
        rate=rate,
        as_json=as_json,
        detach=detach,
        check=partial(check_parents, place, source, name),
    )


def _show(changes: Iterable[Change], *, as_json: bool) -> None:
    for change in changes:
        line = {"change": change.kind, "path": change.path}
        typer.echo(json.dumps(line) if as_json else f"{change.kind} {one_line(change.path)}")


def _full_path(path: Path | None, volume: str) -> str:
    """Return the CFS path that a path argument or --volume selects; without either, `/`."""
    if path is None:
        return path_of(check_name(volume or DEFAULT_NAME))
    if volume:
        raise ConfigurationError(f"{path} decides the volume: omit it, or omit --volume")
    try:
        return locate(path).inside
    except Refused:
        if not path.is_absolute() or split_path(str(path))[0] == DEFAULT_NAME:
            raise
        return str(path)


def _volume_at(directory: Path, inside: str) -> tuple[str, int]:
    """Return the name and number of a CFS path's volume. Raises NotFound."""
    name = split_path(inside)[0]
    if name == DEFAULT_NAME:
        return name, DEFAULT_VOLUME
    return name, call_admin(directory, admin.VolumeList(name=name)).volumes[0].number


def _scope(directory: Path, path: Path | None, volume: str) -> tuple[int, str]:
    """Return the inode and CFS path of the directory to snapshot."""
    inside = _full_path(path, volume)
    if path is not None and is_mounted(path):
        return directory_of(path)[0], stored_path(inside)
    if not _volume_at(directory, inside)[1]:
        return ROOT_INO, "/"
    found = call_admin(directory, admin.Resolve(path=stored_path(inside)))
    if not found.directory:
        raise Refused(f"{inside} is not a directory; snapshots apply to directory trees")
    return found.ino, stored_path(inside)


def call_admin(directory: Path, request: admin.Request[admin.A]) -> admin.A:
    """Send an admin command to the cluster, with the longer timeout that snapshots need."""
    return calls.call_admin(directory, request, timeout_s=SNAPSHOT_TIMEOUT_S)


def parse_keep(text: str, periods: Collection[str] = PERIODS_S) -> dict[str, int]:
    """Parse a retention policy such as `hourly=24,daily=7`. Raises ConfigurationError."""
    if text.strip().lower() == "none":
        return {}
    kept: dict[str, int] = {}
    for part in text.split(","):
        period, count = (word.strip() for word in part.partition("=")[::2])
        if not count.isdecimal():
            raise ConfigurationError(f"'{text}' is not a retention policy; write hourly=24,daily=7")
        if period not in periods:
            raise ConfigurationError(f"'{period}' is not a period{nearest(period, periods)}")
        kept[period] = int(count)
    return kept
