"""The latest report of each machine's upgrade agent, in the root Raft leader's memory."""

from __future__ import annotations

import math

import trio

from cfs.core.api.rollout import IDLE_POLL_S, Report

FRESH_S = 3 * IDLE_POLL_S
"""How long an upgrade agent's report remains valid.

Each certificate has one entry, which bounds the table.
"""
ROUND_S = 2 * IDLE_POLL_S
"""The time within which every running upgrade agent polls a newly elected Raft leader."""


class Agents:
    """The upgrade agents that are polling this leader, by machine name."""

    def __init__(self) -> None:
        self._reports: dict[str, tuple[float, Report]] = {}
        self._term = -1
        self._listening_since = -math.inf

    def note(self, term: int, machine: str, report: Report) -> None:
        """Record an upgrade agent's report, which arrived in the given Raft term."""
        self._enter(term)
        self._reports[machine] = trio.current_time(), report

    def reports(self) -> dict[str, Report]:
        """Return the upgrade agents' recent reports, and discard the expired ones."""
        oldest = trio.current_time() - FRESH_S
        self._reports = {name: seen for name, seen in self._reports.items() if seen[0] >= oldest}
        return {name: report for name, (_, report) in self._reports.items()}

    async def all_reports(self, term: int) -> dict[str, Report]:
        """Return the upgrade agents' reports, once all have had time to poll in this Raft term."""
        self._enter(term)
        awaited = None
        while awaited != self._term:  # a new term discards the reports, and restarts the wait
            awaited = self._term
            await trio.sleep_until(self._listening_since + ROUND_S)
        return self.reports()

    def _enter(self, term: int) -> None:
        if term != self._term:
            self._term, self._listening_since = term, trio.current_time()
            self._reports.clear()
