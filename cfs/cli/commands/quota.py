"""`cfs quota`: space and inode limits for directory trees, users and groups.

These commands need an administrator (`--dir`). A tree is specified by its path on a mount.
"""

from __future__ import annotations

import grp
import json
import pwd
from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.box import SIMPLE_HEAD
from rich.table import Table

from cfs.cli.commands.jobs import follow
from cfs.cli.commands.snapshot import ADMIN, WIDTH, Directory, call_admin
from cfs.cli.mounted import locate, related
from cfs.cli.output.report import Events, Json, report
from cfs.cli.output.screen import Console
from cfs.cli.output.totals import size
from cfs.core.api import admin
from cfs.core.api.quota import GROUP, NAMES, TREE, UNLIMITED, USER
from cfs.core.errors import NotFound, Refused
from cfs.fs.client.numbers import inode_of
from cfs.fs.display import kept_space
from cfs.fs.display.accounts import group_name, user_name
from cfs.fs.display.escaping import one_line, stored_path
from cfs.fs.node.configuration import ConfigurationError
from cfs.fs.node.quantity import parse_count, parse_duration, parse_size

app = typer.Typer(
    help="Limit the space and inodes of a directory, user or group.",
    no_args_is_help=True,
)

ID_MAX = (1 << 32) - 2
"""The largest valid uid or gid; the next value means "no id"."""
Tree = Annotated[
    Path | None, typer.Argument(help="The top of a directory tree on a mount.", parser=Path)
]
User = Annotated[str, typer.Option("--user", help="A user name or uid, instead of a directory.")]
Group = Annotated[str, typer.Option("--group", help="A group name or gid, instead of a directory.")]
Limit = Annotated[str, typer.Option(help="10G, 500M, or none.")]
Number = Annotated[str, typer.Option(help="A number (100000, 2M), or none.")]


