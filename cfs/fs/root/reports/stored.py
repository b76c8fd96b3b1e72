"""The replicated state of reports: settings, capacity history and the alerts that are firing.

Each is one secret of the root group, wrapped under the master key: a msgpack array [1, map]. They
belong to one site, and are not copied to the other.
"""

from __future__ import annotations

import msgspec

from cfs.core import levels
from cfs.core.api.reports import REPORTS_LEVEL, IndexMode, Prices, Sample, Severity
from cfs.core.formats import Format
from cfs.fs.root.runtime.tables import StoredTable

_FORMAT = Format(
    "the state of reports and alerts", "reports and the webhook fail", levels=(REPORTS_LEVEL,)
)
_CLASS_FORMAT = Format(
    "the capacity history of disk classes", "the forecast fails", levels=(levels.CLASSES,)
)


class ReportSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The operator's choices."""

    index_mode: IndexMode = "auto"
    prices: Prices | None = None
    webhook_url: str = ""
    webhook_severity: Severity = "warning"


class History(msgspec.Struct, frozen=True, kw_only=True):
    """Hourly capacity samples, oldest first."""

    samples: tuple[Sample, ...] = ()


class ClassHistory(msgspec.Struct, frozen=True, kw_only=True):
    """Capacity samples by disk class, oldest first."""

    samples: dict[str, tuple[Sample, ...]] = {}


class Notified(msgspec.Struct, frozen=True, kw_only=True):
    """The alerts that the webhook last accepted, so that the next leader can resolve them."""

    started_ms: dict[str, int] = {}
    """When each alert started, by the kind of its problem."""
    counts: dict[str, int] = {}
    """The number of problems of each kind."""
    at_ms: int = 0


SETTINGS = StoredTable("reports", ReportSettings, _FORMAT)
HISTORY = StoredTable("capacity", History, _FORMAT)
CLASS_HISTORY = StoredTable("class-capacity", ClassHistory, _CLASS_FORMAT)
NOTIFIED = StoredTable("alerts", Notified, _FORMAT)
