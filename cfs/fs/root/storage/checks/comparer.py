"""The root Raft leader's worker that compares metadata replicas on a schedule.

Every `PASS_S`, the replicas of all groups report their digests at a common applied index, so a
diverged replica is found within an hour. The groups also take turns reading their entire on-disk
state and logs, each once in half of `scrub_days`. The schedule depends only on the date, so leader
changes do not affect it.

A replica that differs from a majority is rebuilt from its peers (`replicas`), and the findings are
recorded. A group with an open finding is read in every pass, which repairs or closes the finding.
"""

from __future__ import annotations

from cfs.core.api.cluster import ShardPlacement
from cfs.core.root import commands, findings
from cfs.core.root.findings import FindingRecord, FindingState
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.storage.checks.replicas import Replicas, covers
from cfs.net.periodic import run_periodically
from cfs.net.ports import WallClock
from cfs.net.workers import Worker

PASS_S = 3600.0
FIRST_S = 300.0
"""Delay before a new leader first compares replicas, to let elections finish and nodes return."""
DAY_S = 86_400.0


class Comparer:
    """Compares the replicas of all metadata groups periodically."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        view: ClusterView,
        replicas: Replicas,
        clock: WallClock,
        worker: Worker,
        days: float,
    ) -> None:
        self._replica = replica
        self._view = view
        self._replicas = replicas
        self._clock = clock
        self._worker = worker
        self._period_s = days * DAY_S / 2
        self._last_slot: int | None = None

    async def run(self) -> None:
        """Compare replicas periodically until cancelled."""
        self._last_slot = None
        pause_s = min(FIRST_S, self._slice_s())

        async def step() -> None:
            nonlocal pause_s
            pause_s = min(PASS_S, self._slice_s())
            self._worker.state = "comparing"
            try:
                await self.poll()
            finally:
                self._worker.state, self._worker.progress = "idle", ""

        await run_periodically(
            step,
            lambda: pause_s,
            wait_first=True,
            worker=self._worker,
            failure_event="comparing_failed",
        )

    async def poll(self) -> None:
        """Check once that the replicas within each Raft group are identical.

        The on-disk state is included for the groups that are due.
        """
        groups = self._view.map.groups
        due = self._due(len(groups))
        logs: set[int] = set()
        for index, group in enumerate(groups):
            earlier = self._open_findings(group, logs)
            thorough = index in due or bool(earlier)
            name = "the root group" if group.group == 0 else f"shard {group.group - 1}"
            self._worker.progress = name + ", on disk" * thorough
            verdict = await self._replicas.compare(
                group,
                recount=thorough,
                log=thorough and not logs.issuperset(group.voters),
                repair=True,
            )
            if thorough:
                logs.update(group.voters)
            found = tuple(verdict.findings)
            if verdict.is_complete:
                gone = (f for f in earlier if all(f.key != other.key for other in found))
                found += tuple(findings.resolved(f, "it is intact again") for f in gone)
            if found:
                now_ms = self._clock.time_ns() // 1_000_000
                await self._replica.propose(commands.NoteFindings(findings=found, now_ms=now_ms))

    def _open_findings(self, group: ShardPlacement, logs: set[int]) -> list[FindingRecord]:
        """Return the open findings about a group, and about those of its logs not read yet."""
        names = [n.name for n in self._view.map.nodes if n.node_id in {*group.voters} - logs]
        stored = findings.read_findings(self._replica.state)
        return [f for f in stored if f.state == FindingState.OPEN and covers(group, names, f)]

    def _due(self, count: int) -> set[int]:
        slot = int(self._clock.time_ns() / 1e9 / self._slice_s())
        before = slot - 1 if self._last_slot is None else self._last_slot
        self._last_slot = slot
        return {at % count for at in range(max(before, slot - count) + 1, slot + 1)}

    def _slice_s(self) -> float:
        """Return the seconds allotted to each Raft group in the replica verification schedule."""
        return self._period_s / max(1, len(self._view.map.groups))
