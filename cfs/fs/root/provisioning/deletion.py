"""The `claim-delete` job, which deletes the discarded claims and snapshots of one area.

    spec    the fields of `Area`
    result  trees

Discarding is one rename into the area's directory `deleted`. That directory is the job's queue and
its cursor, so deleting a namespace with a thousand claims needs one job. A worker starts the job
whenever the directory has entries, which also covers a leader that died right after the rename.
"""

from __future__ import annotations

import errno
import stat
from typing import Any

import msgspec
import trio

from cfs.core.api import claims
from cfs.core.errors import FsError, Malformed, NotFound, Refused
from cfs.core.root.records import JobState
from cfs.fs.client.entry_copier import EntryCopier
from cfs.fs.client.files import Files
from cfs.fs.client.listing import Listed
from cfs.fs.client.tree_copy import RECORD_BYTES
from cfs.fs.client.tree_removal import empty_tree
from cfs.fs.root.namespace.quota_commands import QuotaCommands
from cfs.fs.root.namespace.tree_admission import RATE
from cfs.fs.root.namespace.volumes import OpenClient
from cfs.fs.root.provisioning import records
from cfs.fs.root.provisioning.grants import Area, Grants
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.runtime import Runtime
from cfs.net.activity import note_activity
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

KIND = "claim-delete"
RUNNING_MAX = 4
POLL_S = 1.0
SEARCH_S = 600.0
"""How often all areas are searched, besides after an election."""


class Deletion:
    """Discards trees, and has a job delete them."""

    def __init__(
        self, runtime: Runtime, client: OpenClient, grants: Grants, quotas: QuotaCommands
    ) -> None:
        self._jobs = runtime.jobs
        self._paths = runtime.paths
        self._client = client
        self._grants = grants
        self._quotas = quotas
        self._due: dict[Area, bool] = {}
        """The areas to look at, and whether each has had a discard since its last job began."""
        self.worker = Worker("claim-deletion")
        self.kind = JobKind(
            name=KIND, run=self._run, unit="entries", rate=RATE, key=_key, check=_check
        )

    async def discard(self, files: Files, area: Area, parent: int, key: str, ino: int) -> None:
        """Move a directory out of sight, durably, and schedule its deletion."""
        deleted = await records.make_directory(files, area, claims.DELETED)
        try:
            await files.rename(parent, key.encode(), deleted, f"{key}.{ino:x}".encode())
            await files.sync()
        finally:
            self._due[area] = True
            note_activity()

    async def run(self) -> None:
        """Start the jobs that are needed, until cancelled."""
        search_at = trio.current_time()

        async def step() -> None:
            nonlocal search_at
            if trio.current_time() >= search_at:
                self._due = dict.fromkeys(self._grants.areas(), False) | self._due
                search_at = trio.current_time() + SEARCH_S
            for area in list(self._due):
                await self._look_at(area)

        await run_periodically(
            step,
            POLL_S,
            rests=lambda: not self._due,
            worker=self.worker,
            failure_event="claims_not_deleted",
        )

    async def _look_at(self, area: Area) -> None:
        jobs = self._jobs.active(KIND)
        running = [job for job in jobs if job.state == JobState.RUNNING]
        job = next((job for job in jobs if _area(job.spec) == area), None)
        if job in running or len(running) >= RUNNING_MAX:
            return
        has_news = self._due.pop(area)
        try:
            if job is None and await self._has_work(area):
                await self._jobs.start(KIND, area._asdict(), started_by=area.provisioner)
            elif job is not None and job.state == JobState.FAILED and has_news:
                await self._jobs.control(job.number, state=JobState.RUNNING)
        except BaseException:
            self._due.setdefault(area, has_news)
            raise

    async def _has_work(self, area: Area) -> bool:
        try:
            ino = await self._paths.resolve(f"{area.path}/{claims.DELETED}", top=area.root)
            attr = await self._paths.attributes(ino)
        except NotFound:
            return False
        except FsError as error:
            if error.errno not in {errno.ENOENT, errno.ENOTDIR}:
                raise
            return False
        return stat.S_ISDIR(attr.mode) and attr.size > 0

    async def _run(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Delete each tree. One with a locked file fails the job, but only after the others."""
        count, cookie, locked = 0, 0, ""
        async with self._client() as files:
            deleted = await records.find_directory(files, _area(job.spec), claims.DELETED)
            while deleted and (page := await EntryCopier(files, None).page(deleted, cookie)):
                cookie = page[-1].cookie
                for listed in page:
                    try:
                        await self._delete(files, deleted, listed, context)
                        count += 1
                    except FsError as error:
                        if error.errno != errno.EPERM:
                            raise
                        locked = str(error)
            await files.sync()
        if locked:
            raise Refused(f"{locked}; resume this job when the file is no longer locked")
        return {"trees": count}

    async def _delete(self, files: Files, deleted: int, tree: Listed, context: JobContext) -> None:
        async def advance(count: int) -> None:
            context.advance(count)
            await context.pace(count * RECORD_BYTES)

        if tree.kind != stat.S_IFDIR:
            await files.unlink(deleted, tree.name)
            return
        context.message = tree.name.decode(errors="replace")
        if (data := await records.find_data(files, tree.ino)) is not None:
            await self._quotas.forget_tree(data.ino)  # first, while the directory identifies it
        await empty_tree(files, tree.ino, advance)
        await files.rmdir(deleted, tree.name)


def _area(spec: dict[str, Any]) -> Area:
    try:
        return msgspec.convert([spec.get(field) for field in Area._fields], Area)
    except msgspec.ValidationError:
        raise Malformed(f"a {KIND} job is started by the Kubernetes driver") from None


def _check(spec: dict[str, Any]) -> None:
    _area(spec)


def _key(spec: dict[str, Any]) -> str:
    return f"{KIND} {spec.get('provisioner')} {spec.get('number')}"
