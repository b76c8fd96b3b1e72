"""`cfs explain PATH`: a file's data placement, redundancy and contention."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from typing import Annotated

import typer
from rich.box import SIMPLE_HEAD
from rich.table import Table
from rich.text import Text

from cfs.cli import local_losses
from cfs.cli.calls import call_admin
from cfs.cli.commands.scrub import path_inside
from cfs.cli.location import ADMIN, AdministratorOrUser
from cfs.cli.output.report import Json
from cfs.cli.output.screen import Console, styled
from cfs.cli.output.totals import size
from cfs.core.api import admin
from cfs.core.errors import CfsError
from cfs.fs.display import kept_space
from cfs.fs.display.escaping import one_line

WIDTH = 150
_Client = admin.Holder | admin.Waiter | admin.Handovers


def explain(
    path: Annotated[str, typer.Argument(help="A path on a mount, or from the CFS root.")],
    directory: AdministratorOrUser = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Show where a file's data is stored.

    Use this when a file is slow or unreadable. It shows the nodes that hold each fragment, the
    current redundancy, slow or offline nodes, the clients that hold or wait for leases and locks,
    and how often the file or directory changed hands in the last minute. For any user, it also
    names what this machine's mount has lost there, and the programs that it has stopped.
    """
    found = local_losses.find(path)
    try:
        details = call_admin(directory, admin.Explain(path=path_inside(path)))
    except CfsError:
        local_losses.show(found, as_error=as_json)
        raise
    if as_json:
        local = {"local_losses": found} if found else {}
        typer.echo(json.dumps(admin.plain(details) | local, indent=2))
        return
    _show(Console(wide=WIDTH), path, details)
    local_losses.show(found)


def _show(console: Console, path: str, details: admin.Explained) -> None:
    console.print(
        f"{one_line(path)}: {_describe(details)}, inode {details.ino}, "
        f"{_count(details.links, 'link')}; "
        f"shard {details.shard} on {', '.join(details.replicas)}",
        soft_wrap=True,
    )
    if details.storage_class:
        console.print(f"  storage class {one_line(details.storage_class)}")
    tiered = sum(row.bytes for row in details.segments or () if row.tiered)
    stored = f"in segments, {size(tiered)} of those below in the tier's bucket" if tiered else ""
    for kind, count in (details.bytes or {}).items():
        where = {"hole": "in holes", "inline": "in the metadata store until packed"}
        console.print(
            f"  {size(count)} {where.get(kind, stored or 'in segments on storage nodes')}"
        )
    if details.segments:
        _segments(console, details.segments)
    if details.segments and details.segments_not_shown:
        console.print(f"and {details.segments_not_shown} more segments")
        if isinstance(spare := details.survives, int):
            sure = f"survives the loss of {_losses(spare, details.disks_survive or 0)}"
            console.print(f"the whole file {sure if spare >= 0 else 'may be unreadable'}")
    for name, took in (details.slow or {}).items():
        message = "does not respond" if took is None else f"took {took} ms to respond"
        console.print(styled(f"! storage node {name} {message}", "yellow"))
    for description in details.slow_disks or ():
        console.print(styled(f"! {description}", "yellow"))
    _clients(console, details)
    for wait in details.waits:
        console.print(styled(f"! a read may wait: {wait}", "yellow"))
    for usage in details.silent_sessions:
        console.print(styled(f"! {kept_space.describe(usage)}", "yellow"), soft_wrap=True)


def _clients(console: Console, details: admin.Explained) -> None:
    waiters, handovers = details.waiters or (), details.handovers or ()
    rows: list[_Client] = [*details.holders, *waiters, *handovers]
    sessions = Counter(name for name, _ in {(row.name, row.session) for row in rows})

    def client(row: _Client) -> str:
        if not row.name:
            return f"session {row.session}"
        return one_line(row.name) + f" (session {row.session})" * (sessions[row.name] > 1)

    for holder in details.holders:
        silent = f", silent for {holder.silent_s:.1f} s" if holder.silent_s > 2 else ""
        console.print(f"held by {client(holder)}: {holder.holds}{silent}")
    for waiter in waiters:
        console.print(f"wanted by {client(waiter)}: {waiter.wants}, for {waiter.waited_s:.2f} s")
    if total := sum(row.leases + row.locks for row in handovers):
        console.print(f"changed hands {_count(total, 'time')} in the last minute")
    for row in handovers:
        counts = f"{_count(row.leases, 'lease')}, {_count(row.locks, 'lock')}"
        console.print(f"  given up by {client(row)}: {counts}")


def _segments(console: Console, rows: Sequence[admin.SegmentRow]) -> None:
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    first = ("segment", "class") if rows[0].storage_class else ("segment",)
    for column in (*first, "form", "bytes here", "fragments", "survives the loss of"):
        table.add_column(column)
    for row in rows:
        belongs = row.belongs_on if "+" in row.form else ()
        places = Text("  ").join(
            Text.assemble(
                f"{index}:",
                "+".join(_holder(row, node) for node in nodes) or _missing(belongs, int(index)),
            )
            for index, nodes in row.fragments.items()
        )
        spare, disks = row.survives, row.disks_survive or 0
        safe: str | Text = _losses(spare, disks)
        if max(spare, disks) <= 0:
            safe = styled("none" if spare == 0 else "LOST", "red")
        names = (row.segment, row.storage_class) if row.storage_class else (row.segment,)
        table.add_row(*names, "tiered" if row.tiered else row.form, size(row.bytes), places, safe)
    console.print(table)


def _losses(nodes: int, disks: int) -> str:
    """Describe what may fail. `disks` is 0 unless a machine holds several fragments."""
    if not disks:
        return _count(nodes, "node")
    return f"{_count(nodes, 'machine')} or " * (nodes > 0) + _count(disks, "disk")


def _holder(row: admin.SegmentRow, node: str) -> str:
    fault = "(misplaced)" if node in row.misplaced else "(damaged)" if node in row.damaged else ""
    return one_line(node) + fault


def _missing(belongs: Sequence[str], index: int) -> Text:
    where = f"({belongs[index]})" if index < len(belongs) else ""
    return styled(f"missing{where}", "red")


def _count(count: int, noun: str) -> str:
    return f"{count} {noun}" + "s" * (count != 1)


def _describe(details: admin.Explained) -> str:
    if details.kind == "directory":
        return f"directory of {details.size} entries"
    if details.kind == "link":
        return f"link to {one_line(details.target)}"
    return f"{details.kind} of {size(details.size)}" if details.bytes is not None else details.kind
