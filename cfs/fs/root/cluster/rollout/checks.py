"""Judges upgraded nodes by the request totals in their heartbeats. The functions are pure.

Latency is compared with the slowest node of the old version, both before the upgrade and during the
soak, so that neither slower hardware nor a rise in load looks like a regression.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from cfs.core.api.root import NodeStatus, RequestTotals

REQUESTS_MIN = 20
"""The fewest requests of an RPC method from which an upgrade judges its latency and errors."""
FAILED_SHARE_MAX = 0.05
LATENCY_FLOOR_S = 0.02
"""The floor of the baseline latency with which upgraded nodes are compared.

Below it, a few slow syncs would multiply the mean.
"""

Requests = Mapping[str, RequestTotals]
"""One node's request totals by RPC method."""


def requests_since(before: Iterable[NodeStatus], now: Iterable[NodeStatus]) -> dict[int, Requests]:
    """Return each node's RPC totals for the interval between two cluster status samples.

    The totals of a node that started later count from its start.
    """
    earlier = {
        (n.node_id, n.heartbeat.started_ms): n.heartbeat.requests for n in before if n.heartbeat
    }
    return {
        n.node_id: _subtract(
            n.heartbeat.requests, earlier.get((n.node_id, n.heartbeat.started_ms), {})
        )
        for n in now
        if n.heartbeat
    }


def raise_baseline(baseline_s: Mapping[str, float], nodes: Iterable[Requests]) -> dict[str, float]:
    """Return each RPC method's baseline latency, raised to the slowest node's mean."""
    raised = dict(baseline_s)
    for requests in nodes:
        for method, totals in requests.items():
            if totals.count >= REQUESTS_MIN:
                raised[method] = max(raised.get(method, 0.0), totals.seconds / totals.count)
    return raised


def internal_errors(node: NodeStatus) -> str:
    """Describe the unexpected exceptions of a node's request handlers; empty if it had none."""
    count = node.heartbeat.counters.get("handler_bug", 0) if node.heartbeat else 0
    return f"had {count} internal errors (handler_failed in its log)" if count else ""


def regression(requests: Requests, baseline_s: Mapping[str, float], max_slowdown: float) -> str:
    """Describe an RPC method that fails too often or is too slow since the upgrade, if any."""
    for method, totals in sorted(requests.items()):
        if totals.count < REQUESTS_MIN:
            continue
        if totals.failed > FAILED_SHARE_MAX * totals.count:
            return f"failed {totals.failed} of {totals.count} {method} requests"
        mean_s, old_s = totals.seconds / totals.count, baseline_s.get(method)
        if old_s is not None and mean_s > max_slowdown * max(old_s, LATENCY_FLOOR_S):
            return (
                f"took {1000 * mean_s:.0f} ms per {method} request, and the old version "
                f"{1000 * old_s:.0f} ms (--max-slowdown {max_slowdown:g})"
            )
    return ""


def _subtract(now: Requests, before: Requests) -> Requests:
    difference = {}
    for method, new in now.items():
        old = before.get(method, RequestTotals())
        difference[method] = RequestTotals(
            count=new.count - old.count,
            failed=new.failed - old.failed,
            seconds=new.seconds - old.seconds,
        )
    return difference
