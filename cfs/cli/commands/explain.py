"""`cfs explain PATH`: where a file's bytes are, how safe they are, why reading it might wait."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Annotated

import typer
from rich.box import SIMPLE_HEAD
from rich.table import Table
from rich.text import Text

from cfs.cli.commands.jobs import ADMIN, Directory, ask_admin
from cfs.cli.commands.scrub import path_inside
from cfs.cli.output.report import Json
from cfs.cli.output.screen import Console, one_line, styled
from cfs.cli.output.totals import size
from cfs.core.api import admin

WIDTH = 150


def explain(
    path: Annotated[str, typer.Argument(help="A path on a mount, or in CFS.")],
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Show where every byte of a file is, its redundancy now, who is slow, and who holds it."""
    told = ask_admin(directory, admin.Explain(path=path_inside(path)))
    if as_json:
        typer.echo(json.dumps(admin.plain(told), indent=2))
        return
    _show(Console(wide=WIDTH), path, told)


def _show(console: Console, path: str, told: admin.Explained) -> None:
    console.print(
        f"{one_line(path)}: {_described(told)}, inode {told.ino}, "
        f"{_count(told.links, 'name')}; "
        f"shard {told.shard} on {', '.join(told.replicas)}",
        soft_wrap=True,
    )
    for kind, count in (told.bytes or {}).items():
        where = {"hole": "nowhere (holes)", "inline": "in the metadata store until packed"}
        console.print(f"  {size(count)} {where.get(kind, 'in segments on storage nodes')}")
    if told.segments:
        _segments(console, told.segments)
    if told.segments and told.segments_not_shown:
        console.print(f"and {told.segments_not_shown} more segments")
    for name, took in (told.slow or {}).items():
        said = "does not answer" if took is None else f"took {took} ms to answer"
        console.print(styled(f"! storage node {name} {said}", "yellow"))
    for holder in told.holders:
        silent = f", silent for {holder.silent_s:.1f} s" if holder.silent_s > 2 else ""
        name = holder.name or f"session {holder.session}"
        console.print(f"held by {one_line(name)}: {holder.holds}{silent}")
    for wait in told.waits:
        console.print(styled(f"! a read may wait: {wait}", "yellow"))


def _segments(console: Console, rows: Sequence[admin.SegmentRow]) -> None:
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in ("segment", "form", "bytes here", "fragments", "survives the loss of"):
        table.add_column(column)
    for row in rows:
        belongs = row.belongs_on if "+" in row.form else ()
        places = Text("  ").join(
            Text.assemble(
                f"{index}:", "+".join(map(one_line, nodes)) or _missing(belongs, int(index))
            )
            for index, nodes in row.fragments.items()
        )
        spare = row.survives
        safe = (
            _count(spare, "node") if spare > 0 else styled("none" if spare == 0 else "LOST", "red")
        )
        table.add_row(row.segment, row.form, size(row.bytes), places, safe)
    console.print(table)


def _missing(belongs: Sequence[str], index: int) -> Text:
    where = f"({belongs[index]})" if index < len(belongs) else ""
    return styled(f"missing{where}", "red")


def _count(count: int, what: str) -> str:
    return f"{count} {what}" + "s" * (count != 1)


def _described(told: admin.Explained) -> str:
    if told.kind == "directory":
        return f"directory of {told.size} entries"
    if told.kind == "link":
        return f"link to {one_line(told.target)}"
    return f"{told.kind} of {size(told.size)}" if told.bytes is not None else told.kind
