"""Restores a directory of a full backup as a new volume, with the limits that it had.

The volume gets a new number and new keys, so the tenants of the old one gain nothing. It stays
incomplete until all files are in place, and until then no token or export can name it. A repeated
restore empties it and starts again.
"""

from __future__ import annotations

import posixpath
import stat
from collections.abc import Awaitable, Callable
from contextlib import suppress

from cfs.core.api import admin
from cfs.core.api.quota import VOLUME, Domain
from cfs.core.api.volumes import DIRECTORY, Phase, path_of
from cfs.core.errors import NotFound, Refused
from cfs.core.kv import MemoryStore
from cfs.core.meta.records import Inode
from cfs.core.root import quotas, volumes
from cfs.fs.backup.cluster import Cluster
from cfs.fs.backup.contents import Contents, Restored
from cfs.fs.recovery.connection import administer, wait_for_job

Fill = Callable[[str], Awaitable[Restored]]
"""A function that replaces the contents of the directory at a path with the restored files."""


def volume_at(path: str) -> str:
    """Return the name of the volume whose root has this path, or else an empty string."""
    parent, name = posixpath.split(path)
    return name if parent == f"/{DIRECTORY.decode()}" else ""


class VolumeRestore:
    """The administrative steps around the restore of one volume."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self._cluster = cluster
        self._name = name

    async def run(self, contents: Contents, source: str, fill: Fill) -> Restored:
        """Create the volume, or reuse an incomplete one, and fill it. Raises Refused, NotFound."""
        name = self._name
        ino, inode = await contents.resolve(source)
        if not stat.S_ISDIR(inode.mode):
            raise Refused(f"{source} is not a directory: restore it to a path inside a volume")
        if not (await self._call(admin.VolumeCreate(name=name, incomplete=True))).changed:
            raise Refused(
                f"the volume {name} exists: remove it, or choose a new volume or a new directory "
                "in this one with --to"
            )
        if any(c.name == inode.storage_class for c in self._cluster.map().classes):
            request = admin.ClassAssign(path=path_of(name), name=inode.storage_class)
            await self._wait_for((await self._call(request)).id)
        restored = await fill(path_of(name))
        await self._call(admin.VolumeCreate(name=name))
        if (limits := self._limits(contents, ino, inode)) is not None:
            await self._wait_for((await self._call(limits)).job)
        return restored

    async def abort(self) -> bool:
        """Remove the volume if it is incomplete; return whether it was."""
        with suppress(NotFound):
            (row,) = (await self._call(admin.VolumeList(name=self._name))).volumes
            if row.state == Phase.CREATING:
                await self._wait_for((await self._call(admin.VolumeRemove(name=self._name))).id)
                return True
        return False

    def _limits(self, contents: Contents, ino: int, inode: Inode) -> admin.VolumeSet | None:
        """Return the limits that the backup has for the volume with this root, if it is one."""
        saved = MemoryStore()
        saved.write(contents.manifest.body.settings.records, sync=False)
        volume = volumes.find(saved, inode.volume)
        if volume is None or volume.root != ino:
            return None
        quota = quotas.find(saved, Domain(VOLUME, volume.number))
        return admin.VolumeSet(
            name=self._name,
            bytes=quota.bytes_hard if quota else None,
            inodes=quota.inodes_hard if quota else None,
            stored_bytes=volume.limits.stored_bytes or None,
            operations_per_s=volume.limits.operations_per_s or None,
            bytes_per_s=volume.limits.bytes_per_s or None,
        )

    async def _wait_for(self, number: int) -> None:
        await wait_for_job(self._cluster, number, f"the volume {self._name}")

    async def _call(self, request: admin.Request[admin.A]) -> admin.A:
        return await administer(self._cluster, request)
