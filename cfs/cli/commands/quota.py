"""`cfs quota`: how much a directory tree, a user or a group may hold.

Set, listed and removed by an administrator (`--dir`); a tree is named by its path on a mount.
"""

from __future__ import annotations

import grp
import json
import pwd
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.box import SIMPLE_HEAD
from rich.table import Table

from cfs.cli.ask import label_of
from cfs.cli.commands.jobs import follow
from cfs.cli.commands.snapshot import ADMIN, WIDTH, Directory, ask_admin
from cfs.cli.mounted import place_of, related
from cfs.cli.output.report import Events, Json, report
from cfs.cli.output.screen import Console, one_line
from cfs.cli.output.totals import size
from cfs.core.api import admin
from cfs.core.api.quota import GROUP, NAMES, TREE, UNLIMITED, USER
from cfs.core.errors import NotFound, Refused
from cfs.fs.node.configuration import ConfigurationError
from cfs.fs.node.quantity import bytes_of, count_of, seconds_of

app = typer.Typer(
    help="Limit what a directory tree, a user or a group holds, in bytes and inodes.",
    no_args_is_help=True,
)

ID_MAX = (1 << 32) - 2
"""The greatest number of a user or group: the next means none."""
Tree = Annotated[
    Path | None, typer.Argument(help="A directory on a mount: it and all below.", parser=Path)
]
User = Annotated[str, typer.Option("--user", help="Instead: a user, by name or number.")]
Group = Annotated[str, typer.Option("--group", help="Instead: a group, by name or number.")]
Limit = Annotated[str, typer.Option(help="10G, 500M, or none.")]
Number = Annotated[str, typer.Option(help="A number (100000, 2M), or none.")]


