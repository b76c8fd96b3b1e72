"""The `claim-copy` job, which fills a snapshot, a clone or a restored claim.

    spec    area (the fields of `Area`), kind, key, ino (the directory with the record)
    cursor  `cfs.fs.client.tree_copy.Cursor`
    result  files, bytes

The job takes a snapshot of the cluster, which fixes the copy's point in time (the *cut*), copies
from it by reference with root's rights, and deletes it. A snapshot that stayed would retain the
history of every file in the cluster. The record becomes ready only after the copy is durable.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import msgspec
import trio

from cfs.core.api import claims
from cfs.core.api.provisioning import Kind, Name
from cfs.core.api.snapshots import Snapshot
from cfs.core.api.volumes import path_of
from cfs.core.errors import FsError, Malformed, NotFound, Refused
from cfs.fs.client.files import Files
from cfs.fs.client.numbers import slot_of_epoch, snapshot_ino
from cfs.fs.client.tree_copy import TreeCopy
from cfs.fs.root.namespace.quota_commands import QuotaCommands
from cfs.fs.root.namespace.tree_admission import RATE
from cfs.fs.root.namespace.tree_jobs import copy_to_the_end
from cfs.fs.root.namespace.undo_snapshots import UndoSnapshots
from cfs.fs.root.namespace.volumes import OpenClient
from cfs.fs.root.provisioning import records
from cfs.fs.root.provisioning.grants import Area
from cfs.fs.root.provisioning.records import Provisioned
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.runtime import Runtime

KIND = "claim-copy"
RUNNING_MAX = 8
"""The most unfinished copies of one provisioner. Each has a client, and one of 64 job records."""
ALL_RUNNING_MAX = 24


class Spec(msgspec.Struct, frozen=True, kw_only=True):
    """The target of a copy. Its record names the source."""

    area: Area
    kind: Kind
    key: str
    ino: int


class Copies:
    """Starts, finds and runs the jobs that copy claims."""

    def __init__(
        self, runtime: Runtime, client: OpenClient, cuts: UndoSnapshots, quotas: QuotaCommands
    ) -> None:
        self._jobs = runtime.jobs
        self._paths = runtime.paths
        self._client = client
        self._cuts = cuts
        self._quotas = quotas
        self._starting = trio.Lock()
        self.kind = JobKind(
            name=KIND, run=self._run, unit="entries", rate=RATE, key=_key, check=_check
        )

    def job_of(self, ino: int) -> Job | None:
        """Return the unfinished job that fills an entry."""
        return next((job for job in self._jobs.active(KIND) if job.spec["ino"] == ino), None)

    async def start(self, area: Area, entry: Provisioned) -> None:
        """Start the job that fills an entry, unless too many are running."""
        async with self._starting:
            owners = [_spec(job.spec).area.provisioner for job in self._jobs.active(KIND)]
            if len(owners) < ALL_RUNNING_MAX and owners.count(area.provisioner) < RUNNING_MAX:
                spec = Spec(area=area, kind=entry.name.kind, key=entry.name.key, ino=entry.ino)
                plain = msgspec.to_builtins(spec)
                with suppress(Refused):  # the cluster's limit of jobs
                    await self._jobs.start(KIND, plain, started_by=area.provisioner)

    async def _run(self, job: Job, context: JobContext) -> dict[str, Any]:
        spec = _spec(job.spec)
        name = Name(spec.area.volume, spec.kind, spec.key)
        result: dict[str, Any] = {}
        async with self._client() as files:
            entry = await records.read(files, name, spec.ino)
            if entry is not None and not entry.record.ready:
                context.message = entry.record.label or spec.key
                try:
                    result = await self._fill(files, spec.area, entry, context)
                except FsError as error:
                    raise FsError(error.errno, f"cannot fill {name}: {error}") from error
        await self._cuts.delete(job.number)
        return result

    async def _fill(
        self, files: Files, area: Area, entry: Provisioned, context: JobContext
    ) -> dict[str, Any]:
        target = await records.find_data(files, entry.ino)
        if target is None or entry.record.source is None:
            raise Refused(f"{entry.name} has lost its directory: delete it in Kubernetes")
        cut, source = await self._cut(area, entry, entry.record.source, context)
        entry = await records.write(files, entry, cut_ms=cut.created_ms)
        mark = b"%d-%d" % (context.number, files.client.session.id)
        copy = TreeCopy(
            files, restore=False, remove=True, caller=None, mark=mark, pace=context.pace
        )
        if context.cursor:
            await copy.resume(context.cursor)
        else:
            await copy.begin(source, target.ino, b"")
        await copy_to_the_end(files, copy, context)
        if entry.name.kind == Kind.CLAIM:
            size, inodes = entry.record.size, entry.record.settings.inodes
            await self._quotas.limit_tree(target.ino, data_path(area, entry.name), size, inodes)
        await records.write(files, entry, ready=True)
        return {"files": copy.cursor.done.files, "bytes": copy.cursor.done.size}

    async def _cut(
        self, area: Area, entry: Provisioned, source: tuple[Kind, str], context: JobContext
    ) -> tuple[Snapshot, int]:
        """Return the job's snapshot, and the source's directory in it."""
        path = f"{area.path}/{source[0]}/{source[1]}/{claims.DATA}"
        try:
            if (cut := self._cuts.of(context.number)) is None:
                if entry.name.kind == Kind.SNAPSHOT and entry.record.cut_ms:
                    raise lost_cut(entry.name)
                context.cursor = b""
                scope = await self._paths.resolve(path, top=area.root)
                await self._cuts.take(
                    context.number, scope=scope, path=path, volume=area.number, stem=KIND
                )
                cut = self._cuts.of(context.number)
                assert cut is not None
            # A source that was discarded before the cut may have been partly deleted by then.
            ino = await self._paths.resolve(path, top=area.root, snapshot=cut.epoch)
        except NotFound:
            raise NotFound(f"the source of {entry.name} was deleted before it was copied") from None
        return cut, snapshot_ino(slot_of_epoch(cut.epoch), ino)


def data_path(area: Area, name: Name) -> str:
    """Return the path of a claim's files as administrators see it."""
    return path_of(area.volume).rstrip("/") + claims.data_path(area.provisioner, name.key)


def lost_cut(name: Name) -> Refused:
    """Return the error for a snapshot whose job was cancelled, or did not survive a failover."""
    return Refused(
        f"{name} is incomplete, and its point in time is gone: delete it, and take another"
    )


def _spec(spec: dict[str, Any]) -> Spec:
    try:
        return msgspec.convert(spec, Spec)
    except msgspec.ValidationError:
        raise Malformed(f"a {KIND} job is started by the Kubernetes driver") from None


def _check(spec: dict[str, Any]) -> None:
    _spec(spec)


def _key(spec: dict[str, Any]) -> str:
    return f"{KIND} {spec.get('ino')}"
