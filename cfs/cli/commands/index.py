"""`cfs admin query`, `top-users`, `top-dirs`, `find`, `stale` and `index`: the file index."""

from __future__ import annotations

import functools
import json
import os
import sys
from collections.abc import Callable
from itertools import chain
from pathlib import Path
from typing import Annotated, Literal

import typer

from cfs.cli.calls import call_admin
from cfs.cli.commands.jobs import ADMIN, Directory
from cfs.cli.index_calls import (
    NUMBER_MAX,
    ROOT,
    Limit,
    Timeout,
    Tree,
    account_id,
    age_s,
    ask,
    pages,
    timeout_s,
    tree_path,
)
from cfs.cli.output.report import Json
from cfs.cli.output.rows import Csv, one_format, print_csv, print_json, print_table
from cfs.cli.output.totals import size
from cfs.core.api import admin
from cfs.core.api.reports import Consumers, Filter, IndexMode, Rows
from cfs.fs.display.accounts import user_name
from cfs.fs.display.escaping import one_line, stored_path
from cfs.fs.node.quantity import ConfigurationError, parse_size

TYPES = {
    "f": "file",
    "d": "directory",
    "l": "symlink",
    "p": "fifo",
    "s": "socket",
    "b": "block",
    "c": "character",
}
User = Annotated[str | None, typer.Option(help="Only files of this user (name or uid).")]
Volume = Annotated[str | None, typer.Option(help="Only files of this volume, such as default.")]
Letter = Literal["f", "d", "l", "p", "s", "b", "c"]

app = typer.Typer()


@app.command()
def query(
    sql: Annotated[str, typer.Argument(help="One SELECT statement, in DuckDB's dialect.")],
    *,
    timeout: Timeout = "1m",
    directory: Directory = ADMIN,
    as_csv: Csv = False,
    as_json: Json = False,
) -> None:
    """Run SQL on the index of all files.

    The table `files` has one row per path; "DESCRIBE files" lists its columns. A query cannot
    change anything, or read anything outside the index.
    """
    one_format(csv=as_csv, json=as_json)
    result = ask(directory, admin.Query(sql=stored_path(sql), timeout_s=timeout_s(timeout)))
    columns, rows = result.columns, pages(directory, result)
    if as_json:  # rows are arrays, because column names need not be unique
        print_json(chain.from_iterable(rows), columns=columns, age_s=result.age_s)
    elif as_csv:
        print_csv(columns, rows)
    else:
        right = {n for row in result.rows for n, v in enumerate(row) if isinstance(v, int | float)}
        print_table(columns, rows, right)


@app.command()
def top_users(
    path: Tree = ROOT,
    *,
    volume: Volume = None,
    limit: Limit = 20,
    timeout: Timeout = "1m",
    directory: Directory = ADMIN,
    as_csv: Csv = False,
    as_json: Json = False,
) -> None:
    """Show which users use the most space.

    The figures are those of du, before deduplication and compression, and come from the index.
    """
    one_format(csv=as_csv, json=as_json)
    request = admin.TopUsers(
        path=tree_path(path, volume),
        limit=limit,
        where=Filter(volume=volume),
        timeout_s=timeout_s(timeout),
    )
    _print_ranking(ask(directory, request), "user", user_name, as_csv=as_csv, as_json=as_json)


@app.command()
def top_dirs(
    path: Tree = ROOT,
    *,
    depth: Annotated[
        int, typer.Option(min=1, max=2048, help="Rank the directories this many levels down.")
    ] = 1,
    user: User = None,
    volume: Volume = None,
    limit: Limit = 20,
    timeout: Timeout = "1m",
    directory: Directory = ADMIN,
    as_csv: Csv = False,
    as_json: Json = False,
) -> None:
    """Show which subdirectories use the most space.

    Each row equals du -s of that directory, but comes from the index.
    """
    one_format(csv=as_csv, json=as_json)
    request = admin.TopDirs(
        path=tree_path(path, volume),
        depth=depth,
        limit=limit,
        where=Filter(uid=account_id(user), volume=volume),
        timeout_s=timeout_s(timeout),
    )
    _print_ranking(ask(directory, request), "directory", str, as_csv=as_csv, as_json=as_json)


