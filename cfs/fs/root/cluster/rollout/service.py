"""Connects canary upgrades to the root leader: the job kind, agents' polls and admin commands."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from typing import Any

import msgspec
import trio

from cfs.core.api import admin, audit
from cfs.core.api.cluster import Role
from cfs.core.api.methods import ROOT_ROLLOUT
from cfs.core.api.rollout import SETTLED, Order, Report, State
from cfs.core.api.root import Status
from cfs.core.errors import Refused
from cfs.core.root import commands
from cfs.core.root.jobs import CURSOR_BYTES_MAX, read_jobs, refuse_duplicate
from cfs.core.root.records import JobRecord, JobState
from cfs.fs.root.cluster.audit import AuditLog
from cfs.fs.root.cluster.health.kinds import FRAGMENTS_TOGETHER
from cfs.fs.root.cluster.rollout import checks
from cfs.fs.root.cluster.rollout.agents import Agents
from cfs.fs.root.cluster.rollout.job import Rollout
from cfs.fs.root.cluster.rollout.plan import plan_waves
from cfs.fs.root.cluster.rollout.progress import (
    KIND,
    Phase,
    Progress,
    Spec,
    order_for,
    read_progress,
    read_spec,
)
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.jobs.jobs import JobContext, JobKind
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.runtime.problems import Kind
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.handlers import handles
from cfs.net.rpc import Context, Handler

POLL_S = 0.25
PLAN_BYTES_MAX = CURSOR_BYTES_MAX - 4096
"""The size limit of an upgrade's stored plan.

