"""Suspends and lists the bucket policies that a restore or a forced failover has brought back.

A bucket's policy is an attribute of its directory, so no surviving node knows of its withdrawal or
of a later Deny. The policies of users can be newer than the buckets, and mean a later one of the
same name. While this job lasts, bucket policies therefore only deny, and those of users open no
private bucket. It ends at once if that affects no bucket, and otherwise waits with their list,
like the review of credentials (`review`).
"""

from __future__ import annotations

import errno
import stat
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import trio

from cfs.core.api.volumes import DEFAULT_NAME, Phase
from cfs.core.errors import CfsError, Unavailable, suppress_errno
from cfs.core.ids import DEFAULT_VOLUME, ROOT_INO
from cfs.core.root import volumes
from cfs.core.root.records import JobState
from cfs.core.root.restore_review import COMMAND, POLICIES, Review, key_of
from cfs.fs.client import bucket_settings
from cfs.fs.client.files import Files
from cfs.fs.root.access import kinds
from cfs.fs.root.access.review import check_control, check_spec, examples
from cfs.fs.root.access.s3 import ACCESS
from cfs.fs.root.namespace.volumes import OpenClient
from cfs.fs.root.runtime.feature import Feature
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.runtime import Runtime

_POLICY = bucket_settings.PREFIX + b"policy"
_PRIVATE = {bucket_settings.ACL, bucket_settings.PREFIX + b"ownership"}


class PolicyReview:
    """The root leader's side of the review. Cancelling the job ends it."""

    def __init__(self, runtime: Runtime, client: OpenClient) -> None:
        self._runtime = runtime
        self._jobs = runtime.jobs
        self._client = client
        kind = JobKind(
            name=POLICIES,
            run=self._run,
            key=_key,
            check=check_spec,
            check_control=check_control,
            unit="entries",
        )
        self.feature = Feature(jobs=[kind], notes=self._problems)

    async def _run(self, job: Job, _context: JobContext) -> dict[str, Any]:
        if job.spec["count"]:
            await self._jobs.control(job.number, state=JobState.PAUSED)
            await trio.sleep_forever()
        try:
            async with self._client() as files:
                names = [name async for name in self._with_policies(files)]
        except CfsError as error:  # a failed job would leave the policies suspended, and unlisted
            raise Unavailable(f"the buckets cannot be read yet: {error}") from error
        jobs, old = [one for one in self._jobs.active(POLICIES) if one.spec["count"]], self._open()
        reasons = dict.fromkeys((*(one.reason for one in old), job.spec["reason"]))
        listed = dict.fromkeys((*(name for one in old for name in one.names), *names))
        if len(listed) > max((one.count for one in old), default=0):  # it replaces a shorter list
            review = Review.of(", and ".join(reasons), list(listed))
            await self._jobs.start(POLICIES, review.spec, started_by="restore")
            for one in jobs:
                await self._jobs.control(one.number, state=JobState.CANCELLED)
        return {}

    async def _with_policies(self, files: Files) -> AsyncIterator[str]:
        state = await self._runtime.replica.read()
        table = ACCESS.read(self._runtime.vault, state)
        mapped = [bucket for bucket in table.buckets if bucket.path]
        with_users = {user.volume for user in table.users}
        others = [
            (v.number, v.name, v.root) for v in volumes.read_all(state) if v.phase == Phase.READY
        ]
        for number, volume, root in [(DEFAULT_VOLUME, DEFAULT_NAME, ROOT_INO), *others]:
            paths = {bucket.name: bucket.path for bucket in mapped if bucket.volume == number}
            async for page in files.pages(root):
                names = (e.name.decode(errors="replace") for e in page if stat.S_ISDIR(e.kind))
                paths = {name: name for name in names} | paths
            for name, path in sorted(paths.items()):
                attributes = await _attributes(files, root, path)
                where = f"S3 bucket {name}" + f" of volume {volume}" * bool(number)
                if _POLICY in attributes:
                    yield f"the policy of {where}"
                elif number in with_users and attributes & _PRIVATE:
                    yield f"the access of S3 users to {where}"

    def _open(self) -> list[Review]:
        specs = (job.spec for job in self._jobs.active(POLICIES) if job.spec["count"])
        return [msgspec.convert(spec, Review) for spec in specs]

    def _problems(self) -> list[Problem]:
        return [
            Problem(
                kinds.RESTORE_UNREVIEWED,
                "policies open no bucket, because a recovery may have brought back withdrawn "
                f"rights ({examples(review)}): check them with {COMMAND}",
            )
            for review in self._open()
        ]


async def _attributes(files: Files, root: int, path: str) -> set[bytes]:
    """Return the names of a bucket's attributes. Only gateways know which links to follow."""
    ino = root
    with suppress_errno(errno.ENOENT, errno.ENOTDIR):
        for name in filter(None, path.split("/")):
            attr = await files.lookup(ino, name.encode(errors="surrogateescape"))
            if stat.S_ISLNK(attr.mode):
                return {_POLICY}
            ino = attr.ino
        return set(await files.listxattr(ino))
    return set()


def _key(spec: dict[str, Any]) -> str:
    """Return the key of a job.

    The key includes the length of the list, so a longer list can start before the old job ends.
    """
    return f"{POLICIES} of {spec['count']}" if spec["count"] else key_of(POLICIES, 0)
