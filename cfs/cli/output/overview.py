"""Lays out the cluster status for a terminal of any width.

Names, numbers and units are never truncated. Columns that do not fit are dropped, least important
first, and problems are printed below as wrapped sentences. For a large cluster, a terminal shows
the nodes that need attention and counts the rest. Redirected output is complete, with one line per
item, so that it can be searched.

Text from the cluster (names, notes, errors) is escaped by `cfs.cli.output.screen`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain

from rich.box import SIMPLE_HEAD
from rich.cells import cell_len
from rich.console import ConsoleOptions, RenderableType
from rich.table import Table
from rich.text import Text

from cfs.cli.output import classes, data_paths, gateways, tier
from cfs.cli.output.screen import Console, styled
from cfs.cli.output.totals import size
from cfs.core import levels
from cfs.core.api.root import NodeStatus, Status
from cfs.core.api.workers import WorkerStatus
from cfs.fs.display import tolerance
from cfs.fs.display.escaping import one_line
from cfs.fs.display.totals import totals, with_domains

UNBOUNDED = 100_000
"""The output width when standard output is not a terminal."""
ROWS_MAX = 40
"""Maximum number of nodes that `cfs status` lists on a terminal."""
SILENT_MS = 3000
BEHIND = 100
_COLOURS = {"ok": "green", "degraded": "yellow", "in": "green", "joining": "cyan"}
_RIGHT = frozenset({"leads", "free", "writable", "stored", "memory"})
_NODE_COLUMNS = (
    "node",
    "domain",
    "role",
    "state",
    "address",
    "leads",
    "free",
    "stored",
    "memory",
    "note",
)
_LEAST_NEEDED = ("memory", "leads", "stored", "address", "domain", "role", "free")
_DATA_COLUMNS = {
    "logical": "logical",
    "deduplicated": "deduplicated",
    "compressed": "compressed",
    "stored": "allocated",
    "capacity": "capacity",
    "free": "free",
}
_DATA_LEAST_NEEDED = ("compressed", "deduplicated", "logical", "capacity", "stored")


def show(status: Status) -> None:
    """Print the cluster status."""
    console = Console(wide=UNBOUNDED)
    console.print(Overview(status, rows_max=ROWS_MAX if console.is_terminal else UNBOUNDED))


class Overview:
    """A rich renderable of the cluster status that adapts to the available width."""

    def __init__(self, status: Status, *, rows_max: int = ROWS_MAX) -> None:
        self._status = status
        self._rows_max = rows_max

    def __rich_console__(
        self, _console: object, options: ConsoleOptions
    ) -> Iterator[RenderableType]:
        """Yield the lines and tables of the cluster status for the rich library to print.

        See `rich.protocol`.
        """
        status = self._status
        yield _head(status, options.max_width)
        yield from _survives(status)
        if status.site:
            yield Text(one_line(status.site))
        rows = [_cells(node, domain) for node, domain in with_domains(status)]
        shown, more = _select_rows(status.nodes, rows, self._rows_max)
        yield from _nodes(shown, options.max_width)
        yield from more
        if status.volume:
            yield from _for_tenant(status)
            return
        bytes_ = totals(status)
        sizes = {c: size(bytes_[key]) for c, key in _DATA_COLUMNS.items()}
        if status.writable is not None:
            sizes["writable"] = size(status.writable)
        yield _table([sizes], _fitting([sizes], options.max_width, _DATA_LEAST_NEEDED))
        yield Text(
            f"other: {bytes_['inodes']} inodes, {size(bytes_['inline'])} inline until packed, "
            f"metadata {size(bytes_['meta_state'])}, logs {size(bytes_['meta_logs'])}, "
            f"indexes {size(bytes_['store_indexes'])}"
        )
        yield from (Text(classes.summary(status, each)) for each in status.classes)
        yield from map(Text, data_paths.lines(status))
        yield from map(Text, _rdma_lines(status))
        if status.tier is not None:
            yield Text(tier.summary(status.tier))
        yield from (Text(gateways.summary(status, gateway)) for gateway in status.gateways)
        for line in status.summary:
            yield styled(f"! {one_line(line)}", "yellow")
        yield from (
            styled(one_line(f"worker {w.name} on {w.node}: {_activity(w)}"), "")
            for w in status.workers
            if w.last_error or w.state not in {"idle", "watching"}
        )


def _head(status: Status, width: int) -> Text:
    """Return the first line of `cfs status`: cluster name, health, and the details that fit."""
    head = Text.assemble(
        "cluster ",
        (one_line(status.map.name), "bold"),
        "  health ",
        (status.health, f"bold {_COLOURS.get(status.health, 'red')}"),
    )
    profile = status.map.profile
    for more in (
        f"  profile {profile.data}+{profile.parity}",
        f"  {status.map.shard_count} shards",
        f"  epoch {status.map.epoch}  level {status.map.level} of {levels.newest()}",
    ):
        if head.cell_len + len(more) <= width:
            head.append(more)
    return head


def _for_tenant(status: Status) -> Iterator[Text]:
    """Yield what a tenant sees in place of the cluster's totals, problems and workers."""
    usage = f": {size(status.logical_bytes)} in {status.inodes} inodes" if status.inodes else ""
    yield Text(f"volume {one_line(status.volume)}{usage}")
    for problem in status.problems:
        yield styled(f"! {one_line(problem)}", "yellow")
    if status.health != "ok":
        yield styled("! the cluster has a problem: ask its administrator", "yellow")


