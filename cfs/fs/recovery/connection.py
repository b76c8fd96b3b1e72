"""Connects a `cfs backup` command to its cluster, and sends it administrative commands."""

from __future__ import annotations

import trio

from cfs.core import levels
from cfs.core.api import admin
from cfs.core.api.backup import BACKUP_LEVEL
from cfs.core.api.methods import ROOT_ADMIN, Method, ReplyT, RequestT
from cfs.core.errors import Refused
from cfs.core.root.records import JobState
from cfs.fs.backup.cluster import CALL_TIMEOUT_S, Cluster
from cfs.fs.node.process import Process

ATTEMPT_S = 45.0
"""How long one leader may take. A snapshot waits for all clients to flush."""
POLL_S = 0.2
JOB_S = 600.0


def cluster_of(process: Process) -> Cluster:
    """Return an administrator's access to the cluster. Raises Refused if its level is too low."""
    view = process.view
    levels.require(BACKUP_LEVEL, view.map.level, "cfs backup")

    async def call(group: int, method: Method[RequestT, ReplyT], request: RequestT) -> ReplyT:
        _, reply = await process.leader.begin(
            group, method, request, timeout_s=CALL_TIMEOUT_S, attempt_s=ATTEMPT_S
        )
        return reply

    return Cluster(view, process.pool, call)


async def administer(cluster: Cluster, request: admin.Request[admin.A]) -> admin.A:
    """Run an administrative command."""
    return admin.unpack(request, await cluster.call_root(ROOT_ADMIN, admin.pack(request)))


async def wait_for_job(cluster: Cluster, number: int, subject: str) -> None:
    """Wait for a job, unless its number is 0. Raises Refused if it does not succeed."""
    deadline = trio.current_time() + JOB_S
    while number:
        jobs = (await administer(cluster, admin.JobList())).jobs
        state = next((job.state for job in jobs if job.id == number), JobState.DONE)
        if state == JobState.DONE:
            return
        if state != JobState.RUNNING or trio.current_time() > deadline:
            raise Refused(f"job {number} for {subject} is {state}: see cfs admin jobs")
        await trio.sleep(POLL_S)
