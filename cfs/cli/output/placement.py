"""Prints rebalance plans and the fault tolerance of failure domains."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import typer
from rich.box import SIMPLE_HEAD
from rich.table import Table

from cfs.cli.output.screen import Console
from cfs.cli.output.totals import size
from cfs.core.api.admin import Plan

WIDTH = 140
Domain = Annotated[
    str,
    typer.Option(
        help="Failure domain, such as zone1/rack2/host3. A new node defaults to its name."
    ),
]


def show_plan(plan: Plan) -> None:
    """Print a rebalance plan by node, and the resulting fault tolerance."""
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in ("node", "domain", "groups now", "groups after"):
        table.add_column(column, justify="right" if column.startswith("groups") else "left")
    for node in plan.nodes:
        table.add_row(node.name, node.domain, str(node.now), str(node.then))
    console = Console(width=WIDTH)
    console.print(table)
    if plan.crowded:
        console.print(f"{plan.crowded} groups span fewer failure domains than they could")
    if plan.moves:
        console.print(f"{len(plan.moves)} group members move, about {size(plan.bytes)}")
    for name, count in plan.disk_bytes.items():
        console.print(f"about {size(count)} move between the disks of {name}")
    if not (plan.moves or plan.disk_bytes):
        console.print("the cluster is balanced: nothing moves")
    for line in describe_tolerance(plan.levels, plan.parity):
        console.print(line)


def describe_tolerance(levels: Sequence[tuple[int, str, int]], parity: int) -> list[str]:
    """Describe, for each failure domain level, whether losing one domain is survivable.

    `levels` comes from `domains.exposure`. A flat topology yields no lines.
    """
    if len(levels) < 2:
        return []
    lines = []
    for count, name, most in levels:
        end = "any one may fail" if most <= parity else f"more than the {parity} that may be lost"
        lines.append(f"{count} domains like {name}: at most {most} of a group in one, {end}")
    return lines
