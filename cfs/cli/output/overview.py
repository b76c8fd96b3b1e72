"""The status as people see it, on a terminal of any width.

A name, a figure or its unit is never cut: what does not fit is left out as a whole column, the
least needed first, and what is wrong stands in sentences below, wrapped. Of a large cluster a
terminal shows the nodes that need attention, and counts the others. Where there is no terminal
everything is there, a line each, for other programs to search.

What comes from the cluster (names, notes, errors) is shown as `cfs.cli.output.screen` has it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain

from rich.box import SIMPLE_HEAD
from rich.cells import cell_len
from rich.console import ConsoleOptions, RenderableType
from rich.table import Table
from rich.text import Text

from cfs.cli.output.screen import Console, one_line, styled
from cfs.cli.output.totals import size, totals, with_domains
from cfs.core import levels
from cfs.core.api.root import NodeStatus, Status, WorkerStatus

UNBOUNDED = 100_000
"""Columns where there is no terminal."""
ROWS_MAX = 40
"""Nodes that a terminal shows."""
SILENT_MS = 3000
BEHIND = 100
_COLOURS = {"ok": "green", "degraded": "yellow", "in": "green", "joining": "cyan"}
_RIGHT = frozenset({"leads", "free", "stored", "memory"})
_NODE_COLUMNS = (
    "node", "domain", "role", "state", "address", "leads", "free", "stored", "memory", "note",
)  # fmt: skip
_LEAST_NEEDED = ("memory", "leads", "stored", "address", "domain", "role", "free")
_DATA_COLUMNS = {
    "logical": "logical", "deduplicated": "deduplicated", "compressed": "compressed",
    "stored": "allocated", "capacity": "capacity", "free": "free",
}  # fmt: skip
_DATA_LEAST_NEEDED = ("compressed", "deduplicated", "logical", "capacity")


def show(found: Status) -> None:
    """Print the status."""
    console = Console(wide=UNBOUNDED)
    console.print(Overview(found, rows_max=ROWS_MAX if console.is_terminal else UNBOUNDED))


class Overview:
    """A status that rich can print; it is laid out for the width it is printed in."""

    def __init__(self, found: Status, *, rows_max: int = ROWS_MAX) -> None:
        self._found = found
        self._rows_max = rows_max

    def __rich_console__(
        self, _console: object, options: ConsoleOptions
    ) -> Iterator[RenderableType]:
        """Lay it out; see `rich.protocol`."""
        found = self._found
        yield _head(found, options.max_width)
        if (survives := _survives(found)) is not None:
            yield survives
        if found.site:
            yield Text(one_line(found.site))
        rows = [_cells(node, domain) for node, domain in with_domains(found)]
        shown, more = _chosen(found.nodes, rows, self._rows_max)
        yield from _nodes(shown, options.max_width)
        yield from more
        bytes_ = totals(found)
        figures = {c: size(bytes_[key]) for c, key in _DATA_COLUMNS.items()}
        yield _table([figures], _fitting([figures], options.max_width, _DATA_LEAST_NEEDED))
        yield Text(
            f"apart: {bytes_['inodes']} inodes, {size(bytes_['inline'])} inline until packed, "
            f"metadata {size(bytes_['meta_state'])}, logs {size(bytes_['meta_logs'])}, "
            f"indexes {size(bytes_['store_indexes'])}"
        )
        yield from (styled(f"! {one_line(problem)}", "yellow") for problem in found.problems)
        yield from (
            styled(one_line(f"worker {w.name} on {w.node}: {_doing(w)}"), "")
            for w in found.workers
            if w.last_error or w.state not in {"idle", "watching"}
        )


def _head(found: Status, width: int) -> Text:
    """Name the cluster and its health; what else there is room for in one line."""
    head = Text.assemble(
        "cluster ", (one_line(found.map.name), "bold"),
        "  health ", (found.health, f"bold {_COLOURS.get(found.health, 'red')}"),
    )  # fmt: skip
    profile = found.map.profile
    for more in (
        f"  profile {profile.data}+{profile.parity}", f"  {found.map.shard_count} shards",
        f"  epoch {found.map.epoch}  level {found.map.level} of {levels.newest()}",
    ):  # fmt: skip
        if head.cell_len + len(more) <= width:
            head.append(more)
    return head


def _doing(worker: WorkerStatus) -> str:
    return "; ".join(filter(None, (worker.state, worker.progress, worker.last_error)))


def _survives(found: Status) -> Text | None:
    """Say what may still be lost; None: the leader does not tell."""
    if found.survives is None or found.meta_survives is None:
        return None
    if found.survives < 0:
        return Text("more storage nodes are missing than all data survives", style="red")
    return Text(
        f"can lose {_count(found.survives, 'storage node')} and "
        f"{_count(found.meta_survives, 'metadata node')} now",
        style="" if found.survives else "yellow",
    )


def _count(count: int, what: str) -> str:
    return f"{count or 'no'} {what}" + "s" * (count > 1)


def _cells(node: NodeStatus, domain: str) -> dict[str, str]:
    beat = node.heartbeat
    store = beat.store if beat else None
    leads = str(sum(g.role == "leader" for g in beat.groups)) if beat and beat.groups else ""
    return {
        "node": one_line(node.name),
        "domain": one_line(domain) if domain != node.name else "",
        "role": node.role,
        "state": node.state,
        "address": node.address,
        "leads": leads,
        "free": size(store.free) if store else "",
        "stored": size(store.allocated) if store else "",
        "memory": size(beat.rss_anon) if beat else "",
        "note": one_line("; ".join(_notes(node))),
    }


def _notes(node: NodeStatus) -> list[str]:
    beat = node.heartbeat
    notes = list(beat.store.warnings) if beat and beat.store else []
    behind = max((g.committed - g.applied for g in beat.groups), default=0) if beat else 0
    if node.seen_ms_ago is None:
        notes.append("not heard of yet")
    elif node.seen_ms_ago > SILENT_MS:
        notes.append(f"silent for {node.seen_ms_ago // 1000} s")
    if behind > BEHIND:
        notes.append(f"{behind} entries behind")
    return notes


def _chosen(
    nodes: Sequence[NodeStatus], rows: list[dict[str, str]], rows_max: int
) -> tuple[list[dict[str, str]], list[Text]]:
    """Give the rows to show: all, or those that need attention; and a word on the others."""
    if len(rows) <= rows_max:
        return rows, []
    wanting = [row for row in rows if row["state"] != "in" or row["note"]]
    shown = (wanting or rows)[:rows_max]
    kept = {id(row) for row in shown}
    others = [n for n, row in zip(nodes, rows, strict=True) if id(row) not in kept]
    counts: dict[tuple[str, str], int] = {}
    for node in others:
        counts[node.role, node.state] = counts.get((node.role, node.state), 0) + 1
    said = ", ".join(f"{count} {role} {state}" for (role, state), count in counts.items())
    return shown, [Text(f"and {len(others)} more nodes ({said}): all are in cfs status | less")]


def _nodes(rows: list[dict[str, str]], width: int) -> Iterator[RenderableType]:
    """Lay out the nodes; notes that have no room beside them follow as lines."""
    columns = [c for c in _NODE_COLUMNS if c in ("node", "state") or any(row[c] for row in rows)]
    apart = "note" in columns and _width(rows, columns) > width
    if apart:
        columns.remove("note")
    columns = _fitting(rows, width, _LEAST_NEEDED, columns)
    if _width(rows, columns) <= width:
        yield _table(rows, columns)
    else:  # names as long as the terminal is wide
        yield from (Text(f"{row['node']}: {row['state']}") for row in rows)
    if apart:
        yield from (Text(f"{row['node']}: {row['note']}") for row in rows if row["note"])


def _fitting(
    rows: Sequence[Mapping[str, str]], width: int, least_needed: Iterable[str],
    columns: Iterable[str] = (),
) -> list[str]:  # fmt: skip
    """Leave columns out, the least needed first, until the others fit."""
    left = list(columns or rows[0])
    for column in least_needed:
        if _width(rows, left) <= width:
            break
        if column in left:
            left.remove(column)
    return left


def _width(rows: Sequence[Mapping[str, str]], columns: Iterable[str]) -> int:
    """Give how wide a table is: three blanks lie between columns, one at each side."""
    return sum(3 + max(map(cell_len, chain([c], (row[c] for row in rows)))) for c in columns) - 1


def _table(rows: Iterable[Mapping[str, str]], columns: Sequence[str]) -> Table:
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in columns:
        justify = "right" if column in _RIGHT or column in _DATA_COLUMNS else "left"
        table.add_column(column, justify=justify, overflow="fold")  # type: ignore[arg-type]
    for row in rows:
        table.add_row(*(_styled(column, row[column]) for column in columns))
    return table


def _styled(column: str, value: str) -> Text:
    return Text(value, style=_COLOURS.get(value, "red") if column == "state" else "")
