"""`cfs admin top`: what the cluster is asked for now, by client, directory, user and method."""

from __future__ import annotations

import json
from typing import Annotated, Any

import typer
from rich.box import SIMPLE_HEAD
from rich.console import Group
from rich.table import Table

from cfs.cli.commands.jobs import ADMIN, Directory, ask_admin
from cfs.cli.output import watching
from cfs.cli.output.report import Json
from cfs.cli.output.screen import Console, one_line, styled
from cfs.cli.output.totals import size
from cfs.core.api import admin

WATCH_S = 2.0
WIDTH = 120
SHOWN = 8


def top(
    directory: Directory = ADMIN,
    watch: Annotated[bool, typer.Option("--watch", help="Refresh until ^C.")] = False,  # noqa: FBT002
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Show operations, bytes and latency of the last seconds, the busiest first."""
    if watch:
        watching.watch(
            lambda: ask_admin(directory, admin.Top()), _render, admin.plain, every_s=WATCH_S,
            as_json=as_json,
        )  # fmt: skip
    told = ask_admin(directory, admin.Top())
    if as_json:
        typer.echo(json.dumps(admin.plain(told), indent=2))
        return
    Console(wide=WIDTH).print(_render(told))


def _render(told: admin.Usage) -> Group:
    parts: list[Any] = []
    for dimension, rows in (
        ("client", told.client), ("directory", told.directory), ("user", told.user),
        ("method", told.method),
    ):  # fmt: skip
        table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
        table.add_column(dimension, min_width=30)
        for column in ("ops/s", "in/s", "out/s", "latency"):
            table.add_column(column, justify="right")
        for row in rows[:SHOWN]:
            table.add_row(
                one_line(row.key), f"{row.ops:.1f}", size(int(row.bytes_in)),
                size(int(row.bytes_out)), f"{row.latency_ms:.2f} ms",
            )  # fmt: skip
        parts.append(table)
    parts += [styled(f"! {name} does not answer", "yellow") for name in told.silent]
    return Group(*parts)
