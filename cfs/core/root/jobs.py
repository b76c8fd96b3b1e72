"""The cluster-control Raft group's records of background jobs, which survive leader changes.

    running <──> paused      running ──> done
    running ──> failed ──> running        running, paused, failed ──> cancelled

A job is *over* when done or cancelled: nothing changes it any more, and only the newest
`OVER_KEPT` of those are remembered. Each kind of job is implemented elsewhere
(`cfs.fs.root.runtime.jobs.jobs`): this module stores its spec, cursor and progress as opaque
values.
"""

from __future__ import annotations

import msgspec

from cfs.core.errors import Malformed, NotFound, Refused
from cfs.core.kv import Reader, Writer
from cfs.core.root import commands, records
from cfs.core.root.records import JobRecord, JobState, encode, get, get_counters, long_key

ACTIVE_MAX = 64
OVER_KEPT = 64
SPEC_BYTES_MAX = 64 << 10
CURSOR_BYTES_MAX = 64 << 10
TEXT_MAX = 500
"""The maximum stored length of a background job's message or error, in characters."""

_OVER = (JobState.DONE, JobState.CANCELLED)
_ENDS = (JobState.DONE, JobState.FAILED)
_CONTROL: dict[JobState, tuple[JobState, ...]] = {
    JobState.RUNNING: (JobState.PAUSED, JobState.CANCELLED),
    JobState.PAUSED: (JobState.RUNNING, JobState.CANCELLED),
    JobState.FAILED: (JobState.RUNNING, JobState.CANCELLED),
    JobState.DONE: (),
    JobState.CANCELLED: (),
}


def read_jobs(kv: Reader) -> list[JobRecord]:
    """Return all stored background jobs, oldest first."""
    return records.get_all(kv, JobRecord, records.JOB_PREFIX)


def read_job(kv: Reader, number: int) -> JobRecord:
    """Return one background job. Raises NotFound."""
    record = get(kv, JobRecord, long_key(records.JOB_PREFIX, number)) if number > 0 else None
    if record is None:
        raise NotFound(f"there is no job {number}; see cfs admin jobs")
    return record


def is_over(record: JobRecord) -> bool:
    """Return whether a background job is in a final state: done or cancelled."""
    return record.state in _OVER


def refuse_duplicate(jobs: list[JobRecord], key: str) -> None:
    """Refuse a new background job if an unfinished one already covers the same work.

    Such jobs have the same key. Raises Refused, naming the job.
    """
    for other in jobs:
        if key and other.key == key and not is_over(other):
            raise Refused(
                f"job {other.number} ({other.kind}) already covers this work and is "
                f"{other.state}: cfs admin job attach {other.number}"
            )


def start(kv: Writer, command: commands.StartJob) -> int:
    """Record a new background job and discard the oldest finished ones."""
    if len(msgspec.msgpack.encode(command.spec)) > SPEC_BYTES_MAX or command.rate < 0:
        raise Malformed(f"the {command.kind} job has oversized parameters or a negative rate")
    jobs = read_jobs(kv)
    active = [j for j in jobs if not is_over(j)]
    refuse_duplicate(jobs, command.key)
    if len(active) >= ACTIVE_MAX:
        raise Refused(f"{len(active)} jobs are unfinished, which is the limit: cancel some first")
    finished = [j for j in jobs if is_over(j)]
    for old in finished[: max(0, len(finished) + 1 - OVER_KEPT)]:
        kv.delete(long_key(records.JOB_PREFIX, old.number))
    counters = get_counters(kv)
    number = counters.next_job
    kv.put(records.COUNTERS_KEY, encode(msgspec.structs.replace(counters, next_job=number + 1)))
    _put(
        kv,
        JobRecord(
            number=number,
            kind=command.kind,
            spec=command.spec,
            key=command.key,
            state=JobState.RUNNING,
            started_by=command.started_by,
            started_ms=command.now_ms,
            updated_ms=command.now_ms,
            rate=command.rate,
            node_rate=command.node_rate,
            unit=command.unit,
        ),
    )
    return number


def report(kv: Writer, command: commands.ReportJob) -> int:
    """Record a background job's progress, completion or failure."""
    record = read_job(kv, command.number)
    if is_over(record):
        raise Refused(f"job {record.number} is {record.state}")
    if len(command.cursor) > CURSOR_BYTES_MAX:
        raise Malformed(f"job {record.number}: a cursor of {len(command.cursor)} bytes")
    state = record.state
    if command.state:
        if record.state != JobState.RUNNING or command.state not in _ENDS:
            raise Refused(f"job {record.number} is {record.state}, it cannot be {command.state}")
        state = JobState(command.state)
    _put(
        kv,
        msgspec.structs.replace(
            record,
            state=state,
            updated_ms=command.now_ms,
            cursor=command.cursor,
            done=command.done,
            total=command.total,
            findings=command.findings,
            message=command.message[:TEXT_MAX],
            last_error=command.last_error[:TEXT_MAX],
            result=command.result or record.result,
        ),
    )
    return record.number


def control(kv: Writer, command: commands.ControlJob) -> int:
    """Pause, resume, cancel or throttle a job; requesting its current state is allowed."""
    record = read_job(kv, command.number)
    state = record.state
    if command.state:
        try:
            state = JobState(command.state)
        except ValueError as error:
            raise Malformed(f"{command.state!r} is not a valid job state") from error
        if state != record.state and state not in _CONTROL[record.state]:
            raise Refused(f"job {record.number} is {record.state}: it cannot be {state} any more")
    if command.rate is not None and (command.rate < 0 or is_over(record)):
        raise Refused(f"job {record.number} is {record.state}: its rate cannot be {command.rate}")
    if command.rate is not None:
        record = msgspec.structs.replace(record, rate=command.rate, node_rate=command.node_rate)
    error_text = "" if state == JobState.RUNNING else record.last_error
    _put(
        kv,
        msgspec.structs.replace(
            record, state=state, updated_ms=command.now_ms, last_error=error_text
        ),
    )
    return record.number


def _put(kv: Writer, record: JobRecord) -> None:
    kv.put(long_key(records.JOB_PREFIX, record.number), encode(record))
