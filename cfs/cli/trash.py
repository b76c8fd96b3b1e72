"""`cfs trash` and `cfs undelete`: what was removed lately, and having it back.

The trash is looked at through a mount, as root (`cfs.fs.client.trash`); how long it keeps things is
said to the cluster, as an administrator.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import stat
import time
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.box import SIMPLE_HEAD
from rich.table import Table

from cfs.cli.figures import size
from cfs.cli.location import Beside
from cfs.cli.mounted import SNAPSHOTS, Place, mount_here, place_of
from cfs.cli.quantity import seconds_of
from cfs.cli.report import Json, report
from cfs.cli.screen import Console, one_line
from cfs.cli.snapshot import ADMIN, WIDTH, Directory, ask_admin
from cfs.core.api.admin import TrashKeep
from cfs.core.errors import NotFound, Refused

app = typer.Typer(help="What was removed lately: look, restore, empty.", no_args_is_help=True)

PURGED = 2000
"""Entries thrown away at once: their numbers fit into an attribute."""
On = Annotated[Path, typer.Argument(help="A directory on a mount.", parser=Path)]


@dataclass(frozen=True, slots=True)
class Entry:
    """Something in the trash."""

    held: Path
    """Where the trash shows it."""
    ino: int
    path: str
    """Where it was, from the root of the file system."""
    removed_ns: int
    mode: int
    size: int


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
    for start in range(0, len(old), PURGED):
        _purge(old[start : start + PURGED])
    inside = place_of(directory).inside
    report("emptied", f"threw {len(old)} away", as_json=as_json, path=inside, entries=len(old))


def _purge(entries: list[Entry]) -> None:
    """Throw entries away together, or one by one where the mount is of an older version."""
    numbers = b" ".join(b"%d" % one.ino for one in entries)
    try:
        os.setxattr(entries[0].held.parent, "user.cfs.purge", numbers)
    except OSError as error:
        if error.errno != errno.EROFS:
            raise
    else:
        return
    for one in entries:
        with contextlib.suppress(FileNotFoundError):
            (one.held.rmdir if stat.S_ISDIR(one.mode) else one.held.unlink)()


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

    Of several removed from one place the last one comes back; what is there now stays.
    """
    place = place_of(path)
    inside = place.inside
    newest = _newest_in(place) or {
        one.path: one  # they come oldest first
        for one in _entries(place.root)
        if one.path == inside or one.path.startswith(inside.rstrip("/") + "/")
    }
    if not newest:
        raise NotFound(f"{inside} is not in the trash; see 'cfs trash list', or a snapshot")
    back = there = 0
    for inner, one in sorted(newest.items()):
        target = place.at(inner)
        if os.path.lexists(target):
            there += not stat.S_ISDIR(one.mode)
            continue
        if stat.S_ISDIR(one.mode):
            _directory_back(one, target)
        else:
            target.parent.mkdir(parents=True, exist_ok=True)
            one.held.rename(target)
        back += 1
    said = f"{inside}: {back} back" + (f", {there} left as they are now" if there else "")
    report("restored", said, as_json=as_json, path=inside, restored=back, left=there)


def _directory_back(one: Entry, target: Path) -> None:
    target.mkdir(parents=True)
    was = one.held.lstat()
    os.chown(target, was.st_uid, was.st_gid)
    target.chmod(stat.S_IMODE(was.st_mode))
    with contextlib.suppress(FileNotFoundError):
        one.held.rmdir()  # out of the trash: it is made anew


def _newest_in(place: Place) -> dict[str, Entry]:
    """Give the file that was removed last at a path, by its directory if that is still there.

    Empty: it was a directory, with more that was removed in it, or everything has to be looked at.
    """
    try:
        parent = place.path.parent.stat().st_ino
        found = list(_told(place.root / SNAPSHOTS / ".trash", f".{parent}"))
    except OSError:
        return {}
    same = [one for one in found if one.path.rpartition("/")[2] == place.path.name]
    last = max(same, key=lambda one: one.removed_ns, default=None)
    return {} if last is None or stat.S_ISDIR(last.mode) else {place.inside: last}


def _below(directory: Path) -> Iterator[Entry]:
    place = place_of(directory)
    prefix = place.inside.rstrip("/") + "/"
    for one in _entries(place.root):
        if one.path.startswith(prefix):
            yield one


def _entries(root: Path) -> list[Entry]:
    """Give everything in the trash, oldest first."""
    held = root / SNAPSHOTS / ".trash"
    try:
        found = list(_told(held))
    except PermissionError as error:
        raise Refused("only root may look into the trash; use sudo") from error
    except OSError as error:
        if error.errno != errno.ENODATA:
            raise
        found = list(_told_one_by_one(held))
    return sorted(found, key=lambda one: one.removed_ns)


def _told(held: Path, among: str = "") -> Iterator[Entry]:
    """Yield what the mount tells of its trash, many at a time; see `cfs.fs.client.trash`."""
    position = f"0.0.0{among}"
    while position:
        page = json.loads(os.getxattr(held, f"user.cfs.entries.{position}"))
        for said in page["entries"]:
            yield _entry(held / said["entry"], said)
        position = page["next"]


def _told_one_by_one(held: Path) -> Iterator[Entry]:
    """Do the same on a mount of an older version."""
    for name in sorted(path.name for path in held.iterdir()):
        with contextlib.suppress(OSError):  # it went between the two
            yield _entry(held / name, json.loads(os.getxattr(held, f"user.cfs.entry.{name}")))


def _entry(held: Path, said: dict[str, Any]) -> Entry:
    path = said["directory"].rstrip("/") + "/" + said["name"]
    return Entry(held, said["ino"], path, said["removed_ns"], said["mode"], said["size"])
