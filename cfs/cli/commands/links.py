"""`cfs admin links`: whether the connections to each node use RDMA or TCP."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import typer
from msgspec.structs import asdict
from rich.box import SIMPLE_HEAD
from rich.table import Table

from cfs.cli.calls import run_once
from cfs.cli.commands.jobs import ADMIN, Directory
from cfs.cli.commands.status import fetch
from cfs.cli.output.report import Json
from cfs.cli.output.screen import Console
from cfs.core.api.links import GetLinks
from cfs.core.api.methods import NODE_LINKS
from cfs.core.api.root import Status
from cfs.core.errors import CfsError
from cfs.fs.display.escaping import one_line

TIMEOUT_S = 15.0
CALLS_MAX = 32
WIDTH = 120


def links(directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Show which links use RDMA, and why the others use TCP.

    Each row counts the open connections from one machine to one node, as that node's kernel
    reports them.
    """
    nodes = run_once(_ask_nodes, directory, fetch(directory))
    if as_json:
        typer.echo(json.dumps({"nodes": nodes}, indent=2))
        return
    columns = "to", "from", "transport", "connections", "note"
    table = Table(*columns, header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for node in nodes:
        name = one_line(node["name"])
        if node["error"]:
            table.add_row(name, "all", "unknown", "", one_line(node["error"]))
        elif node["configured"] == "tcp":
            table.add_row(name, "all", "tcp", "", "the node is not configured for RDMA")
        for link in node["links"]:
            source = " ".join((link["address"], *link["members"]))
            cells = source, link["transport"], str(link["connections"]), link["reason"]
            table.add_row(name, *map(one_line, cells))
    Console(wide=WIDTH).print(table)


async def _ask_nodes(directory: Path, status: Status) -> list[dict[str, Any]]:
    import trio  # noqa: PLC0415 - slow imports

    from cfs.fs.node.process import Process  # noqa: PLC0415
    from cfs.net.tasks import open_tasks  # noqa: PLC0415

    pool, limit = Process(directory).pool, trio.Semaphore(CALLS_MAX)

    async def ask(node_id: int, row: dict[str, Any]) -> None:
        try:
            async with limit:
                reply, _ = await pool.call(node_id, NODE_LINKS, GetLinks(), timeout_s=TIMEOUT_S)
            row["links"] = [asdict(link) for link in reply.links]
        except CfsError as error:
            row["error"] = str(error)

    rows: list[dict[str, Any]] = []
    async with open_tasks() as nursery:
        await nursery.start(pool.run)
        async with open_tasks() as calls:
            for node in status.nodes:
                row = {"name": node.name, "configured": "tcp", "links": [], "error": ""}
                rows.append(row)
                if node.heartbeat is None or node.state == "down":
                    row.update(configured="unknown", error="the node sends no heartbeats")
                elif node.heartbeat.connections is not None:
                    row["configured"] = "rdma"
                    calls.start_soon(ask, node.node_id, row)
        nursery.cancel_scope.cancel()
    return rows
