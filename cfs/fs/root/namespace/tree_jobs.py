"""The `clone` and `restore` jobs, which copy a live or snapshot tree by reference.

    spec    source, parent, name, path, restore, remove, caller (uid, gid, groups; none: root),
            volume
    cursor  `cfs.fs.client.tree_copy.Cursor`
    result  files, bytes, directories, removed, unchanged; locked and unreadable, if there are such
            files; lost_classes, if restored directories had classes that no longer exist

An `abort` job cancels one of those, removes its work (`cfs.fs.client.tree_undo`), and puts back
what it has replaced (`undo_snapshots`, `cfs.fs.client.put_back`). Its spec adds the fields of
`AbortSpec`. Its result has `removed` and `kept`, and with an undo snapshot `restored`.

The root leader does the work as a client of its own cluster, with the permissions of the requesting
user. Any user can start such a job through a mount (`cfs.fs.gateway.fuse.kernel.controls`) and
inspect their own jobs in their own volume (`tree_admission`). The client exists only while a job
runs. It closes its sessions when the job is interrupted, so that other clients do not wait for its
leases.
"""

from __future__ import annotations

import gc
import os
import stat
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any, Protocol

import msgspec
import trio

from cfs.core import levels
from cfs.core.api import admin, root
from cfs.core.api.cluster import Role
from cfs.core.api.meta import Attr, Caller
from cfs.core.api.methods import ROOT_JOB, ROOT_JOB_CONTROL, ROOT_TAKE
from cfs.core.api.snapshots import Snapshot
from cfs.core.api.trees import CloneTree, ControlJob, GetJob
from cfs.core.api.volumes import Scope
from cfs.core.errors import CfsError, FsError, Malformed, NotFound, Refused, Unavailable
from cfs.core.ids import DEFAULT_VOLUME
from cfs.core.meta.entries import RESERVED
from cfs.core.root.jobs import is_over, read_jobs
from cfs.core.root.records import JobRecord, JobState
from cfs.fs.client.entry_copier import EntryCopier
from cfs.fs.client.files import Files
from cfs.fs.client.numbers import SNAPSHOT_BIT, slot_of, slot_of_epoch, snapshot_ino
from cfs.fs.client.put_back import PutBack
from cfs.fs.client.source_check import SourceCheck
from cfs.fs.client.trash import is_trash
from cfs.fs.client.tree_copy import Guard, TreeCopy, count
from cfs.fs.client.tree_undo import TreeUndo
from cfs.fs.display.escaping import stored_path
from cfs.fs.root.namespace.former_classes import FormerClasses
from cfs.fs.root.namespace.tree_admission import RATE, TreeAdmission
from cfs.fs.root.namespace.undo_snapshots import UndoSnapshots
from cfs.fs.root.runtime.jobs.commands import control
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.handlers import Context, Handler, handles
from cfs.net.log import LOG
from cfs.net.tasks import open_tasks

ABORT = "abort"
KINDS = ("clone", "restore", ABORT)
STOPPING_S = 0.5
STOP_S = 60
"""How long after its last report a job may still have created entries."""
CHECKPOINT_S = 1.0
"""Interval at which a clone or restore job syncs its copy and saves its resume point."""
CLOSE_TIMEOUT_S = 10.0

Connect = Callable[[trio.Nursery, int | None], Awaitable[Files]]
"""Callback that creates a file system client whose tasks run in a given trio nursery.

`cfs.fs.node.client_node.connect` implements it, and explains the second argument, `top`.
"""


class FormerQuotas(Protocol):
    """The interface for transferring the quotas of deleted directories to restored ones.

    `cfs.fs.root.namespace.quota_commands` implements it.
    """

    async def restore(self, former: int, directory: int, *, anywhere: bool) -> None: ...

    async def restore_above(self, directory: int) -> None: ...


class TreeSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The source, destination and options of a clone or restore job."""

    source: int
    parent: int
    name: bytes
    path: str
    restore: bool
    remove: bool
    caller: tuple[int, int, tuple[int, ...]] | None
    volume: int = DEFAULT_VOLUME


class AbortSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The job that is aborted, and the wall-clock time in which it ran."""

    job: int
    since_ms: int
    until_ms: int


