"""Starts and controls the cluster jobs that clone, restore and undelete directory trees."""

from __future__ import annotations

from typing import Any

from cfs.core.api.meta import Caller
from cfs.core.api.methods import ROOT_JOB, ROOT_JOB_CONTROL, ROOT_TAKE, Method, RequestT
from cfs.core.api.root import AdminReply
from cfs.core.api.trees import CloneTree, ControlJob, GetJob
from cfs.core.ids import ROOT_GROUP
from cfs.fs.client.client import Client
from cfs.fs.client.contents import Contents


class Trees:
    """The client's operations that start and control jobs that copy directory trees."""

    def __init__(self, client: Client, contents: Contents) -> None:
        self._client = client
        self._contents = contents

    async def take_tree(self, request: CloneTree) -> dict[str, Any]:
        """Start a tree copy job and return a dict with its `id`. Raises Refused."""
        await self._contents.sync()
        return await self._call(ROOT_TAKE, request)

    async def job(self, number: int, caller: Caller | None) -> dict[str, Any]:
        """Return the status of a job that the caller started."""
        return await self._call(ROOT_JOB, GetJob(number=number, caller=caller))

    async def control_job(self, request: ControlJob) -> dict[str, Any]:
        """Pause, resume, cancel or throttle a job that the caller started; return its status."""
        return await self._call(ROOT_JOB_CONTROL, request)

    async def _call(self, method: Method[RequestT, Any], request: RequestT) -> dict[str, Any]:
        client = self._client
        call = client.router.call(ROOT_GROUP, method, request, deadline=client.deadline())
        reply: AdminReply = await call
        return reply.value
