"""Lists snapshots, and handles the administrative commands for them and for the trash."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from cfs.core.api import admin
from cfs.core.api.methods import ROOT_SNAPSHOTS
from cfs.core.api.snapshots import Coverage, GetSnapshots, GetSnapshotsReply, is_local
from cfs.core.api.volumes import DEFAULT_NAME, name_in, split_path
from cfs.core.errors import Malformed, NotFound, Refused
from cfs.core.ids import ALL_VOLUMES, DEFAULT_VOLUME, ROOT_INO
from cfs.core.root import commands, records, sites, snapshots, volumes
from cfs.fs.root.namespace.snapshots import Snapshots
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.paths import Paths
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.handlers import Context, Handler, handles


class SnapshotCommands:
    """Handles the snapshot and trash commands on the root Raft leader."""

    def __init__(self, replica: RootReplica, worker: Snapshots, paths: Paths) -> None:
        self._paths = paths
        self._replica = replica
        self._worker = worker
        self.table: Table = {
            admin.SnapshotCreate: self._create,
            admin.SnapshotDelete: self._delete,
            admin.VolumeSnapshotDelete: self._delete_in_volume,
            admin.SnapshotSchedule: self._schedule,
            admin.ScheduleList: self._schedules,
            admin.TrashKeep: self._trash_keep,
        }
        self.handlers: Mapping[str, Handler] = handles(ROOT_SNAPSHOTS, self._list)

    async def _list(
        self, context: Context, request: GetSnapshots, _payload: Any
    ) -> GetSnapshotsReply:
        state, volume = await self._replica.read(), context.peer.scope.volume
        if volume != ALL_VOLUMES:
            return GetSnapshotsReply(snapshots=snapshots.visible(state, volume))
        listed = snapshots.with_full_paths(state, snapshots.visible(state, request.volume))
        return GetSnapshotsReply(snapshots=tuple(listed), epochs=snapshots.epochs(state))

    async def _place(self, scope: int, path: str) -> tuple[int, str]:
        """Return the volume of a directory, and the directory's path within it."""
        if scope <= 0:
            raise Malformed("scope is a directory's inode number")
        state = self._replica.state
        if scope == ROOT_INO or not records.get_counters(state).volume_epoch:
            return DEFAULT_VOLUME, path
        number = (await self._paths.attributes(scope)).volume
        if number == DEFAULT_VOLUME:
            return number, path
        name, inside = split_path(path)
        if name == DEFAULT_NAME or volumes.require(state, name).number != number:
            raise Refused(f"{path} is not a directory of one volume: choose one, or use --volume")
        return number, inside

    async def _create(self, request: admin.SnapshotCreate, _by: str) -> admin.SnapshotCreated:
        volume, path = await self._place(request.scope, request.path)
        local = request.local or bool(sites.follows(self._replica.state))
        if any(s.name == request.name for s in snapshots.visible(self._replica.state, volume)):
            raise Refused(f"there is a snapshot {request.name!r} already: choose another name")
        taken = await self._worker.take(
            request.name,
            scope=request.scope,
            path=path,
            local=local,
            volume=volume,
            coverage=Coverage(volume, others=request.scope == ROOT_INO),
        )
        return admin.SnapshotCreated(epoch=taken.epoch, created_ms=taken.created_ms, local=local)

    async def _delete(self, request: admin.SnapshotDelete, _by: str) -> admin.Done:
        return await self._delete_named(request.name, DEFAULT_VOLUME)

    async def _delete_in_volume(self, request: admin.VolumeSnapshotDelete, _by: str) -> admin.Done:
        volume = volumes.require(self._replica.state, request.volume)
        try:
            return await self._delete_named(request.name, volume.number)
        except NotFound as error:
            raise NotFound(
                f"the volume {volume.name} has no snapshot {request.name!r}; see cfs snapshot "
                f"list --volume {volume.name}"
            ) from error

    async def _delete_named(self, name: str, volume: int) -> admin.Done:
        state = self._replica.state
        epoch = next((s.epoch for s in snapshots.visible(state, volume) if s.name == name), 0)
        if not is_local(epoch):
            self._refuse_at_secondary(f"it has no local snapshot {name!r}")
        replicated = snapshots.ready(state, volume=volume)
        stored = next((s.name for s in replicated if s.epoch == epoch), name)
        await self._worker.delete(stored, local=is_local(epoch), volume=volume)
        return admin.Done()

    async def _schedule(self, request: admin.SnapshotSchedule, _by: str) -> admin.ScheduleReply:
        volume, path = await self._place(request.scope, request.path)
        state = self._replica.state
        local = request.local or bool(sites.follows(state))
        if not request.keep and not request.local and not self._has_local_schedule(request.scope):
            self._refuse_at_secondary(f"it has no local schedule for {request.path}")
        if local:
            self._worker.require_local()
        command = commands.SetLocalSchedule if local else commands.SetSchedule
        await self._worker.binding.change(
            command(scope=request.scope, path=path, keep=request.keep, volume=volume)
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
        state = self._replica.state
        return admin.Schedules(
            schedules=tuple(
                admin.Schedule(
                    scope=s.scope,
                    path=s.path,
                    keep=s.keep,
                    local=local,
                    volume=name_in(s.path, s.volume),
                )
                for local in (False, True)
                for s in snapshots.with_full_paths(
                    state, snapshots.read_schedules(state, local=local)
                )
            )
        )
