"""Renders `panels` as Grafana dashboards; `make man` writes them to `packaging/grafana`."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from cfs.fs.metrics import (
    process,
)
from cfs.fs.metrics.panels import DASHBOARDS, Panel, Rows

GRID_WIDTH = 24
STAT_SIZE = 6, 4
CHART_SIZE = 8, 8
_SOURCE = {"type": "prometheus", "uid": "${datasource}"}
_VARIABLES = (
    {"name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus"},
    {
        "name": "cluster",
        "label": "Cluster",
        "type": "query",
        "datasource": _SOURCE,
        "query": f"label_values({process.BUILD.name}, cluster)",
        "refresh": 2,
        "includeAll": True,
        "allValue": ".*",  # also matches targets without the label
        "current": {"text": "All", "value": "$__all"},
    },
)


def files() -> dict[str, str]:
    """Return each dashboard's JSON, with one panel per line, by file name."""
    return {f"cfs-{name}.json": _dashboard(name, rows) for name, rows in DASHBOARDS.items()}


def _dashboard(name: str, rows: Rows) -> str:
    settings = {
        "uid": f"cfs-{name}",
        "title": f"CFS {name}",
        "tags": ["cfs"],
        "schemaVersion": 39,
        "time": {"from": "now-7d" if name == "cost" else "now-1h", "to": "now"},
        "refresh": "30s",
        "graphTooltip": 1,
        "templating": {"list": _VARIABLES},
        "links": [{"type": "dashboards", "tags": ["cfs"], "includeVars": True}],
    }
    panels = (json.dumps({"id": number, **panel}) for number, panel in enumerate(_layout(rows), 1))
    return json.dumps(settings)[:-1] + ', "panels": [\n' + ",\n".join(panels) + "\n]}\n"


def _layout(rows: Rows) -> Iterator[dict[str, Any]]:
    top = 0
    for title, panels in rows.items():
        yield {
            "type": "row",
            "title": title,
            "gridPos": {"x": 0, "y": top, "w": GRID_WIDTH, "h": 1},
        }
        width, height = STAT_SIZE if panels[0].stat else CHART_SIZE
        for number, panel in enumerate(panels):
            line, x = divmod(number * width, GRID_WIDTH)
            y = top + 1 + line * height
            yield _panel(panel) | {"gridPos": {"x": x, "y": y, "w": width, "h": height}}
        top = y + height


def _panel(panel: Panel) -> dict[str, Any]:
    legend = " ".join(f"{{{{{label}}}}}" for label in ("cluster", *panel.legend))
    target = {
        "refId": "A",
        "expr": panel.query,
        "instant": panel.stat,
        "range": not panel.stat,
        "legendFormat": legend if panel.legend else f"{legend} total",
    }
    options: dict[str, Any] = {"tooltip": {"mode": "multi", "sort": "desc"}}
    style: dict[str, Any] = {"min": 0, "custom": {"fillOpacity": 10}}
    if panel.stat:
        options = {"textMode": "value_and_name" if panel.legend else "auto", "graphMode": "none"}
        steps = [{"value": value, "color": colour} for value, colour in panel.colours]
        style = {"thresholds": {"mode": "absolute", "steps": steps}}
    return {
        "type": "stat" if panel.stat else "timeseries",
        "title": panel.title,
        "description": panel.description,
        "datasource": _SOURCE,
        "targets": [target],
        "fieldConfig": {"defaults": {"unit": panel.unit, **style}, "overrides": []},
        "options": options,
    }