class TreeJobs:
    """Starts and runs clone and restore jobs on behalf of clients."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        jobs: Jobs,
        connect: Connect,
        undo: UndoSnapshots,
        admission: TreeAdmission,
        classes: FormerClasses,
        quotas: FormerQuotas | None = None,
    ) -> None:
        self._classes = classes
        self._admission = admission
        self._starting = trio.Lock()
        self._undo_snapshots = undo
        self._quotas = quotas
        self._replica = replica
        self._jobs = jobs
        self._connect = connect
        self._nursery: trio.Nursery | None = None
        self.kinds = [
            JobKind(
                name=name,
                run=self.run,
                unit="entries",
                rate=RATE,
                key=_key,
                check=_check,
                abort=self._abort,
            )
            for name in KINDS
        ]
        self.handlers: Mapping[str, Handler] = {
            **handles(ROOT_TAKE, self._take),
            **handles(ROOT_JOB, self._job),
            **handles(ROOT_JOB_CONTROL, self._control),
        }

    async def host_clients(self) -> None:
        """Run the tasks of internal clients, which must outlive a cancelled job."""
        async with open_tasks() as self._nursery:
            await trio.sleep_forever()

    def reads(self, snapshot: Snapshot) -> int:
        """Return the number of an unfinished job that needs a snapshot, or 0."""
        epoch = snapshot.epoch
        for job in self._unfinished():
            if snapshot.volume not in (DEFAULT_VOLUME, _volume_of(job)):
                continue  # it may read its own volume's snapshot of the same epoch
            source, undo = job.spec["source"], self._undo_snapshots.of(_subject_of(job))
            is_source = source >= SNAPSHOT_BIT and slot_of(source) == slot_of_epoch(epoch)
            if is_source or (undo is not None and undo.epoch == epoch):
                return job.number
        return 0

    def _unfinished(self) -> list[JobRecord]:
        return [j for j in read_jobs(self._replica.state) if j.kind in KINDS and not is_over(j)]

    def _is_active(self, number: int) -> bool:
        return any(job.number == number for job in self._unfinished())

    def _abort_of(self, number: int) -> int:
        """Return the number of the unfinished abort of a job, or 0."""
        aborts = self._jobs.active(ABORT)
        return next((abort.number for abort in aborts if _subject_of(abort) == number), 0)

    # --- running

    async def run(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Run a clone or restore job, adding its path to file system errors."""
        spec = _spec(job.spec)
        try:
            return await (self._undo if job.kind == ABORT else self._run)(job, spec, context)
        except FsError as error:
            message = f"{spec.path}: {os.strerror(error.errno)} ({error})"
            raise FsError(error.errno, message) from error

    def _new_copy(
        self, files: Files, spec: TreeSpec, context: JobContext, guard: Guard | None
    ) -> TreeCopy:
        async def restore_quota(former: int, directory: int) -> None:
            if self._quotas is not None and spec.restore:
                await files.sync()
                await self._quotas.restore(former, directory, anywhere=spec.caller is None)

        async def restore_class(former: Attr, directory: int, is_top: bool) -> str:  # noqa: FBT001
            if not (spec.restore and (former.storage_class or self._replica.cluster().classes)):
                return ""
            return await self._classes.restore(
                former.ino, directory, is_top=is_top, sync=files.sync
            )

        return TreeCopy(
            files,
            restore=spec.restore,
            remove=spec.remove,
            caller=_caller_of(spec),
            mark=b"%d-%d" % (context.number, files.client.session.id),
            pace=context.pace,
            working=lambda number: number != context.number and self._is_active(number),
            never_in_place=files.beside_exclusive,
            restore_quota=restore_quota,
            restore_class=restore_class,
            guard=guard,
        )

    async def _keep_target(self, files: Files, number: int, spec: TreeSpec) -> None:
        """Take the undo snapshot of a restore, unless it replaces at most a file by a file."""
        entries = EntryCopier(files, _caller_of(spec))
        target = await (
            entries.find(spec.parent, spec.name) if spec.name else entries.attr(spec.parent)
        )
        if target is None or self._undo_snapshots.of(number) is not None:
            return
        are_trees = [stat.S_ISDIR(attr.mode) for attr in (await files.getattr(spec.source), target)]
        if any(are_trees):
            scope = target.ino if all(are_trees) else spec.parent
            path = stored_path(os.fsdecode(await files.path_of(scope)))
            await self._undo_snapshots.take(number, scope=scope, path=path, volume=spec.volume)

    async def _run(self, job: Job, spec: TreeSpec, context: JobContext) -> dict[str, Any]:
        caller = _caller_of(spec)
        is_rollback = spec.restore and spec.source >= SNAPSHOT_BIT
        async with self._client_in(spec.volume) as files, open_tasks() as tasks:
            context.message = spec.path
            quotas = self._quotas if spec.restore else None
            guard = SourceCheck(files, caller) if is_rollback else None
            copy = self._new_copy(files, spec, context, guard)

            async def count_entries() -> None:
                context.total = await count(files, spec.source, caller)

            tasks.start_soon(count_entries)
            if context.cursor:
                await copy.resume(context.cursor)
            else:
                if is_rollback:
                    await self._keep_target(files, job.number, spec)
                source = await files.getattr(spec.source)
                if is_rollback and (source.storage_class or self._replica.cluster().classes):
                    copy.cursor.lost_classes += await self._classes.restore_above(
                        files, spec.source, spec.parent, caller
                    )
                if quotas is not None and source.project and source.nlink:
                    await quotas.restore_above(spec.parent)
                await copy.begin(spec.source, spec.parent, spec.name)
            await copy_to_the_end(files, copy, context)
            tasks.cancel_scope.cancel()
        if not self._abort_of(job.number):
            await self._undo_snapshots.delete(job.number)
        done, lost = copy.cursor.done, copy.cursor.lost_classes
        context.total = context.done
        return {
            "files": done.files,
            "bytes": done.size,
            "directories": done.directories,
            "removed": done.removed,
            "unchanged": done.unchanged,
            **({"locked": done.locked} if done.locked else {}),
            **({"unreadable": done.spared} if done.spared else {}),
            **({"lost_classes": lost} if lost else {}),
        }

    async def _abort(self, job: Job) -> int:
        levels.require(levels.RESTORE_HOLD, self._replica.require().level, "aborting a job")
        if running := self._abort_of(job.number):  # a repeated request
            return running
        if job.kind == ABORT or is_over(job):
            raise Refused(f"job {job.number} ({job.kind}) is no unfinished clone or restore")
        last_ms = self._replica.now_ms() if job.state == JobState.RUNNING else job.updated_ms
        span = AbortSpec(job=job.number, since_ms=job.started_ms, until_ms=last_ms + 1000 * STOP_S)
        spec = job.spec | msgspec.structs.asdict(span)
        return await self._jobs.start(ABORT, spec, started_by=job.started_by)

    async def _undo(self, job: Job, spec: TreeSpec, context: JobContext) -> dict[str, Any]:
        span = msgspec.convert(job.spec, AbortSpec)
        if self._jobs.find(span.job).state == JobState.DONE:
            raise Refused(f"job {span.job} has finished meanwhile, so its work stays")
        await self._jobs.control(span.job, state=JobState.CANCELLED)
        await trio.sleep(STOPPING_S)
        if self._jobs.is_stopping(KINDS):
            raise Unavailable(f"job {span.job} is stopping")
        context.message = spec.path
        snapshot = self._undo_snapshots.of(span.job)
        async with self._client_in(spec.volume) as files:
            before = None if snapshot is None else await _target_in(files, snapshot, spec)
            undo = TreeUndo(
                files,
                caller=_caller_of(spec),
                number=span.job,
                born_ns=range(span.since_ms * 10**6, span.until_ms * 10**6),
                pace=context.pace,
            )
            await undo.run(spec.source, spec.parent, spec.name, before)
            result: dict[str, Any] = {"removed": undo.removed, "kept": undo.kept}
            if before is not None:
                result["restored"], kept = await self._put_back(files, before, spec, context)
                result["kept"] += kept
            await files.sync()
        await self._undo_snapshots.delete(span.job)
        return result

    async def _put_back(
        self, files: Files, before: Attr, spec: TreeSpec, context: JobContext
    ) -> tuple[int, int]:
        """Revert a restore to its undo snapshot; count the restored and the kept entries."""
        guard = PutBack(
            files,
            caller=_caller_of(spec),
            source=await files.getattr(spec.source),
            parent=spec.parent,
            remove=spec.remove,
        )
        copy = self._new_copy(files, msgspec.structs.replace(spec, remove=False), context, guard)
        await copy.begin(before.ino, spec.parent, spec.name)
        while await copy.step():
            context.done = copy.cursor.done.entries
        done = copy.cursor.done
        return done.files + done.directories, guard.kept + done.locked

    @asynccontextmanager
    async def _client_in(self, volume: int) -> AsyncIterator[Files]:
        """Open an internal client whose paths start at a volume's root, and cannot leave it."""
        async with self.client(self._admission.root_of(volume)) as files:
            yield files

    @asynccontextmanager
    async def client(self, top: int | None = None) -> AsyncIterator[Files]:
        """Open an internal client, which closes in the background even after cancellation."""
        assert self._nursery is not None
        finished, lost = trio.Event(), trio.CancelScope()
        files: Files | CfsError = await self._nursery.start(self._run_client, top, finished, lost)
        if isinstance(files, CfsError):
            raise files
        try:
            with lost:
                yield files
        finally:
            finished.set()
        if lost.cancelled_caught:
            raise Unavailable("the connection of the job to its own cluster was lost")

    async def _run_client(
        self,
        top: int | None,
        finished: trio.Event,
        lost: trio.CancelScope,
        *,
        task_status: trio.TaskStatus[Files | CfsError],
    ) -> None:
        started = False
        try:
            async with open_tasks() as nursery:
                files = await self._connect(nursery, top)
                task_status.started(files)
                started = True
                await finished.wait()
                with trio.move_on_after(CLOSE_TIMEOUT_S):
                    await files.close()
                nursery.cancel_scope.cancel()
        except CfsError as error:
            LOG.info("job_client_lost", error=str(error))
            if not started:
                task_status.started(error)
            lost.cancel()
        finally:
            assert self._nursery is not None
            self._nursery.start_soon(_free_client)

    # --- for clients

    async def _take(self, context: Context, request: CloneTree, _payload: Any) -> root.AdminReply:
        self._replica.require()
        _check_ends(request.source, request.parent, request.name)
        request, volume = await self._admission.bind(request, context.peer.scope)
        if request.class_only:
            if request.caller is not None or request.name:
                raise Refused("only root can restore the storage class of a directory")
            lacks = await self._classes.restore(request.source, request.parent)
            return root.AdminReply(value={"id": 0, "lacks": lacks})
        async with self._starting:
            return root.AdminReply(value={"id": await self._start(context, request, volume)})

    async def _start(self, context: Context, request: CloneTree, volume: int) -> int:
        caller, scope = request.caller, context.peer.scope
        rate = self._admission.rate(scope, request.rate)
        spec = TreeSpec(
            source=request.source,
            parent=request.parent,
            name=request.name,
            path=request.path,
            restore=request.restore,
            remove=request.remove,
            caller=(caller.uid, caller.gid, caller.groups) if caller is not None else None,
            volume=volume,
        )
        for job in self._jobs.active(ABORT):
            if (job.spec["parent"], job.spec["name"]) == (spec.parent, spec.name):
                raise Refused(f"job {job.number} is aborting a copy to {spec.path}: wait for it")
        for job in self._jobs.active(_kind(spec)):
            if _spec(job.spec) == spec:  # a retry after a lost reply, or a request to reattach
                return job.number
            same_work = job.key == _key({"parent": spec.parent, "name": spec.name})
            if same_work and job.state == JobState.FAILED and _is_owned_by(job, caller):
                await self._jobs.control(job.number, state=JobState.CANCELLED)
        by = context.peer.name + (f", user {caller.uid}" if caller is not None else "")
        if request.started_by and context.peer.role == Role.ADMIN:
            by = request.started_by
        self._admission.check_room(scope, [(j.number, _volume_of(j)) for j in self._unfinished()])
        plain = msgspec.to_builtins(spec, builtin_types=(bytes,))
        return await self._jobs.start(_kind(spec), plain, started_by=by, rate=rate)

    async def _job(self, context: Context, request: GetJob, _payload: Any) -> root.AdminReply:
        self._replica.require()
        self._check_own(request.number, request.caller, context.peer.scope)
        return self._describe(request.number)

    async def _control(
        self, context: Context, request: ControlJob, _payload: Any
    ) -> root.AdminReply:
        self._replica.require()
        self._check_own(request.number, request.caller, context.peer.scope)
        self._admission.rate(context.peer.scope, request.rate)
        number = await control(self._jobs, request.number, request.action, request.rate)
        return self._describe(number)

    def _check_own(self, number: int, caller: Caller | None, scope: Scope) -> None:
        """Raise NotFound unless the job is a clone or restore that the caller may access.

        The caller must be its owner or root, on a member that reaches its volume.
        """
        with suppress(NotFound):
            job = self._jobs.find(number)
            if job.kind in KINDS and scope.covers(_volume_of(job)) and _is_owned_by(job, caller):
                return
        raise NotFound(
            f"there is no job {number} of yours; an administrator sees all: cfs admin jobs"
        )

    def _describe(self, number: int) -> root.AdminReply:
        job = next(j for j in self._jobs.describe() if j.id == number)
        value = admin.plain(msgspec.structs.replace(job, spec=None))
        # a mount shows the job only to callers that can see this directory
        return root.AdminReply(value=value | {"parent": _spec(self._jobs.find(number).spec).parent})


