"""Starts scheduled backups, and runs them as `backup` jobs on the root leader.

    spec    location, endpoint
    result  number, added_bytes, removed

The job needs no cursor, because its checkpoints are in the repository. A failed job is replaced by
a new one after `RETRY_S`, so that a broken destination does not cause a stream of snapshots.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import trio
from msgspec.structs import replace

from cfs.core.api import admin
from cfs.core.api import backup as api
from cfs.core.api.methods import Method, ReplyT, RequestT
from cfs.core.errors import CfsError, Malformed, Refused
from cfs.core.root.records import JobState
from cfs.core.times import past_ms
from cfs.fs.backup import retention
from cfs.fs.backup.cluster import CALL_TIMEOUT_S, Cluster
from cfs.fs.backup.prune import Doubt, prune
from cfs.fs.backup.reconcile import report_of
from cfs.fs.backup.store import Store
from cfs.fs.backup.writer import Options, Writer
from cfs.fs.bucket.port import Account, parse_url
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.backups.catalog import MAX_AGE_S, Catalog, Destination, Schedule
from cfs.fs.root.backups.checks import Checks
from cfs.fs.root.backups.destinations import jobs_of, open_store, schedule_of, target_of
from cfs.fs.root.backups.service import BackupService
from cfs.fs.root.backups.verifying import Verifications
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Shards
from cfs.net.periodic import run_periodically
from cfs.net.ports import Calls
from cfs.net.workers import Worker

KIND = "backup"
POLL_S = 5.0
RETRY_S = 600
EVERY_S_MIN = 60
PROBE_S = 20.0
"""How long the root leader tries to reach the destination of a new schedule."""


class BackupScheduler:
    """Stores backup schedules and carries them out."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        catalog: Catalog,
        checks: Checks,
        service: BackupService,
        jobs: Jobs,
        shards: Shards,
        view: ClusterView,
        calls: Calls,
    ) -> None:
        self.worker = Worker("backups")
        self._replica = replica
        self._catalog = catalog
        self._service = service
        self._jobs = jobs
        self._shards = shards
        self._cluster = Cluster(view, calls, self._call)
        self._checks = checks
        self._verifications = Verifications(
            replica=replica, catalog=catalog, checks=checks, service=service, jobs=jobs
        )
        self.kinds = (
            JobKind(name=KIND, run=self._run, key=_key, check=self._check),
            self._verifications.kind,
        )
        self.table: Table = {admin.BackupSchedule: self._set}

    async def run(self) -> None:
        """Start the backups that are due, until cancelled."""
        await run_periodically(
            self._poll, POLL_S, worker=self.worker, failure_event="backup_not_started"
        )

    async def _poll(self) -> None:
        contents = self._catalog.read()
        for destination in () if contents.restoring else contents.destinations:
            await self._verifications.start_if_due(destination)
            target, now_ms = destination.target, self._replica.now_ms()
            if not is_due(destination, now_ms) or self._service.is_running(target):
                continue
            if any(job.state != JobState.FAILED for job in jobs_of(self._jobs, KIND, target)):
                continue
            await self._cancel_jobs(target)
            async with self._catalog.changing() as latest:
                schedule = schedule_of(latest.find(target))
                schedule.started_ms = now_ms
            spec = msgspec.structs.asdict(target)
            await self._jobs.start(KIND, spec, started_by="schedule", rate=schedule.rate)

    async def _set(self, request: admin.BackupSchedule, _by: str) -> admin.Done:
        target = api.Target(request.location, request.endpoint)
        schedule = _parse(request) if request.every_s else None
        if schedule is None:
            schedule_of(self._catalog.read().find(target))
        else:
            await self._probe(target, schedule)
        async with self._catalog.changing() as contents:
            destination = self._service.register(contents, target)
            destination.schedule = schedule
            destination.max_age_s = request.max_age_s or 2 * request.every_s or MAX_AGE_S
        every_s = request.verify_every_s
        await self._checks.change(
            target, lambda c: replace(c, verify_every_s=every_s, started_ms=0)
        )
        await self._cancel_jobs(target)  # they have the old options and credentials
        await self._verifications.cancel(target)
        return admin.Done()

    async def _probe(self, target: api.Target, schedule: Schedule) -> None:
        reason = "it does not respond"
        with trio.move_on_after(PROBE_S):
            try:
                store = await open_store(target, schedule)
                return await store.check_owner(self._replica.cluster().cluster_id)
            except CfsError as error:
                reason = str(error)
        raise Refused(f"the root leader cannot use {target.location}: {reason}")

    def _check(self, spec: dict[str, Any]) -> None:
        schedule_of(self._catalog.read().find(target_of(spec)))

    async def _run(self, job: Job, context: JobContext) -> dict[str, Any]:
        target = target_of(job.spec)
        schedule = schedule_of(self._catalog.read().find(target))

        store = await open_store(target, schedule, context)
        options = Options(full_every_s=schedule.full_every_s, rate=job.rate, create=False)
        removed: list[int] = []
        try:
            context.message = target.location
            *_, header = await Writer(self._cluster, store, target, options).run()
            if schedule.keep and not self._service.expected(target).restored:
                context.message = f"pruning {target.location}"
                removed = await self._prune(store, target, schedule)
        except CfsError as error:
            self._replica.require()  # otherwise the next leader resumes the job
            raise Refused(str(error)) from error
        return {"number": header.number, "added_bytes": header.added_bytes, "removed": removed}

    async def _prune(self, store: Store, target: api.Target, schedule: Schedule) -> list[int]:
        keys = await self._service.keys(api.GetBackupKeys(target=target))
        try:
            pruned = await prune(store, keys.manifest_keys, schedule.keep, expected=keys.expected)
        except Doubt as doubt:
            await self._service.report(report_of(target, doubt.findings))
            raise
        await self._service.report(pruned.report(target, keys.expected))
        return pruned.removed

    async def _call(
        self, group: int, method: Method[RequestT, ReplyT], request: RequestT
    ) -> ReplyT:
        if method in self._service.methods:
            reply: ReplyT = await self._service.methods[method](request)
            return reply
        return await self._shards.call(group, method, request, timeout_s=CALL_TIMEOUT_S)

    async def _cancel_jobs(self, target: api.Target) -> None:
        for job in jobs_of(self._jobs, KIND, target):
            await self._jobs.control(job.number, state=JobState.CANCELLED.value)


