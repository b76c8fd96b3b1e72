"""Code that all disaster drills share: result type, cluster connection and preconditions."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from cfs.core.api import admin, root
from cfs.core.api.cluster import Role
from cfs.core.api.methods import ROOT_ADMIN, ROOT_STATUS
from cfs.core.errors import Refused
from cfs.core.root.records import JobState
from cfs.fs.node.process import Process
from cfs.net.tasks import open_tasks

CALL_TIMEOUT_S = 30.0
POLL_S = 0.25

Announce = Callable[[str], None]
"""Tells the operator which step a drill has reached."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """The measurements of a drill, which has passed if there are no `failures`."""

    target: str
    rpo_s: float
    """The span of acknowledged writes that the disaster lost, or would lose."""
    rto_s: float
    """The measured recovery time (RTO): the seconds for which the file system was unavailable."""
    verified: int
    """The number of files or extents that were read back intact."""
    details: dict[str, float]
    """Further measurements, specific to the drill."""
    failures: tuple[str, ...]


@asynccontextmanager
async def open_admin(directory: Path) -> AsyncIterator[Process]:
    """Connect to the cluster as the administrator in `directory`. Raises Refused."""
    process = Process(directory)
    if process.member.role != Role.ADMIN:
        raise Refused(f"{directory} is not an administrator's directory; specify one with --dir")
    async with open_tasks() as tasks:
        await tasks.start(process.pool.run)
        await process.view.refresh()
        await tasks.start(process.view.run)  # shards may move meanwhile
        yield process
        await process.view.settle()
        tasks.cancel_scope.cancel()


async def administer(
    process: Process, command: admin.Request[admin.A], timeout_s: float = CALL_TIMEOUT_S
) -> admin.A:
    """Send an administrative command to the root Raft leader."""
    reply = await process.leader.call(
        ROOT_ADMIN, admin.pack(command), timeout_s=timeout_s, attempt_s=timeout_s
    )
    return admin.unpack(command, reply)


async def fetch_status(process: Process) -> root.Status:
    """Fetch the cluster status from the root Raft leader."""
    status: root.Status = await process.leader.call(
        ROOT_STATUS, root.GetStatus(), timeout_s=CALL_TIMEOUT_S
    )
    return status


async def require_stable(process: Process) -> root.Status:
    """Return the status of a primary site that may be disrupted. Raises Refused otherwise."""
    status = await fetch_status(process)
    name = status.map.name
    if status.map.follows:
        raise Refused(f"{name} is read-only: run the drill at the primary, {status.map.follows}")
    if status.health != "ok":
        raise Refused(f"{name} is {status.health}: fix the problems in cfs status before a drill")
    jobs = (await administer(process, admin.JobList())).jobs
    if status.map.moves or any(j.kind == "upgrade" and j.state == JobState.RUNNING for j in jobs):
        raise Refused(f"{name} is moving data or being upgraded: wait for cfs admin jobs to finish")
    return status
