"""Messages of the file index, cost reports, the capacity forecast and the alert webhook.

The administrative requests that use them are in `admin`. Sizes are in bytes. In paths that are
text, bytes that are not UTF-8 appear as backslash escapes.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec

REPORTS_LEVEL = 4
"""The feature level of stored settings and history. The index needs only software that has it."""
BUILDING = "the index is being built"
"""The start of the error for a query that will succeed once the first scan is complete."""
ROWS_MAX = 1000
"""The maximum length of a ranking, which is sent in one message."""
QUERY_S = 60
QUERY_S_MAX = 3600
WINDOW_S_MIN = 2 * 86_400
WINDOW_S_MAX = 30 * 86_400

IndexMode = Literal["auto", "on", "off"]
Severity = Literal["critical", "warning", "info"]
Amount = Annotated[float, msgspec.Meta(ge=0, le=1e15)]


class GetChanges(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask a shard leader for the next inode and directory entry records (`meta.feed`)."""

    shard: int
    log_id: bytes
    """The id of the shard's change log, chosen by the caller."""
    position: int = 0
    """The number of logged changes that the caller has received; the leader discards them."""
    scan_from: bytes | None = b""
    """The next key of the full scan: empty to start a scan and a new log, None after the scan."""


class Changes(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The current values of scanned and of changed records; None stands for a deleted one."""

    lost: bool = False
    """Whether the leader lacks the change log, so that the caller must scan again."""
    scanned: tuple[tuple[bytes, bytes], ...] = ()
    changed: tuple[tuple[bytes, bytes | None], ...] = ()
    position: int = 0
    scan_from: bytes | None = None
    more: bool = False


class IndexState(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the file index on the root leader."""

    mode: IndexMode
    state: Literal["stopped", "building", "ready"]
    node: str
    age_s: float | None
    disk_bytes: int
    scanned_records: int
    changed_records: int
    error: str


class Filter(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True
):
    """Conditions that a file must all meet; None matches every file."""

    name: str | None = None
    """A shell pattern for the last path component."""
    type: str | None = None
    uid: int | None = None
    gid: int | None = None
    larger: int | None = None
    smaller: int | None = None
    older_s: int | None = None
    newer_s: int | None = None
    unused_s: int | None = None
    """The minimum time since the file was last read or modified."""
    volume: str | None = None


class Rows(msgspec.Struct, frozen=True, kw_only=True):
    """One page of a query result. `admin.QueryPage` fetches pages 1 to `pages - 1`."""

    columns: tuple[str, ...]
    rows: tuple[tuple[Any, ...], ...]
    result_id: str = ""
    pages: int = 1
    age_s: float = 0.0
    """The age of the index when the query started."""


class Consumer(msgspec.Struct, frozen=True, kw_only=True):
    """The usage of a directory tree or a user, counting a hard-linked file once."""

    name: str
    """An absolute path, a decimal uid or the name of a volume."""
    used: int = 0
    """The space that `du` reports: without holes, and before data reduction."""
    size: int = 0
    files: int = 0
    """The number of inodes other than directories; `size` is the sum of their sizes."""
    directories: int = 0


class Consumers(msgspec.Struct, frozen=True, kw_only=True):
    """The total usage of a directory tree, and its largest consumers."""

    total: Consumer
    rows: tuple[Consumer, ...]
    age_s: float = 0.0


class Budget(msgspec.Struct, frozen=True, kw_only=True):
    """A monthly cost limit for a user, a directory tree, both, or else the whole cluster."""

    name: str
    month: Amount
    uid: Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)] | None = None
    directory: str | None = None


class Prices(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of a price file. A TB is 10^12 bytes."""

    currency: str = "USD"
    disk_tb_month: Amount
    bucket_tb_month: Amount | None = None
    fixed_month: Amount = 0.0
    budget: tuple[Budget, ...] = ()


class BudgetEntry(Budget, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A budget as input, where an unknown key is an error."""


class PriceFile(Prices, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Prices as input, where an unknown key is an error."""

    budget: tuple[BudgetEntry, ...] = ()


class CostRow(msgspec.Struct, frozen=True, kw_only=True):
    """The cost of a component, user or directory, or a saving."""

    name: str
    bytes: int
    per_day: float
    per_month: float


class BudgetStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A budget's monthly limit and the current monthly cost, or why that is unknown."""

    name: str
    limit: float
    per_month: float
    error: str = ""


class CostReport(msgspec.Struct, frozen=True, kw_only=True):
    """The cost of the cluster at its current usage."""

    currency: str
    per_day: float
    per_month: float
    per_tb_month: float | None
    """The total cost per TB of files; None without any file data."""
    data_per_tb_month: float | None
    """The rate charged to users and directories, which excludes free space and fixed costs."""
    components: tuple[CostRow, ...]
    savings: tuple[CostRow, ...]
    users: tuple[CostRow, ...] = ()
    directories: tuple[CostRow, ...] = ()
    budgets: tuple[BudgetStatus, ...] = ()
    warnings: tuple[str, ...] = ()
    volumes: tuple[CostRow, ...] = ()
    """Empty unless the path covers several volumes."""


class Sample(msgspec.Struct, frozen=True, kw_only=True):
    """The used and free raw space of all storage nodes at one time."""

    at_ms: int
    used: int
    free: int


class DiskClassForecast(msgspec.Struct, frozen=True, kw_only=True):
    """When the disks of one class will be full, and the storage classes that are kept on them."""

    disks: str
    storage_classes: tuple[str, ...]
    summary: str
    used: int
    free: int
    growth_per_day: int | None
    days_left: float | None


class ForecastReport(msgspec.Struct, frozen=True, kw_only=True):
    """When the storage nodes will be full, and the history behind the estimate."""

    state: Literal["insufficient_history", "stable", "growing"]
    summary: str
    used: int
    free: int
    growth_per_day: int | None = None
    days_left: float | None = None
    full_ms: int | None = None
    history: tuple[Sample, ...] = ()
    classes: tuple[DiskClassForecast, ...] = ()


class WebhookState(msgspec.Struct, frozen=True, kw_only=True):
    """The alert webhook, without the parts of its URL that may be secret."""

    origin: str
    """The scheme, host and port; empty if there is no webhook."""
    severity: Severity
    firing: tuple[str, ...] = ()
    error: str = ""
