"""Runs the cluster's background jobs while this node leads the root Raft group.

This module decides which jobs run (those recorded as running), owns their tasks and saves their
progress. Progress is kept in memory. It is proposed every `SAVE_S` if it has changed, and when the
job ends or is interrupted. The next leader resumes from the saved progress.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

import msgspec
import trio

from cfs.core.api.admin import Job
from cfs.core.api.workers import WorkerStatus
from cfs.core.errors import CfsError, DeadlineExceeded, Malformed, NotLeader, Refused, Retryable
from cfs.core.root import commands, jobs
from cfs.core.root.rates import Rate
from cfs.core.root.records import JobRecord, JobState
from cfs.fs.root.runtime.jobs.jobs import JobContext, JobKind
from cfs.fs.root.runtime.jobs.pace import ClusterPace
from cfs.fs.root.runtime.jobs.progress import progress_text
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.activity import note_activity
from cfs.net.log import LOG
from cfs.net.periodic import pause_or_rest, run_periodically
from cfs.net.ports import WallClock

POLL_S = 0.25
SAVE_S = 1.0
LAST_SAVE_S = 2.0
"""Timeout for saving the progress of an interrupted job."""
RETRY_S_MIN = 0.5
RETRY_S_MAX = 30.0
SPEED_S = 5.0
"""Seconds over which a background job's displayed speed is averaged."""
STALLED_S = 15.0
"""The time without progress after which a job has no speed, and so no time left."""


class _Running:
    """The in-memory state of a running background job."""

    def __init__(
        self, record: JobRecord, busy: Callable[[], bool], busy_at: Callable[[int], bool]
    ) -> None:
        self.rate = Rate(record.rate, record.node_rate)
        self.kind = record.kind
        self.scope = trio.CancelScope()
        self.context = JobContext(record, ClusterPace(lambda: self.rate, busy, busy_at))
        self.saved = self.progress_fields()
        self.cursor = record.cursor
        """The latest cursor that fits into the job's record."""
        self.speed = 0.0
        self._advanced_at = trio.current_time()
        self._measured = self._advanced_at, record.done

    def progress_fields(self) -> tuple[Any, ...]:
        c = self.context
        return c.done, c.total, c.findings, c.message, c.last_error, c.cursor

    def measure(self) -> None:
        """Update the moving average of the job's speed."""
        now, (then, done) = trio.current_time(), self._measured
        if now - then >= 1.0:
            weight = min(1.0, (now - then) / SPEED_S)
            latest = max(0, self.context.done - done) / (now - then)
            self.speed = latest if not self.speed else self.speed + (latest - self.speed) * weight
            self._measured = now, self.context.done
            if latest:
                self._advanced_at = now
            elif now - self._advanced_at >= STALLED_S:
                self.speed = 0.0


