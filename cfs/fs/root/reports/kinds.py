"""The kinds of problems with the forecast, budgets, the file index, the webhook and sessions."""

from __future__ import annotations

from cfs.core.times import HOUR_S, MINUTE_S
from cfs.fs.root.runtime.problems import WARNING, Kind

FULL_SOON = Kind(
    name="full_soon",
    severity=WARNING,
    after_s=HOUR_S,
    fact="at the current rate of growth, the cluster will be full within 14 days",
    action="add storage, or find data to delete with cfs admin top-dirs and cfs admin stale",
)
BUDGET_EXCEEDED = Kind(
    name="budget_exceeded",
    severity=WARNING,
    after_s=0,
    fact="a monthly cost exceeds its budget",
    action="find the cause with cfs admin cost, then delete data or raise the budget",
)
BUDGETS_UNCHECKED = Kind(
    name="budgets_unchecked",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="a budget cannot be checked",
    action="see the error in cfs admin cost",
)
INDEX_FAILING = Kind(
    name="index_failing",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="the file index is not being updated",
    action="see the error in cfs admin index",
)
WEBHOOK_FAILING = Kind(
    name="webhook_failing",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="alerts cannot be delivered to the webhook",
    action="check the receiver, then run cfs admin webhook test",
)
SILENT_SESSION_SPACE = Kind(
    name="silent_session_space",
    severity=WARNING,
    after_s=HOUR_S,
    fact="a client that is offline keeps removed files open, or has quota reserved",
    action="if the client will not return, end its session with cfs admin sessions --end",
)