def _activity(worker: WorkerStatus) -> str:
    return "; ".join(filter(None, (worker.state, worker.progress, worker.last_error)))


def _survives(status: Status) -> Iterator[Text]:
    """Describe how many more failures the cluster can survive, if it reports that."""
    if (status.survives or 0) < 0:
        yield Text(
            "more fragments are lost, offline or unverified than the redundancy covers", style="red"
        )
    elif losses := tolerance.describe(status):
        weaker = f"; {status.weaker} is the weaker" if status.weaker else ""
        is_redundant = status.survives or status.disks_survive
        yield Text(f"can lose {losses} now{weaker}", style="" if is_redundant else "yellow")
    yield from (Text(one_line(remark)) for remark in tolerance.remarks(status))


def _cells(node: NodeStatus, domain: str) -> dict[str, str]:
    heartbeat = node.heartbeat
    store = heartbeat.store if heartbeat else None
    leads = (
        str(sum(g.role == "leader" for g in heartbeat.groups))
        if heartbeat and heartbeat.groups
        else ""
    )
    return {
        "node": one_line(node.name),
        "domain": one_line(domain) if domain != node.name else "",
        "role": node.role,
        "state": node.state,
        "address": node.address,
        "leads": leads,
        "free": size(store.free) if store else "",
        "stored": size(store.allocated) if store else "",
        "memory": size(heartbeat.rss_anon) if heartbeat else "",
        "note": one_line("; ".join(_notes(node))),
    }


def _notes(node: NodeStatus) -> list[str]:
    heartbeat = node.heartbeat
    notes = list(heartbeat.store.warnings) if heartbeat and heartbeat.store else []
    behind = max((g.committed - g.applied for g in heartbeat.groups), default=0) if heartbeat else 0
    if node.seen_ms_ago is None:
        notes.append("no heartbeat yet")
    elif node.seen_ms_ago > SILENT_MS:
        notes.append(f"silent for {node.seen_ms_ago // 1000} s")
    if behind > BEHIND:
        notes.append(f"{behind} entries behind")
    return notes


def _select_rows(
    nodes: Sequence[NodeStatus], rows: list[dict[str, str]], rows_max: int
) -> tuple[list[dict[str, str]], list[Text]]:
    """Select the node rows to show, preferring unhealthy nodes, and summarise the rest."""
    if len(rows) <= rows_max:
        return rows, []
    unhealthy = [row for row in rows if row["state"] != "in" or row["note"]]
    shown = (unhealthy or rows)[:rows_max]
    kept = {id(row) for row in shown}
    others = [n for n, row in zip(nodes, rows, strict=True) if id(row) not in kept]
    counts: dict[tuple[str, str], int] = {}
    for node in others:
        counts[node.role, node.state] = counts.get((node.role, node.state), 0) + 1
    message = ", ".join(f"{count} {role} {state}" for (role, state), count in counts.items())
    return shown, [Text(f"and {len(others)} more nodes ({message}): all are in cfs status | less")]


def _nodes(rows: list[dict[str, str]], width: int) -> Iterator[RenderableType]:
    """Render the node table, moving the notes below it if they do not fit."""
    columns = [c for c in _NODE_COLUMNS if c in ("node", "state") or any(row[c] for row in rows)]
    notes_below = "note" in columns and _width(rows, columns) > width
    if notes_below:
        columns.remove("note")
    columns = _fitting(rows, width, _LEAST_NEEDED, columns)
    if _width(rows, columns) <= width:
        yield _table(rows, columns)
    else:  # names as long as the terminal is wide
        yield from (Text(f"{row['node']}: {row['state']}") for row in rows)
    if notes_below:
        yield from (Text(f"{row['node']}: {row['note']}") for row in rows if row["note"])


def _fitting(
    rows: Sequence[Mapping[str, str]],
    width: int,
    least_needed: Iterable[str],
    columns: Iterable[str] = (),
) -> list[str]:
    """Return the table columns that fit the terminal, dropping the least important first."""
    left = list(columns or rows[0])
    for column in least_needed:
        if _width(rows, left) <= width:
            break
        if column in left:
            left.remove(column)
    return left


def _width(rows: Sequence[Mapping[str, str]], columns: Iterable[str]) -> int:
    """Return a table's width, with three spaces between columns and one at each side."""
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


def _rdma_lines(status: Status) -> Iterator[str]:
    """Yield how many connections use RDMA, unless no node is configured for it."""
    live = [n.heartbeat.connections for n in status.nodes if n.heartbeat and n.state != "down"]
    offering = [counts for counts in live if counts is not None]
    if not offering:
        return
    totals: Counter[str] = Counter()
    for counts in offering:
        totals.update(counts)
    parts = [f"{count} {transport}" for transport, count in sorted(totals.items())]
    if not all(offering):
        parts.append("some unknown")
    yield one_line(
        f"RDMA: on {len(offering)} of {len(live)} nodes; their connections: {', '.join(parts)} "
        "(cfs admin links)"
    )