@app.command()
def find(
    path: Tree = ROOT,
    *,
    name: Annotated[str | None, typer.Option(help="A shell pattern, such as '*.log'.")] = None,
    kind: Annotated[Letter | None, typer.Option("--type", help="A file type, as in find.")] = None,
    user: User = None,
    group: Annotated[str | None, typer.Option(help="Only files of this group.")] = None,
    volume: Volume = None,
    larger: Annotated[str | None, typer.Option(help="Larger than this size.")] = None,
    smaller: Annotated[str | None, typer.Option(help="Smaller than this size.")] = None,
    older: Annotated[
        str | None, typer.Option(help="Not modified for this long (6mo) or since a date.")
    ] = None,
    newer: Annotated[
        str | None, typer.Option(help="Modified within this time or since a date.")
    ] = None,
    limit: Annotated[int | None, typer.Option(min=1, help="Print at most this many.")] = None,
    print0: Annotated[
        bool, typer.Option("--print0", help="Print exact, NUL-terminated paths for xargs -0.")
    ] = False,
    timeout: Timeout = "1m",
    directory: Directory = ADMIN,
    as_csv: Csv = False,
    as_json: Json = False,
) -> None:
    """Search for files without walking the tree.

    It prints the sorted paths, from the root of CFS, that meet all conditions. With --print0 they
    start with ./ instead, so that they name the right files from the top of a mount.
    """
    one_format(csv=as_csv, json=as_json, print0=print0)
    if print0 and sys.stdout.isatty():
        raise ConfigurationError("--print0 does not escape names; send it to a pipe or a file")
    where = Filter(
        name=name and stored_path(name),
        type=TYPES[kind] if kind else None,
        uid=account_id(user),
        gid=account_id(group, group=True),
        volume=volume,
        larger=_number(larger, parse_size),
        smaller=_number(smaller, parse_size),
        older_s=age_s(older),
        newer_s=age_s(newer),
    )
    request = admin.Find(
        path=tree_path(path, volume),
        where=where,
        limit=limit and min(limit, NUMBER_MAX),
        timeout_s=timeout_s(timeout),
    )
    result = ask(directory, request)
    if as_csv or as_json:
        _export(directory, result, as_json=as_json)
        return
    for found, *_ in chain.from_iterable(pages(directory, result)):
        if print0:
            sys.stdout.buffer.write(b"." + found + b"\0")
        else:
            sys.stdout.write(one_line(os.fsdecode(found)) + "\n")


@app.command()
def stale(
    path: Tree = ROOT,
    *,
    older: Annotated[
        str, typer.Option(help="Neither read nor modified for this long (6mo) or since a date.")
    ] = "1y",
    user: User = None,
    volume: Volume = None,
    limit: Annotated[int, typer.Option(min=0, help="The number of files; 0 lists all.")] = 20,
    timeout: Timeout = "1m",
    directory: Directory = ADMIN,
    as_csv: Csv = False,
    as_json: Json = False,
) -> None:
    """Show the largest files that have not been used for a long time.

    Reads through a read-only mount, or one with --noatime, are not recorded, so check before you
    delete anything.
    """
    one_format(csv=as_csv, json=as_json)
    where = Filter(type="file", uid=account_id(user), unused_s=age_s(older), volume=volume)
    top, seconds = tree_path(path, volume), timeout_s(timeout)
    total = ask(directory, admin.TopUsers(path=top, where=where, timeout_s=seconds)).total
    request = admin.Find(
        path=top,
        where=where,
        largest_first=True,
        limit=min(limit, NUMBER_MAX) or None,
        timeout_s=seconds,
    )
    result = ask(directory, request)
    if as_csv or as_json:
        _export(directory, result, as_json=as_json, total=admin.plain(total))
        return
    name_of = functools.lru_cache(user_name)
    rows = (
        [
            (size(used), max(mtime, atime)[:10], name_of(uid), found)
            for found, _type, _size, used, uid, _gid, mtime, atime in page
        ]
        for page in pages(directory, result)
    )
    if result.rows:
        print_table(("used", "last use", "user", "path"), rows, {0})
    files = "1 file" if total.files == 1 else f"{total.files:,} files"
    typer.echo(
        f"unused {'since' if '-' in older else 'for'} {older}: {size(total.used)} in {files}"
    )


@app.command()
def index(
    *,
    mode: Annotated[
        IndexMode | None, typer.Option(help="Run the index while it is used, always, or never.")
    ] = None,
    directory: Directory = ADMIN,
    as_json: Json = False,
) -> None:
    """Show the state of the file index, or choose when it runs.

    By default, the first query builds the index, and it is deleted after eight days without one.
    """
    state = call_admin(directory, admin.IndexSet(mode=mode) if mode else admin.IndexStatus())
    if as_json:
        typer.echo(json.dumps(admin.plain(state), indent=2))
        return
    detail = f": {state.scanned_records:,} records so far" if state.state == "building" else ""
    if state.age_s is not None:
        detail = f": {state.age_s:.0f} s behind, {size(state.disk_bytes)} on disk"
    typer.echo(f"{state.state} on {state.node} (mode {state.mode}){detail}")
    if state.error:
        typer.echo(f"! {state.error}")


def _number(text: str | None, parse: Callable[[str], int]) -> int | None:
    return None if text is None else min(parse(text), NUMBER_MAX)


def _export(directory: Path, result: Rows, *, as_json: bool, **fields: object) -> None:
    if as_json:
        rows = chain.from_iterable(pages(directory, result))
        files = (dict(zip(result.columns, row, strict=True)) for row in rows)
        print_json(files, age_s=result.age_s, **fields)
    else:
        print_csv(result.columns, pages(directory, result))


def _print_ranking(
    top: Consumers, title: str, label: Callable[[str], str], *, as_csv: bool, as_json: bool
) -> None:
    if as_json:
        typer.echo(json.dumps(admin.plain(top), indent=2))
    elif as_csv:
        values = [(label(c.name), c.used, c.size, c.files, c.directories) for c in top.rows]
        print_csv((title, "used", "size", "files", "directories"), [values])
    else:
        named = [*((label(c.name), c) for c in top.rows), ("total", top.total)]
        rows = [
            (size(c.used), f"{c.used / (top.total.used or 1):.0%}", f"{c.files:,}", name)
            for name, c in named
        ]
        print_table(("used", "share", "files", title), [rows], range(3))
