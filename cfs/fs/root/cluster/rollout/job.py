"""Drives a canary upgrade through the phases that `progress` defines.

Each phase only waits and judges: storing the next phase is what makes the agents act. Every wait
has a timeout. The job moves with the root leadership, at least once per upgrade, and the next
leader repeats the current phase, so a soak that is interrupted starts again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable
from typing import Any, Protocol

import msgspec
import trio

from cfs.core.api.rollout import SETTLED, Report, State
from cfs.core.api.root import NodeStatus, Status
from cfs.core.errors import Refused
from cfs.fs.root.cluster.health.conditions import HEARTBEAT_AGE_MS_MAX, join_names
from cfs.fs.root.cluster.rollout import checks
from cfs.fs.root.cluster.rollout.progress import Phase, Progress, Spec, Wave
from cfs.fs.root.runtime.jobs.jobs import JobContext

POLL_S = 1.0
UNHEALTHY_S = 30.0
"""How long in total the cluster may be unhealthy while upgraded machines are observed.

The limit applies to each soak; an election takes less.
"""
SAMPLE_S = 60.0
"""The shortest period over which an upgraded node's latency and failures are judged.

A shorter soak time overrides it.
"""
RECOVERY_S = 60.0
"""How long an upgrade rollback waits for a healthy cluster between batches of machines.

The cause of bad health may be in another wave.
"""

Pending = Callable[[Status], str]
"""A function that describes what an upgrade phase still waits for; empty if nothing."""


class Cluster(Protocol):
    """The cluster as a rollout observes it."""

    abort_reason: str
    """Set when an operator asks for a rollback."""

    async def status(self, tolerated: Collection[str]) -> Status:
        """Return the nodes' heartbeats, and the health apart from some kinds of problems."""
        ...

    def reports(self) -> dict[str, Report]:
        """Return the recent reports of the upgrade agents."""
        ...

    async def store(self, context: JobContext, progress: Progress, event: str) -> None:
        """Durably store an upgrade's progress, and log the given event unless it is empty."""
        ...

    async def audit_rollback(self, version: str, detail: str, *, complete: bool) -> None:
        """Record the end of a rollback in the audit log."""
        ...


class _CheckFailedError(Exception):
    """A health check failed during an upgrade; the message is the reason for the rollback."""


