"""Starts and reports the review after a restore; see `cfs.core.root.restore_review`."""

from __future__ import annotations

from typing import Any

import msgspec
import trio

from cfs.core import levels
from cfs.core.api.site import Site
from cfs.core.errors import Malformed, Refused
from cfs.core.root.records import JobState
from cfs.core.root.restore_review import COMMAND, KIND, POLICIES, Review
from cfs.fs.root.access import kinds, rights
from cfs.fs.root.runtime.feature import Feature
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.runtime import Runtime

EXAMPLES_MAX = 8


class Reviews:
    """The root leader's side of the review. Cancelling the job ends it."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._jobs = runtime.jobs
        kind = JobKind(
            name=KIND,
            run=self._run,
            key=lambda spec: f"{KIND} of {spec['count']}",  # a successor has another length
            check=check_spec,
            check_control=check_control,
            unit="entries",
        )
        self.feature = Feature(jobs=[kind], notes=self._problems)

    async def suspend_policies(self, reason: str) -> None:
        """Start the review of bucket policies durably (`policy_review`), or renew its list."""
        has_level = self._runtime.replica.require().level >= levels.S3_USERS
        if has_level and all(job.spec["count"] for job in self._jobs.active(POLICIES)):
            await self._jobs.start(POLICIES, Review.of(reason, ()).spec, started_by="restore")

    async def extend(self, review: Review) -> None:
        """Start a review durably, in place of an unfinished one, whose entries it takes over."""
        jobs = [job for job in self._jobs.active(KIND) if job.spec["count"]]
        old = self._open()
        if not review.count or any(set(review.names) <= set(one.names) for one in old):
            return
        parts = [review, *old]
        reasons = (reason for one in parts for reason in one.reason.split(", and "))
        names = dict.fromkeys(name for one in parts for name in one.names)
        joined = Review.of(", and ".join(dict.fromkeys(reasons)), list(names))
        count = joined.count + sum(one.count - len(one.names) for one in parts)
        spec = msgspec.structs.replace(joined, count=count).spec
        await self._jobs.start(KIND, spec, started_by="restore")
        for job in jobs:
            await self._jobs.control(job.number, state=JobState.CANCELLED)

    async def repeat(self, primary: Site) -> None:
        """Start here the reviews that are unfinished at a primary which is handing over."""
        reason = f"{primary.name} had not finished its review at the failover"
        if primary.closes_policies:
            await self.suspend_policies(reason)
        if names := rights.of_protocols(self._runtime.vault, self._runtime.replica.state):
            await self.extend(Review.of(reason, names))

    async def drop_replicated(self) -> None:
        """Leave only members and API tokens to review, once the primary has replaced the rest."""
        for job in self._jobs.active(KIND):
            old = msgspec.convert(job.spec, Review)
            names = [name for name in old.names if not name.startswith(rights.PREFIXES)]
            if len(names) < len(old.names) == old.count:  # unnamed entries may be members
                if names:
                    spec = Review.of(old.reason, names).spec
                    await self._jobs.start(KIND, spec, started_by="restore")
                await self._jobs.control(job.number, state=JobState.CANCELLED)
        while jobs := self._jobs.active(POLICIES):
            await self._jobs.control(jobs[0].number, state=JobState.CANCELLED)

    async def end(self, reason: str, kind: str = KIND) -> None:
        """End the review with this reason, if any, because the withdrawals are known now."""
        while jobs := [job for job in self._jobs.active(kind) if job.spec["reason"] == reason]:
            await self._jobs.control(jobs[0].number, state=JobState.CANCELLED)

    async def _run(self, job: Job, _context: JobContext) -> dict[str, Any]:
        if job.spec["count"]:
            await self._jobs.control(job.number, state=JobState.PAUSED)
            await trio.sleep_forever()
        replica, vault = self._runtime.replica, self._runtime.vault  # for `restore_review.request`
        state = await replica.read()
        names = rights.of_protocols(vault, state) + rights.of_cluster(
            vault, state, replica.now_ms()
        )
        await self.extend(Review.of(job.spec["reason"], names))
        return {}

    def _open(self) -> list[Review]:
        return [msgspec.convert(j.spec, Review) for j in self._jobs.active(KIND) if j.spec["count"]]

    def _problems(self) -> list[Problem]:
        return list(map(_problem, self._open()))


def examples(review: Review) -> str:
    """Name the first entries of a review, and count the others."""
    names = review.names[:EXAMPLES_MAX]
    more = f" and {review.count - len(names)} more" if review.count > len(names) else ""
    return ", ".join(names) + more


def _problem(review: Review) -> Problem:
    return Problem(
        kinds.RESTORE_UNREVIEWED,
        "a recovery brought back credentials that may have been withdrawn since its copy "
        f"({examples(review)}): check them with {COMMAND}",
    )


def check_spec(spec: dict[str, Any]) -> None:
    """Refuse the parameters of a job unless they are a review."""
    try:
        msgspec.convert(spec, Review)
    except msgspec.ValidationError:
        raise Malformed(f"only a recovery starts a {KIND} job") from None


def check_control(_job: Job, state: str, rate: int | None) -> None:
    """Refuse to resume a review, or to give it a rate."""
    if state == JobState.RUNNING or rate is not None:
        raise Refused(f"a {KIND} job only waits: end it with {COMMAND} --done")