class Jobs:
    """Registers, starts, runs and controls background jobs."""

    def __init__(
        self,
        *,
        node: str,
        replica: RootReplica,
        clock: WallClock,
        busy: Callable[[], bool] = lambda: False,
        busy_at: Callable[[int], bool] = lambda _node: False,
    ) -> None:
        self._node = node
        self._replica = replica
        self._clock = clock
        self._busy, self._busy_at = busy, busy_at
        self._kinds: dict[str, JobKind] = {}
        self._running: dict[int, _Running] = {}
        self._wake = trio.Event()
        self._unfinished_numbers: list[int] = []
        self._listed_index = -1
        """The applied log index at which `_unfinished_numbers` was read."""

    def register(self, kind: JobKind) -> None:
        """Register a kind of background job. Call this before `run`."""
        assert kind.name not in self._kinds
        self._kinds[kind.name] = kind

    async def start(
        self,
        kind_name: str,
        spec: dict[str, Any],
        *,
        started_by: str,
        rate: int | Rate | None = None,
    ) -> int:
        """Store a new background job durably, start it immediately and return its id.

        Raises Malformed for an unknown kind, any error of the kind's `check`, and Refused while a
        job with the same key is unfinished.
        """
        kind = self._kind(kind_name)
        try:
            kind.check(spec)
        except Refused:  # this may be a retry whose first attempt is still in the log
            await self._replica.settle()
            jobs.refuse_duplicate(jobs.read_jobs(self._replica.state), kind.key(spec))
            raise
        limit = _default_rate(kind) if rate is None else _as_rate(rate)
        number = await self._replica.propose(
            commands.StartJob(
                kind=kind_name,
                spec=spec,
                key=kind.key(spec),
                rate=limit.total,
                node_rate=limit.per_node,
                unit=kind.unit,
                started_by=started_by,
                now_ms=self._now_ms(),
            )
        )
        LOG.info("job_start", job=number, kind=kind_name, by=started_by)
        self._wake.set()
        return number

    async def control(self, number: int, *, state: str = "", rate: int | None = None) -> JobRecord:
        """Pause, resume or cancel a job, or set its rate; return its record."""
        node_rate = 0
        record = self.find(number)
        if kind := self._kinds.get(record.kind):
            kind.check_control(record, state, rate)
            if rate == (default := _default_rate(kind)).total:
                node_rate = default.per_node
        await self._replica.propose(
            commands.ControlJob(
                number=number, now_ms=self._now_ms(), state=state, rate=rate, node_rate=node_rate
            )
        )
        LOG.info("job_control", job=number, state=state, rate=rate)
        self._wake.set()
        return self.find(number)

    async def abort(self, number: int) -> int:
        """End a job and remove its work; return the number of the job that does so."""
        record = self.find(number)
        abort = self._kind(record.kind).abort
        if abort is None:
            raise Refused(f"the work of job {number} ({record.kind}) cannot be undone: cancel it")
        return await abort(record)

    def find(self, number: int) -> JobRecord:
        """Return a background job's record. Raises NotFound."""
        return jobs.read_job(self._replica.state, number)

    def active(self, kind: str) -> list[JobRecord]:
        """Return the unfinished background jobs of a kind."""
        return [job for job in self._unfinished() if job.kind == kind]

    def is_stopping(self, kinds: Collection[str]) -> bool:
        """Return whether a job of these kinds has been stopped, but its task has not ended yet."""
        wanted = {job.number for job in self._unfinished() if job.state == JobState.RUNNING}
        return any(r.kind in kinds and n not in wanted for n, r in self._running.items())

    def describe(self) -> list[Job]:
        """Return every recorded job with its current progress, oldest first."""
        return [self._described(record) for record in jobs.read_jobs(self._replica.state)]

    def worker_states(self) -> list[WorkerStatus]:
        """Return a worker status for each unfinished background job."""
        return [
            WorkerStatus(
                name=f"{job.kind} (job {job.id})",
                node=self._node,
                state=job.state,
                progress=progress_text(job),
                last_error=job.last_error,
            )
            for job in map(self._described, self._unfinished())
        ]

    async def run(self) -> None:
        """Run jobs until cancelled by the loss of leadership."""
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    self._wake = trio.Event()
                    self._reconcile(nursery)
                    with pause_or_rest(POLL_S, rests=not self._running):
                        await self._wake.wait()
        finally:
            self._running.clear()

    # --- private

    def _kind(self, name: str) -> JobKind:
        if name not in self._kinds:
            names = ", ".join(self._kinds)
            raise Malformed(f"unknown kind of job {name!r}; this release supports {names}")
        return self._kinds[name]

    def _unfinished(self) -> list[JobRecord]:
        """Return the unfinished jobs. Workers poll this, so it skips the others where it can."""
        state, group = self._replica.state, self._replica.group
        assert group is not None
        if group.applied == self._listed_index:
            return [jobs.read_job(state, number) for number in self._unfinished_numbers]
        unfinished = [job for job in jobs.read_jobs(state) if not jobs.is_over(job)]
        self._unfinished_numbers = [job.number for job in unfinished]
        self._listed_index = group.applied
        return unfinished

    def _reconcile(self, nursery: trio.Nursery) -> None:
        wanted = {job.number: job for job in self._unfinished() if job.state == JobState.RUNNING}
        for number, running in self._running.items():
            running.measure()
            if number in wanted:
                running.rate = Rate(wanted[number].rate, wanted[number].node_rate)
            else:
                running.scope.cancel()
        for number, record in wanted.items():
            if number not in self._running:
                self._running[number] = running = _Running(record, self._busy, self._busy_at)
                nursery.start_soon(self._supervise, record, running)

    async def _supervise(self, record: JobRecord, running: _Running) -> None:
        """Run one background job until it ends or is interrupted; raises only Cancelled."""
        try:
            with running.scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._save_periodically, running)
                    await self._attempts(record, running)
                    nursery.cancel_scope.cancel()
            with trio.move_on_after(LAST_SAVE_S, shield=True):
                await self._save(running)
        finally:
            self._running.pop(record.number, None)
            note_activity()

    async def _attempts(self, record: JobRecord, running: _Running) -> None:
        context, pause_s = running.context, RETRY_S_MIN
        while True:
            began = context.done
            end, result = JobState.FAILED, {}
            try:
                kind = self._kind(record.kind)
                result = await kind.run(_as_of_now(record, context), context) or {}
            except (Retryable, DeadlineExceeded) as error:
                context.last_error = str(error)
                LOG.info("job_again", job=record.number, error=str(error))
                if isinstance(error, NotLeader) and not self._replica.leads:
                    return
                pause_s = RETRY_S_MIN if context.done > began else min(2 * pause_s, RETRY_S_MAX)
                await trio.sleep(pause_s)
                await self._save(running)
                continue
            except CfsError as error:
                context.last_error = str(error)
                LOG.warning("job_failed", job=record.number, error=str(error))
            except Exception as error:  # noqa: BLE001 - it would crash the next leader too
                context.last_error = f"internal error: {error!r}"
                LOG.exception("job_broken", job=record.number)
            else:
                end = JobState.DONE
                context.total = context.done  # replace the estimate
                context.last_error = context.message = ""
            while not await self._save(running, end=end, result=result):  # noqa: ASYNC110 - a retry
                await trio.sleep(RETRY_S_MIN)
            LOG.info("job_end", job=record.number, state=end, result=result)
            return

    async def _save_periodically(self, running: _Running) -> None:
        await run_periodically(lambda: self._save(running), SAVE_S, wait_first=True)

    async def _save(
        self, running: _Running, *, end: str = "", result: dict[str, Any] | None = None
    ) -> bool:
        """Replicate a job's progress if it changed. Return False if a retry is needed."""
        progress_fields = running.progress_fields()
        if progress_fields == running.saved and not end:
            return True
        context = running.context
        if len(context.cursor) <= jobs.CURSOR_BYTES_MAX:  # else even the job's end is refused
            running.cursor = context.cursor
        command = commands.ReportJob(
            number=context.number,
            now_ms=self._now_ms(),
            cursor=running.cursor,
            done=context.done,
            total=context.total,
            findings=context.findings,
            message=context.message,
            last_error=context.last_error,
            state=end,
            result=result or {},
        )
        try:
            await self._replica.propose(command)
        except (Retryable, DeadlineExceeded):
            return False
        except CfsError as error:  # paused or cancelled meanwhile
            LOG.info("job_not_saved", job=context.number, error=str(error))
            return True
        running.saved = progress_fields
        return True

    def _described(self, record: JobRecord) -> Job:
        running = self._running.get(record.number)
        live: Any = running.context if running is not None else record
        speed = running.speed if running is not None and record.state == JobState.RUNNING else 0.0
        left = max(0, live.total - live.done)
        return Job(
            id=record.number,
            kind=record.kind,
            spec=record.spec,
            state=record.state.value,
            done=live.done,
            total=live.total,
            unit=record.unit,
            speed=round(speed, 1),
            eta_s=round(left / speed) if speed > 0 and live.total else None,
            rate=record.rate,
            findings=live.findings,
            message=live.message,
            last_error=live.last_error,
            started_by=record.started_by,
            started_ms=record.started_ms,
            updated_ms=record.updated_ms,
            result=record.result,
        )

    def _now_ms(self) -> int:
        return self._clock.time_ns() // 1_000_000


def _default_rate(kind: JobKind) -> Rate:
    return _as_rate(kind.rate if isinstance(kind.rate, int) else kind.rate())


def _as_rate(rate: int | Rate) -> Rate:
    return Rate(rate) if isinstance(rate, int) else rate


def _as_of_now(record: JobRecord, context: JobContext) -> JobRecord:
    return msgspec.structs.replace(
        record,
        cursor=context.cursor,
        done=context.done,
        total=context.total,
        findings=context.findings,
    )
