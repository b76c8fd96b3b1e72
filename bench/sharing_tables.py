"""Markdown tables of the sharing benchmark, without I/O.

A record is a `cfs.fs.readiness.sharing.Result` as a dictionary, with its `system` and its number
of `mounts`. Rates, costs and typical latencies are medians over the rounds; the smallest share and
the slowest operation are the worst of any round. One wrong result or failure marks the whole cell.
"""

from __future__ import annotations

import statistics

from bench.tables import markdown, number, ratio

OURS = "CFS"
_MIB = 1 << 20


def progress(result):
    """Describe one result in a line."""
    if result["outcome"] != "ok":
        return f"{result['name']}: {result['outcome']}: {result['error']}"
    methods = (result["cost"] or {}).get("rpcs_by_method", {})
    calls = "".join(f", {method} {count:.2f}" for method, count in methods.items() if count >= 0.01)
    return f"{result['name']}: {number(result['operations_per_s'])}/s{calls}"


def report(records):
    """Return the tables for each number of mounts."""
    parts = []
    for mounts, group in _by(records, "mounts").items():
        rounds = max(len(runs) for row in _by(group, "name").values() for runs in _systems(row))
        parts.append(f"{mounts} mounts, {'one round' if rounds == 1 else f'{rounds} rounds'}:\n")
        if len(_by(group, "system")) > 1:
            parts.append(rates_table(group))
        parts += [details_table(group), watchers_table(group)]
        parts += [
            f"{r['system']}, `{r['name']}`: {r['outcome']}: {r['error']}.\n"
            for r in group
            if r["outcome"] != "ok"
        ]
    return "\n".join(part for part in parts if part)


def rates_table(records):
    """Format each system's rates, and those of CFS as multiples of them."""
    others = [system for system in _by(records, "system") if system != OURS]
    lines = []
    for row in _by(records, "name").values():
        runs = _by(row, "system")
        ours = _rate(runs.get(OURS, []))
        line = [_title(row), _cell(runs.get(OURS, []))]
        for system in others:
            line += [_cell(runs.get(system, [])), number(ratio(ours, _rate(runs.get(system, []))))]
        lines.append(line)
    head = [title for system in others for title in (system, "CFS ÷ that")]
    return markdown(["row", OURS, *head], lines)


def details_table(records):
    """Format the fairness and the costs per operation of CFS."""
    lines = []
    for runs in _by(_by(records, "system").get(OURS, []), "name").values():
        shares = [share for run in runs for share in run["participants"]]
        costs = [run["cost"] for run in runs if run["cost"]]
        lines.append(
            [
                _title(runs),
                _cell(runs),
                number(min((share["share"] for share in shares), default=None)),
                number(max((share["slowest_ms"] for share in shares), default=None)),
                *(number(_median(costs, key)) for key in ("rpcs", "recalls", "commits")),
            ]
        )
    head = ["row", OURS, "smallest share", "slowest operation (ms)", "RPCs", "recalls", "commits"]
    return markdown(head, lines) if lines else ""


def watchers_table(records):
    """Format the latency of `ls -l` in the busy directories."""
    lines = []
    for name, row in _by(records, "name").items():
        for system, runs in _by(row, "system").items():
            watchers = [run["watcher"] for run in runs if run["watcher"]]
            if any(watcher["entries"] for watcher in watchers):
                files, p50_ms = _median(watchers, "entries"), _median(watchers, "p50_ms")
                slowest_ms = max(watcher["slowest_ms"] for watcher in watchers)
                lines.append([name, system, f"{files:.0f}", number(p50_ms), number(slowest_ms)])
    head = ["`ls -l` in", "system", "files listed", "median (ms)", "slowest (ms)"]
    return markdown(head, lines, left=2) if lines else ""


def _by(records, key):
    groups = {}
    for record in records:
        groups.setdefault(record[key], []).append(record)
    return groups


def _systems(records):
    return _by(records, "system").values()


def _title(runs):
    return f"{runs[0]['name']} ({'MB/s' if any(run['bytes_per_s'] for run in runs) else '/s'})"


def _median(items, key):
    values = [item[key] for item in items if item[key] is not None]
    return statistics.median(values) if values else None


def _rate(runs):
    if any(run["outcome"] != "ok" for run in runs):
        return None
    per_s = _median(runs, "bytes_per_s")
    return per_s / _MIB if per_s else _median(runs, "operations_per_s")


def _cell(runs):
    return next((run["outcome"] for run in runs if run["outcome"] != "ok"), number(_rate(runs)))
