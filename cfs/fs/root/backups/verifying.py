"""Starts scheduled verifications, and runs them as `backup-verify` jobs on the root leader.

    spec    location, endpoint
    cursor  the number of the last backup that was checked; the newest comes first
    result  verified, damaged

Every backup is read, and the data that backups share is read once. Backups and prunes go on
meanwhile. The job uses the credentials and the rate limit of the destination's schedule.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import asdict, replace

from cfs.core.api import backup as api
from cfs.core.errors import CfsError, Refused
from cfs.core.root.records import JobState
from cfs.core.times import past_ms
from cfs.fs.backup.verify import Verifier
from cfs.fs.root.backups.catalog import Catalog, Destination
from cfs.fs.root.backups.checks import Checked, Checks
from cfs.fs.root.backups.destinations import jobs_of, open_store, schedule_of, target_of
from cfs.fs.root.backups.service import BackupService
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.runtime.replica import RootReplica

KIND = "backup-verify"
RETRY_S = 6 * 3600
"""The pause after a verification that failed or was cancelled, unless the interval is shorter."""


class Verifications:
    """Reads the backups of scheduled destinations back, at their intervals."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        catalog: Catalog,
        checks: Checks,
        service: BackupService,
        jobs: Jobs,
    ) -> None:
        self._replica = replica
        self._catalog = catalog
        self._checks = checks
        self._service = service
        self._jobs = jobs
        self.kind = JobKind(name=KIND, run=self._run, key=_key, check=self._check)

    async def start_if_due(self, destination: Destination) -> None:
        """Start a destination's verification if it is time for one."""
        target, now_ms = destination.target, self._replica.now_ms()
        if not self._checks.enabled or not is_due(destination, self._checks.of(target), now_ms):
            return
        if any(job.state != JobState.FAILED for job in jobs_of(self._jobs, KIND, target)):
            return
        await self.cancel(target)
        await self._checks.change(target, lambda checked: replace(checked, started_ms=now_ms))
        rate = schedule_of(destination).rate
        await self._jobs.start(KIND, asdict(target), started_by="schedule", rate=rate)

    async def cancel(self, target: api.Target) -> None:
        """Stop a destination's verification."""
        for job in jobs_of(self._jobs, KIND, target):
            await self._jobs.control(job.number, state=JobState.CANCELLED.value)

    def _check(self, spec: dict[str, Any]) -> None:
        schedule_of(self._catalog.read().find(target_of(spec)))

    async def _run(self, job: Job, context: JobContext) -> dict[str, Any]:
        target = target_of(job.spec)
        store = await open_store(target, schedule_of(self._catalog.read().find(target)), context)
        keys = await self._service.keys(api.GetBackupKeys(target=target))
        verifier = Verifier(store, keys.manifest_keys)

        def remaining(numbers: list[int]) -> list[int]:
            return [number for number in numbers if not job.cursor or number < int(job.cursor)]

        context.message = target.location
        try:
            async for number in verifier.verify(remaining, keys.expected):
                await self._service.report(verifier.report(target, [number]))
                context.findings += bool(verifier.results[number])
                context.advance(0, cursor=None if number in verifier.lost else b"%d" % number)
        except CfsError as error:
            self._replica.require()  # otherwise the next leader resumes the job
            raise Refused(str(error)) from error
        damaged = sorted(number for number, problems in verifier.results.items() if problems)
        return {"verified": len(verifier.results), "damaged": damaged}


def is_due(destination: Destination, checked: Checked, now_ms: int) -> bool:
    """Return whether the backups of a schedule have gone unread for its interval."""
    every_s = checked.verify_every_s
    if destination.schedule is None or not destination.newest or not every_s:
        return False
    last_ms = past_ms(checked.verified_ms or destination.added_ms, now_ms)
    may_start = now_ms - past_ms(checked.started_ms, now_ms) >= 1000 * min(every_s, RETRY_S)
    return may_start and now_ms - last_ms >= 1000 * every_s


def _key(spec: dict[str, Any]) -> str:
    return f"{KIND} {spec.get('endpoint', '')} {spec.get('location')}"