async def copy_to_the_end(files: Files, copy: TreeCopy, context: JobContext) -> None:
    """Run a job's tree copy that has begun, with checkpoints; the copy is durable on return."""
    checkpoint_at = trio.current_time()
    while await copy.step():
        if trio.current_time() - checkpoint_at >= CHECKPOINT_S:
            await _checkpoint(files, copy, context)
            checkpoint_at = trio.current_time()
    await _checkpoint(files, copy, context)


async def _checkpoint(files: Files, copy: TreeCopy, context: JobContext) -> None:
    cursor = msgspec.msgpack.encode(copy.cursor)
    entries = copy.cursor.done.entries
    await files.sync()
    context.advance(max(0, entries - context.done), cursor=cursor)


async def _free_client() -> None:
    """Garbage-collect a closed client, whose reference cycles hold megabytes of caches.

    This is a separate task, so that it runs after the client's task has dropped its reference.
    """
    await trio.lowlevel.checkpoint()
    gc.collect()


async def _target_in(files: Files, undo: Snapshot, spec: TreeSpec) -> Attr | None:
    """Return the target of a restore as it is in the undo snapshot."""
    top = await files.getattr(snapshot_ino(slot_of_epoch(undo.epoch), undo.scope))
    if spec.name and undo.scope == spec.parent:
        return await EntryCopier(files, None).find(top.ino, spec.name)
    return top


