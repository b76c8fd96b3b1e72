"""`cfs trash` and `cfs undelete`: list, restore and purge deleted files.

Root reads the trash through a mount (`cfs.fs.client.trash`). The retention period is a cluster
setting, which needs an administrator.
"""

from __future__ import annotations

import json
import math
import stat
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer
from rich.box import SIMPLE_HEAD
from rich.table import Table

from cfs.cli.commands.snapshot import ADMIN, WIDTH, Directory, call_admin
from cfs.cli.location import ImpliedByPath
from cfs.cli.mount_calls import place_of
from cfs.cli.mounted import default_mount
from cfs.cli.output.report import Json, report
from cfs.cli.output.screen import Console
from cfs.cli.output.totals import size
from cfs.core.api.admin import TrashKeep
from cfs.fs.display.escaping import one_line
from cfs.fs.node.quantity import parse_age, parse_duration
from cfs.fs.trash.entries import horizon_ns, oldest_first, purge_while_reading
from cfs.fs.trash.search import entries_below
from cfs.fs.trash.undelete import undelete_at

app = typer.Typer(help="List, restore and purge deleted files.", no_args_is_help=True)

On = Annotated[Path, typer.Argument(help="A directory on a mount.", parser=Path)]


@app.command("list")
def list_trash(
    directory: Annotated[
        Path | None,
        typer.Argument(help="A directory on a mount. Default: the entire mount.", parser=Path),
    ] = None,
    as_json: Json = False,  # noqa: FBT002
    _cluster: ImpliedByPath = None,
) -> None:
    """List the deleted files below a directory, oldest first."""
    entries = oldest_first(entries_below(place_of(directory or default_mount())))
    if as_json:
        plain = [
            {"path": e.path, "removed_ns": e.removed_ns, "mode": e.mode, "size": e.size}
            for e in entries
        ]
        typer.echo(json.dumps(plain, indent=2))
        return
    if not entries:
        typer.echo("No files were found. The trash keeps only those removed after cfs trash keep.")
        return
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in ("removed", "size", "path"):
        table.add_column(column, no_wrap=column != "path")
    for entry in entries:
        removed = datetime.fromtimestamp(entry.removed_ns / 1e9, UTC).strftime(
            "%Y-%m-%d %H:%M:%S Z"
        )
        is_directory = stat.S_ISDIR(entry.mode)
        table.add_row(
            removed,
            "" if is_directory else size(entry.size),
            one_line(entry.path) + "/" * is_directory,
        )
    Console(width=WIDTH).print(table)


@app.command()
def empty(
    directory: On,
    older: Annotated[
        str,
        typer.Option(
            "--older", help="Only files deleted this long ago (7d, 6mo) or before a date."
        ),
    ] = "0s",
    as_json: Json = False,  # noqa: FBT002
    _cluster: ImpliedByPath = None,
) -> None:
    """Permanently purge the deleted files below a directory."""
    age_s = parse_age(older)  # without it, entries that are dated in the future go too
    place = place_of(directory)
    before_ns = horizon_ns(place.calls, age_s) if age_s else math.inf
    count = purge_while_reading(
        place.calls, (e for e in entries_below(place) if e.removed_ns <= before_ns)
    )
    message = f"purged {count} from the trash"
    report("emptied", message, as_json=as_json, path=place.inside, entries=count)


@app.command()
def keep(
    how_long: Annotated[str, typer.Argument(help="7d, 12h, 30m, or none to disable the trash.")],
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Set how long deleted files stay in the trash.

    Older files are purged automatically.
    """
    seconds = 0 if how_long == "none" else parse_duration(how_long)
    call_admin(directory, TrashKeep(keep_s=seconds))
    message = f"deleted files are kept for {how_long}" if seconds else "the trash is disabled"
    report("set", message, as_json=as_json, keep_s=seconds)


@app.command("restore")  # a former spelling
def undelete(
    path: Annotated[Path, typer.Argument(help="The original path, on a mount.", parser=Path)],
    as_json: Json = False,  # noqa: FBT002
    _cluster: ImpliedByPath = None,
) -> None:
    """Restore a deleted file or directory from the trash.

    Run this as root. The trash must have been enabled with `cfs trash keep`. If a path was deleted
    several times, the latest version is restored. Existing files are never overwritten, and deleted
    parent directories are restored too. If it is interrupted, run it again.
    """
    place = place_of(path)
    inside, outcome = place.inside, undelete_at(place)
    restored, skipped, failures = outcome.restored, outcome.left, outcome.failures
    message = f"{inside}: {restored} restored" + (
        f", {skipped} skipped (path exists)" if skipped else ""
    )
    if outcome.hidden:
        message += f", {len(outcome.hidden)} S3 versions or hidden objects left in the trash"
    report("restored", message, as_json=as_json, path=inside, restored=restored, left=skipped)
    for hidden in outcome.hidden:
        message = f"left: {one_line(hidden)}: undelete it by this name, or restore a snapshot"
        report("left_in_trash", message, as_json=as_json, path=hidden)
    for directory, name in outcome.lost_classes.items():
        message = f"{one_line(directory)} had the storage class {name}, which no longer exists"
        report("class_not_restored", message, as_json=as_json, path=directory, storage_class=name)
    for failed, reason in failures.items():
        message = f"not restored: {one_line(failed)}: {one_line(reason)}"
        report("not_restored", message, as_json=as_json, path=failed, reason=reason)
    outcome.check()
