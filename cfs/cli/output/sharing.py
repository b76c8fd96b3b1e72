"""Formats the results of the sharing workloads of `cfs bench`."""

from __future__ import annotations

from cfs.cli.output.totals import size
from cfs.fs.readiness.sharing import Result

_ROW = "{:17} {:>13} {:>8} {:>8} {:>8} {:>8}"
HEADING = _ROW.format("workload", "throughput", "ops/s", "RPCs", "recalls", "commits")


def lines(result: Result) -> list[str]:
    """Return a workload's row, followed by a line for each participant."""
    name = result.name.replace("_", " ")
    if result.outcome != "ok":
        return [f"{name:17} {result.outcome}: {result.error}"]
    cost = result.cost
    counts = (cost.rpcs, cost.recalls, cost.commits) if cost else (None, None, None)
    rows = [
        _ROW.format(
            name,
            f"{size(int(result.bytes_per_s))}/s" if result.bytes_per_s else "",
            f"{result.operations_per_s:.0f}",
            *("-" if count is None else f"{count:.2f}" for count in counts),
        )
    ]
    rows += [
        f"  mount {one.mount + 1}: share {one.share:.2f}, "
        f"p50 {one.p50_ms:.2f} ms, slowest {one.slowest_ms:.0f} ms"
        for one in result.participants
    ]
    if watcher := result.watcher:
        call = f"ls -l of {watcher.entries:.0f} files" if watcher.entries else "stat"
        rows.append(f"  {call}: p50 {watcher.p50_ms:.2f} ms, slowest {watcher.slowest_ms:.0f} ms")
    return rows
