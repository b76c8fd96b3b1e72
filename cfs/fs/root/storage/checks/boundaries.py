"""The checks of fsck that compare the namespace with the root group's records of volumes."""

from __future__ import annotations

from cfs.core.api.volumes import DIRECTORY, Phase, Volume
from cfs.core.errors import FsError, NotFound
from cfs.core.ids import ALL_VOLUMES, ROOT_INO
from cfs.core.kv import Reader
from cfs.core.meta.check import EntryRow
from cfs.core.root import volume_keys, volumes
from cfs.fs.root.runtime.paths import CONCURRENCY, Paths
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.tasks import run_all


def of_entry(state: Reader, row: EntryRow, volume: int) -> str:
    """Describe an entry that must not lead to an inode of `volume`; empty if it may."""
    if row.volume == ALL_VOLUMES:
        record = volumes.find(state, volume)
        is_root = record is not None and record.name.encode() == row.name
        return "" if is_root else "the directory is not the root of the volume with its name"
    if volume == row.volume or (row.parent, row.name, volume) == (ROOT_INO, DIRECTORY, ALL_VOLUMES):
        return ""
    return f"the inode is in volume {volume}, but its directory {row.parent} is in {row.volume}"


async def of_volumes(replica: RootReplica, paths: Paths) -> dict[int, str]:
    """Describe the volumes that lack their root or a key, by the inode of that root."""
    ready, keys = volumes.read_ready(replica.state), volume_keys.versions(replica.state)
    faults = {v: f"the volume {v.name} has no key" for v in ready if v.number not in keys}

    async def check(volume: Volume) -> None:
        try:
            root = await paths.resolve(volume.path)
        except (NotFound, FsError):
            root = 0
        if root != volume.root:
            faults[volume] = f"{volume.path} is not the root of the volume {volume.name}"

    await run_all(check, ready, at_once=CONCURRENCY)
    current = {v.number for v in volumes.read_all(replica.state) if v.phase == Phase.READY}
    return {volume.root: fault for volume, fault in faults.items() if volume.number in current}
