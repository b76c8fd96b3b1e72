"""`cfs snapshot`: take, schedule, list, compare, delete and restore snapshots.

Those who take, schedule and delete ask the root leader as an administrator (`--dir`); those who
look, compare and restore do it on a mount, with their own permissions.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer
from rich.box import SIMPLE_HEAD
from rich.table import Table

from cfs.cli import ask, location
from cfs.cli.ask import ask_root, label_of
from cfs.cli.commands.jobs import Detach
from cfs.cli.mounted import SNAPSHOTS, directory_of, in_snapshot, place_of, related
from cfs.cli.output.report import Events, Json, report
from cfs.cli.output.screen import Console, one_line
from cfs.cli.recreated import recreate_parents
from cfs.cli.taking_over import Rate, take_over
from cfs.cli.trees import Change, differences
from cfs.core.api import admin
from cfs.core.api.snapshots import GetSnapshots, GetSnapshotsReply, is_local
from cfs.core.errors import NotFound
from cfs.core.ids import ROOT_INO
from cfs.core.root.snapshots import PERIODS_S
from cfs.fs.node.configuration import ConfigurationError, nearest

app = typer.Typer(
    help="Keep what the file system was at one moment; look at it in .snapshots of any directory.",
    no_args_is_help=True,
)

WIDTH = 140
TAKE_S = 120.0
Directory = location.Administrator
ADMIN = location.ADMIN
Name = Annotated[str, typer.Argument(help="Name of the snapshot.")]
Below = Annotated[
    Path | None, typer.Argument(help="A directory on a mount; else everything.", parser=Path)
]
Local = Annotated[
    bool,
    typer.Option("--local", help="Keep at this site only, out of the other site's reach."),
]


@app.command()
def create(
    name: Name,
    path: Below = None,
    local: Local = False,  # noqa: FBT002
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Take a snapshot of everything, or of one directory and all below it.

    It shows one moment of all of it, with what every client had written until then. At a
    secondary site the snapshot is always local.
    """
    scope, inside = _scope(path)
    request = admin.SnapshotCreate(name=name, scope=scope, path=inside, local=local)
    local = ask_admin(directory, request).local
    shown = one_line(name)
    where = " at this site only" if local else ""
    said = f"took {shown}{where}; look at it in {SNAPSHOTS}/{shown} of any directory it is of"
    report("created", said, as_json=as_json, name=name, path=inside, local=local)


