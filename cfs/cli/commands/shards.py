"""`cfs admin shards`: lists and adds metadata shards."""

from __future__ import annotations

import json
from typing import Annotated

import typer

from cfs.cli.calls import call_admin
from cfs.cli.commands.jobs import ADMIN, Detach, Directory, show_started
from cfs.cli.output.report import Events, Json
from cfs.cli.output.rows import print_table
from cfs.core.api import admin
from cfs.core.ids import SHARD_COUNT_MAX

app = typer.Typer(help="List or add metadata shards.", no_args_is_help=True)


@app.command("list")
def list_shards(directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """List the metadata shards with their sizes, leaders and replicas."""
    reply = call_admin(directory, admin.ShardList())
    if as_json:
        typer.echo(json.dumps(admin.plain(reply), indent=2))
        return
    rows = [(s.shard, s.inodes, s.leader or "-", ", ".join(s.replicas)) for s in reply.shards]
    print_table(("shard", "inodes", "leader", "replicas"), [rows], right=(0, 1))


@app.command("set")
def set_count(
    count: Annotated[int, typer.Argument(help="The new number of shards, at most 128.")],
    directory: Directory = ADMIN,
    detach: Detach = False,  # noqa: FBT002
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Raise the number of metadata shards while the cluster is in use.

    New directories use the added shards at once, and existing files stay where they are. A
    secondary site follows automatically. Shards cannot be removed.
    """
    if not 0 < count <= SHARD_COUNT_MAX:
        raise typer.BadParameter(f"a cluster can grow to 1 to 128 shards, not {count}")
    job = call_admin(directory, admin.ShardCountSet(count=count))
    show_started(directory, job.id, as_json=as_json, detach=detach)
