"""Restores the classes, quotas, schedules and pins of the directories in a full backup.

A cluster restore loads all of these as records, except for the pins. The restore of a path or a
volume creates new directories, and sets each with an administrative command once the tree is in
place. Whatever the cluster refuses is listed, and does not fail the restore.
"""

from __future__ import annotations

from collections.abc import Awaitable, Collection
from typing import NamedTuple

import msgspec

from cfs.core.api import admin
from cfs.core.api.quota import TREE, Domain
from cfs.core.api.tier import Pin
from cfs.core.errors import FsError, Malformed, NotFound, Refused
from cfs.core.kv import MemoryStore
from cfs.core.meta.records import Inode
from cfs.core.place import classes
from cfs.core.recoveries import PINS
from cfs.core.root import quotas, snapshots
from cfs.core.root.quotas import QuotaPhase, QuotaRecord
from cfs.fs.backup.cluster import Cluster
from cfs.fs.backup.contents import Contents
from cfs.fs.display.escaping import stored_path
from cfs.fs.recovery.connection import administer, wait_for_job


class _Copy(NamedTuple):
    """A restored directory, or the top of a restored tree."""

    path: str
    ino: int
    original: int
    inode: Inode
    inherited: str | None
    """For the top of the tree, the storage class of the directory that it was restored into."""


class SavedProtection:
    """The protection of the directories in one backup."""

    def __init__(self, contents: Contents) -> None:
        settings = contents.manifest.body.settings
        self._state = MemoryStore()
        self._state.write(settings.records, sync=False)
        self._keep = {plan.scope: plan.keep for plan in snapshots.read_schedules(self._state)}
        packed = settings.secrets.get(PINS)
        pins = msgspec.msgpack.decode(packed, type=list[Pin]) if packed else []
        self._pins = {pin.ino: pin.path for pin in pins}
        self._copies: list[_Copy] = []
        self._missing: list[str] = []

    def note(self, path: str, ino: int, original: int, inode: Inode, inherited: str | None) -> None:
        """Remember a restored inode, if it needs a command; the fields are those of `_Copy`."""
        has_setting = original in self._keep or original in self._pins or inode.project == original
        if has_setting or inode.assigned or inherited not in (None, inode.storage_class):
            self._copies.append(_Copy(stored_path(path), ino, original, inode, inherited))

    async def apply(self, cluster: Cluster) -> list[str]:
        """Protect the directories that were noted, and describe what could not be restored."""
        for copy in self._copies:
            name = classes.shown(copy.inode.storage_class)
            await self._try(f"the storage class {name}", copy.path, _assign(cluster, copy))
            quota = quotas.find(self._state, Domain(TREE, copy.original))
            if quota is not None and quota.phase != QuotaPhase.CLEARING:
                await self._try("the quota", copy.path, _limit(cluster, copy, quota))
            if keep := self._keep.get(copy.original):
                await self._try("the snapshot schedule", copy.path, _schedule(cluster, copy, keep))
            if copy.original in self._pins:
                await self._pin(cluster, copy.path)
        return self._missing

    async def apply_to_cluster(self, cluster: Cluster, class_names: Collection[str]) -> list[str]:
        """Pin the directories of a restored cluster, and describe the pins and classes it lacks."""
        known = {each.name for each in classes.all_classes(cluster.map())}
        self._missing += [
            f"the storage class {name}: this cluster lacks it, so its data is in the class "
            f"default until you run cfs class create {name}"
            for name in sorted(set(class_names) - known)
        ]
        for path in self._pins.values():
            await self._pin(cluster, path)
        return self._missing

    async def _pin(self, cluster: Cluster, path: str) -> None:
        await self._try("the pin", path, administer(cluster, admin.TierPin(path=path)))

    async def _try(self, what: str, path: str, change: Awaitable[object]) -> None:
        try:
            await change
        except (Refused, NotFound, Malformed, FsError) as error:
            self._missing.append(f"{what} of {path}: {error}")


async def _assign(cluster: Cluster, copy: _Copy) -> None:
    """Assign a directory's own class, or an inherited one that is stronger than the new one."""
    name = copy.inode.storage_class
    if not copy.inode.assigned:
        wanted = classes.by_name(cluster.map(), name)
        present = classes.by_name(cluster.map(), copy.inherited or "")
        is_weaker = wanted.name != name or classes.is_stronger(wanted, present)
        if copy.inherited in (None, name) or not is_weaker:
            return
    await administer(cluster, admin.ClassAssign(path=copy.path, name=classes.shown(name)))


async def _limit(cluster: Cluster, copy: _Copy, quota: QuotaRecord) -> None:
    request = admin.QuotaSet(
        kind=TREE,
        id=copy.ino,
        name=copy.path,
        bytes=quota.bytes_hard,
        bytes_soft=quota.bytes_soft,
        inodes=quota.inodes_hard,
        inodes_soft=quota.inodes_soft,
        grace_s=quota.grace_s,
    )
    await wait_for_job(cluster, (await administer(cluster, request)).job, copy.path)


async def _schedule(cluster: Cluster, copy: _Copy, keep: dict[str, int]) -> None:
    """Set a schedule, unless one waits at that path: the backup's might keep fewer snapshots."""
    waiting = (await administer(cluster, admin.ScheduleList())).schedules
    keep = next((s.keep for s in waiting if s.path == copy.path and not s.local), keep)
    await administer(cluster, admin.SnapshotSchedule(scope=copy.ino, path=copy.path, keep=keep))
