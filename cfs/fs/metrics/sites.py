"""The metrics of site replication, exported by the root leader."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cfs.core.root.sites import SiteRole
from cfs.fs.metrics.metric import COUNTER, GAUGE, ExportedBy, Metric
from cfs.fs.metrics.page import Page

if TYPE_CHECKING:
    from cfs.fs.root.cluster.health.replication_lag import Replication

ROLE = Metric(
    name="cfs_site_role",
    type=GAUGE,
    labels=("role",),
    exported_by=ExportedBy.LEADER,
    meaning="with a second site, 1 for this site's role: `writes` (primary), `follows` (secondary) "
    "or `aside` (an old primary that waits for failback); 0 for the others",
)
TERM = Metric(
    name="cfs_site_term",
    type=GAUGE,
    exported_by=ExportedBy.LEADER,
    meaning="the site term, which increases with every failover",
)
LAG = Metric(
    name="cfs_site_lag_seconds",
    type=GAUGE,
    unit="seconds",
    exported_by=ExportedBy.LEADER,
    meaning="age of the secondary's recovery point, at both sites; absent until the first copy is "
    "complete",
)
RECEIVED = Metric(
    name="cfs_site_received_bytes_total",
    type=COUNTER,
    unit="bytes",
    exported_by=ExportedBy.LEADER,
    meaning="data and metadata replicated from the other site",
)


def show(page: Page, state: Replication, received_bytes: int) -> None:
    """Add the site replication metrics to the Prometheus output."""
    for role in SiteRole:
        page.put(ROLE, int(state.site.role == role), role)
    page.put(TERM, state.site.term)
    if state.lag_s is not None:
        page.put(LAG, state.lag_s)
    page.put(RECEIVED, received_bytes)
