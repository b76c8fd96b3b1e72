"""The jobs `clone` and `restore`: one tree made what another is or was, by reference.

    spec    source, parent, name, path, restore, remove, caller (uid, gid, groups; none: root)
    cursor  `cfs.fs.client.tree_copy.Cursor`
    result  files, bytes, directories, removed, unchanged

The root leader does it as a client of its own cluster, with the rights of whoever asked. Anybody
who has a mount may ask, through it (`cfs.fs.gateway.fuse.kernel.controls`), and look at what he has asked
for. The client is there only while such a job runs, and takes leave of the shards when it is
interrupted, so that nobody waits for its leases.
"""

from __future__ import annotations

import gc
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Any, Protocol

import msgspec
import structlog
import trio

from cfs.core.api import admin, root
from cfs.core.api.meta import Caller
from cfs.core.api.trees import ControlJob, GetJob, TakeTree
from cfs.core.errors import CfsError, FsError, Malformed, NotFound, Refused, Unavailable
from cfs.core.root.records import JobRecord
from cfs.fs.client.files import Files
from cfs.fs.client.numbers import PAST, slot_of, slot_of_epoch
from cfs.fs.client.trash import TRASH
from cfs.fs.client.tree_copy import TreeCopy, count
from cfs.fs.root.commands.jobs import control
from cfs.fs.root.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.jobs.runner import Jobs
from cfs.fs.root.replica import RootReplica
from cfs.net.handlers import Context, Handler
from cfs.net.tasks import open_tasks

_LOG = structlog.get_logger()

KINDS = ("clone", "restore")
RATE = 8 << 20
"""Bytes of metadata a second: some 2,000 files, more than one client makes."""
KEEP_S = 1.0
"""How often what was done is made durable and the cursor moves."""
LEAVE_S = 10.0

Connect = Callable[[trio.Nursery], Awaitable[Files]]
"""Makes a client whose work goes on in a nursery: `cfs.fs.node.client_node.connect`."""


class FormerQuotas(Protocol):
    """Gives directories the quotas of removed ones: `cfs.fs.root.commands.quotas`."""

    async def restore(self, former: int, directory: int, *, anywhere: bool) -> None: ...

    async def restore_above(self, directory: int) -> None: ...


class TreeSpec(msgspec.Struct, frozen=True, kw_only=True):
    """What a job is to do."""

    source: int
    parent: int
    name: bytes
    path: str
    restore: bool
    remove: bool
    caller: tuple[int, int, tuple[int, ...]] | None


