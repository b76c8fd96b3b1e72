"""Builds cost reports, and checks the budgets periodically while prices are stored."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from functools import partial

import trio
from msgspec.structs import replace

from cfs.core.api import admin
from cfs.core.api.reports import (
    BUILDING,
    Budget,
    BudgetStatus,
    Consumers,
    CostReport,
    CostRow,
    Filter,
    Prices,
)
from cfs.core.api.root import Status
from cfs.core.api.volumes import DEFAULT_NAME
from cfs.core.errors import NotFound, Refused
from cfs.fs.index.service import Index
from cfs.fs.index.tasks import Ranking
from cfs.fs.root.reports import kinds, pricing, space
from cfs.fs.root.reports.stored import ReportSettings
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.tables import Stored
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

CHECK_S = 60.0
RETRY_S = 5.0
PAUSE_FACTOR = 20
"""On a large index, checks are spaced so that they take at most a twentieth of a core."""
CHECK_QUERY_S = 600

Rank = Callable[[Ranking], Awaitable[Consumers]]


class Costs:
    """Handles the cost commands and watches the budgets, on the root leader."""

    def __init__(
        self,
        index: Index,
        settings: Stored[ReportSettings],
        status: Callable[[], Awaitable[Status]],
    ) -> None:
        self.latest: CostReport | None = None
        """The result of this leader's last check, for problems and metrics."""
        self.worker = Worker("budgets", has_problem=True)
        self._index = index
        self._settings = settings
        self._status = status
        self._wake = trio.Event()
        self._pause_s = 0.0
        self.table: Table = {
            admin.Cost: self._cost,
            admin.PricesSet: self._set,
            admin.PricesShow: self._show,
        }

    async def run(self) -> None:
        """Check the budgets until cancelled."""
        self.latest, self.worker.last_error, self._pause_s = None, "", 0.0
        await run_periodically(
            self._check, 0, failure_event="budget_check_failed", worker=self.worker
        )

    def problems(self) -> Iterator[Problem]:
        """Yield the exceeded budgets. The texts name no directory, because viewers see them."""
        if self.worker.last_error:
            yield Problem(kinds.BUDGETS_UNCHECKED, "costs cannot be computed: run cfs admin cost")
        if self.latest is None:
            return
        for budget in self.latest.budgets:
            if budget.error:
                yield Problem(kinds.BUDGETS_UNCHECKED, f"budget {budget.name}: {budget.error}")
            elif budget.per_month > budget.limit:
                yield Problem(
                    kinds.BUDGET_EXCEEDED,
                    f"budget {budget.name} is exceeded: {budget.per_month:,.2f} of "
                    f"{budget.limit:,.2f} {self.latest.currency} a month; see cfs admin cost",
                )

    async def _check(self) -> None:
        with trio.move_on_after(self._pause_s):
            await self._wake.wait()
        self._wake, self._pause_s = trio.Event(), CHECK_S
        prices = self._settings.get().prices
        if prices is None:
            self.latest = None
            return
        await self._index.use()
        started = trio.current_time()
        try:
            report = await self._summarise(prices, self._ranker(CHECK_QUERY_S))
        except Refused as error:
            if not str(error).startswith(BUILDING):
                raise
            self._pause_s = RETRY_S
        else:
            self.latest = report
            self._pause_s = max(CHECK_S, PAUSE_FACTOR * (trio.current_time() - started))

    async def _cost(self, request: admin.Cost, by: str) -> CostReport:
        prices = request.prices or await self._show(admin.PricesShow(), by)
        pricing.check(prices)
        await self._index.use()
        rank = self._ranker(request.timeout_s)
        where = _same_users(request.path)
        users = await rank(Ranking(by="user", path=request.path, limit=request.limit, where=where))
        volumes = await rank(Ranking(by="volume", path=request.path, limit=max(2, request.limit)))
        trees = await rank(Ranking(by="directory", path=request.path, limit=request.limit))
        report = await self._summarise(prices, rank)

        def priced(top: Consumers) -> tuple[CostRow, ...]:
            return tuple(pricing.row(c.name, c.used, report.data_per_tb_month) for c in top.rows)

        several = priced(volumes)[: request.limit] if len(volumes.rows) > 1 else ()
        return replace(report, users=priced(users), directories=priced(trees), volumes=several)

    async def _set(self, request: admin.PricesSet, _by: str) -> admin.Done:
        if request.prices is not None:
            pricing.check(request.prices)
        await self._settings.update(lambda old: replace(old, prices=request.prices))
        self._wake.set()
        return admin.Done()

    async def _show(self, _request: admin.PricesShow, _by: str) -> Prices:
        prices = self._settings.get().prices
        if prices is None:
            raise NotFound(
                "no prices are set: write a line such as 'disk_tb_month = 10' to a file, "
                "and run cfs admin prices set FILE"
            )
        return prices

    def _ranker(self, timeout_s: float) -> Rank:
        async def rank(ranking: Ranking) -> Consumers:
            return await self._index.read(ranking, Consumers, timeout_s=timeout_s)

        return rank

    async def _summarise(self, prices: Prices, rank: Rank) -> CostReport:
        files = (await rank(Ranking(by="user"))).total
        status = await self._status()
        bucket = status.tier.bucket_bytes if status.tier else 0
        totals = replace(space.measure(status.nodes), bucket=bucket)
        report = pricing.summarise(prices, totals, files, status.inline_bytes)
        budgets = [await _assess(budget, report, rank) for budget in prices.budget]
        return replace(report, budgets=tuple(budgets))


def _same_users(path: str) -> Filter:
    """Select the files below a path whose uids name the same users: each volume has its own."""
    return Filter() if path.strip("/.") else Filter(volume=DEFAULT_NAME)


async def _assess(budget: Budget, report: CostReport, rank: Rank) -> BudgetStatus:
    result = partial(BudgetStatus, name=budget.name, limit=budget.month)
    if budget.uid is None and budget.directory is None:
        return result(per_month=report.per_month)
    path = budget.directory or "/"
    where = Filter() if budget.uid is None else replace(_same_users(path), uid=budget.uid)
    ranking = Ranking(by="user", path=path, where=where)
    try:
        used = (await rank(ranking)).total.used
    except NotFound:
        return result(per_month=0.0, error="its directory does not exist; correct the price file")
    return result(per_month=pricing.row(budget.name, used, report.data_per_tb_month).per_month)
