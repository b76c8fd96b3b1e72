"""`cfs admin top`: the current load by volume, client, directory, user and RPC method."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Annotated, Any

import typer
from rich.box import SIMPLE_HEAD
from rich.console import Group
from rich.table import Table

from cfs.cli.calls import call_admin
from cfs.cli.commands.jobs import ADMIN, Directory
from cfs.cli.output import watching
from cfs.cli.output.report import Json
from cfs.cli.output.screen import Console, styled
from cfs.cli.output.totals import size
from cfs.core.api import admin
from cfs.fs.display.escaping import one_line

WATCH_S = 2.0
WIDTH = 120
SHOWN = 8


def top(
    directory: Directory = ADMIN,
    watch: Annotated[bool, typer.Option("--watch", help="Refresh until Ctrl-C.")] = False,  # noqa: FBT002
    contended: Annotated[  # noqa: FBT002
        bool,
        typer.Option(
            "--contended", help="List the files that clients wait for or take from each other."
        ),
    ] = False,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Show the busiest volumes, clients, directories, users and methods.

    Use this to find the source of load. It shows operations, throughput and latency over the last
    few seconds.
    """
    request: admin.Request[Any] = admin.Contention() if contended else admin.Top()
    render: Callable[[Any], Group] = _render_contended if contended else _render
    if watch:
        watching.watch(
            lambda: call_admin(directory, request),
            render,
            admin.plain,
            every_s=WATCH_S,
            as_json=as_json,
        )
    reply = call_admin(directory, request)
    if as_json:
        typer.echo(json.dumps(admin.plain(reply), indent=2))
        return
    Console(wide=WIDTH).print(render(reply))


def _render_contended(shared: admin.SharedFiles) -> Group:
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    table.add_column("path", min_width=30, overflow="fold")
    for column in ("handovers/min", "holders", "waiting", "longest wait"):
        table.add_column(column, justify="right")
    for file in shared.files:
        waited_s = [waiter.waited_s for waiter in file.waiters]
        table.add_row(
            one_line(file.path),
            str(sum(row.leases + row.locks for row in file.handovers)),
            str(len(file.holders)),
            str(len(file.waiters)),
            f"{max(waited_s):.2f} s" if waited_s else "",
        )
    silent = [styled(f"! shard {n} does not respond", "yellow") for n in shared.silent_shards]
    return Group(table if shared.files else "no file is contended", *silent)


def _render(usage: admin.Usage) -> Group:
    parts: list[Any] = []
    for dimension, rows in (
        *([("volume", usage.volume)] if usage.volume else []),
        ("client", usage.client),
        ("directory", usage.directory),
        ("user", usage.user),
        ("method", usage.method),
    ):
        table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
        table.add_column(dimension, min_width=30)
        for column in ("ops/s", "in/s", "out/s", "latency"):
            table.add_column(column, justify="right")
        for row in rows[:SHOWN]:
            table.add_row(
                one_line(row.key),
                f"{row.ops:.1f}",
                size(int(row.bytes_in)),
                size(int(row.bytes_out)),
                f"{row.latency_ms:.2f} ms",
            )
        parts.append(table)
    parts += [styled(f"! {name} does not respond", "yellow") for name in usage.silent]
    return Group(*parts)
