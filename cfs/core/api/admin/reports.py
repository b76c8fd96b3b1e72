"""Administrative commands for the file index, cost, the forecast and the webhook."""

from __future__ import annotations

from typing import Annotated

import msgspec

from cfs.core.api import reports as api
from cfs.core.api.admin.request import A, Done, Request, Rules

_Limit = Annotated[int, msgspec.Meta(ge=0, le=api.ROWS_MAX)]


class IndexRequest(Request[A], frozen=True, kw_only=True):
    """A request that reads the file index. Raises Refused; see `reports.BUILDING`."""

    timeout_s: Annotated[int, msgspec.Meta(ge=1, le=api.QUERY_S_MAX)] = api.QUERY_S


class Query(IndexRequest[api.Rows], frozen=True, kw_only=True):
    """Run one SELECT statement."""

    RULES = Rules("query", audited=False)

    sql: str


class Find(IndexRequest[api.Rows], frozen=True, kw_only=True):
    """List the matching files below a directory, sorted by path. Raises NotFound."""

    RULES = Rules("find", audited=False)

    path: str = "/"
    where: api.Filter = api.Filter()
    largest_first: bool = False
    limit: Annotated[int, msgspec.Meta(ge=0)] | None = None


class QueryPage(Request[api.Rows], frozen=True, kw_only=True):
    """Fetch a further page of a result. Raises NotFound once it has expired."""

    RULES = Rules("query_page", audited=False)

    result_id: str
    page: int


class TopUsers(IndexRequest[api.Consumers], frozen=True, kw_only=True):
    """Rank the users by their usage of a directory tree. Raises NotFound."""

    RULES = Rules("top_users", role="operator", audited=False)

    path: str = "/"
    limit: _Limit = 20
    where: api.Filter = api.Filter()


class TopDirs(IndexRequest[api.Consumers], frozen=True, kw_only=True):
    """Rank the directory trees `depth` levels below a path. Raises NotFound."""

    RULES = Rules("top_dirs", role="operator", audited=False)

    path: str = "/"
    depth: Annotated[int, msgspec.Meta(ge=1, le=2048)] = 1
    limit: _Limit = 20
    where: api.Filter = api.Filter()


class IndexStatus(Request[api.IndexState], frozen=True, kw_only=True):
    """Describe the file index without starting it."""

    RULES = Rules("index_status", audited=False)


class IndexSet(Request[api.IndexState], frozen=True, kw_only=True):
    """Choose when the file index runs."""

    RULES = Rules("index_set", level=api.REPORTS_LEVEL, feature="this setting")

    mode: api.IndexMode


class Cost(IndexRequest[api.CostReport], frozen=True, kw_only=True):
    """Report the cost at the given prices, or else the stored ones. Raises NotFound."""

    RULES = Rules("cost", role="operator", audited=False)

    path: str = "/"
    limit: _Limit = 20
    prices: api.PriceFile | None = None


class PricesSet(Request[Done], frozen=True, kw_only=True):
    """Replace the stored prices and budgets; None removes them."""

    RULES = Rules("prices_set", level=api.REPORTS_LEVEL, feature="this setting")

    prices: api.PriceFile | None


class PricesShow(Request[api.Prices], frozen=True, kw_only=True):
    """Return the stored prices and budgets. Raises NotFound."""

    RULES = Rules("prices_show", audited=False)


class Forecast(Request[api.ForecastReport], frozen=True, kw_only=True):
    """Estimate when the disks will be full, from the history of the last `window_s` seconds."""

    RULES = Rules("forecast", role="viewer", audited=False)

    window_s: Annotated[int, msgspec.Meta(ge=0, le=api.WINDOW_S_MAX)] = api.WINDOW_S_MAX


class WebhookSet(Request[api.WebhookState], frozen=True, kw_only=True):
    """Send the alerts of at least this severity to a URL; None removes the webhook."""

    RULES = Rules("webhook_set", level=api.REPORTS_LEVEL, feature="this setting")

    webhook_url: str | None
    severity: api.Severity = "warning"


class WebhookShow(Request[api.WebhookState], frozen=True, kw_only=True):
    """Describe the webhook."""

    RULES = Rules("webhook_show", audited=False)


class WebhookTest(Request[api.WebhookState], frozen=True, kw_only=True):
    """Send a test alert. Raises NotFound, or Refused if the webhook does not accept it."""

    RULES = Rules("webhook_test")
