"""Connects a `cfs backup` command to its cluster."""

from __future__ import annotations

from cfs.core import levels
from cfs.core.api.backup import BACKUP_LEVEL
from cfs.core.api.methods import Method, ReplyT, RequestT
from cfs.fs.backup.cluster import CALL_TIMEOUT_S, Cluster
from cfs.fs.node.process import Process

ATTEMPT_S = 45.0
"""How long one leader may take. A snapshot waits for all clients to flush."""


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