def _subject_of(job: JobRecord) -> int:
    """Return a job's number or, for an abort, that of the job that it aborts."""
    return int(job.spec.get("job", job.number))


def _volume_of(job: JobRecord) -> int:
    return int(job.spec.get("volume", DEFAULT_VOLUME))


def _caller_of(spec: TreeSpec) -> Caller | None:
    return Caller(*spec.caller) if spec.caller is not None else None


def _is_owned_by(job: JobRecord, caller: Caller | None) -> bool:
    owner = _spec(job.spec).caller
    return caller is None or (owner is not None and owner[0] == caller.uid)


def _kind(spec: TreeSpec) -> str:
    return "restore" if spec.restore else "clone"


def _key(spec: dict[str, Any]) -> str:
    if "job" in spec:  # it begins beside the job that it aborts
        return f"{ABORT} {spec['job']}"
    return f"tree {spec['parent']} {spec['name'].hex()}"


def _spec(spec: dict[str, Any]) -> TreeSpec:
    try:
        return msgspec.convert(spec, TreeSpec)
    except msgspec.ValidationError as error:
        raise Malformed(f"invalid clone or restore request: {error}") from error


def _check(spec: dict[str, Any]) -> None:
    parsed = _spec(spec)
    _check_ends(parsed.source, parsed.parent, parsed.name)


def _check_ends(source: int, parent: int, name: bytes) -> None:
    if parent >= SNAPSHOT_BIT:
        raise Refused("snapshots are read-only")
    if name in RESERVED:
        raise Refused(f"{os.fsdecode(name)} is a reserved name: choose another target")
    if is_trash(source):  # which only clients may list
        raise Refused("the trash cannot be copied as a tree: restore files with cfs undelete")
