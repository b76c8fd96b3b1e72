"""Opens the destination of a schedule on the root leader, and finds the jobs that use it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import trio

from cfs.core.api.backup import Target
from cfs.core.errors import NotFound
from cfs.fs.backup.directory import LocalObjects
from cfs.fs.backup.store import Objects, Store
from cfs.fs.bucket.port import parse_url
from cfs.fs.root.backups.catalog import Destination, Schedule
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext
from cfs.fs.root.runtime.jobs.runner import Jobs


async def open_store(
    target: Target, schedule: Schedule, context: JobContext | None = None
) -> Store:
    """Open a destination. With `context`, its transfers are a job's progress, at its rate."""

    def connect() -> Objects:  # in a thread, since loading the S3 library would delay heartbeats
        if schedule.account is None:
            return LocalObjects(Path(target.location))
        from cfs.fs.bucket.client import S3Bucket  # noqa: PLC0415 - 5 MB that few nodes need

        return S3Bucket(*parse_url(target.location), schedule.account, checksums=True)

    async def meter(count: int) -> None:
        if context is not None:
            await context.pace(count)
            context.advance(count)

    return Store(await trio.to_thread.run_sync(connect), meter)


def schedule_of(destination: Destination | None) -> Schedule:
    """Return a destination's schedule. Raises NotFound."""
    if destination is None or destination.schedule is None:
        raise NotFound("this destination has no schedule; see cfs backup status")
    return destination.schedule


def target_of(spec: dict[str, Any]) -> Target:
    """Return the destination in a job's spec."""
    return Target(str(spec.get("location")), str(spec.get("endpoint", "")))


def jobs_of(jobs: Jobs, kind: str, target: Target) -> list[Job]:
    """Return a destination's unfinished jobs of one kind."""
    return [job for job in jobs.active(kind) if target_of(job.spec) == target]
