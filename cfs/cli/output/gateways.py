"""Formats gateways, floating IP addresses and exports for the terminal."""

from __future__ import annotations

from collections.abc import Sequence

import typer
from rich.box import SIMPLE_HEAD
from rich.table import Table
from rich.text import Text

from cfs.cli.output.screen import Console
from cfs.core.api.gateways import GatewayStatus
from cfs.core.api.root import Status
from cfs.fs.display.escaping import one_line

PIPE_WIDTH = 200


def addresses_of(status: Status, gateway: GatewayStatus) -> list[str]:
    """Return the floating IP addresses that a gateway serves."""
    return [a.address for a in status.addresses if a.gateway == gateway.name]


def summary(status: Status, gateway: GatewayStatus) -> str:
    """Return a gateway's line in `cfs status`."""
    parts = [gateway.state]
    for service in gateway.services:
        count = len(service.clients)
        parts.append(f"{service.protocol} with {count} {'client' if count == 1 else 'clients'}")
    if addresses := addresses_of(status, gateway):
        parts.append(f"serves {' '.join(addresses)}")
    return one_line(f"gateway {gateway.name}: {', '.join(parts)}")


def print_table(columns: Sequence[str], rows: Sequence[Sequence[str]], empty: str) -> None:
    """Print rows of plain text, or the sentence `empty` if there are none."""
    if not rows:
        typer.echo(empty)
        return
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in columns:
        table.add_column(column, overflow="fold")
    for row in rows:
        table.add_row(*(Text(one_line(cell)) for cell in row))
    Console(wide=PIPE_WIDTH).print(table)
