"""The page `docs/metrics.md`, made from the tables of metrics and of alerts."""

from __future__ import annotations

from collections.abc import Iterator

from cfs.fs.metrics.alerts import rules, span
from cfs.fs.metrics.table import TABLE, Metric, Shown, Type
from cfs.fs.root.health.kinds import Severity
from cfs.net.histogram import BOUNDS_S

_HEAD = """\
# Metrics, health and alerts

A process answers `/metrics` for Prometheus and `/health` for balancers and watchdogs where it is
told to. On one machine:

    cfs up --metrics                                  # every process gets a port
    prometheus --config.file=.state/prometheus.yml    # Debian: apt install prometheus

Elsewhere by `--metrics HOST:PORT` of `cfs serve` and `cfs mount`, or in `cfs.toml`:

    [metrics]
    listen = ":9310"     # every address of the machine

There is no password, and nothing secret to see: names of nodes and disks, counts, sizes. Let the
firewall decide who reaches it. A version of CFS that does not know the section refuses to start
with it.

## Prometheus

    rule_files: [/usr/local/share/cfs/prometheus-rules.yml]
    scrape_configs:
      - job_name: cfs
        static_configs:
          - targets: ["a.example:9310", "a.example:9311", "b.example:9310"]
            labels: {cluster: home}

`cfs install-system-files` puts the rules there. They look for jobs whose names begin with `cfs`,
and tell clusters apart by the label `cluster`. Watch all metadata nodes: the leading one shows the
cluster as a whole.

A scrape takes milliseconds. Figures of nodes are half a second old, those of the cluster five.

## Health

`/health` answers 200 when the process can do its job, and 503 with the reason when it cannot:

    {"status": "failing", "role": "client", "node": "web1", "version": "0.2.0",
     "reason": "the cluster has not answered for 10 s: file operations wait"}

A mount or gateway answers 503 when its reads or writes have waited too long: 5 s for the metadata
nodes, or 15 s for the storage nodes, which is time enough to work around one that has failed.

A node that lacks a disk or a neighbour does its job. A balancer leaves out whoever answers 503; a
watchdog should restart a process only when nothing answers, since that rarely mends what is behind
a 503. This fails only then:

    curl -s -m 5 -o /dev/null http://127.0.0.1:9310/health

## Alerts

One for each kind of problem that `cfs status` names, and some for single processes, once it has
lasted for the time in parentheses. What to do stands behind the arrow.

Only the leading metadata node reports the cluster's problems. While there is no leader,
`CfsNoLeader` fires, and the other alerts keep their last state for up to 30 minutes.
"""
_FOR_WHOM = {
    Severity.CRITICAL: "for somebody, at once", Severity.WARNING: "for today",
    Severity.INFO: "wakes nobody",
}  # fmt: skip
_METRICS = """
## Metrics

Names that end in `_total` are counters, which begin at 0 when the process starts, also after
`cfs remount`, which keeps the address. Histograms have the bounds {bounds} s. All
others are gauges. Times are in seconds, sizes in bytes; labels stand in braces.
"""


def page() -> str:
    """Give the page's text."""
    bounds = ", ".join(f"{bound:g}" for bound in BOUNDS_S)
    return "".join([_HEAD, *_alerts(), _METRICS.format(bounds=bounds), *_metrics()])


def _alerts() -> Iterator[str]:
    for severity, whose in _FOR_WHOM.items():
        yield f"\n### `{severity}`: {whose}\n\n"
        for rule in rules():
            if rule.severity == severity:
                yield f"* `{rule.name}` ({span(rule.after_s)}): {rule.fact} → {rule.action}\n"


def _metrics() -> Iterator[str]:
    for shown in Shown:
        yield f"\n### Of {shown}\n\n"
        yield from (_row(metric) for metric in TABLE if metric.shown == shown)


def _row(metric: Metric) -> str:
    labels = f"{{{','.join(metric.labels)}}}" if metric.labels else ""
    kind = "histogram: " if metric.type == Type.HISTOGRAM else ""
    return f"* `{metric.name}{labels}`: {kind}{metric.meaning}\n"
