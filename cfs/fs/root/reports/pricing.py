"""The cost model, as pure functions of prices and byte counts. `docs/cost.md` explains it.

Deduplicated chunks have no single owner, so all users and directories pay the same rate: the cost
of the stored data, divided by the usage of all files.
"""

from __future__ import annotations

from cfs.core.api.reports import Consumer, CostReport, CostRow, Prices
from cfs.core.errors import Malformed
from cfs.core.labels import LABEL_RULE, is_label
from cfs.fs.root.reports.space import Space

TB = 10**12
MONTH_DAYS = 365 / 12
BUDGETS_MAX = 100
"""Each budget costs a query, and has its own time series."""
CURRENCY_LENGTH_MAX = 8
PATH_LENGTH_MAX = 4096


def check(prices: Prices) -> None:
    """Raise Malformed for the mistakes in a price file that its types do not catch."""
    if not (0 < len(prices.currency) <= CURRENCY_LENGTH_MAX and prices.currency.isprintable()):
        raise Malformed(f"{prices.currency!r} is not a currency; write a code such as EUR")
    names = [budget.name for budget in prices.budget]
    if len(names) > BUDGETS_MAX:
        raise Malformed(f"a price file has at most {BUDGETS_MAX} budgets; remove some")
    for budget in prices.budget:
        if not is_label(budget.name) or names.count(budget.name) > 1:
            raise Malformed(f"budget {budget.name!r}: choose a unique name of {LABEL_RULE}")
        path = budget.directory
        if path is not None and not (path.startswith("/") and len(path) <= PATH_LENGTH_MAX):
            raise Malformed(f"budget {budget.name}: give the directory's path from the root of CFS")


def summarise(prices: Prices, space: Space, files: Consumer, inline_bytes: int) -> CostReport:
    """Compute the cluster's cost and savings; `files` is the usage of the whole tree."""
    disks = row("disks_used", space.used, prices.disk_tb_month)
    bucket = row("bucket", space.bucket, prices.bucket_tb_month)
    fixed = prices.fixed_month
    components = (
        disks,
        row("disks_free", max(0, space.capacity - space.used), prices.disk_tb_month),
        bucket,
        CostRow(name="fixed", bytes=0, per_day=fixed / MONTH_DAYS, per_month=fixed),
    )
    total, data = sum(part.per_month for part in components), disks.per_month + bucket.per_month
    stored_rate = _per_tb(data, space.compressed)
    # `size` includes holes, and `used` rounds up to blocks. Neither difference is a saving.
    written = min(files.used, files.size) - inline_bytes
    warnings = [f"{name} has not reported, so its disks are not counted" for name in space.missing]
    if space.bucket and prices.bucket_tb_month is None:
        warnings.append("the bucket tier holds data: add bucket_tb_month to the price file")
    return CostReport(
        currency=prices.currency,
        per_day=total / MONTH_DAYS,
        per_month=total,
        per_tb_month=_per_tb(total, files.used),
        data_per_tb_month=_per_tb(data, files.used),
        components=components,
        warnings=tuple(warnings),
        savings=(
            row("deduplication", max(0, written - space.deduplicated), stored_rate),
            row("compression", max(0, space.deduplicated - space.compressed), stored_rate),
        ),
    )


def row(name: str, size: int, tb_month: float | None) -> CostRow:
    """Price a number of bytes."""
    per_month = size / TB * (tb_month or 0.0)
    return CostRow(name=name, bytes=size, per_day=per_month / MONTH_DAYS, per_month=per_month)


def _per_tb(cost: float, size: int) -> float | None:
    return cost * TB / size if size else None