class TreeJobs:
    """Starts them for clients, and runs them."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        jobs: Jobs,
        connect: Connect,
        quotas: FormerQuotas | None = None,
    ) -> None:
        self._quotas = quotas
        self._replica = replica
        self._jobs = jobs
        self._connect = connect
        self._nursery: trio.Nursery | None = None
        for name in KINDS:
            jobs.register(
                JobKind(name=name, run=self.run, unit="entries", rate=RATE, key=_key, check=_check)
            )
        self.handlers: Mapping[str, Handler] = {
            "root.take": self._take, "root.job": self._job, "root.job_control": self._control,
        }  # fmt: skip

    def begin(self, nursery: trio.Nursery) -> None:
        """Name the nursery in which clients live: longer than a job that is cancelled."""
        self._nursery = nursery

    def reads(self, epoch: int) -> int:
        """Give the number of a job that reads a snapshot; 0: none."""
        active = [job for kind in KINDS for job in self._jobs.active(kind)]
        return next(
            (
                job.number
                for job in active
                if job.spec["source"] >= PAST
                and slot_of(job.spec["source"]) == slot_of_epoch(epoch)
            ),
            0,
        )

    def _is_active(self, number: int) -> bool:
        return any(job.number == number for kind in KINDS for job in self._jobs.active(kind))

    # --- running

    async def run(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Run it."""
        spec = _spec(job.spec)
        try:
            return await self._run(job, spec, context)
        except FsError as error:
            said = f"{spec.path}: {os.strerror(error.errno)} ({error})"
            raise FsError(error.errno, said) from error

    async def _run(self, job: Job, spec: TreeSpec, context: JobContext) -> dict[str, Any]:
        caller = Caller(*spec.caller) if spec.caller is not None else None
        async with self.client() as files, open_tasks() as tasks:
            context.message = spec.path
            quotas = self._quotas if spec.restore else None

            async def restore_quota(former: int, directory: int) -> None:
                if quotas is not None:
                    await files.sync()
                    await quotas.restore(former, directory, anywhere=caller is None)

            copy = TreeCopy(
                files, restore=spec.restore, remove=spec.remove, caller=caller,
                mark=b"%d-%d" % (job.number, files.client.session.id), pace=context.pace,
                working=lambda number: number != job.number and self._is_active(number),
                anew=files.beside_exclusive, restore_quota=restore_quota,
            )  # fmt: skip

            async def look() -> None:
                context.total = await count(files, spec.source, caller)

            tasks.start_soon(look)
            if context.cursor:
                await copy.resume(context.cursor)
            else:
                source = await files.getattr(spec.source)
                if quotas is not None and source.project and source.nlink:
                    await quotas.restore_above(spec.parent)
                await copy.begin(spec.source, spec.parent, spec.name)
            kept = trio.current_time()
            while await copy.step():
                if trio.current_time() - kept >= KEEP_S:
                    await self._keep(files, copy, context)
                    kept = trio.current_time()
            await self._keep(files, copy, context)
            tasks.cancel_scope.cancel()
        done = copy.cursor.done
        context.total = context.done
        return {
            "files": done.files, "bytes": done.size, "directories": done.directories,
            "removed": done.removed, "unchanged": done.unchanged,
        }  # fmt: skip

    @staticmethod
    async def _keep(files: Files, copy: TreeCopy, context: JobContext) -> None:
        cursor = msgspec.msgpack.encode(copy.cursor)
        entries = copy.cursor.done.entries
        await files.sync()
        context.advance(max(0, entries - context.done), cursor=cursor)

    @asynccontextmanager
    async def client(self) -> AsyncIterator[Files]:
        """Give a client of the root leader's own; cancelled, it closes in its own time."""
        assert self._nursery is not None
        over, lost = trio.Event(), trio.CancelScope()
        files: Files | CfsError = await self._nursery.start(self._live, over, lost)
        if isinstance(files, CfsError):
            raise files
        try:
            with lost:
                yield files
        finally:
            over.set()
        if lost.cancelled_caught:
            raise Unavailable("the connection of the job to its own cluster was lost")

    async def _live(
        self, over: trio.Event, lost: trio.CancelScope,
        *, task_status: trio.TaskStatus[Files | CfsError],
    ) -> None:  # fmt: skip
        started = False
        try:
            async with open_tasks() as nursery:
                files = await self._connect(nursery)
                task_status.started(files)
                started = True
                await over.wait()
                with trio.move_on_after(LEAVE_S):
                    await files.close()
                nursery.cancel_scope.cancel()
        except CfsError as error:
            _LOG.info("job_client_lost", error=str(error))
            if not started:
                task_status.started(error)
            lost.cancel()
        finally:
            assert self._nursery is not None
            self._nursery.start_soon(_free_client)

    # --- for clients

    async def _take(self, context: Context, request: TakeTree, _payload: Any) -> root.AdminReply:
        self._replica.require()
        who = request.caller
        spec = TreeSpec(
            source=request.source, parent=request.parent, name=request.name, path=request.path,
            restore=request.restore, remove=request.remove,
            caller=(who.uid, who.gid, who.groups) if who is not None else None,
        )  # fmt: skip
        for job in self._jobs.active(_kind(spec)):
            if _spec(job.spec) == spec:  # asked again: after a lost answer, or to look at it again
                return root.AdminReply(value={"id": job.number})
        by = context.peer.name + (f", user {who.uid}" if who is not None else "")
        plain = msgspec.to_builtins(spec, builtin_types=(bytes,))
        number = await self._jobs.start(_kind(spec), plain, started_by=by, rate=request.rate)
        return root.AdminReply(value={"id": number})

    async def _job(self, _context: Context, request: GetJob, _payload: Any) -> root.AdminReply:
        self._replica.require()
        self._check_own(request.number, request.caller)
        return self._shown(request.number)

    async def _control(
        self, _context: Context, request: ControlJob, _payload: Any
    ) -> root.AdminReply:
        self._replica.require()
        self._check_own(request.number, request.caller)
        await control(self._jobs, request.number, request.action, request.rate)
        return self._shown(request.number)

    def _check_own(self, number: int, caller: Caller | None) -> None:
        """Raise NotFound unless it is a job that the caller began, or may begin as root."""
        job = self._jobs.find(number)
        if job.kind not in KINDS or not _is_of(job, caller):
            raise NotFound(
                f"there is no job {number} of yours; an administrator sees all: cfs admin jobs"
            )

    def _shown(self, number: int) -> root.AdminReply:
        shown = next(j for j in self._jobs.describe() if j.id == number)
        return root.AdminReply(value=admin.plain(msgspec.structs.replace(shown, spec=None)))


async def _free_client() -> None:
    """Free a client that nobody uses: its parts refer to each other, and hold caches of megabytes.

    As a task of its own it runs when the client's has ended, which refers to it to the last.
    """
    await trio.lowlevel.checkpoint()
    gc.collect()


def _is_of(job: JobRecord, caller: Caller | None) -> bool:
    of = _spec(job.spec).caller
    return caller is None or (of is not None and of[0] == caller.uid)


def _kind(spec: TreeSpec) -> str:
    return "restore" if spec.restore else "clone"


def _key(spec: dict[str, Any]) -> str:
    return f"tree {spec['parent']} {spec['name'].hex()}"


def _spec(spec: dict[str, Any]) -> TreeSpec:
    try:
        return msgspec.convert(spec, TreeSpec)
    except msgspec.ValidationError as error:
        raise Malformed(f"a tree to take over: {error}") from error


def _check(spec: dict[str, Any]) -> None:
    known = _spec(spec)
    if known.parent >= PAST:
        raise Refused("snapshots do not change")
    if known.source == TRASH:  # which only clients may list
        raise Refused("the trash is no tree to copy: cfs undelete has things back where they were")
