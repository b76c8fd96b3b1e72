"""The contents of the Grafana dashboards. Queries and units derive from the metrics."""

from __future__ import annotations

from typing import NamedTuple

from cfs.fs.metrics import (
    clients,
    cluster,
    mount,
    nfs,
    nodes,
    process,
    reports,
    s3,
    sites,
    volumes,
)
from cfs.fs.metrics.metric import ExportedBy, Metric, Type
from cfs.fs.root.reports.pricing import MONTH_DAYS

_GAUGE_UNITS = {"": "short", "bytes": "bytes", "seconds": "s"}
_RATE_UNITS = {"": "ops", "bytes": "Bps", "seconds": "percentunit"}


class Panel(NamedTuple):
    """One query, shown as a chart or, with `stat`, as its current value."""

    title: str
    query: str
    legend: tuple[str, ...]
    unit: str
    description: str
    stat: bool = False
    colours: tuple[tuple[float | None, str], ...] = ((None, "text"),)
    """The colour of a current value from each threshold upwards."""


def _series(metric: Metric, suffix: str = "") -> str:
    """Select a metric of the chosen cluster; counters and histograms become rates."""
    selector = f'{metric.name}{suffix}{{job=~"cfs.*",cluster=~"$cluster"}}'
    return selector if metric.type == Type.GAUGE else f"rate({selector}[$__rate_interval])"


def _sum(metric: Metric, *by: str, suffix: str = "") -> str:
    assert set(by) <= {*metric.labels, "instance", "le"}, metric.name
    series = _series(metric, suffix)
    if metric.exported_by == ExportedBy.LEADER:  # two leaders overlap after an election
        series = f"max without (instance) ({series})"
    return f"sum by ({', '.join(('cluster', *by))}) ({series})"


def _chart(title: str, metric: Metric, *by: str, then: str = "") -> Panel:
    unit = (_GAUGE_UNITS if metric.type == Type.GAUGE else _RATE_UNITS)[metric.unit]
    return Panel(title, _sum(metric, *by) + then, by, unit, f"`{metric.name}`: {metric.meaning}")


def _stat(title: str, metric: Metric, *by: str, then: str = "") -> Panel:
    return _chart(title, metric, *by, then=then)._replace(stat=True)


def _ratio(title: str, part: Metric, whole: tuple[Metric, ...], *by: str) -> Panel:
    total = " + ".join(_sum(metric, *by) for metric in whole)
    return _chart(title, part, *by, then=f" / ({total} > 0)")._replace(unit="percentunit")


def _highest(panel: Panel) -> Panel:
    """Keep the ten highest series of a chart."""
    return panel._replace(query=f"topk(10, {panel.query})")


def _latency(title: str, metric: Metric, *by: str) -> tuple[Panel, ...]:
    """Chart a histogram's rate, median and 99th percentile, leaving out idle series."""
    panel, buckets = _chart(title, metric, *by), _sum(metric, *by, "le", suffix="_bucket")
    rate = _sum(metric, *by, suffix="_count")
    return (
        panel._replace(title=f"{title} per second", query=rate, unit="ops"),
        *(
            panel._replace(
                title=f"{title}: {name}", query=f"histogram_quantile({q}, {buckets}) >= 0", unit="s"
            )
            for name, q in (("median latency", 0.5), ("p99 latency", 0.99))
        ),
    )


_ZERO_IS_GOOD = ((None, "green"), (1, "orange"))
_ZERO_IS_BAD = ((None, "red"), (0, "orange"), (1, "green"))

