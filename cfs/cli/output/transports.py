"""The line of `cfs status` that says how many connections use RDMA."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from cfs.core.api.root import Status
from cfs.fs.display.escaping import one_line


def lines(status: Status) -> Iterator[str]:
    """Yield the summary, unless no node is configured for RDMA."""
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
