"""The soak test's report: one self-contained HTML file."""

from __future__ import annotations

import html
import itertools
from collections.abc import Iterable

from tests.soak.chart import chart, legend
from tests.soak.results import Soak
from tests.soak.verdict import disk_growths, growths, latency_trends, unjudged

STYLE = """
body { font: 15px/1.45 system-ui, sans-serif; margin: 2em auto; max-width: 940px; color: #222 }
h1 { font-size: 1.5em } h2 { font-size: 1.15em; margin: 1.8em 0 .3em }
table { border-collapse: collapse; font-variant-numeric: tabular-nums }
td, th { padding: .15em .9em .15em 0; text-align: right; border-bottom: 1px solid #ddd }
td:first-child, th:first-child { text-align: left }
.bad { color: #b00020; font-weight: 600 } .good { color: #00695c }
svg text { font: 11px system-ui, sans-serif; fill: #666 } .y { text-anchor: end }
.x { text-anchor: middle } .grid { stroke: #e4e4e4 } .span { fill: #f3e3c3 }
.line { fill: none; stroke-width: 1.4 } .legend span { margin-right: 1.2em; white-space: nowrap }
.legend i { display: inline-block; width: 1em; height: .25em; margin-right: .4em }
.small { display: grid; grid-template-columns: repeat(3, 1fr); gap: .6em }
.small h3 { font-size: .85em; font-weight: 600; margin: .2em 0 }
pre { white-space: pre-wrap; font-size: .85em }
"""
METRICS = {"memory": "Memory (RssAnon)", "descriptors": "Open descriptors", "threads": "Threads"}


def page(soak: Soak) -> str:
    """Return the soak test's report as an HTML page."""
    brief = ", ".join(unjudged(soak.samples)) or "none"
    parts = [
        '<!doctype html><html lang="en"><meta charset="utf-8"><title>CFS soak</title>',
        f"<style>{STYLE}</style><h1>CFS soak, {soak.seconds / 60:.0f} minutes</h1>",
        _summary(soak),
        "<h2>Programs and features</h2>",
        _table(
            ("what", "count"), (((k, f"{n:.0f}"), not n) for k, n in sorted(soak.acted.items()))
        ),
    ]
    for metric, title in METRICS.items():
        parts += [f"<h2>{title}</h2>", _processes(soak, metric)]
    parts += [
        "<h2>Disk use</h2>",
        _disks(soak),
        "<p>Shaded areas are faults. A break in a line is a process restart.</p>",
        "<h2>Resource usage, early and late in each process's longest run</h2>",
        _growth_table(soak),
        f"<p>Lived too briefly to be judged: {html.escape(brief)}</p>",
        "<h2>Latency</h2>",
        legend(("median", "99th percentile")),
        _latencies(soak),
        _pace_table(soak),
    ]
    return "\n".join([*parts, "</html>\n"])


def format_bytes(value: float) -> str:
    return f"{value / (1 << 20):.0f} MiB"


def format_seconds(value: float) -> str:
    return f"{value:g} s" if value >= 1 else f"{value * 1000:.3g} ms"


def _summary(soak: Soak) -> str:
    faults = ", ".join(f"{n} {what}" for what, n in sorted(soak.faults.items())) or "none"
    errors = ", ".join(f"{what} {n}" for what, n in soak.errors.most_common(40)) or "none"
    summary = (
        f"{html.escape(soak.program)}: "
        f"{soak.rounds} rounds of work, {soak.operations} operations in histories; "
        f"faults: {faults}; healthy again within {soak.healed_s:.1f} s; errors that applications "
        f"saw: {html.escape(errors)}."
    )
    violations = [html.escape(v) for v in soak.violations]
    state = "good" if not violations else "bad"
    details = "\n".join(violations) or "All histories are consistent, and all reads were correct."
    return f"<p>{summary}</p><pre class='{state}'>{details}</pre>"


def _processes(soak: Soak, metric: str) -> str:
    lines = {}
    for name, samples in sorted(soak.samples.items()):
        lives = itertools.groupby(samples, key=lambda s: s.pid)
        lines[name] = [[(s.at, getattr(s, metric)) for s in life] for _, life in lives]
    format_value = format_bytes if metric == "memory" else "{:.0f}".format
    return legend(lines) + chart(
        lines, end=soak.seconds, format_value=format_value, spans=soak.fault_spans
    )


def _disks(soak: Soak) -> str:
    boxes = []
    for name, sizes in sorted(soak.disks.items()):
        if max(size for _, size in sizes) >= 1 << 20:
            lines = {name: [[(at, size / (1 << 20)) for at, size in sizes]]}
            drawn = chart(lines, end=soak.seconds, format_value="{:g} MiB".format, size=(300, 120))
            boxes.append(f"<div><h3>{html.escape(name)}</h3>{drawn}</div>")
    return f'<div class="small">{"".join(boxes)}</div>'


def _latencies(soak: Soak) -> str:
    boxes = []
    for kind in soak.latencies.kinds():
        lines = {s: [soak.latencies.over_time(kind, float(s))] for s in ("0.5", "0.99")}
        drawn = chart(
            lines,
            end=soak.seconds,
            format_value=format_seconds,
            spans=soak.fault_spans,
            size=(300, 120),
            log=True,
        )
        boxes.append(f"<div><h3>{html.escape(kind)}</h3>{drawn}</div>")
    return f'<div class="small">{"".join(boxes)}</div>'


def _growth_table(soak: Soak) -> str:
    rows = []
    for growth in growths(soak.samples) + disk_growths(soak.disks):
        format_value = format_bytes if growth.metric in ("memory", "disk") else str
        cells = (
            growth.process,
            growth.metric,
            format_value(growth.early),
            format_value(growth.late),
            f"{growth.life_s / 60:.1f} min",
        )
        rows.append((cells, growth.too_much))
    return _table(("process", "", "early", "late", "lived"), rows)


def _pace_table(soak: Soak) -> str:
    rows = []
    for pace in latency_trends(soak.latencies, soak.seconds):
        overall = [soak.latencies.between(pace.kind, 0, soak.seconds + 1, s) for s in (0.5, 0.99)]
        cells = (
            pace.kind,
            str(soak.latencies.count(pace.kind)),
            *(format_seconds(s or 0) for s in (*overall, pace.early, pace.late)),
        )
        rows.append((cells, pace.too_slow))
    names = ("operation", "count", "median", "p99", "early median", "late median")
    return _table(names, rows)


def _table(names: Iterable[str], rows: Iterable[tuple[Iterable[str], bool]]) -> str:
    """Return an HTML table with the marked rows highlighted."""
    head = "".join(f"<th>{name}</th>" for name in names)
    body = "".join(
        f"<tr{' class=bad' if marked else ''}>"
        + "".join(f"<td>{html.escape(cell)}</td>" for cell in cells)
        + "</tr>"
        for cells, marked in rows
    )
    return f"<table><tr>{head}</tr>{body}</table>"
