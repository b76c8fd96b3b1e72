"""Keeps each snapshot schedule attached to its directory.

A schedule names an inode, so it follows a rename. If that directory is deleted, the schedule takes
and expires nothing, because its snapshots may be the last copy. When another directory appears at
the last known path, as after a restore, the schedule moves there with its earlier snapshots.
"""

from __future__ import annotations

import errno
import stat
from functools import partial

import trio

from cfs.core.api.volumes import split_path
from cfs.core.errors import FsError, Malformed, NotFound
from cfs.core.ids import ALL_VOLUMES, ROOT_INO
from cfs.core.root import commands, snapshots, volumes
from cfs.core.root.records import ScheduleRecord
from cfs.fs.root.cluster.health import kinds
from cfs.fs.root.runtime.paths import Paths
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.replica import RootReplica


class ScheduleBinding:
    """Checks the directories of the schedules on the root leader."""

    def __init__(self, replica: RootReplica, paths: Paths) -> None:
        self._replica = replica
        self._paths = paths
        self._lock = trio.Lock()
        self._deleted: dict[bool, set[int]] = {False: set(), True: set()}
        """The deleted directories of the replicated and of the local schedules."""

    async def change(self, command: commands.SetSchedule) -> None:
        """Set or remove a schedule, after moving schedules to restored directories."""
        async with self._lock:
            await self._rebind(local=isinstance(command, commands.SetLocalSchedule))
            await self._replica.propose(command)

    async def deleted(self, *, local: bool) -> set[int]:
        """Move schedules to restored directories; return the deleted directories that remain.

        They are those of schedules, and those of earlier snapshots at a schedule's path.
        """
        async with self._lock:
            deleted = await self._rebind(local=local)
        state = self._replica.state
        plans = snapshots.read_schedules(state, local=local)
        paths = {(plan.volume, plan.path) for plan in plans}
        ready = snapshots.ready(state, local=local, volume=ALL_VOLUMES)
        earlier = {s.scope for s in ready if s.schedule and (s.volume, s.path) in paths}
        earlier -= {plan.scope for plan in plans}
        return deleted | {ino for ino in sorted(earlier) if not await self._exists(ino)}

    def problems(self) -> tuple[Problem, ...]:
        """Report the schedules whose directory is deleted."""
        state = self._replica.state
        waiting = [
            plan
            for local, deleted in self._deleted.items()
            if deleted
            for plan in snapshots.read_schedules(state, local=local)
            if plan.scope in deleted
        ]
        return tuple(map(_waiting, snapshots.with_full_paths(state, waiting)))

    async def _rebind(self, *, local: bool) -> set[int]:
        plans = snapshots.read_schedules(self._replica.state, local=local)
        kind = commands.SetLocalSchedule if local else commands.SetSchedule
        deleted = set()
        for plan in plans:
            top, command = self._root_of(plan), partial(kind, volume=plan.volume)
            if plan.scope == top or (found := await self._at(top, plan.path)) == plan.scope:
                continue
            if await self._exists(plan.scope):
                if path := await self._new_path(plan):
                    await self._replica.propose(
                        command(scope=plan.scope, path=path, keep=plan.keep)
                    )
            elif not found:
                deleted.add(plan.scope)
            else:
                if all(other.scope != found for other in plans):
                    await self._replica.propose(
                        command(scope=found, path=plan.path, keep=plan.keep)
                    )
                await self._replica.propose(command(scope=plan.scope, path=plan.path, keep={}))
        self._deleted[local] = deleted
        return deleted

    def _root_of(self, plan: ScheduleRecord) -> int:
        """Return the root of a schedule's volume, or 0 if that was removed."""
        if not plan.volume:
            return ROOT_INO
        volume = volumes.find(self._replica.state, plan.volume)
        return 0 if volume is None else volume.root

    async def _new_path(self, plan: ScheduleRecord) -> str:
        """Return the path of a renamed directory, or "" if it has no other valid one."""
        path = await self._paths.path_of(plan.scope)
        path = split_path(path)[1] if plan.volume else path
        is_valid = path != plan.path and await self._at(self._root_of(plan), path) == plan.scope
        return path if is_valid else ""

    async def _at(self, top: int, path: str) -> int:
        """Return the directory at a path below a volume's root, or 0."""
        if not top:
            return 0
        try:
            ino = await self._paths.resolve(path, top=top)
        except (NotFound, Malformed, FsError):
            return 0
        return ino if await self._exists(ino) else 0

    async def _exists(self, ino: int) -> bool:
        try:
            attr = await self._paths.attributes(ino)
        except FsError as error:
            if error.errno not in (errno.ENOENT, errno.ESTALE):
                raise
            return False
        return stat.S_ISDIR(attr.mode) and attr.nlink > 0


def _waiting(plan: ScheduleRecord) -> Problem:
    return Problem(
        kinds.SNAPSHOTS_LATE,
        f"the snapshot schedule of {plan.path} waits, because that directory was deleted: restore "
        "it, or create it again and run cfs snapshot schedule --keep none on it",
    )
