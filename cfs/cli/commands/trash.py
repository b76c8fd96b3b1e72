"""`cfs trash` and `cfs undelete`: what was removed lately, and having it back.

The trash is looked at through a mount, as root (`cfs.fs.client.trash`); how long it keeps things is
said to the cluster, as an administrator.
"""

from __future__ import annotations

import json
import stat
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer
from rich.box import SIMPLE_HEAD
from rich.table import Table

from cfs.cli.commands.snapshot import ADMIN, WIDTH, Directory, ask_admin
from cfs.cli.location import Beside
from cfs.cli.mounted import mount_here, place_of
from cfs.cli.output.report import Json, report
from cfs.cli.output.screen import Console, one_line
from cfs.cli.output.totals import size
from cfs.cli.trash_entries import Entry, all_entries, purge
from cfs.cli.undelete import undelete_at
from cfs.core.api.admin import TrashKeep
from cfs.core.errors import Refused
from cfs.fs.node.quantity import seconds_of

app = typer.Typer(help="What was removed lately: look, restore, empty.", no_args_is_help=True)

On = Annotated[Path, typer.Argument(help="A directory on a mount.", parser=Path)]


@app.command("list")
def list_trash(
    directory: Annotated[
        Path | None, typer.Argument(help="A directory on a mount; else everything.", parser=Path)
    ] = None,
    as_json: Json = False,  # noqa: FBT002
    _cluster: Beside = None,
) -> None:
    """List what was removed in a directory and below, oldest first."""
    found = list(_below(directory or mount_here()))
    if as_json:
        plain = [
            {"path": e.path, "removed_ns": e.removed_ns, "mode": e.mode, "size": e.size}
            for e in found
        ]
        typer.echo(json.dumps(plain, indent=2))
        return
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in ("removed", "size", "path"):
        table.add_column(column, no_wrap=column != "path")
    for one in found:
        removed = datetime.fromtimestamp(one.removed_ns / 1e9, UTC).strftime("%Y-%m-%d %H:%M:%S Z")
        is_directory = stat.S_ISDIR(one.mode)
        table.add_row(
            removed,
            "" if is_directory else size(one.size),
            one_line(one.path) + "/" * is_directory,
        )
    Console(width=WIDTH).print(table)


@app.command()
def empty(
    directory: On,
    older: Annotated[
        str, typer.Option("--older", help="Only what was removed so long ago: 7d, 12h.")
    ] = "0s",
    as_json: Json = False,  # noqa: FBT002
    _cluster: Beside = None,
) -> None:
    """Throw away for good what was removed in a directory and below."""
    horizon_ns = time.time_ns() - seconds_of(older) * 10**9
    old = [one for one in _below(directory) if one.removed_ns <= horizon_ns]
    purge(old)
    inside = place_of(directory).inside
    report("emptied", f"threw {len(old)} away", as_json=as_json, path=inside, entries=len(old))


@app.command()
def keep(
    how_long: Annotated[str, typer.Argument(help="7d, 12h, 30m; none: what is removed goes.")],
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Say how long what is removed stays; what is older goes by itself."""
    seconds = 0 if how_long == "none" else seconds_of(how_long)
    ask_admin(directory, TrashKeep(keep_s=seconds))
    said = f"keeps what is removed for {how_long}" if seconds else "what is removed goes at once"
    report("set", said, as_json=as_json, keep_s=seconds)


@app.command()
def restore(
    path: Annotated[Path, typer.Argument(help="Where it was.", parser=Path)],
    as_json: Json = False,  # noqa: FBT002
    _cluster: Beside = None,
) -> None:
    """Have what was removed back where it was: the same as `cfs undelete`."""
    undelete(path, as_json=as_json)


def undelete(
    path: Annotated[Path, typer.Argument(help="Where it was, on a mount.", parser=Path)],
    as_json: Json = False,  # noqa: FBT002
    _cluster: Beside = None,
) -> None:
    """Have a removed file, or directory and all that was removed in it, back where it was.

    Of several removed from one place the last one comes back; what is there now stays. Removed
    directories above it come back as they were. If it is interrupted, run it again.
    """
    place = place_of(path)
    inside, outcome = place.inside, undelete_at(place)
    back, there, failures = outcome.restored, outcome.left, outcome.failures
    said = f"{inside}: {back} back" + (f", {there} left as they are now" if there else "")
    report("restored", said, as_json=as_json, path=inside, restored=back, left=there)
    for failed, reason in failures.items():
        said = f"not restored: {one_line(failed)}: {one_line(reason)}"
        report("not_restored", said, as_json=as_json, path=failed, reason=reason)
    if failures:
        failed, reason = next(iter(failures.items()))
        more = f" (and {len(failures) - 1} more)" if len(failures) > 1 else ""
        raise Refused(f"{failed}{more} was not restored: {reason}")


def _below(directory: Path) -> Iterator[Entry]:
    place = place_of(directory)
    prefix = place.inside.rstrip("/") + "/"
    for one in all_entries(place.root):
        if one.path.startswith(prefix):
            yield one