def is_due(destination: Destination, now_ms: int) -> bool:
    """Return whether the current interval lacks a backup. Intervals count from 1970, in UTC."""
    schedule = destination.schedule
    if schedule is None:
        return False
    began_ms = now_ms - now_ms % (1000 * schedule.every_s)
    may_start = past_ms(schedule.started_ms, now_ms) < max(began_ms, now_ms - 1000 * RETRY_S)
    needed_ms = max(began_ms, past_ms(destination.damaged_ms, now_ms))
    return may_start and past_ms(destination.newest_ms, now_ms) < needed_ms


def _parse(request: admin.BackupSchedule) -> Schedule:
    retention.check(request.keep)
    if request.every_s < EVERY_S_MIN:
        raise Malformed(f"backups must be at least {EVERY_S_MIN} s apart")
    if request.verify_every_s and request.verify_every_s < EVERY_S_MIN:
        raise Malformed(f"verifications must be at least {EVERY_S_MIN} s apart")
    if min(request.rate, request.max_age_s, request.full_every_s) < 0:
        raise Malformed("the rate and the times of a backup schedule cannot be negative")
    account = None
    if not Path(request.location).is_absolute():
        parse_url(request.location)
        account = Account(
            endpoint=request.endpoint,
            region=request.region,
            key_id=request.key_id,
            secret=request.secret,
            token=request.token,
            ca_certificate=request.ca_certificate,
        )
    return Schedule(
        every_s=request.every_s,
        keep=request.keep,
        full_every_s=request.full_every_s,
        rate=request.rate,
        account=account,
    )


def _key(spec: dict[str, Any]) -> str:
    return f"backup {spec.get('endpoint', '')} {spec.get('location')}"
