"""Metrics of the file index, costs, budgets and the forecast, exported by the root leader."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from cfs.core.errors import CfsError
from cfs.core.times import DAY_S
from cfs.fs.metrics.metric import GAUGE, ExportedBy, Metric
from cfs.fs.metrics.page import Page

if TYPE_CHECKING:
    from cfs.fs.root.reports.service import Reports

INDEX_AGE = Metric(
    name="cfs_index_age_seconds",
    type=GAUGE,
    unit="seconds",
    exported_by=ExportedBy.LEADER,
    meaning="how far the file index is behind; absent while it is not in use",
)
UNTIL_FULL = Metric(
    name="cfs_forecast_full_seconds",
    type=GAUGE,
    unit="seconds",
    exported_by=ExportedBy.LEADER,
    meaning="estimated time until the disks are full; absent without growth or history",
)
COST = Metric(
    name="cfs_cost_monthly",
    type=GAUGE,
    labels=("component", "currency"),
    exported_by=ExportedBy.LEADER,
    meaning="monthly cost of `disks_used`, `disks_free`, `bucket` and `fixed`, once prices are set",
)
UNIT_COST = Metric(
    name="cfs_cost_unit_monthly",
    type=GAUGE,
    labels=("basis", "currency"),
    exported_by=ExportedBy.LEADER,
    meaning="monthly cost of one TB of files: of the stored `data` only, or in `total`",
)
SAVINGS = Metric(
    name="cfs_cost_saved_monthly",
    type=GAUGE,
    labels=("method", "currency"),
    exported_by=ExportedBy.LEADER,
    meaning="monthly cost avoided by `deduplication` and `compression`",
)
BUDGET_COST = Metric(
    name="cfs_budget_cost_monthly",
    type=GAUGE,
    labels=("budget", "currency"),
    exported_by=ExportedBy.LEADER,
    meaning="monthly cost of the files that a budget covers",
)
BUDGET_LIMIT = Metric(
    name="cfs_budget_limit_monthly",
    type=GAUGE,
    labels=("budget", "currency"),
    exported_by=ExportedBy.LEADER,
    meaning="monthly limit of a budget",
)


def show(page: Page, reports: Reports) -> None:
    """Add the results of the latest background checks to a scrape."""
    with contextlib.suppress(CfsError):  # unreadable settings are reported as a problem
        if (age_s := reports.index.state("").age_s) is not None:
            page.put(INDEX_AGE, age_s)
    if (forecast := reports.forecaster.latest) and forecast.days_left is not None:
        page.put(UNTIL_FULL, forecast.days_left * DAY_S)
    cost = reports.costs.latest
    if cost is None:
        return
    for row in cost.components:
        page.put(COST, row.per_month, row.name, cost.currency)
    for row in cost.savings:
        page.put(SAVINGS, row.per_month, row.name, cost.currency)
    for basis, rate in (("total", cost.per_tb_month), ("data", cost.data_per_tb_month)):
        if rate is not None:
            page.put(UNIT_COST, rate, basis, cost.currency)
    for budget in cost.budgets:
        page.put(BUDGET_LIMIT, budget.limit, budget.name, cost.currency)
        if not budget.error:
            page.put(BUDGET_COST, budget.per_month, budget.name, cost.currency)
