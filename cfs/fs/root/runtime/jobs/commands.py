"""Administrative commands for jobs (`cfs.core.api.admin`)."""

from __future__ import annotations

from cfs.core.api import admin
from cfs.core.errors import Malformed, NotFound
from cfs.core.root.records import JobState
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.jobs.runner import Jobs

_STATE_OF = {
    "pause": JobState.PAUSED.value,
    "resume": JobState.RUNNING.value,
    "cancel": JobState.CANCELLED.value,
    "rate": "",
}


class JobCommands:
    """Handles the commands that start, list and control jobs."""

    def __init__(self, jobs: Jobs) -> None:
        self._jobs = jobs
        self.table: Table = {
            admin.JobStart: self._start,
            admin.JobList: self._list,
            admin.JobGet: self._get,
            admin.JobControl: self._control,
        }

    async def _start(self, request: admin.JobStart, by: str) -> admin.JobId:
        _check_rate(request.rate)
        number = await self._jobs.start(
            request.kind, request.spec, started_by=by, rate=request.rate
        )
        return admin.JobId(id=number)

    async def _list(self, _request: admin.JobList, _by: str) -> admin.Jobs:
        return admin.Jobs(jobs=tuple(self._jobs.describe()))

    async def _get(self, request: admin.JobGet, _by: str) -> admin.JobReply:
        return self._described(request.id)

    async def _control(self, request: admin.JobControl, _by: str) -> admin.JobReply:
        return self._described(await control(self._jobs, request.id, request.action, request.rate))

    def _described(self, number: int) -> admin.JobReply:
        for job in self._jobs.describe():
            if job.id == number:
                return admin.JobReply(job=job)
        raise NotFound(f"there is no job {number}; see cfs admin jobs")


async def control(jobs: Jobs, number: int, action: str, rate: int | None) -> int:
    """Pause, resume, cancel, abort or rate-limit a job. Raises Malformed, NotFound, Refused.

    Returns the job's number, or after an abort that of the job which removes its work.
    """
    if action not in (actions := (*_STATE_OF, "abort")):
        raise Malformed(f"{action!r} is not a job action: use {', '.join(actions)}")
    if (action == "rate") != (rate is not None):
        raise Malformed(
            "the action 'rate' needs a rate of 0 or more, and no other action accepts one"
        )
    _check_rate(rate)
    if action == "abort":
        return await jobs.abort(number)
    await jobs.control(number, state=_STATE_OF[action], rate=rate)
    return number


def _check_rate(rate: int | None) -> None:
    if rate is not None and rate < 0:
        raise Malformed(f"a rate is a number of bytes per second, or 0 for no limit, not {rate}")
