"""The review of the credentials that a restore or a forced failover has brought back.

If no surviving node knows which rights were withdrawn since the copy, the recovery lists all that
it brought back, and the status has a problem until an administrator ends the review. Like the
hold (`restore_hold`), the review is stored as a paused job, because every feature level has those.
A recovery that cannot read the credentials leaves a running job, and the leader lists them.

From level 13, every return to older metadata also leaves such a job for the bucket policies, and so
do a forced failover and the restore of a cluster.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from cfs.core import levels
from cfs.core.kv import Reader, Writer
from cfs.core.root import jobs, records
from cfs.core.root.records import JobRecord, JobState

KIND = "restore-review"
POLICIES = "policy-review"
"""The kind of the job during which bucket policies allow nothing."""
POLICIES_REASON = "buckets return with their earlier policies; no policy opens them for now"
COMMAND = "cfs admin review"
NAMES_BYTES_MAX = jobs.SPEC_BYTES_MAX - 4096


class Review(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of the job."""

    reason: str
    """Why later withdrawals are unknown."""
    names: tuple[str, ...]
    count: int
    """The number of credentials, which is larger than that of `names` if those did not fit."""

    @classmethod
    def of(cls, reason: str, names: Sequence[str]) -> Review:
        """Return the review of some credentials."""
        fitting, size = [], 0
        for name in names:
            size += len(msgspec.msgpack.encode(name))
            if size > NAMES_BYTES_MAX:
                break
            fitting.append(name)
        return cls(reason=reason, names=tuple(fitting), count=len(names))

    @property
    def spec(self) -> dict[str, Any]:
        """The review as it is stored."""
        return msgspec.structs.asdict(self)

    def lines(self) -> list[str]:
        """Describe the review for an administrator."""
        more = [f"and {self.count - len(self.names)} more"] * (self.count > len(self.names))
        return [
            f"these credentials may have been withdrawn, because {self.reason}:",
            *(f"  {name}" for name in (*self.names, *more)),
            f"withdraw again those that must not be valid, then run {COMMAND} --done",
        ]


def unfinished(kv: Reader) -> set[str]:
    """Return the kinds of the unfinished reviews, which a planned failover must take along."""
    if records.get_counters(kv).level < levels.S3_USERS:  # a failback may leave its review open
        return set()
    return {job.kind for job in jobs.read_jobs(kv) if not jobs.is_over(job)} & {KIND, POLICIES}


def request(kv: Writer, reason: str, now_ms: int) -> None:
    """Ask the leader of a root group that has gone back for a review of all credentials."""
    begin(kv, Review.of(reason, ()), now_ms)
    request_policies(kv, now_ms)


def request_policies(kv: Writer, now_ms: int) -> None:
    """Suspend the bucket policies of a file system that has gone back, and have them listed."""
    if records.get_counters(kv).level >= levels.S3_USERS:
        begin(kv, Review.of(POLICIES_REASON, ()), now_ms, POLICIES)


def key_of(kind: str, count: int) -> str:
    """Return the key of a review's job. A request has another than the list that it starts."""
    return kind if count else f"{kind} request"


def begin(kv: Writer, review: Review, now_ms: int, kind: str = KIND) -> None:
    """Add a review to a root group that is being restored, in place of any unfinished one."""
    for job in jobs.read_jobs(kv):
        if job.kind == kind and not jobs.is_over(job):
            kv.delete(records.long_key(records.JOB_PREFIX, job.number))
    counters = records.get_counters(kv)
    records.put_counters(kv, msgspec.structs.replace(counters, next_job=counters.next_job + 1))
    job = JobRecord(
        number=counters.next_job,
        kind=kind,
        spec=review.spec,
        key=key_of(kind, review.count),
        state=JobState.PAUSED if review.count else JobState.RUNNING,
        started_by="restore",
        started_ms=now_ms,
        updated_ms=now_ms,
        unit="entries",
        message=f"waits for {COMMAND}",
    )
    kv.put(records.long_key(records.JOB_PREFIX, job.number), records.encode(job))
