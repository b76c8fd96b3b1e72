"""Selects the backups that a retention policy such as `daily=7,monthly=12` keeps.

Each rule keeps the newest backup in each of the most recent periods that have one, so a pause in
backups expires nothing. Periods are calendar periods in UTC.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence

from cfs.core.errors import Malformed
from cfs.fs.backup.manifest import Header

PERIODS = {
    "last": "",
    "hourly": "%Y-%j-%H",
    "daily": "%Y-%j",
    "weekly": "%G-%V",
    "monthly": "%Y-%m",
    "yearly": "%Y",
}
"""The time format that identifies each kind of period; `last` counts single backups."""
COUNT_MAX = 10_000


def check(keep: Mapping[str, int]) -> None:
    """Raise Malformed for an invalid retention policy."""
    if any(period not in PERIODS or not 0 < count <= COUNT_MAX for period, count in keep.items()):
        raise Malformed(f"a retention policy keeps 1 to {COUNT_MAX} of {', '.join(PERIODS)}")


def retained(headers: Sequence[Header], keep: Mapping[str, int]) -> set[int]:
    """Return the numbers of the backups to keep. The newest complete one is always among them."""
    newest_first = sorted(headers, key=lambda header: -header.number)
    kept = {max((h.number for h in headers if not h.unreadable_extents), default=0)} - {0}
    for period, count in keep.items():
        chosen: dict[str | int, int] = {}
        for header in newest_first:
            label = time.strftime(PERIODS[period], time.gmtime(header.taken_ms // 1000))
            chosen.setdefault(label or header.number, header.number)
        kept.update(list(chosen.values())[:count])
    return kept