class Rollout:
    """Runs a rolling upgrade from its stored progress for as long as this node is Raft leader."""

    def __init__(
        self, spec: Spec, progress: Progress, context: JobContext, cluster: Cluster
    ) -> None:
        self._spec = spec
        self._progress = progress
        self._context = context
        self._cluster = cluster

    async def run(self) -> dict[str, Any]:
        """Run an upgrade to its end and return the result. Raises Refused after a rollback."""
        steps: dict[Phase, Callable[[], Awaitable[None]]] = {
            Phase.STAGE: self._stage,
            Phase.EVACUATE: self._evacuate,
            Phase.ACTIVATE: self._activate,
            Phase.SOAK: self._soak,
        }
        self._context.total = len(self._progress.machines)
        try:
            while step := steps.get(self._progress.phase):
                await step()
        except _CheckFailedError as failure:
            await self._enter(Phase.ROLL_BACK, f"rolling back: {failure}", reason=str(failure))
        if self._progress.phase == Phase.COMMIT:
            return await self._commit()
        raise Refused(await self._roll_back())

    # --- phases

    async def _stage(self) -> None:
        machines = self._progress.machines
        await self._require("verifying the package", lambda _: self._not_in(State.STAGED, machines))
        await self._enter(Phase.EVACUATE)

    async def _evacuate(self) -> None:
        await self._require(
            f"{self._title}: moving leadership away",
            lambda status: _unhealthy(status) or _leading(status, self._wave),
        )
        await self._enter(Phase.ACTIVATE, f"restarting {self._title}")

    async def _activate(self) -> None:
        await self._require(f"{self._title}: restarting", self._not_serving)
        await self._enter(Phase.SOAK)

    async def _soak(self) -> None:
        number = self._progress.wave
        soak_s = self._spec.wave_soak_s if number else self._spec.soak_s
        first = await self._status()
        healthy_s = unhealthy_s = 0.0
        baseline_s = self._progress.baseline_s
        while healthy_s < soak_s:
            self._context.message = f"{self._title}: soaking, {healthy_s:.0f} of {soak_s} s"
            began = trio.current_time()
            await trio.sleep(POLL_S)
            status = await self._status()
            self._check(status)
            if problem := self._not_serving(status):
                unhealthy_s += trio.current_time() - began
                if unhealthy_s > UNHEALTHY_S:
                    raise _CheckFailedError(f"{self._title}: {problem}")
            else:
                healthy_s += trio.current_time() - began
            if healthy_s >= min(soak_s, SAMPLE_S):
                baseline_s = self._judge_requests(first, status)
        if number + 1 < len(self._progress.waves):
            await self._enter(Phase.EVACUATE, wave=number + 1, baseline_s=baseline_s)
        else:
            await self._enter(Phase.COMMIT, "every machine passed its checks")

    async def _commit(self) -> dict[str, Any]:
        machines, version = self._progress.machines, self._spec.version
        if pending := await self._wait(
            "installing the package", lambda _: self._not_in(State.COMMITTED, machines)
        ):
            raise Refused(f"{version} passed its checks but is not installed everywhere: {pending}")
        return {"version": version, "machines": machines}

    async def _roll_back(self) -> str:
        """Roll back the upgraded machines, last batch first, and return the upgrade's error."""
        self._context.last_error = self._progress.reason
        while True:
            activity = f"{self._title}: rolling back"
            await self._wait(activity, lambda _: self._not_reverted(self._wave.machines))
            await trio.sleep(HEARTBEAT_AGE_MS_MAX / 1000)  # outlast the old processes' heartbeats
            await self._wait(activity, _unhealthy, RECOVERY_S)
            if not self._progress.wave:
                break
            await self._enter(Phase.ROLL_BACK, wave=self._progress.wave - 1)
        pending = await self._wait(
            "rolling back", lambda _: self._not_reverted(self._progress.machines), RECOVERY_S
        )
        outcome = f"is only partly rolled back ({pending})" if pending else "was rolled back"
        message = f"{self._spec.version} {outcome}: {self._progress.reason}"
        if forced := join_names(sorted(n for n, r in self._own_reports().items() if r.forced)):
            message += f"; a mount on {forced} was replaced by force, so check its programs"
        await self._cluster.audit_rollback(self._spec.version, message, complete=not pending)
        # Stored together with the job's failure: a running job in this phase starts again.
        ended = msgspec.structs.replace(self._progress, phase=Phase.ROLLED_BACK)
        self._context.cursor, self._context.message = msgspec.msgpack.encode(ended), ""
        return message

    async def _enter(self, phase: Phase, event: str = "", **changes: Any) -> None:
        progress = self._progress = msgspec.structs.replace(self._progress, phase=phase, **changes)
        passed = progress.waves if phase == Phase.COMMIT else progress.waves[: progress.wave]
        self._context.done = sum(len(wave.machines) for wave in passed)
        text = f"upgrade to {self._spec.version}: {event}" if event else ""
        await self._cluster.store(self._context, progress, text)

    # --- waiting

    async def _wait(self, activity: str, pending: Pending, timeout_s: float = 0.0) -> str:
        """Wait for an upgrade step to finish; on a timeout, return what is still pending."""
        self._context.message = activity
        deadline = trio.current_time() + (timeout_s or self._spec.timeout_s)
        while (left := pending(await self._status())) and trio.current_time() < deadline:
            self._context.message = f"{activity} ({left})"
            await trio.sleep(POLL_S)
        return left

    async def _require(self, activity: str, pending: Pending) -> None:
        """Wait for an upgrade step to finish; a timeout or a failed check starts the rollback."""

        def checked(status: Status) -> str:
            self._check(status)
            return pending(status)

        if left := await self._wait(activity, checked):
            raise _CheckFailedError(f"{activity} took more than {self._spec.timeout_s} s: {left}")

    # --- observations

    async def _status(self) -> Status:
        return await self._cluster.status(self._progress.tolerated)

    @property
    def _wave(self) -> Wave:
        return self._progress.waves[self._progress.wave]

    @property
    def _title(self) -> str:
        number, names = self._progress.wave, join_names(self._wave.machines)
        return f"wave {number} ({names})" if number else f"canary {names}"

    def _check(self, status: Status) -> None:
        """Check for the faults that roll an upgrade back immediately, in any phase."""
        if self._cluster.abort_reason:
            raise _CheckFailedError(self._cluster.abort_reason)
        reports = self._own_reports()
        for name in self._progress.machines:
            if name in reports and reports[name].error:
                raise _CheckFailedError(f"on {name}, {reports[name].error}")
        for node in self._upgraded(status):
            if errors := checks.internal_errors(node):
                raise _CheckFailedError(f"{node.role} node {node.name} {errors}")

    def _judge_requests(self, first: Status, status: Status) -> dict[str, float]:
        """Check upgraded nodes' RPC latency and errors, and return the updated latency baseline.

        Only the requests since the status `first` count.
        """
        requests = checks.requests_since(first.nodes, status.nodes)
        upgraded = {node.node_id: node for node in self._upgraded(status)}
        old = (totals for node_id, totals in requests.items() if node_id not in upgraded)
        baseline_s = checks.raise_baseline(self._progress.baseline_s, old)
        for node_id, node in upgraded.items():
            if fault := checks.regression(requests[node_id], baseline_s, self._spec.max_slowdown):
                raise _CheckFailedError(f"{node.role} node {node.name} {fault}")
        return baseline_s

    def _upgraded(self, status: Status) -> list[NodeStatus]:
        version = self._spec.version
        return [n for n in status.nodes if n.heartbeat and n.heartbeat.version == version]

    def _own_reports(self) -> dict[str, Report]:
        reports = self._cluster.reports().items()
        return {name: r for name, r in reports if r.rollout == self._progress.rollout}

    def _not_in(self, state: State, machines: Iterable[str]) -> str:
        reports = self._own_reports()
        return self._waiting_for(
            n for n in machines if n not in reports or reports[n].state != state
        )

    def _not_reverted(self, machines: Iterable[str]) -> str:
        reports = self._cluster.reports()
        return self._waiting_for(
            n for n in machines if n not in reports or reports[n].state not in SETTLED
        )

    def _waiting_for(self, machines: Iterable[str]) -> str:
        names = join_names(machines)
        return f"waiting for cfs-upgrade on {names}" if names else ""

    def _not_serving(self, status: Status) -> str:
        """Describe why the machines upgraded so far are not yet in service on the new release."""
        waves = self._progress.reached
        if pending := self._not_in(State.ACTIVE, (n for wave in waves for n in wave.machines)):
            return pending
        late = {node for wave in waves for node in wave.nodes}
        late -= {node.node_id for node in self._upgraded(status)}
        if names := join_names(node.name for node in status.nodes if node.node_id in late):
            return f"no heartbeat of version {self._spec.version} from {names}"
        return _unhealthy(status)


def _unhealthy(status: Status) -> str:
    if status.health == "ok":
        return ""
    return ": ".join((f"the cluster is {status.health}", *status.problems[:1]))


def _leading(status: Status, wave: Wave) -> str:
    """Name the nodes due for a restart that still have a Raft leadership to hand over.

    Only groups with a voter outside the wave count.
    """
    movable = {g.group for g in status.map.groups if not set(g.voters) <= set(wave.nodes)}
    names = join_names(
        node.name
        for node in status.nodes
        if node.node_id in wave.nodes
        and node.heartbeat
        and any(g.role == "leader" and g.group in movable for g in node.heartbeat.groups)
    )
    return f"{names} still leads" if names else ""
