"""Generates `docs/metrics.md` from the tables of metrics and alerts."""

from __future__ import annotations

from collections.abc import Iterator

from cfs.fs.metrics.alerts import rules, span
from cfs.fs.metrics.declarations import METRICS
from cfs.fs.metrics.metric import ExportedBy, Metric, Type
from cfs.fs.root.runtime.problems import Severity
from cfs.net.histogram import BOUNDS_S

_HEAD = """\
# Monitoring: metrics, health checks and alerts

Every process can serve `/metrics` for Prometheus and `/health` for load balancers and watchdogs.
There are [Grafana dashboards](dashboards.md), and a [webhook](webhook.md) for alerts without
Prometheus.

## Set up monitoring with Prometheus

1. On every machine, give each process its own port in its `cfs.toml`: for example 9310 in
   `/var/lib/cfs/meta`, 9311 in `/var/lib/cfs/storage` and 9312 in `/var/lib/cfs/client`.

       [metrics]
       listen = ":9310"     # every address of the machine

   Alternatively, pass `--metrics HOST:PORT` to `cfs serve` and `cfs mount`. Releases that predate
   the `[metrics]` section refuse to start with it.

2. Restrict these ports with a firewall, because they have no authentication. They expose node and
   disk names, counts, sizes, costs and budgets, but no secrets.
3. Restart the processes, one machine at a time, and check that they respond:

       systemctl try-restart cfs-meta cfs-storage cfs-gateway
       cfs remount /cfs
       curl http://a.example:9310/health

4. Copy the alert rules to the Prometheus server (the Debian package has them at the path below, and
   a source installation in `/usr/local/share/cfs`), and list every process in `prometheus.yml`:

       rule_files: [/usr/share/cfs/prometheus-rules.yml]
       scrape_configs:
         - job_name: cfs
           static_configs:
             - targets: ["a.example:9310", "a.example:9311", "b.example:9310"]
               labels: {cluster: home}

   The rules match jobs whose names begin with `cfs`, and tell clusters apart by the label
   `cluster`. Scrape all metadata nodes: only the root leader exports the cluster-wide metrics.

5. Reload Prometheus. On a healthy cluster, the query `cfs_cluster_health{health="ok"}` returns 1.
6. Route the [alerts](#alerts) in Alertmanager by their `severity` label.

On a single-machine cluster, two commands replace these steps:

    cfs up --metrics                                  # pass --metrics again at every restart
    prometheus --config.file=.state/prometheus.yml    # Debian: apt install prometheus

If the state directory has a Prometheus file that you wrote or edited, `cfs up` keeps it and \
writes its own to `.state/cfs-metrics`.

A scrape takes milliseconds. Node metrics are up to 0.5 s old, and cluster-wide metrics up to 5 s.

## Health

`/health` returns 200 if the process is healthy, and otherwise 503 with the reason:

    {"status": "failing", "role": "client", "node": "web1", "version": "1.4.0",
     "reason": "the cluster has not responded for 10 s: file operations are stalled"}

A mount or gateway returns 503 when its reads or writes have waited too long: 5 s for the metadata
nodes, or 15 s for the storage nodes, which is time enough to work around one that has failed.

A node that has lost one of its disks or peers is still healthy. A load balancer should skip a
process that returns 503. A watchdog should restart a process only if it does not respond at all,
because a restart rarely fixes the cause of a 503. This command fails only in that case:

    curl -s -m 5 -o /dev/null http://127.0.0.1:9310/health

## Alerts

There is an alert for each kind of problem that `cfs status` reports, and some for single processes.
An alert fires once its condition has lasted for the time in parentheses. The action to take
follows the arrow.

Only the leading metadata node reports the cluster's problems. While there is no leader,
`CfsNoLeader` fires, and the other alerts keep their last state for up to 30 minutes.
"""
_URGENCY = {
    Severity.CRITICAL: "act immediately",
    Severity.WARNING: "act today",
    Severity.INFO: "do not page",
}
_METRICS = """
## Metrics

Names that end in `_total` are counters, which begin at 0 when the process starts, also after
`cfs remount`, which keeps the address. Histograms have the bounds {bounds} s. All
others are gauges. Times are in seconds, sizes in bytes; labels are shown in braces.
"""


def page() -> str:
    """Return the Markdown text of the monitoring page."""
    bounds = ", ".join(f"{bound:g}" for bound in BOUNDS_S)
    return "".join([_HEAD, *_alerts(), _METRICS.format(bounds=bounds), *_metrics()])


def _alerts() -> Iterator[str]:
    for severity, urgency in _URGENCY.items():
        yield f"\n### `{severity}`: {urgency}\n\n"
        for rule in rules():
            if rule.severity == severity:
                yield f"* `{rule.name}` ({span(rule.after_s)}): {rule.fact} → {rule.action}\n"


def _metrics() -> Iterator[str]:
    for exported_by in ExportedBy:
        yield f"\n### Exported by {exported_by}\n\n"
        yield from (_row(metric) for metric in METRICS if metric.exported_by == exported_by)


def _row(metric: Metric) -> str:
    labels = f"{{{','.join(metric.labels)}}}" if metric.labels else ""
    kind = "histogram: " if metric.type == Type.HISTOGRAM else ""
    return f"* `{metric.name}{labels}`: {kind}{metric.meaning}\n"
