"""Sums the recent request statistics of all nodes (`cfs admin top`)."""

from __future__ import annotations

import msgspec

from cfs.core.api.admin import Usage, UsageRow
from cfs.core.api.cluster import NodeState
from cfs.core.api.insight import GetUsage, UsageReply
from cfs.core.api.methods import NODE_USAGE
from cfs.core.errors import CfsError
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.runtime.paths import Paths
from cfs.net.ports import Calls
from cfs.net.tasks import open_tasks
from cfs.net.usage import OTHERS

CALL_TIMEOUT_S = 2.0
ROWS_MAX = 20


class ClusterUsage:
    """Collects and sums the request statistics of all nodes."""

    def __init__(self, *, view: ClusterView, calls: Calls, paths: Paths) -> None:
        self._view = view
        self._calls = calls
        self._paths = paths

    async def gather(self) -> Usage:
        """Collect all nodes' request statistics, and return the top sources of load.

        These are the busiest rows of each dimension, with rates per second.
        """
        replies: dict[str, UsageReply] = {}
        silent: list[str] = []

        async def fetch(node: int, name: str) -> None:
            try:
                replies[name], _ = await self._calls.call(
                    node, NODE_USAGE, GetUsage(), timeout_s=CALL_TIMEOUT_S
                )
            except CfsError:
                silent.append(name)

        async with open_tasks() as nursery:
            for node in self._view.map.nodes:
                if node.state != NodeState.OUT:
                    nursery.start_soon(fetch, node.node_id, node.name)
        sums = _sums(replies)

        def busiest(dimension: str) -> tuple[UsageRow, ...]:
            rows = [row for (of, _), row in sums.items() if of == dimension]
            rows.sort(key=lambda row: (row.key == OTHERS, -row.ops, row.key))
            return tuple(rows[:ROWS_MAX])

        return Usage(
            silent=tuple(sorted(silent)),
            client=busiest("client"),
            directory=tuple([await self._named(row) for row in busiest("directory")]),
            user=busiest("user"),
            method=busiest("method"),
        )

    async def _named(self, row: UsageRow) -> UsageRow:
        if not row.key.isdecimal():
            return row
        return msgspec.structs.replace(row, key=await self._paths.path_of(int(row.key)))


def _sums(replies: dict[str, UsageReply]) -> dict[tuple[str, str], UsageRow]:
    sums: dict[tuple[str, str], dict[str, float]] = {}
    for reply in replies.values():
        for row in reply.rows:
            total = sums.setdefault(
                (row.dimension, row.key),
                {"ops": 0.0, "bytes_in": 0.0, "bytes_out": 0.0, "seconds": 0.0, "count": 0.0},
            )
            total["ops"] += row.count / reply.window_s
            total["bytes_in"] += row.bytes_in / reply.window_s
            total["bytes_out"] += row.bytes_out / reply.window_s
            total["seconds"] += row.seconds
            total["count"] += row.count
    return {
        (dimension, key): UsageRow(
            key=key,
            ops=round(total["ops"], 1),
            bytes_in=round(total["bytes_in"], 1),
            bytes_out=round(total["bytes_out"], 1),
            latency_ms=round(1000 * total["seconds"] / max(1.0, total["count"]), 3),
        )
        for (dimension, key), total in sums.items()
    }
