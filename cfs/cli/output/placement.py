"""Shows where data lies and where it would go: plans of a rebalance, failure domains."""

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
    typer.Option(help="What it fails with, largest unit first: zone1/rack2/host3; usual: its name"),
]


def show_plan(plan: Plan) -> None:
    """Print what a rebalance moves, by node, and what may fail afterwards."""
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in ("node", "domain", "groups now", "groups then"):
        table.add_column(column, justify="right" if column.startswith("groups") else "left")
    for node in plan.nodes:
        table.add_row(node.name, node.domain, str(node.now), str(node.then))
    console = Console(width=WIDTH)
    console.print(table)
    if plan.crowded:
        console.print(f"{plan.crowded} groups are spread over fewer units than there are")
    if plan.moves:
        console.print(f"{len(plan.moves)} group members move, about {size(plan.bytes)}")
    else:
        console.print("every node has its share: nothing moves")
    for line in exposed(plan.levels, plan.parity):
        console.print(line)


def exposed(levels: Sequence[tuple[int, str, int]], parity: int) -> list[str]:
    """Say of each level of failure domains whether the loss of a unit is survived.

    `levels`: from `domains.exposure`. Nothing to say where there is one level.
    """
    if len(levels) < 2:
        return []
    lines = []
    for count, name, most in levels:
        end = "any one may fail" if most <= parity else f"more than the {parity} that may be lost"
        lines.append(f"{count} domains like {name}: at most {most} of a group in one, {end}")
    return lines