@app.command("list")
def list_snapshots(
    path: Annotated[
        Path | None,
        typer.Argument(help="A directory on a mount: only what is of it; else all.", parser=Path),
    ] = None,
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """List the snapshots, oldest first, and the schedules that take them."""
    inside = "/" if path is None else label_of(place_of(path).inside)
    reply: GetSnapshotsReply = ask_root(directory, "root.snapshots", GetSnapshots())
    snapshots = [one for one in reply.snapshots if related(one.path, inside)]
    if any(is_local(one.epoch) for one in snapshots):  # the two kinds come one after the other
        snapshots.sort(key=lambda one: one.created_ms)
    found = ask_admin(directory, admin.ScheduleList()).schedules
    schedules = [one for one in found if related(one.path, inside)]
    if as_json:
        plain = [
            {"name": s.name, "path": s.path, "created_ms": s.created_ms, "schedule": s.schedule}
            | {"local": is_local(s.epoch)}
            for s in snapshots
        ]
        planned = [admin.plain(one) for one in schedules]
        typer.echo(json.dumps({"snapshots": plain, "schedules": planned}, indent=2))
        return
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in ("name", "of", "taken", "by"):
        table.add_column(column, no_wrap=column != "of")
    for one in snapshots:
        taken = datetime.fromtimestamp(one.created_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S Z")
        by = (one.schedule.split("/")[0] or "hand") + (", local" if is_local(one.epoch) else "")
        table.add_row(one_line(one.name), one_line(one.path), taken, by)
    console = Console(width=WIDTH)
    console.print(table)
    for plan in schedules:
        kept = ",".join(f"{period}={count}" for period, count in plan.keep.items())
        kind = "local schedule" if plan.local else "schedule"
        console.print(f"{kind} of {one_line(plan.path)}: {kept}", soft_wrap=True)


@app.command()
def delete(
    names: Annotated[list[str], typer.Argument(help="Names of snapshots.")],
    directory: Directory = ADMIN,
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Delete snapshots; what only they hold is freed in the background."""
    for name in names:
        ask_admin(directory, admin.SnapshotDelete(name=name))
        report("deleted", f"deleted {one_line(name)}", as_json=as_json, name=name)


@app.command()
def schedule(
    keep: Annotated[
        str, typer.Option("--keep", help="hourly=24,daily=7 (minutely, weekly too), or none.")
    ],
    path: Below = None,
    local: Local = False,  # noqa: FBT002
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Take snapshots by themselves, and delete those that are too many.

    At a secondary site the schedule is always local.
    """
    kept = _parse_keep(keep)
    scope, inside = _scope(path)
    request = admin.SnapshotSchedule(scope=scope, path=inside, keep=kept, local=local)
    done = ask_admin(directory, request)
    said = f"keeps {keep}" if kept else "takes none any more; those there are stay"
    if done.local:
        said = f"the local schedule {said}"
    if done.local_remains:
        said += "; the local schedule is unchanged (use --local for it)"
    report("scheduled", said, as_json=as_json, path=inside, keep=kept, local=done.local)


@app.command()
def diff(
    path: Annotated[Path, typer.Argument(help="A directory on a mount.", parser=Path)],
    old: Annotated[str, typer.Argument(help="A snapshot.")],
    new: Annotated[str, typer.Argument(help="A later one; else the present.")] = "",
    as_json: Json = False,  # noqa: FBT002
    _cluster: location.Beside = None,
) -> None:
    """Show what came (+), went (-), changed (M) or got other attributes (m)."""
    place = place_of(path)
    after = in_snapshot(place, new) if new else place.path
    _show(differences(in_snapshot(place, old), after), as_json=as_json)


@app.command()
def restore(
    name: Name,
    path: Annotated[Path, typer.Argument(help="A file or directory on a mount.", parser=Path)],
    keep_new: Annotated[  # noqa: FBT002
        bool, typer.Option("--keep-new", help="Leave what came since alone.")
    ] = False,
    dry_run: Annotated[  # noqa: FBT002
        bool, typer.Option("--dry-run", help="Only show what would change back.")
    ] = False,
    rate: Rate = "",
    detach: Detach = False,  # noqa: FBT002
    as_json: Events = False,  # noqa: FBT002
    _cluster: location.Beside = None,
) -> None:
    """Make a file or directory what it was: what came since is removed, unless --keep-new.

    --dry-run shows what would change. No data is copied. To have one file back, copy it out of
    DIR/.snapshots/NAME instead.

    The cluster does it, whatever becomes of this command. Whoever uses the tree meanwhile goes on:
    each file changes at once, as a whole, except that a file is overwritten in place if it has
    several names or a quota leaves no room for a second copy.
    """
    place = place_of(path)
    source = in_snapshot(place, name)
    if dry_run:
        if not os.path.isdir(place.path):  # noqa: PTH112
            raise NotFound(f"{path} is not a directory: --dry-run compares directories")
        _show(differences(place.path, source), as_json=as_json)
        return
    recreate_parents(place, source)
    take_over(
        replace(place, path=source).seen, place, restore=True, remove=not keep_new, rate=rate,
        as_json=as_json, detach=detach,
    )  # fmt: skip


def _show(changes: Iterable[Change], *, as_json: bool) -> None:
    for change in changes:
        line = {"change": change.kind, "path": change.path}
        typer.echo(json.dumps(line) if as_json else f"{change.kind} {one_line(change.path)}")


def _scope(path: Path | None) -> tuple[int, str]:
    """Give the inode and the path of what is named; None: everything."""
    if path is None:
        return ROOT_INO, "/"
    ino, inside = directory_of(path)
    return ino, label_of(inside)


def ask_admin(directory: Path, request: admin.Request[admin.A]) -> admin.A:
    """Ask the root leader for an administrator's command that may take its time."""
    return ask.ask_admin(directory, request, timeout_s=TAKE_S)


def _parse_keep(text: str) -> dict[str, int]:
    if text.strip().lower() == "none":
        return {}
    kept: dict[str, int] = {}
    for part in text.split(","):
        period, count = (word.strip() for word in part.partition("=")[::2])
        if not count.isdecimal():
            raise ConfigurationError(f"'{text}' does not say what to keep; write hourly=24,daily=7")
        if period not in PERIODS_S:
            raise ConfigurationError(f"'{period}' is no period{nearest(period, PERIODS_S)}")
        kept[period] = int(count)
    return kept