@app.command("set")
def set_quota(
    tree: Tree = None,
    user: User = "",
    group: Group = "",
    max_bytes: Annotated[str, typer.Option("--bytes", help="At most: 10G, 500M, none.")] = "",
    soft_bytes: Annotated[str, typer.Option(help="For no longer than the grace.")] = "",
    inodes: Annotated[str, typer.Option(help="Files, directories, links: at most.")] = "",
    soft_inodes: Annotated[str, typer.Option(help="For no longer than the grace.")] = "",
    grace: Annotated[str, typer.Option(help="How long soft limits may be passed: 7d.")] = "",
    directory: Directory = ADMIN,
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Limit a tree, a user or a group; what is not named stays as it is.

    Bytes are sizes as `ls` and `du --apparent-size` show them. A limit below what is used lets
    nothing more in and takes nothing away. Names do not move into or out of a tree that has a
    quota: `mv` copies.
    """
    kind, number, name = _of(tree, user, group)
    if kind != TREE and number > ID_MAX:
        raise ConfigurationError(f"there is no {name}: numbers end at {ID_MAX}")
    limit = admin.QuotaSet(
        kind=kind,
        id=number,
        name=name,
        bytes=_limit_of(max_bytes, bytes_of),
        bytes_soft=_limit_of(soft_bytes, bytes_of),
        inodes=_limit_of(inodes, count_of),
        inodes_soft=_limit_of(soft_inodes, count_of),
        grace_s=seconds_of(grace) if grace else None,
    )
    _follow(directory, ask_admin(directory, limit).job, as_json=as_json)
    rows = ask_admin(directory, admin.QuotaList()).quotas
    mine = next((r for r in rows if (r.kind, r.id) == (NAMES[kind], number)), None)
    about = {} if mine is None else admin.plain(mine)
    report("set", f"{one_line(name)}: {in_force(mine)}", as_json=as_json, **about)


@app.command()
def remove(
    tree: Tree = None,
    user: User = "",
    group: Group = "",
    directory: Directory = ADMIN,
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Take a limit away; nothing else changes."""
    kind, number, name = _of(tree, user, group, gone=ask_admin(directory, admin.QuotaList()))
    reply = ask_admin(directory, admin.QuotaRemove(kind=kind, id=number))
    _follow(directory, reply.job, as_json=as_json)
    said = f"{one_line(name)} is not limited any more"
    report("removed", said, as_json=as_json, kind=NAMES[kind], id=number, name=name)


@app.command("list")
def list_quotas(
    tree: Annotated[
        Path | None,
        typer.Argument(help="A directory on a mount: only trees about it; else all.", parser=Path),
    ] = None,
    everybody: Annotated[  # noqa: FBT002
        bool, typer.Option("--all", help="What every user and group uses, limited or not.")
    ] = False,
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """List limits and what is used, exactly."""
    rows = ask_admin(directory, admin.QuotaList(everybody=everybody)).quotas
    if tree is not None:
        inside = label_of(place_of(tree).inside)
        rows = tuple(r for r in rows if r.kind == "tree" and related(r.name or "", inside))
    if as_json:
        typer.echo(json.dumps([admin.plain(row) for row in rows], indent=2))
        return
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in ("of", "bytes", "soft", "hard", "inodes", "soft", "hard", "state"):
        numbers = column not in {"of", "state"}
        table.add_column(column, overflow="fold", justify="right" if numbers else "left")
    for row in rows:
        table.add_row(
            one_line(_named(row)),
            size(row.bytes),
            _limit(row.bytes_soft, as_bytes=True),
            _limit(row.bytes_hard, as_bytes=True),
            str(row.inodes),
            _limit(row.inodes_soft),
            _limit(row.inodes_hard),
            _state(row),
        )
    Console(width=WIDTH).print(table)


@app.command()
def check(directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Count everything afresh and compare; exit 1 when anything counted is wrong."""
    found = ask_admin(directory, admin.QuotaCheck())
    if as_json:
        typer.echo(json.dumps(admin.plain(found), indent=2))
    else:
        for row in found.wrong:
            if row.counted is None or row.found is None:
                typer.echo(f"shard {row.shard} is changed all the time; check again")
                continue
            typer.echo(
                f"shard {row.shard}: {row.kind} {row.id} counts {row.counted[0]} bytes and "
                f"{row.counted[1]} inodes, and has {row.found[0]} and {row.found[1]}"
            )
        if not found.wrong:
            typer.echo(f"all counts are right ({found.inodes} inodes)")
    if found.wrong:
        raise typer.Exit(1)


def _follow(directory: Path, job: int, *, as_json: bool) -> None:
    if job:
        follow(directory, job, as_json=as_json)


def _of(
    tree: Path | None, user: str, group: str, gone: admin.Quotas | None = None
) -> tuple[int, int, str]:
    """Give kind, number and name of what a quota is of."""
    if (tree is not None) + bool(user) + bool(group) != 1:
        raise ConfigurationError("name one: a directory, or --user, or --group")
    if user:
        return USER, _number(user, _user_number, "user"), f"user {user}"
    if group:
        return GROUP, _number(group, _group_number, "group"), f"group {group}"
    assert tree is not None
    place = place_of(tree)
    name = label_of(place.inside)
    if gone is not None and not place.path.exists():
        # the directory is gone; its quota has the name it was set by
        for row in gone.quotas:
            if row.kind == "tree" and row.gone and row.name == name:
                return TREE, row.id, name
    if not place.path.is_dir() or place.path.is_symlink():
        raise Refused(f"{tree} is not a directory; name one: a quota is of all below it")
    return TREE, place.path.stat().st_ino, name


def _number(text: str, by_name: Any, what: str) -> int:
    if text.isdecimal():
        return int(text)
    try:
        return int(by_name(text))
    except KeyError:
        raise NotFound(f"there is no {what} {text} here; name it by its number") from None


def _user_number(name: str) -> int:
    return pwd.getpwnam(name).pw_uid


def _group_number(name: str) -> int:
    return grp.getgrnam(name).gr_gid


def _named(row: admin.QuotaRow) -> str:
    if row.kind == "tree":
        return row.name or f"tree {row.id}"
    try:
        if row.kind == "user":
            return f"user {pwd.getpwuid(row.id).pw_name}"
        return f"group {grp.getgrgid(row.id).gr_name}"
    except KeyError:
        return f"{row.kind} {row.id}"


def in_force(row: admin.QuotaRow | None) -> str:
    """Say what limits a tree, user or group, and what it uses; None: it has no row."""
    said = []
    if row is not None:
        grace = f"{(row.grace_s or 0) / 86_400:.3g} days"
        for hard, soft, unit in (
            (row.bytes_hard, row.bytes_soft, ""),
            (row.inodes_hard, row.inodes_soft, " inodes"),
        ):
            if _is_limit(hard):
                said.append(f"at most {_limit(hard, as_bytes=not unit)}{unit}")
            if _is_limit(soft):
                said.append(f"over {_limit(soft, as_bytes=not unit)}{unit} for {grace} only")
    if row is None or not said:
        return "no limit is in force; what it uses is still counted until 'cfs quota remove'"
    return f"{', '.join(said)}; it uses {size(row.bytes)} and {row.inodes} inodes"


def _limit_of(text: str, read: Callable[[str], int]) -> int | None:
    if not text:
        return None
    return UNLIMITED if text.strip().lower() == "none" else read(text)


def _is_limit(value: int | None) -> bool:
    return value is not None and value != UNLIMITED


def _limit(value: int | None, *, as_bytes: bool = False) -> str:
    if value is None or value == UNLIMITED:
        return "-"
    return size(value) if as_bytes else str(value)


def _state(row: admin.QuotaRow) -> str:
    if row.state is None:
        return ""
    said = ["removed: cfs quota remove it too"] if row.gone else []
    for what, used, hard, since_ms in (
        ("bytes", row.bytes, row.bytes_hard, row.bytes_over_ms),
        ("inodes", row.inodes, row.inodes_hard, row.inodes_over_ms),
    ):
        if since_ms:
            until = datetime.fromtimestamp(since_ms / 1000 + (row.grace_s or 0), UTC)
            said.append(f"over soft {what}, grace until {until:%Y-%m-%d %H:%M:%S Z}")
        if hard is not None and hard != UNLIMITED and used >= hard:
            said.append(f"{what} full")
    return "; ".join(said) if said else "" if row.state == "active" else row.state
