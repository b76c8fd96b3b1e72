"""Keeps the losses that clients report with their renewals, for `cfs status`.

Nothing is stored: a client repeats its report for as long as it is shown, so a new leader learns it
within a second. The report of a client that has exited lasts as long as this node leads a shard.
"""

from __future__ import annotations

import trio
from msgspec.structs import replace

from cfs.core.api.session import LOSSES_SHOWN_S, LossReport

CLIENTS_MAX = 256
INOS_MAX = 3


class ClientLosses:
    """The latest loss report of each client, on one metadata node."""

    def __init__(self) -> None:
        self._reports: dict[str, tuple[float, LossReport]] = {}
        """Each client's report with the time of its latest loss, by client name."""

    def note(self, name: str, report: LossReport) -> None:
        """Record a client's report, unless another process of that client has a later loss."""
        lost_at = trio.current_time() - max(0, report.age_s)
        known = self._reports.get(name)
        if known is None or lost_at >= known[0] - 1:  # ages are whole seconds
            self._reports[name] = lost_at, replace(report, inos=report.inos[-INOS_MAX:])
        if len(self._reports) > CLIENTS_MAX:
            del self._reports[min(self._reports, key=lambda other: self._reports[other][0])]

    def recent(self) -> dict[str, LossReport]:
        """Return the reports that are still shown, with their current ages."""
        now = trio.current_time()
        return {
            name: replace(report, age_s=int(now - lost_at))
            for name, (lost_at, report) in self._reports.items()
            if now - lost_at < LOSSES_SHOWN_S
        }
