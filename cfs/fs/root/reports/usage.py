"""Sums the recent request statistics of all nodes (`cfs admin top`)."""

from __future__ import annotations

import msgspec

from cfs.core.api.admin import Usage, UsageRow
from cfs.core.api.cluster import NodeState
from cfs.core.api.insight import GetUsage, UsageReply
from cfs.core.api.methods import NODE_USAGE
from cfs.core.api.volumes import DEFAULT_NAME
from cfs.core.errors import CfsError
from cfs.core.ids import DEFAULT_VOLUME
from cfs.core.root import records, volumes
from cfs.core.root.records import CertificateRecord
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.runtime.paths import Paths
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.ports import Calls
from cfs.net.tasks import open_tasks
from cfs.net.usage import OTHERS

CALL_TIMEOUT_S = 2.0
ROWS_MAX = 20


class ClusterUsage:
    """Collects and sums the request statistics of all nodes."""

    def __init__(
        self, *, view: ClusterView, calls: Calls, paths: Paths, replica: RootReplica
    ) -> None:
        self._replica = replica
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
        sums = _sums(replies, self._tenants())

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
            volume=busiest("volume"),
        )

    def _tenants(self) -> dict[str, str]:
        """Return the name of each tenant's volume, by the tenant's name."""
        state = self._replica.state
        names = {DEFAULT_VOLUME: DEFAULT_NAME} | {v.number: v.name for v in volumes.read_all(state)}
        return {
            issued.name: names[issued.scope.volume]
            for issued in records.get_all(state, CertificateRecord, records.CERTIFICATE_PREFIX)
            if issued.scope.tenant and not issued.revoked and issued.scope.volume in names
        }

    async def _named(self, row: UsageRow) -> UsageRow:
        if not row.key.isdecimal():
            return row
        return msgspec.structs.replace(row, key=await self._paths.path_of(int(row.key)))


def _sums(
    replies: dict[str, UsageReply], tenants: dict[str, str]
) -> dict[tuple[str, str], UsageRow]:
    sums: dict[tuple[str, str], dict[str, float]] = {}
    for reply in replies.values():
        by_volume = [
            msgspec.structs.replace(row, dimension="volume", key=tenants[row.key])
            for row in reply.rows
            if row.dimension == "client" and row.key in tenants
        ]
        for row in (*reply.rows, *by_volume):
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
