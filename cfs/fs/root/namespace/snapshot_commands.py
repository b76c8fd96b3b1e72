"""Administrative commands for snapshots and the trash (`cfs.core.api.admin`)."""

from __future__ import annotations

from cfs.core.api import admin
from cfs.core.api.snapshots import is_local
from cfs.core.errors import Malformed, Refused
from cfs.core.root import commands, sites, snapshots
from cfs.fs.root.namespace.snapshots import Snapshots
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.replica import RootReplica


class SnapshotCommands:
    """Handles the snapshot and trash commands on the root Raft leader."""

    def __init__(self, replica: RootReplica, worker: Snapshots) -> None:
        self._replica = replica
        self._worker = worker
        self.table: Table = {
            admin.SnapshotCreate: self._create,
            admin.SnapshotDelete: self._delete,
            admin.SnapshotSchedule: self._schedule,
            admin.ScheduleList: self._schedules,
            admin.TrashKeep: self._trash_keep,
        }

    async def _create(self, request: admin.SnapshotCreate, _by: str) -> admin.SnapshotCreated:
        _check_scope(request.scope)
        local = request.local or bool(sites.follows(self._replica.state))
        if any(s.name == request.name for s in snapshots.visible(self._replica.state)):
            raise Refused(f"there is a snapshot {request.name!r} already: choose another name")
        taken = await self._worker.take(
            request.name, scope=request.scope, path=request.path, local=local
        )
        return admin.SnapshotCreated(epoch=taken.epoch, created_ms=taken.created_ms, local=local)

    async def _delete(self, request: admin.SnapshotDelete, _by: str) -> admin.Done:
        state = self._replica.state
        epoch = next((s.epoch for s in snapshots.visible(state) if s.name == request.name), 0)
        if not is_local(epoch):
            self._refuse_at_secondary(f"it has no local snapshot {request.name!r}")
        stored = next((s.name for s in snapshots.ready(state) if s.epoch == epoch), request.name)
        await self._worker.delete(stored, local=is_local(epoch))
        return admin.Done()

    async def _schedule(self, request: admin.SnapshotSchedule, _by: str) -> admin.ScheduleReply:
        _check_scope(request.scope)
        state = self._replica.state
        local = request.local or bool(sites.follows(state))
        if not request.keep and not request.local and not self._has_local_schedule(request.scope):
            self._refuse_at_secondary(f"it has no local schedule for {request.path}")
        if local:
            self._worker.require_local()
        command = commands.SetLocalSchedule if local else commands.SetSchedule
        await self._worker.binding.change(
            command(scope=request.scope, path=request.path, keep=request.keep)
        )
        remains = not local and self._has_local_schedule(request.scope)
        return admin.ScheduleReply(keep=request.keep, local=local, local_remains=remains)

    def _has_local_schedule(self, scope: int) -> bool:
        schedules = snapshots.read_schedules(self._replica.state, local=True)
        return any(schedule.scope == scope for schedule in schedules)

    def _refuse_at_secondary(self, fact: str) -> None:
        if primary := sites.follows(self._replica.state):
            raise Refused(
                f"{self._replica.cluster().name} is a secondary of {primary}, and "
                f"{fact}: for a replicated one, run this at {primary}"
            )

    async def _trash_keep(self, request: admin.TrashKeep, _by: str) -> admin.TrashRetention:
        if request.keep_s is not None:
            await self._replica.propose(commands.KeepTrash(keep_s=request.keep_s))
            await self._worker.propagate_trash()
        return admin.TrashRetention(keep_s=snapshots.trash(self._replica.state).keep_s)

    async def _schedules(self, _request: admin.ScheduleList, _by: str) -> admin.Schedules:
        return admin.Schedules(
            schedules=tuple(
                admin.Schedule(scope=s.scope, path=s.path, keep=s.keep, local=local)
                for local in (False, True)
                for s in snapshots.read_schedules(self._replica.state, local=local)
            )
        )


def _check_scope(scope: int) -> None:
    if scope <= 0:
        raise Malformed("scope is a directory's inode number")