The job's cursor also has to hold the reason for a rollback.
"""


class Rollouts:
    """Runs canary upgrades on the leader of the root Raft group.

    Implements `job.Cluster`.
    """

    def __init__(
        self,
        replica: RootReplica,
        jobs: Jobs,
        status: Callable[[Collection[str]], Awaitable[Status]],
        log: AuditLog,
        problem_kinds: Iterable[Kind],
    ) -> None:
        self._replica = replica
        self._jobs = jobs
        self._status = status
        self._log = log
        self._tolerable = {kind.name for kind in problem_kinds if kind.allows_upgrade}
        self._agents = Agents()
        self._avoided: tuple[int, ...] = ()
        self._avoided_at = -math.inf
        self.abort_reason = ""
        self.handlers: Mapping[str, Handler] = handles(ROOT_ROLLOUT, self._poll)
        self.table: Table = {admin.UpgradePlan: self._preview, admin.UpgradeAbort: self._abort}
        self.kind = JobKind(
            name=KIND,
            run=self._run,
            unit="machines",
            key=lambda _spec: KIND,
            check=_check_spec,
            check_control=_check_control,
        )

    def in_progress(self) -> JobRecord | None:
        """Return the upgrade job that is neither complete nor rolled back, if there is one."""
        return next((job for job in self._jobs.active(KIND) if not _left_nothing(job)), None)

    def avoid_leaders(self) -> tuple[int, ...]:
        """Return the nodes that should not lead a Raft group because of a running upgrade.

        Cached, because every heartbeat asks.
        """
        if trio.current_time() - self._avoided_at >= POLL_S:
            job = self.in_progress()
            progress = read_progress(job.cursor) if job else None
            self._avoided = progress.avoid_leaders if progress else ()
            self._avoided_at = trio.current_time()
        return self._avoided

    async def status(self, tolerated: Collection[str]) -> Status:
        """Return the nodes' heartbeats, and the health apart from some kinds of problems.

        A restarted node checks its shared drives, which can take hours and endangers no restart.
        """
        return await self._status((*tolerated, FRAGMENTS_TOGETHER.name))

    def reports(self) -> dict[str, Report]:
        """Return the recent reports of the upgrade agents."""
        return self._agents.reports()

    async def store(self, context: JobContext, progress: Progress, event: str) -> None:
        """Durably store an upgrade's progress, and log the given event unless it is empty."""
        context.cursor = msgspec.msgpack.encode(progress)
        if event:
            await self._replica.propose(commands.NoteEvent(kind=KIND, text=event))
        while self._jobs.find(context.number).cursor != context.cursor:  # noqa: ASYNC110 - applied state
            await trio.sleep(POLL_S)

    async def audit_rollback(self, version: str, detail: str, *, complete: bool) -> None:
        """Record the end of a rollback in the audit log."""
        action = audit.Action(
            name="upgrade_rollback",
            outcome=audit.OK if complete else audit.FAILED,
            identity="cluster",
            arguments=audit.describe({"version": version}),
            detail=audit.without_secrets(detail),
        )
        await self._log.record(action)

    async def _run(self, job: JobRecord, context: JobContext) -> dict[str, Any]:
        spec, progress = read_spec(job.spec), read_progress(job.cursor)
        if progress is None or progress.phase == Phase.ROLLED_BACK:
            context.message = "planning"
            progress = await self._plan(spec)
            await self.store(context, progress, "")
        return await Rollout(spec, progress, context, self).run()

    async def _plan(self, spec: Spec) -> Progress:
        reports = await self._agents.all_reports(self._replica.require().term)
        status = await self.status(())
        tolerated: tuple[str, ...] = ()
        if status.health != "ok":
            tolerated = tuple(sorted(self._tolerable.intersection(status.problem_kinds)))
            if (await self.status(tolerated)).health != "ok":
                raise Refused(f"the cluster is {status.health}: fix what cfs status lists first")
            if not spec.allow_degraded:
                raise Refused(
                    "the cluster is degraded, but can bear restarts: fix what cfs status "
                    "lists, or add --allow-degraded"
                )
        progress = Progress(
            rollout=f"{spec.version}@{self._replica.now_ms()}",
            waves=plan_waves(spec, status.map, reports, status.leader),
            baseline_s=checks.raise_baseline({}, checks.requests_since((), status.nodes).values()),
            tolerated=tolerated,
        )
        if len(msgspec.msgpack.encode(progress)) > PLAN_BYTES_MAX:
            raise Refused(
                f"{len(reports)} machines are too many for one upgrade: stop cfs-upgrade on some "
                "that only mount, and upgrade them afterwards"
            )
        return progress

    async def _poll(self, context: Context, report: Report, _payload: Any) -> Order:
        state, peer = await self._replica.read(), context.peer
        if report.nodes and peer.role not in (Role.META, Role.STORAGE):
            raise Refused(f"{peer.role} {peer.name} is not a node: it cannot report for nodes")
        # Names are unique only within a role.
        machine = peer.name if peer.role == Role.META else f"{peer.role}/{peer.name}"
        self._agents.note(self._replica.require().term, machine, report)
        if report.state in SETTLED:
            job = self.in_progress()
            return (order_for(job, machine) if job else None) or Order()
        # A machine that was offline first concludes the rollout that it is in.
        for job in read_jobs(state):
            order = order_for(job, machine) if job.kind == KIND else None
            if order is not None and order.rollout == report.rollout:
                return order
        return Order(rollout=report.rollout, goal=State.REVERTED)

    async def _preview(self, request: admin.UpgradePlan, _by: str) -> admin.UpgradeWaves:
        spec = read_spec(request.spec)
        if job := self.in_progress():
            refuse_duplicate([job], KIND)
        progress = await self._plan(spec)
        return admin.UpgradeWaves(waves=tuple(wave.machines for wave in progress.waves))

    async def _abort(self, _request: admin.UpgradeAbort, by: str) -> admin.JobId:
        """Start the rollback, and return once that decision is durable."""
        job = self.in_progress()
        if job is None:
            raise Refused("no upgrade is in progress; see cfs admin jobs --all")
        number = job.number
        try:
            self.abort_reason = f"{by} aborted the upgrade"
            job = await self._jobs.control(number, state=JobState.RUNNING)
            while _phase(job) != Phase.ROLL_BACK and not _left_nothing(job):
                if _phase(job) == Phase.COMMIT:
                    raise Refused(
                        f"job {number} has passed all checks and is installing the package; to "
                        "go back, install the old package by hand"
                    )
                await trio.sleep(POLL_S)
                self._replica.require()
                job = self._jobs.find(number)
        finally:
            self.abort_reason = ""
        return admin.JobId(id=number)


def _phase(job: JobRecord) -> Phase | None:
    progress = read_progress(job.cursor)
    return progress.phase if progress else None


def _left_nothing(job: JobRecord) -> bool:
    """Return whether an upgrade has failed without leaving any machine changed.

    It failed either before it changed a machine or after its rollback.
    """
    return job.state == JobState.FAILED and _phase(job) in (None, Phase.ROLLED_BACK)


def _check_spec(values: dict[str, Any]) -> None:
    read_spec(values)


def _check_control(job: JobRecord, state: str, rate: int | None) -> None:
    if rate is not None:
        raise Refused(f"job {job.number} is an upgrade, which has no rate limit; pause it instead")
    if state == JobState.CANCELLED and job.state in (JobState.RUNNING, JobState.PAUSED):
        raise Refused(
            f"job {job.number} is an upgrade, which cannot stop halfway; roll it back with: "
            "cfs admin upgrade abort"
        )