Rows = dict[str, tuple[Panel, ...]]
_INFRASTRUCTURE: Rows = {
    "Overview": (
        _stat("Problems", cluster.PROBLEMS)._replace(colours=_ZERO_IS_GOOD),
        _stat("Nodes", cluster.NODES, "state"),
        _stat("Survivable failures", cluster.SURVIVES, "role")._replace(colours=_ZERO_IS_BAD),
        _stat("Files and directories", cluster.INODES),
    ),
    "Health": (
        _chart("Health", cluster.HEALTH, "health"),
        _chart("Problems by kind", cluster.PROBLEMS, "kind", then=" > 0"),
        _chart("Nodes by state", cluster.NODES, "role", "state"),
    ),
    "Processes": (
        _chart("CPU", process.CPU, "instance"),
        _chart("Memory", process.MEMORY, "instance"),
        _ratio(
            "Open files, of the limit", process.OPEN_FILES, (process.OPEN_FILES_MAX,), "instance"
        ),
    ),
    "Disks": (
        _ratio("Free space", nodes.DISK_FREE, (nodes.DISK_SIZE,), "instance", "disk"),
        _chart("Stored data", nodes.STORED, "instance"),
        _chart("Usable disks", nodes.DISK_USABLE, "instance"),
        _chart("Write queue", nodes.QUEUED, "instance"),
        _chart("Corrupt reads", nodes.READS_REFUSED, "instance"),
        _chart("Damage found by scrub", nodes.SCRUB_DAMAGED, "instance"),
    ),
    "Metadata": (
        _chart("Raft replicas", nodes.REPLICAS, "instance", "role", then=" > 0"),
        _chart("Unapplied entries", nodes.BEHIND, "instance"),
        _chart("Metadata size", nodes.STATE, "instance"),
    ),
    "Volumes (the ten highest)": (
        _highest(_ratio("Quota used", volumes.USED, (volumes.QUOTA,), "volume")),
        _highest(_chart("Size of the files", volumes.USED, "volume")),
        _highest(_chart("Raw space", volumes.STORED, "volume")),
        _highest(_chart("Requests of tenants", volumes.OPERATIONS, "volume")),
        _highest(_chart("Traffic of tenants", volumes.TRAFFIC, "volume")),
        _highest(_chart("Requests turned away", volumes.THROTTLED, "volume")),
    ),
    "Background work": (
        _chart("Jobs", cluster.JOBS, "state"),
        _chart("Failing workers", cluster.WORKERS, "worker"),
        _chart("File index lag", reports.INDEX_AGE),
    ),
    "Site replication": (
        _chart("Replication lag", sites.LAG),
        _chart("Replication traffic", sites.RECEIVED),
        _chart("Site role", sites.ROLE, "role", then=" > 0"),
    ),
}
_PERFORMANCE: Rows = {
    "Mounts": (
        _chart("Read throughput", mount.READ, "instance"),
        _chart("Write throughput", mount.WRITTEN, "instance"),
        _chart("Errors", mount.ERRORS, "error"),
        *_latency("Operations", mount.OPERATIONS, "operation"),
    ),
    "Caches and data path": (
        _ratio(
            "Cache hits", clients.CACHE_HITS, (clients.CACHE_HITS, clients.CACHE_MISSES), "instance"
        ),
        _chart("Read from storage nodes", clients.FETCHED, "instance"),
        _chart("Written to storage nodes", clients.UPLOADED, "instance"),
        _chart("Dirty data", clients.DIRTY, "instance"),
        _chart("Degraded reads", clients.DEGRADED, "instance"),
        _chart("Stalls", clients.SILENT, "instance"),
    ),
    "Nodes": (
        *_latency("RPCs", process.REQUESTS, "method"),
        *_latency("Log syncs", nodes.LOG_WRITES, "instance"),
        *_latency("Disk writes", nodes.DISK_WRITES, "instance", "disk"),
    ),
    "Gateways": (
        _chart("Gateways up", cluster.GATEWAY_UP, "name"),
        _chart("Gateway clients", cluster.GATEWAY_CLIENTS, "name", "protocol"),
        _chart("S3 errors", s3.ERRORS, "status"),
        *_latency("S3 requests", s3.REQUESTS, "method"),
        *_latency("NFS requests", nfs.REQUESTS, "procedure"),
        _chart("NFS read throughput", nfs.READ, "instance"),
        _chart("NFS write throughput", nfs.WRITTEN, "instance"),
        _chart("NFS errors", nfs.ERRORS, "error"),
    ),
}
_COST: Rows = {
    "Overview (needs cfs admin prices set)": (
        _stat("Per day", reports.COST, "currency", then=f" / {MONTH_DAYS:.4f}"),
        _stat("Per month", reports.COST, "currency"),
        _stat("Per TB-month", reports.UNIT_COST, "basis", "currency"),
        _stat("Saved per month", reports.SAVINGS, "currency"),
    ),
    "Cost": (
        _chart("Monthly cost", reports.COST, "component", "currency"),
        _chart("Monthly savings", reports.SAVINGS, "method", "currency"),
        _ratio("Budgets used", reports.BUDGET_COST, (reports.BUDGET_LIMIT,), "budget"),
    ),
    "Capacity": (
        _chart("Size of all files", cluster.LOGICAL),
        _chart("Raw space used", nodes.STORED),
        _chart("Time until full", reports.UNTIL_FULL),
    ),
}
DASHBOARDS = {"infrastructure": _INFRASTRUCTURE, "performance": _PERFORMANCE, "cost": _COST}
