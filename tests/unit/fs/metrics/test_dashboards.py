"""The shipped dashboards are current and valid. A system test runs them against a cluster."""

import json
from pathlib import Path

import pytest

from cfs.fs.metrics import grafana
from cfs.net.histogram import BOUNDS_S, Histogram
from tests.unit.fs.metrics.promtool import EXECUTABLE, promtool

SHIPPED = sorted((Path(__file__).parents[4] / "packaging/grafana").iterdir())


def shipped_queries(cluster):
    """Return every panel's query, with Grafana's variables filled in."""
    return [
        target["expr"].replace("$cluster", cluster).replace("$__rate_interval", "1m")
        for file in SHIPPED
        for panel in json.loads(file.read_text())["panels"]
        for target in panel.get("targets", ())
    ]


def test_the_shipped_dashboards_are_current():
    assert {file.name: file.read_text() for file in SHIPPED} == grafana.files(), "run make man"


@pytest.mark.skipif(EXECUTABLE is None, reason="needs promtool: packaging/packages.sh test")
def test_prometheus_accepts_every_query(tmp_path):
    rules = [{"record": f"panel{n}", "expr": query} for n, query in enumerate(shipped_queries("a"))]
    (file := tmp_path / "rules").write_text(json.dumps({"groups": [{"name": "a", "rules": rules}]}))
    assert f"SUCCESS: {len(rules)} rules" in promtool("check", "rules", str(file))


def test_histograms_tell_2_ms_from_9_ms_and_keep_the_published_bounds():
    histogram = Histogram()
    for seconds in (0.0021, 0.009):
        histogram.observe(seconds)
    assert max(histogram.counts) == 1
    assert {"0.0001", "0.001", "0.01", "0.1", "1.0", "10.0"} <= set(map(str, BOUNDS_S))
