"""There is an alert for every problem that the status can name, and each of them fires."""

import json
import re
from pathlib import Path

import pytest

from cfs.core.times import DAY_S, HOUR_S, MINUTE_S
from cfs.fs.metrics import alerts, manual
from cfs.fs.metrics.alerts import rules, span
from cfs.fs.metrics.declarations import METRICS
from cfs.fs.root.reports.declarations import PROBLEM_KINDS
from tests.unit.fs.metrics.promtool import TOP, promtool

LASTS_S = DAY_S + 2 * HOUR_S
RULES = TOP / "packaging/prometheus/prometheus-rules.yml"
SERIES = {
    "CfsNotAnswering": 'up{job="cfs", instance="a"} 0+0',
    "CfsNoLeader": 'up{job="cfs"} 1+0',
    "CfsFilesWait": 'cfs_client_silent_seconds{job="cfs", instance="a"} 20+60',
    "CfsChangesLost": 'cfs_client_lost_files{job="cfs", instance="a"} 3+0',
    "CfsS3Errors": 'cfs_s3_errors_total{job="cfs", instance="a", status="500"} 0+1',
    "CfsNfsErrors": 'cfs_nfs_errors_total{job="cfs", instance="a", error="EIO"} 0+1',
    "CfsSiteLagHigh": 'cfs_site_lag_seconds{job="cfs", instance="a"} 20+60',
    "CfsSiteFailover": 'cfs_site_term{job="cfs", instance="a"} 1+1',
    "CfsNodeDown": 'cfs_cluster_node{job="cfs", name="s1", role="storage", state="down"} 1+0',
    "CfsReadsRefused": 'cfs_storage_refused_reads_total{job="cfs", instance="a"} 7+1',
}
"""Sample Prometheus series that trigger the alerts not based on the cluster problems metric.

That metric is `cfs_cluster_problems`.
"""


def test_the_generated_files_are_up_to_date():
    assert RULES.read_text() == alerts.text(), "run 'make man'"
    assert (TOP / "docs/metrics.md").read_text() == manual.page(), "run 'make man'"


def test_every_problem_kind_has_an_alert():
    assert len({rule.name for rule in rules()}) == len(list(rules())) > len(PROBLEM_KINDS)


def test_rules_name_metrics_that_exist():
    names = {metric.name for metric in METRICS} | {"up"}
    for rule in rules():
        assert set(re.findall(r"\b(cfs_\w+|up)\b", rule.expression)) <= names, rule.name


@pytest.fixture
def story(tmp_path) -> Path:
    """Write a Prometheus rule test in which every alert's condition holds for over a day."""
    series, expected = [], []
    for rule in rules():
        kind = re.search(r'kind="(\w+)"', rule.expression)
        shown = SERIES.get(rule.name) or (
            f'cfs_cluster_problems{{job="cfs", instance="m1", kind="{kind[1]}"}} 1+0'
        )
        name, values = shown.rsplit(" ", 1)
        series.append({"series": name, "values": f"{values}x{LASTS_S // MINUTE_S}"})
        expected.append(
            {
                "expr": f'count(ALERTS{{alertname="{rule.name}", alertstate="firing"}})',
                "eval_time": f"{LASTS_S}s",
                "exp_samples": [{"labels": "{}", "value": 1}],
            }
        )
    path = tmp_path / "story.yml"  # JSON is YAML
    test = {"interval": "1m", "input_series": series, "promql_expr_test": expected}
    document = {"rule_files": [str(RULES)], "evaluation_interval": "1h", "tests": [test]}
    path.write_text(json.dumps(document))
    return path


def test_every_alert_fires_at_its_problem(story):
    assert f"{len(list(rules()))} rules found" in promtool("check", "rules", RULES)
    assert "SUCCESS" in promtool("test", "rules", story)


def test_alerts_keep_their_state_while_no_node_leads(tmp_path):
    """Test that Prometheus alerts keep their state while the cluster has no leader.

    Node a leads for 20 minutes; after a 3-minute gap b leads, healthy from minute 30.
    """
    down = 'cfs_cluster_node{{job="cfs", instance="{}", name="s1", role="storage", state="{}"}}'
    bare = 'cfs_cluster_problems{{job="cfs", instance="{}", kind="data_bare"}}'
    lag = 'cfs_site_lag_seconds{{job="cfs", instance="{}"}}'
    health = 'cfs_cluster_health{{job="cfs", instance="{}"}}'
    series = {
        health.format("a"): "1x19 stale",
        health.format("b"): "_x23 1x11 stale",
        bare.format("a"): "1x19 stale",
        bare.format("b"): "_x23 1x6 0x4 stale",
        lag.format("a"): "4000x19 stale",
        lag.format("b"): "_x23 4000x6 9x4 stale",
        down.format("a", "down"): "1x19 stale",
        down.format("b", "down"): "_x23 1x6 stale",
        down.format("b", "in"): "_x30 1x4 stale",
    }
    firing = 'ALERTS{alertname=~"CfsDataBare|CfsNodeDown|CfsSiteLagHigh", alertstate="firing"}'
    counts = {19: 3, 21: 3, 23: 3, 24: 3, 30: 0, 38: 0}  # a second gap brings none of them back
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [
            {
                "expr": f"count({firing}) or vector(0)",
                "eval_time": f"{minute}m",
                "exp_samples": [{"labels": "{}", "value": count}],
            }
            for minute, count in counts.items()
        ],
    }
    path = tmp_path / "gap.yml"
    path.write_text(json.dumps({"rule_files": [str(RULES)], "tests": [test]}))
    assert "SUCCESS" in promtool("test", "rules", path)


@pytest.mark.parametrize(
    ("seconds", "expected"), [(30, "30s"), (90, "90s"), (300, "5m"), (3600, "1h"), (172_800, "2d")]
)
def test_durations_use_the_largest_exact_unit(seconds, expected):
    assert span(seconds) == expected
