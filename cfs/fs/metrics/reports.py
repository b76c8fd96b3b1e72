"""Metrics of the file index, costs, budgets and the forecast, exported by the root leader."""

from __future__ import annotations

import contextlib

from cfs.core.errors import CfsError
from cfs.core.times import DAY_S
from cfs.fs.metrics import table
from cfs.fs.metrics.page import Page
from cfs.fs.root.reports.service import Reports


def show(page: Page, reports: Reports) -> None:
    """Add the results of the latest background checks to a scrape."""
    with contextlib.suppress(CfsError):  # unreadable settings are reported as a problem
        if (age_s := reports.index.state("").age_s) is not None:
            page.put(table.INDEX_AGE, age_s)
    if (forecast := reports.forecaster.latest) and forecast.days_left is not None:
        page.put(table.UNTIL_FULL, forecast.days_left * DAY_S)
    cost = reports.costs.latest
    if cost is None:
        return
    for row in cost.components:
        page.put(table.COST, row.per_month, row.name, cost.currency)
    for row in cost.savings:
        page.put(table.SAVINGS, row.per_month, row.name, cost.currency)
    for basis, rate in (("total", cost.per_tb_month), ("data", cost.data_per_tb_month)):
        if rate is not None:
            page.put(table.UNIT_COST, rate, basis, cost.currency)
    for budget in cost.budgets:
        page.put(table.BUDGET_LIMIT, budget.limit, budget.name, cost.currency)
        if not budget.error:
            page.put(table.BUDGET_COST, budget.per_month, budget.name, cost.currency)
