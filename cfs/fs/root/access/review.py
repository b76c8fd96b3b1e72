"""Starts and reports the review after a restore; see `cfs.core.root.restore_review`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec
import trio

from cfs.core import levels
from cfs.core.errors import Malformed, Refused, Unavailable
from cfs.core.root.jobs import read_jobs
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
        self._requiring = trio.Lock()
        kind = JobKind(
            name=KIND,
            run=self._run,
            key=lambda spec: "" if spec.get("suspended") else KIND,  # see `_replace`
            check=check_spec,
            check_control=check_control,
            unit="entries",
        )
        self.feature = Feature(jobs=[kind], notes=self._problems)

    async def begin(self, review: Review) -> None:
        """Start a review durably, unless it is empty or a repeated request has started it."""
        if review.count and not self._open():
            await self._jobs.start(KIND, review.spec, started_by="restore")

    async def suspend_policies(self, reason: str) -> None:
        """Start the review of bucket policies durably (`policy_review`), unless there is one."""
        has_level = self._runtime.replica.require().level >= levels.S3_USERS
        if has_level and not self._jobs.active(POLICIES):
            await self._jobs.start(POLICIES, Review.of(reason, ()).spec, started_by="restore")

    async def require_once(self, reason: str, names: Sequence[str], suspend: Sequence[str]) -> None:
        """Start the reviews of credentials and policies, unless they have run for this reason.

        They start again for a credential in `suspend` that none of them has suspended.
        """
        async with self._requiring:
            replica = self._runtime.replica
            if replica.require().level < levels.SUSPENDED_RIGHTS:
                names, suspend = list(dict.fromkeys((*suspend, *names))), ()
            jobs = [job for job in read_jobs(replica.state) if job.spec.get("reason") == reason]
            earlier = [msgspec.convert(job.spec, Review) for job in jobs if job.kind == KIND]
            new = [name for name in suspend if not any(one.suspends(name) for one in earlier)]
            if new or not jobs:  # first, because a job of either kind says that this is done
                await self.suspend_policies(reason)
            if new:
                await self._replace(reason, names, new)
            elif not earlier:
                await self.begin(Review.of(reason, names))

    async def _replace(self, reason: str, names: Sequence[str], suspend: Sequence[str]) -> None:
        """Start a review that takes over the credentials of the unfinished ones, and end those."""
        jobs, old = self._jobs.active(KIND), self._open()
        if len(old) < len(jobs):
            raise Unavailable("the rights that need a review are still being listed")
        review = Review.of(
            reason,
            list(dict.fromkeys((*names, *(name for one in old for name in one.names)))),
            [*suspend, *(name for one in old for name in one.names[: one.suspended])],
        )
        await self._jobs.start(KIND, review.spec, started_by="restore")
        for job in jobs:
            if job.spec["count"] == len(job.spec["names"]):  # otherwise it covers unnamed ones
                await self._jobs.control(job.number, state=JobState.CANCELLED)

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
        await self.begin(Review.of(job.spec["reason"], names))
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
    if review.suspended:
        return Problem(
            kinds.RESTORE_UNREVIEWED,
            "credentials that the other site has withdrawn or changed are suspended, and others "
            f"may have been withdrawn ({examples(review)}): check them with {COMMAND}",
        )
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
