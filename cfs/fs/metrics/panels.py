"""The contents of the Grafana dashboards. Queries, units and descriptions derive from `table`."""

from __future__ import annotations

from typing import NamedTuple

from cfs.fs.metrics import table
from cfs.fs.metrics.table import Metric, Type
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
    if metric.exported_by == table.ExportedBy.LEADER:  # two leaders overlap after an election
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
        _stat("Problems", table.PROBLEMS)._replace(colours=_ZERO_IS_GOOD),
        _stat("Nodes", table.NODES, "state"),
        _stat("Survivable failures", table.SURVIVES, "role")._replace(colours=_ZERO_IS_BAD),
        _stat("Files and directories", table.INODES),
    ),
    "Health": (
        _chart("Health", table.HEALTH, "health"),
        _chart("Problems by kind", table.PROBLEMS, "kind", then=" > 0"),
        _chart("Nodes by state", table.NODES, "role", "state"),
    ),
    "Processes": (
        _chart("CPU", table.CPU, "instance"),
        _chart("Memory", table.MEMORY, "instance"),
        _ratio("Open files, of the limit", table.OPEN_FILES, (table.OPEN_FILES_MAX,), "instance"),
    ),
    "Disks": (
        _ratio("Free space", table.DISK_FREE, (table.DISK_SIZE,), "instance", "disk"),
        _chart("Stored data", table.STORED, "instance"),
        _chart("Usable disks", table.DISK_USABLE, "instance"),
        _chart("Write queue", table.QUEUED, "instance"),
        _chart("Corrupt reads", table.READS_REFUSED, "instance"),
        _chart("Damage found by scrub", table.SCRUB_DAMAGED, "instance"),
    ),
    "Metadata": (
        _chart("Raft replicas", table.REPLICAS, "instance", "role", then=" > 0"),
        _chart("Unapplied entries", table.BEHIND, "instance"),
        _chart("Metadata size", table.STATE, "instance"),
    ),
    "Volumes (the ten highest)": (
        _highest(_ratio("Quota used", table.VOLUME_USED, (table.VOLUME_QUOTA,), "volume")),
        _highest(_chart("Size of the files", table.VOLUME_USED, "volume")),
        _highest(_chart("Raw space", table.VOLUME_STORED, "volume")),
        _highest(_chart("Requests of tenants", table.VOLUME_OPERATIONS, "volume")),
        _highest(_chart("Traffic of tenants", table.VOLUME_TRAFFIC, "volume")),
        _highest(_chart("Requests turned away", table.VOLUME_THROTTLED, "volume")),
    ),
    "Background work": (
        _chart("Jobs", table.JOBS, "state"),
        _chart("Failing workers", table.WORKERS, "worker"),
        _chart("File index lag", table.INDEX_AGE),
    ),
    "Site replication": (
        _chart("Replication lag", table.SITE_LAG),
        _chart("Replication traffic", table.SITE_RECEIVED),
        _chart("Site role", table.SITE_ROLE, "role", then=" > 0"),
    ),
}
_PERFORMANCE: Rows = {
    "Mounts": (
        _chart("Read throughput", table.READ, "instance"),
        _chart("Write throughput", table.WRITTEN, "instance"),
        _chart("Errors", table.ERRORS, "error"),
        *_latency("Operations", table.OPERATIONS, "operation"),
    ),
    "Caches and data path": (
        _ratio("Cache hits", table.CACHE_HITS, (table.CACHE_HITS, table.CACHE_MISSES), "instance"),
        _chart("Read from storage nodes", table.FETCHED, "instance"),
        _chart("Written to storage nodes", table.UPLOADED, "instance"),
        _chart("Dirty data", table.DIRTY, "instance"),
        _chart("Degraded reads", table.DEGRADED, "instance"),
        _chart("Stalls", table.SILENT, "instance"),
    ),
    "Nodes": (
        *_latency("RPCs", table.REQUESTS, "method"),
        *_latency("Log syncs", table.LOG_WRITES, "instance"),
        *_latency("Disk writes", table.DISK_WRITES, "instance", "disk"),
    ),
    "Gateways": (
        _chart("Gateways up", table.GATEWAY_UP, "name"),
        _chart("Gateway clients", table.GATEWAY_CLIENTS, "name", "protocol"),
        _chart("S3 errors", table.S3_ERRORS, "status"),
        *_latency("S3 requests", table.S3_REQUESTS, "method"),
        *_latency("NFS requests", table.NFS_REQUESTS, "procedure"),
        _chart("NFS read throughput", table.NFS_READ, "instance"),
        _chart("NFS write throughput", table.NFS_WRITTEN, "instance"),
        _chart("NFS errors", table.NFS_ERRORS, "error"),
    ),
}
_COST: Rows = {
    "Overview (needs cfs admin prices set)": (
        _stat("Per day", table.COST, "currency", then=f" / {MONTH_DAYS:.4f}"),
        _stat("Per month", table.COST, "currency"),
        _stat("Per TB-month", table.UNIT_COST, "basis", "currency"),
        _stat("Saved per month", table.SAVINGS, "currency"),
    ),
    "Cost": (
        _chart("Monthly cost", table.COST, "component", "currency"),
        _chart("Monthly savings", table.SAVINGS, "method", "currency"),
        _ratio("Budgets used", table.BUDGET_COST, (table.BUDGET_LIMIT,), "budget"),
    ),
    "Capacity": (
        _chart("Size of all files", table.LOGICAL),
        _chart("Raw space used", table.STORED),
        _chart("Time until full", table.UNTIL_FULL),
    ),
}
DASHBOARDS = {"infrastructure": _INFRASTRUCTURE, "performance": _PERFORMANCE, "cost": _COST}
