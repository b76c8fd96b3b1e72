"""The interface for long-running operations ("jobs"): `JobKind` and `JobContext`.

A job is a record in the root group (`cfs.core.root.jobs`), so it is visible cluster-wide and
outlives the node that runs it. The root leader runs it, and if the leader dies, the next one
resumes from the cursor. To write a job:

    async def run(job: Job, context: JobContext) -> dict[str, Any]:
        context.total = await count(job.spec)          # progress is counted in `kind.unit`
        after = job.cursor                             # b"" at first, else as last saved
        while page := await next_page(after):
            await context.pace(page.size)              # rate limit; yields to clients
            await work(page)                           # durable before the cursor passes it
            after = page.end
            context.advance(page.size, cursor=after)   # saved every second, and at the end
            context.message = f"checked {page.name}"
            context.findings += page.bad
        return {"bad": context.findings}               # stored as the job's result

    Feature(jobs=[JobKind(name="scrub", run=run, unit="bytes", rate=50 << 20)])

`run` must be able to start at any cursor that it saved and to repeat the work after that cursor,
because a leader may die between the work and the save. Pause, cancel and loss of leadership cancel
its trio task. If it raises `Retryable` or `DeadlineExceeded`, the error is recorded and `run` is
called again with the newest cursor, after a backoff of up to `RETRY_S_MAX`. Any other error fails
the job, and an operator may resume it. No error of a job stops the process.

Start a job with `await runtime.jobs.start("scrub", spec, started_by="cluster")` on the leader,
or with the command `job_start` (`cfs.cli.commands.jobs.start_and_follow`, which also shows
progress). A spec is a dict of plain values, validated by the optional `kind.check`. Two jobs with
the same `kind.key(spec)` cannot run at the same time.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from cfs.core.root.rates import Rate
from cfs.core.root.records import JobRecord
from cfs.fs.root.runtime.jobs.pace import ClusterPace, Pace

Job = JobRecord
"""The stored state of a background job: its parameters, last checkpoint and progress.

It is passed to the job's `run`.
"""


class JobContext:
    """The progress report and rate limiter of a running background job."""

    def __init__(self, job: Job, pace: Pace) -> None:
        self.number = job.number
        self.done = job.done
        self.total = job.total
        """The background job's total amount of work; 0 while it is unknown."""
        self.findings = job.findings
        self.message = job.message
        """A short phrase that describes the job's current activity."""
        self.last_error = job.last_error
        """The background job's last error, as shown to operators.

        Set it for failures that do not stop the job.
        """
        self.cursor = job.cursor
        self._in_bytes = job.unit == "bytes"
        self._pace = pace

    @property
    def rate(self) -> int:
        """The job's current rate limit in bytes per second; 0 is unlimited."""
        return self._pace.rate()

    def advance(self, count: int, *, cursor: bytes | None = None) -> None:
        """Add to a background job's progress, and optionally set the point at which it resumes.

        All work before `cursor`, the resume point, must be durable.
        """
        self.done += count
        if cursor is not None:
            self.cursor = cursor

    def moved(self, bytes_count: int) -> None:
        """Add copied bytes to a background job's progress, if it measures progress in bytes."""
        if self._in_bytes:
            self.done += bytes_count

    async def pace(self, bytes_count: int) -> None:
        """Wait until the job's rate limit allows moving or reading this many bytes."""
        await self._pace.spend(bytes_count)

    async def pace_node(self, node: int, bytes_count: int) -> None:
        """Wait for the job's limit on one storage node, if it has one. Call `pace` as well."""
        if isinstance(self._pace, ClusterPace):
            await self._pace.spend_at(node, bytes_count)


def _no_key(_spec: dict[str, Any]) -> str:
    return ""


def _any_spec(_spec: dict[str, Any]) -> None:
    return None


def _any_control(_job: Job, _state: str, _rate: int | None) -> None:
    return None


class JobKind(msgspec.Struct, frozen=True, kw_only=True):
    """A kind of background job."""

    name: str
    run: Callable[[Job, JobContext], Awaitable[dict[str, Any] | None]]
    unit: str = "bytes"
    """The unit of the job's progress, such as bytes, segments or placement groups."""
    rate: int | Callable[[], int | Rate] = 0
    """The default rate limit of this kind of background job in bytes per second; 0 is unlimited."""
    key: Callable[[dict[str, Any]], str] = _no_key
    check: Callable[[dict[str, Any]], None] = _any_spec
    """Validates a job spec, raising Malformed or Refused."""
    check_control: Callable[[Job, str, int | None], None] = _any_control
    """Raises Refused if an operator may not give a job this state or rate."""
    abort: Callable[[Job], Awaitable[int]] | None = None
    """Starts a job that ends an unfinished one and removes its work, and returns its number."""