@app.command("set")
def set_quota(
    tree: Tree = None,
    user: User = "",
    group: Group = "",
    max_bytes: Annotated[str, typer.Option("--bytes", help="Hard space limit: 10G or none.")] = "",
    soft_bytes: Annotated[str, typer.Option(help="Soft space limit; see --grace.")] = "",
    inodes: Annotated[
        str, typer.Option(help="Hard limit on files, directories and symlinks.")
    ] = "",
    soft_inodes: Annotated[str, typer.Option(help="Soft inode limit; see --grace.")] = "",
    grace: Annotated[
        str, typer.Option(help="How long a soft limit may be exceeded, such as 7d.")
    ] = "",
    directory: Directory = ADMIN,
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Set a quota on a directory tree, a user or a group.

    Limits that you omit are unchanged. Space is counted as by `du --apparent-size`. A limit below
    the current usage blocks growth but deletes nothing. Files cannot be renamed into or out of a
    tree with a quota, so `mv` copies them.
    """
    kind, number, name = _target(tree, user, group)
    if kind != TREE and number > ID_MAX:
        raise ConfigurationError(f"there is no {name}: the largest id is {ID_MAX}")
    limit = admin.QuotaSet(
        kind=kind,
        id=number,
        name=name,
        bytes=parse_limit(max_bytes, parse_size),
        bytes_soft=parse_limit(soft_bytes, parse_size),
        inodes=parse_limit(inodes, parse_count),
        inodes_soft=parse_limit(soft_inodes, parse_count),
        grace_s=parse_duration(grace) if grace else None,
    )
    _follow(directory, call_admin(directory, limit).job, as_json=as_json)
    rows = call_admin(directory, admin.QuotaList()).quotas
    row = next((r for r in rows if (r.kind, r.id) == (NAMES[kind], number)), None)
    about = {} if row is None else admin.plain(row)
    report("set", f"{one_line(name)}: {describe_limits(row)}", as_json=as_json, **about)
    if row is not None and not as_json:
        _show_kept(row.silent_sessions)


@app.command()
def remove(
    tree: Tree = None,
    user: User = "",
    group: Group = "",
    directory: Directory = ADMIN,
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Remove a quota; files are not affected."""
    kind, number, name = _target(tree, user, group, gone=call_admin(directory, admin.QuotaList()))
    reply = call_admin(directory, admin.QuotaRemove(kind=kind, id=number))
    _follow(directory, reply.job, as_json=as_json)
    parts = f"removed the quota of {one_line(name)}"
    report("removed", parts, as_json=as_json, kind=NAMES[kind], id=number, name=name)


@app.command("list")
def list_quotas(
    tree: Annotated[
        Path | None,
        typer.Argument(help="Only list quotas at, above or below this directory.", parser=Path),
    ] = None,
    everybody: Annotated[  # noqa: FBT002
        bool, typer.Option("--all", help="Include users and groups without a quota.")
    ] = False,
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """List quotas and their exact usage."""
    rows = call_admin(directory, admin.QuotaList(everybody=everybody)).quotas
    if tree is not None:
        inside = stored_path(locate(tree).inside)
        rows = tuple(r for r in rows if r.kind == "tree" and related(r.name or "", inside))
    if as_json:
        typer.echo(json.dumps([admin.plain(row) for row in rows], indent=2))
        return
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in ("target", "bytes", "soft", "hard", "inodes", "soft", "hard", "state"):
        numbers = column not in {"target", "state"}
        table.add_column(column, overflow="fold", justify="right" if numbers else "left")
    for row in rows:
        table.add_row(
            one_line(_display_name(row)),
            size(row.bytes),
            _limit(row.bytes_soft, as_bytes=True),
            _limit(row.bytes_hard, as_bytes=True),
            str(row.inodes),
            _limit(row.inodes_soft),
            _limit(row.inodes_hard),
            _state(row),
        )
    Console(width=WIDTH).print(table)
    for row in rows:
        _show_kept(row.silent_sessions, f"{one_line(_display_name(row))}: ")


@app.command()
def check(directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Recount quota usage, and exit with 1 if a counter is wrong."""
    result = call_admin(directory, admin.QuotaCheck())
    if as_json:
        typer.echo(json.dumps(admin.plain(result), indent=2))
    else:
        for row in result.wrong:
            if row.counted is None or row.found is None:
                typer.echo(f"shard {row.shard} kept changing during the count; check again")
                continue
            typer.echo(
                f"shard {row.shard}: {row.kind} {row.id} counts {row.counted[0]} bytes and "
                f"{row.counted[1]} inodes, but has {row.found[0]} and {row.found[1]}"
            )
        if not result.wrong:
            typer.echo(f"all counts are correct ({result.inodes} inodes)")
        _show_kept(result.silent_sessions)
    if result.wrong:
        raise typer.Exit(1)


def _show_kept(usages: Iterable[admin.SilentUsage], prefix: str = "") -> None:
    for usage in usages:
        typer.echo(f"! {prefix}{kept_space.describe(usage)}")


def _follow(directory: Path, job: int, *, as_json: bool) -> None:
    if job:
        follow(directory, job, as_json=as_json)


def _target(
    tree: Path | None, user: str, group: str, gone: admin.Quotas | None = None
) -> tuple[int, int, str]:
    """Return the kind, id and name of the tree, user or group that a quota applies to."""
    if (tree is not None) + bool(user) + bool(group) != 1:
        raise ConfigurationError("specify exactly one: a directory, --user or --group")
    if user:
        return USER, _number(user, _user_number, "user"), f"user {user}"
    if group:
        return GROUP, _number(group, _group_number, "group"), f"group {group}"
    assert tree is not None
    place = locate(tree)
    name = stored_path(place.inside)
    if gone is not None and not place.path.exists():
        # The directory was deleted, but its quota still has the original path.
        for row in gone.quotas:
            if row.kind == "tree" and row.gone and row.name == name:
                return TREE, row.id, name
    if not place.path.is_dir() or place.path.is_symlink():
        raise Refused(f"{tree} is not a directory; quotas apply to directory trees")
    return TREE, inode_of(place.path.stat().st_ino), name


def _number(text: str, by_name: Any, noun: str) -> int:
    if text.isdecimal():
        return int(text)
    try:
        return int(by_name(text))
    except KeyError:
        raise NotFound(f"there is no {noun} {text} on this machine; use the numeric id") from None


def _user_number(name: str) -> int:
    return pwd.getpwnam(name).pw_uid


def _group_number(name: str) -> int:
    return grp.getgrnam(name).gr_gid


def _display_name(row: admin.QuotaRow) -> str:
    if row.kind == "user":
        return f"user {user_name(row.id)}"
    if row.kind == "group":
        return f"group {group_name(row.id)}"
    return row.name or f"{row.kind} {row.id}"


def describe_limits(row: admin.QuotaRow | None) -> str:
    """Describe the limits and usage of a quota; `row` is None if there is no quota."""
    parts = []
    if row is not None:
        grace = f"{(row.grace_s or 0) / 86_400:.3g} days"
        for hard, soft, unit in (
            (row.bytes_hard, row.bytes_soft, ""),
            (row.inodes_hard, row.inodes_soft, " inodes"),
        ):
            if _is_limit(hard):
                parts.append(f"at most {_limit(hard, as_bytes=not unit)}{unit}")
            if _is_limit(soft):
                parts.append(f"over {_limit(soft, as_bytes=not unit)}{unit} for {grace} only")
    if row is None or not parts:
        return "no limit is set; usage is still counted until 'cfs quota remove'"
    return f"{', '.join(parts)}; it uses {size(row.bytes)} and {row.inodes} inodes"


def parse_limit(text: str, read: Callable[[str], int]) -> int | None:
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
    parts = ["directory removed: run cfs quota remove"] if row.gone else []
    for noun, used, hard, since_ms in (
        ("bytes", row.bytes, row.bytes_hard, row.bytes_over_ms),
        ("inodes", row.inodes, row.inodes_hard, row.inodes_over_ms),
    ):
        if since_ms:
            until = datetime.fromtimestamp(since_ms / 1000 + (row.grace_s or 0), UTC)
            parts.append(f"over soft {noun}, grace until {until:%Y-%m-%d %H:%M:%S Z}")
        if hard is not None and hard != UNLIMITED and used >= hard:
            parts.append(f"{noun} full")
    return "; ".join(parts) if parts else "" if row.state == "active" else row.state
