"""`cfs admin scrub`, `fsck` and `findings`: verify stored data and metadata."""

from __future__ import annotations

import json
import os
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

import typer
from msgspec.structs import replace
from rich.box import SIMPLE_HEAD
from rich.table import Table

from cfs.cli.calls import call_admin
from cfs.cli.commands.jobs import ADMIN, Detach, Directory, MaxRate, start_and_follow
from cfs.cli.member_names import member_named
from cfs.cli.output.report import Events, Json
from cfs.cli.output.screen import Console
from cfs.core.api import admin
from cfs.core.api.cluster import Role
from cfs.core.errors import NotFound, Refused
from cfs.fs.display.escaping import one_line
from cfs.fs.node.discovery import mount_of

WIDTH = 160


def scrub(
    path: Annotated[
        str, typer.Argument(help="Only this file or tree: a path on a mount, or from the CFS root.")
    ] = "",
    node: Annotated[
        str, typer.Option(help="Only this storage node; a machine's name works too.")
    ] = "",
    everything: Annotated[  # noqa: FBT002
        bool, typer.Option("--all", help="Scrub the entire cluster (the default).")
    ] = False,
    deep: Annotated[  # noqa: FBT002
        bool,
        typer.Option("--deep", help="Also cross-check fragments and replicas. Reads data twice."),
    ] = False,
    repair: Annotated[  # noqa: FBT002
        bool, typer.Option("--repair/--report", help="Repair damage, or only report it.")
    ] = True,
    max_rate: MaxRate = "",
    detach: Detach = False,  # noqa: FBT002
    as_json: Events = False,  # noqa: FBT002
    directory: Directory = ADMIN,
) -> None:
    """Verify stored data, and repair damage from redundancy.

    Nodes also scrub automatically in the background. Run this after a hardware fault or a restore,
    or to check specific files.
    """
    if sum((bool(path), bool(node), everything)) > 1:
        raise Refused("choose one of PATH, --node and --all")
    spec: dict[str, Any] = {"deep": deep or bool(path), "repair": repair}
    if path:
        inside = path_inside(path)
        spec["path"] = inside
        spec["ino"] = call_admin(directory, admin.Resolve(path=inside)).ino
    if node:
        node = member_named(directory, node, [Role.STORAGE])
        nodes = call_admin(directory, admin.NodeList()).nodes
        ids = [n.node for n in nodes if n.name == node and n.role == "storage"]
        if not ids:
            raise NotFound(f"there is no storage node {node}; see cfs node list")
        spec["nodes"] = ids
    start_and_follow(directory, "scrub", spec, rate=max_rate, as_json=as_json, detach=detach)
    if not as_json and not detach:
        _show(call_admin(directory, admin.FindingList(files=True)), empty="nothing is wrong")


def fsck(
    repair: Annotated[  # noqa: FBT002
        bool, typer.Option("--repair/--report", help="Make safe repairs, or only report.")
    ] = False,
    detach: Detach = False,  # noqa: FBT002
    as_json: Events = False,  # noqa: FBT002
    directory: Directory = ADMIN,
) -> None:
    """Check the consistency of the metadata, online.

    Checks directory entries, link counts, orphans, parent pointers, extents and totals. Run this
    after restoring or recovering metadata nodes.
    """
    start_and_follow(directory, "fsck", {"repair": repair}, as_json=as_json, detach=detach)
    if not as_json and not detach:
        reply = call_admin(directory, admin.FindingList())
        _show(replace(reply, unverified=()), empty="nothing is wrong")  # fsck reads no fragment


def findings(
    directory: Directory = ADMIN,
    every: Annotated[bool, typer.Option("--all", help="Include resolved findings.")] = False,  # noqa: FBT002
    files: Annotated[bool, typer.Option("--files", help="List the files at risk.")] = False,  # noqa: FBT002
    accept_loss: Annotated[  # noqa: FBT002
        bool, typer.Option("--accept-loss", help="Stop reporting the data that is lost now.")
    ] = False,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """List lost data, and the other faults that checks, repairs and reads have found.

    Lost data lowers the health until it is back, its files are deleted, or you accept the loss.
    Accepting changes no file: the lost parts stay unreadable.
    """
    if accept_loss:
        call_admin(directory, admin.AcceptLosses())
    reply = call_admin(directory, admin.FindingList(all=every, files=files))
    if as_json:
        typer.echo(json.dumps(admin.plain(reply), indent=2))
    else:
        _show(reply, empty="nothing was found" if every else "nothing is wrong")


def path_inside(path: str) -> str:
    """Convert a path on a mount to a path from the CFS root; return others unchanged."""
    absolute = Path(path).absolute()
    absolute = (
        Path(os.path.realpath(absolute.parent)) / absolute.name
    )  # do not follow a final symlink
    mount = mount_of(absolute)
    return path if mount is None else str(mount.inside / absolute.relative_to(mount.point))


def _show(reply: admin.Findings, *, empty: str) -> None:
    if reply.findings:
        _show_rows(reply)
    else:
        typer.echo("no findings are open" if reply.accepted or reply.unverified else empty)
    if reply.accepted:
        typer.echo(
            f"the loss of {reply.accepted} segments was accepted: cfs admin findings --all --files "
            "lists their files"
        )
    if reply.unverified:
        names = one_line(", ".join(reply.unverified))
        typer.echo(f"the fragments of {names} are not accounted for yet: see cfs status")


def _show_rows(reply: admin.Findings) -> None:
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in ("what", "where", "since", "state", "detail"):
        table.add_column(column, overflow="fold")
    for row in reply.findings:
        since = datetime.fromtimestamp(row.since_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%SZ")
        detail = one_line(row.detail)
        if row.files:
            detail += "\nfiles at risk: " + ", ".join(map(one_line, row.files))
        table.add_row(row.what, one_line(row.where), since, row.state, detail)
    Console(wide=WIDTH).print(table)
    if reply.overflow:
        typer.echo(f"{reply.overflow} more findings were not recorded: repair these first")
