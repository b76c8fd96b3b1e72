"""Metrics of each volume other than the default one, exported by the root leader."""

from __future__ import annotations

from cfs.fs.metrics import table
from cfs.fs.metrics.page import Page
from cfs.fs.root.namespace.features import Namespace


def show(page: Page, namespace: Namespace) -> None:
    """Add the usage at the last check, the limits and the current load to a scrape."""
    for number, one in namespace.volume_watch.latest.items():
        load, limits = namespace.loads.of(number), one.limits
        for metric, value in (
            (table.VOLUME_USED, one.bytes),
            (table.VOLUME_QUOTA, one.bytes_max),
            (table.VOLUME_INODES, one.inodes),
            (table.VOLUME_INODES_MAX, one.inodes_max),
            (table.VOLUME_STORED, load.stored_bytes),
            (table.VOLUME_STORED_MAX, limits.stored_bytes or None),
            (table.VOLUME_OPERATIONS, load.operations),
            (table.VOLUME_OPERATIONS_MAX, limits.operations_per_s or None),
            (table.VOLUME_TRAFFIC, load.bytes),
            (table.VOLUME_TRAFFIC_MAX, limits.bytes_per_s or None),
            (table.VOLUME_THROTTLED, load.throttled),
        ):
            if value is not None:
                page.put(metric, value, one.volume.name)
