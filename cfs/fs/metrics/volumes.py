"""Metrics of each volume other than the default one, exported by the root leader."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cfs.fs.metrics.metric import COUNTER, GAUGE, ExportedBy, Metric
from cfs.fs.metrics.page import Page

if TYPE_CHECKING:
    from cfs.fs.root.namespace.features import Namespace

USED = Metric(
    name="cfs_volume_used_bytes",
    type=GAUGE,
    unit="bytes",
    labels=("volume",),
    exported_by=ExportedBy.LEADER,
    meaning="size of a volume's files, trash and attributes",
)
QUOTA = Metric(
    name="cfs_volume_quota_bytes",
    type=GAUGE,
    unit="bytes",
    labels=("volume",),
    exported_by=ExportedBy.LEADER,
    meaning="limit on that size, if the volume has one",
)
INODES = Metric(
    name="cfs_volume_inodes",
    type=GAUGE,
    labels=("volume",),
    exported_by=ExportedBy.LEADER,
    meaning="files, directories and links in a volume",
)
INODES_MAX = Metric(
    name="cfs_volume_inodes_limit",
    type=GAUGE,
    labels=("volume",),
    exported_by=ExportedBy.LEADER,
    meaning="limit on that number, if the volume has one",
)
STORED = Metric(
    name="cfs_volume_stored_bytes",
    type=GAUGE,
    unit="bytes",
    labels=("volume",),
    exported_by=ExportedBy.LEADER,
    meaning="raw space of a volume on the storage nodes",
)
STORED_MAX = Metric(
    name="cfs_volume_stored_limit_bytes",
    type=GAUGE,
    unit="bytes",
    labels=("volume",),
    exported_by=ExportedBy.LEADER,
    meaning="limit on that space, if the volume has one",
)
OPERATIONS = Metric(
    name="cfs_volume_operations_total",
    type=COUNTER,
    labels=("volume",),
    exported_by=ExportedBy.LEADER,
    meaning="requests of a volume's tenants since the leader's election",
)
OPERATIONS_MAX = Metric(
    name="cfs_volume_operations_limit",
    type=GAUGE,
    labels=("volume",),
    exported_by=ExportedBy.LEADER,
    meaning="limit on those requests per second, if the volume has one",
)
TRAFFIC = Metric(
    name="cfs_volume_traffic_bytes_total",
    type=COUNTER,
    unit="bytes",
    labels=("volume",),
    exported_by=ExportedBy.LEADER,
    meaning="traffic of a volume's tenants since the leader's election",
)
TRAFFIC_MAX = Metric(
    name="cfs_volume_traffic_limit_bytes",
    type=GAUGE,
    unit="bytes",
    labels=("volume",),
    exported_by=ExportedBy.LEADER,
    meaning="limit on that traffic per second, if the volume has one",
)
THROTTLED = Metric(
    name="cfs_volume_throttled_total",
    type=COUNTER,
    labels=("volume",),
    exported_by=ExportedBy.LEADER,
    meaning="requests of a volume's tenants that servers turned away for exceeding its rates",
)


def show(page: Page, namespace: Namespace) -> None:
    """Add the usage at the last check, the limits and the current load to a scrape."""
    for number, one in namespace.volume_watch.latest.items():
        load, limits = namespace.loads.of(number), one.limits
        for metric, value in (
            (USED, one.bytes),
            (QUOTA, one.bytes_max),
            (INODES, one.inodes),
            (INODES_MAX, one.inodes_max),
            (STORED, load.stored_bytes),
            (STORED_MAX, limits.stored_bytes or None),
            (OPERATIONS, load.operations),
            (OPERATIONS_MAX, limits.operations_per_s or None),
            (TRAFFIC, load.bytes),
            (TRAFFIC_MAX, limits.bytes_per_s or None),
            (THROTTLED, load.throttled),
        ):
            if value is not None:
                page.put(metric, value, one.volume.name)
