"""Presents the history of CI runs as a self-contained HTML page and as a Markdown summary."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from html import escape

from tools.ci.runs import Run

BUILD_AIM_MINUTES = 20
BUILD_TARGETS = ("dist", "release")
CACHE_AIM = 0.75
CHARTED_RUNS = 30
Bars = Sequence[tuple[str, float]]
_STYLE = """
body { font: 15px/1.5 system-ui, sans-serif; max-width: 60em; margin: 2em auto; padding: 0 1em }
h2 { font-size: 1.1em; margin: 1.6em 0 .3em }
table { width: 100%; table-layout: fixed }
th { width: 38%; font-weight: normal; text-align: left; overflow-wrap: anywhere }
td:last-child { width: 7em; text-align: right; font-variant-numeric: tabular-nums }
rect { fill: #3572b0 }
"""


def page(history: list[Run]) -> str:
    """Return the HTML report on the history of CI runs."""
    charts = []
    for target in dict.fromkeys(run.target for run in reversed(history)):
        runs = [run for run in history if run.target == target][-CHARTED_RUNS:]
        durations = [(_label(run), run.duration_s / 60) for run in runs]
        totals = [
            (_label(run), sum(run.artifact_bytes.values()) / 1e6)
            for run in runs
            if run.artifact_bytes
        ]
        suites = list(runs[-1].suites_s.items())
        charts += [
            _chart(f"make {target}: duration", durations, "min"),
            _chart(f"make {target}: suites in the last run", suites, "s"),
            _chart(f"make {target}: artifacts of the last run", _sizes_mb(runs[-1]), "MB"),
            _chart(f"make {target}: total artifact size", totals, "MB"),
        ]
    cache = Counter("hit" if r.cache_hit else "miss" for r in history if r.cache_hit is not None)
    flaky = Counter(test for run in history for test in run.flaky)
    charts.append(_chart("Dependency cache", sorted(cache.items()), "runs"))
    charts.append(_chart("Flaky tests", flaky.most_common(), "runs"))
    facts = "".join(f"<li>{escape(line)}</li>" for line in _facts(history))
    return (
        '<!doctype html><html lang="en"><meta charset="utf-8"><title>CFS CI report</title>'
        f"<style>{_STYLE}</style><h1>CFS CI report</h1><ul>{facts}</ul>{''.join(charts)}</html>\n"
    )


def summary(history: list[Run]) -> str:
    """Return the last CI run's measurements as a Markdown code block."""
    run = history[-1]
    lines = _facts(history)
    lines += [f"{seconds:8.1f} s   {suite}" for suite, seconds in run.suites_s.items()]
    lines += [f"{size:8.1f} MB  {name}" for name, size in _sizes_mb(run)]
    lines += [f"flaky: {test}" for test in run.flaky]
    return "".join(f"    {line}\n" for line in lines) + "\n"


def _facts(history: list[Run]) -> list[str]:
    run = history[-1]
    outcome = "failed" if run.exit_code else "passed"
    facts = [f"make {run.target} {outcome} in {run.duration_s / 60:.1f} min"]
    if run.target in BUILD_TARGETS:
        facts[0] += f" (aim: under {BUILD_AIM_MINUTES} min)"
    if run.suites_s:
        facts.append(f"failed tests: {len(run.failed)}, of which flaky: {len(run.flaky)}")
    if hits := [earlier.cache_hit for earlier in history if earlier.cache_hit is not None]:
        rate = sum(hits) / len(hits)
        facts.append(f"cache hits: {sum(hits)} of {len(hits)}, {rate:.0%} (aim: {CACHE_AIM:.0%})")
    return facts


def _label(run: Run) -> str:
    return f"{run.started} UTC" + (" (failed)" if run.exit_code else "")


def _sizes_mb(run: Run) -> Bars:
    return [(name, size / 1e6) for name, size in run.artifact_bytes.items()]


def _chart(title: str, bars: Bars, unit: str) -> str:
    if not bars:
        return ""
    longest = max(value for _, value in bars) or 1
    rows = "".join(
        f'<tr><th scope="row">{escape(label)}</th><td><svg width="100%" height="14">'
        f'<rect width="{value / longest:.1%}" height="14"/></svg></td>'
        f"<td>{round(value, 1)} {unit}</td></tr>"
        for label, value in bars
    )
    return f"<h2>{escape(title)}</h2><table>{rows}</table>"
