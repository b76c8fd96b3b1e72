"""A simulated operator who sends `root.admin` commands from a separate machine, with retries.

A command whose response was lost may have taken effect, so callers must interpret the refusal of a
retry accordingly.
"""

from __future__ import annotations

import re
from typing import Any

import trio

from cfs.core.api import root
from cfs.core.errors import CfsError, DeadlineExceeded, Retryable
from tests.sim.machine import Incarnation, Machine

PAUSE_S = 0.3
TIMEOUT_S = 60.0
JOB_S = 90.0
GRACE_S = 8.0
"""Grace period for missing nodes: longer than any outage, so only lost nodes are rebuilt."""


class Operator:
    """A simulated administrator who sends management commands to one cluster."""

    def __init__(self, cluster: Any) -> None:
        self._cluster = cluster
        self._count = 0

    async def command(self, name: str, /, **arguments: Any) -> dict[str, Any]:
        """Run an admin command on the cluster. Raises the cluster's error or DeadlineExceeded."""
        request = root.Admin(command=name, arguments=arguments)
        result: dict[str, Any] = (await self.call("root.admin", request)).value
        self._cluster.trace.counts[f"operator {name}"] += 1
        return result

    async def status(self) -> Any:
        """Return the cluster status. Raises the cluster's error or DeadlineExceeded."""
        return await self.call("root.status", root.GetStatus())

    async def call(self, method: str, request: Any) -> Any:
        """Send an RPC to the root Raft group's leader. Raises its error or DeadlineExceeded."""
        cluster = self._cluster
        self._count += 1
        machine = cluster.machine("admin", f"{cluster.name}admin{self._count}")
        cluster.enrol(machine)
        responses: list[Any] = []

        async def main(_machine: Machine, life: Incarnation) -> None:
            process = life.process(machine, "process.Process")
            async with trio.open_nursery() as nursery:
                await nursery.start(process.pool.run)
                await nursery.start(process.view.run)
                responses.append(await _call_with_retries(process, method, request))
                nursery.cancel_scope.cancel()

        life = await machine.start(cluster.nursery, main)
        await life.ended.wait()
        del cluster.machines[machine.name]
        cluster.trace.line(f"operator {method} {request} -> {responses}")
        result = responses[0] if responses else DeadlineExceeded(f"{method}: {machine.failures}")
        if isinstance(result, CfsError):
            raise result
        return result

    async def job(self, kind: str, /, **spec: Any) -> str:
        """Run a job and return its final state, or the reason why it did not start."""
        try:
            number = (await self.command("job_start", kind=kind, spec=spec))["id"]
        except CfsError as error:
            started = re.fullmatch(r"job (\d+) .* already covers this work and .*", str(error))
            if started is None:
                return f"not started: {error}"
            number = int(started[1])  # the response was lost, or the job started automatically
        state = await self.follow(number)
        self._cluster.trace.counts[f"job {kind} {state}"] += 1
        return state

    async def follow(self, number: int) -> str:
        """Wait for a job to finish and return its last state."""
        state = "?"
        with trio.move_on_after(JOB_S):
            while state not in {"done", "failed", "cancelled"}:
                await trio.sleep(PAUSE_S)
                try:
                    state = (await self.command("job_get", id=number))["job"]["state"]
                except CfsError:
                    continue
        return state

    def log(self, text: str) -> None:
        """Record in the simulation trace why an action was skipped."""
        self._cluster.trace.line(text)


async def _call_with_retries(process: Any, method: str, request: Any) -> Any:
    error: CfsError = DeadlineExceeded(method)
    with trio.move_on_after(TIMEOUT_S):
        while True:
            try:
                return await process.leader.call(method, request, timeout_s=15)
            except (Retryable, DeadlineExceeded) as refused:
                error = refused
            except CfsError as refused:
                return refused
            await trio.sleep(PAUSE_S)
    return error
