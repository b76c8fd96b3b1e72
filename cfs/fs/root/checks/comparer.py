"""Has metadata replicas compared on a schedule: a worker of the root leader.

Every `PASS_S` the replicas of all groups say their digests at an applied index that they share: who
applied something else is found within the hour. In turn, so that each group has it once in half of
`scrub_days`, they also read all that they have on disk, and their logs. Whose turn it is follows
from the date alone, so it does not matter how often the leader changes.

Who differs from a majority is rebuilt from its peers (`replicas`); what was found is remembered.
"""

from __future__ import annotations

import structlog
import trio

from cfs.core.errors import CfsError, Retryable
from cfs.core.root import commands
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.checks.replicas import Replicas
from cfs.fs.root.replica import RootReplica
from cfs.fs.root.workers import Worker
from cfs.net.ports import WallClock

_LOG = structlog.get_logger()

PASS_S = 3600.0
FIRST_S = 300.0
"""A new leader's first pass: elections are over then, and nodes are back."""
DAY_S = 86_400.0


class Comparer:
    """The worker."""

    def __init__(
        self, *, replica: RootReplica, view: ClusterView, replicas: Replicas, clock: WallClock,
        worker: Worker, days: float,
    ) -> None:  # fmt: skip
        self._replica = replica
        self._view = view
        self._replicas = replicas
        self._clock = clock
        self._worker = worker
        self._period_s = days * DAY_S / 2
        self._turn: int | None = None

    async def run(self) -> None:
        """Compare until cancelled."""
        self._turn = None
        pause_s = min(FIRST_S, self._slice_s())
        while True:
            self._worker.state = "idle"
            await trio.sleep(pause_s)
            pause_s = min(PASS_S, self._slice_s())
            self._worker.state = "comparing"
            try:
                await self.look()
                self._worker.last_error = ""
            except CfsError as error:
                self._worker.last_error = str(error)
                if not isinstance(error, Retryable):
                    _LOG.warning("comparing_failed", error=str(error))
            self._worker.progress = ""

    async def look(self) -> None:
        """Compare all groups once; those whose turn came since the last time on disk too."""
        groups = self._view.map.groups
        due = self._due(len(groups))
        logs: set[int] = set()
        for index, group in enumerate(groups):
            thorough = index in due
            name = "the root group" if group.group == 0 else f"shard {group.group - 1}"
            self._worker.progress = name + ", on disk" * thorough
            verdict = await self._replicas.compare(
                group, recount=thorough, log=thorough and not logs.issuperset(group.voters),
                repair=True,
            )  # fmt: skip
            if thorough:
                logs.update(group.voters)
            if verdict.findings:
                now_ms = self._clock.time_ns() // 1_000_000
                found = tuple(verdict.findings)
                await self._replica.propose(commands.NoteFindings(findings=found, now_ms=now_ms))

    def _due(self, count: int) -> set[int]:
        turn = int(self._clock.time_ns() / 1e9 / self._slice_s())
        before = turn - 1 if self._turn is None else self._turn
        self._turn = turn
        return {at % count for at in range(max(before, turn - count) + 1, turn + 1)}

    def _slice_s(self) -> float:
        """Give how long a group's turn is."""
        return self._period_s / max(1, len(self._view.map.groups))
