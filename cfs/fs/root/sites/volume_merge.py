"""Decides at failback what becomes of each volume, and recreates those of the old primary.

The promoted site creates neither volumes nor keys until the failback, so a volume that only the old
primary has keeps its number, and with it its tenants and its data. A removal at the old primary is
only listed, because it would destroy what was written here. A removal here stands.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api import admin
from cfs.core.api.methods import SITE_SETTINGS
from cfs.core.api.quota import UNLIMITED, VOLUME, Domain
from cfs.core.api.site import GetSettings
from cfs.core.api.volumes import Phase, Volume
from cfs.core.kv import MemoryStore, Reader
from cfs.core.root import commands, quotas, volume_removal, volumes
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.sites.failover import Administer
from cfs.fs.root.sites.link import Link
from cfs.fs.root.sites.set_aside import SETTING, UnmergedChange

_STEM_LENGTH = 56
"""The part of a name that leaves room for a volume's number."""


class Pair(NamedTuple):
    """A volume's record at the promoted site, and its root at the old primary."""

    volume: Volume
    other_root: int


class VolumeMerge:
    """The volumes of both sites during one failback."""

    def __init__(self, replica: RootReplica, administer: Administer, theirs: Reader) -> None:
        self._replica = replica
        self._administer = administer
        self._theirs = theirs

    @classmethod
    async def fetch(cls, link: Link, replica: RootReplica, administer: Administer) -> VolumeMerge:
        """Read the old primary's volumes."""
        has_volumes = link.map.level >= levels.VOLUMES
        records = (await link.call(SITE_SETTINGS, GetSettings())).records if has_volumes else ()
        return cls(replica, administer, state_of(records))

    def new(self) -> list[Volume]:
        """Return the old primary's volumes that this site lacks, or has not completed."""
        state = self._replica.state
        removed = volume_removal.removed(state)
        return [
            theirs
            for theirs in volumes.read_all(self._theirs)
            if theirs.number not in removed
            and (
                (own := volumes.find(state, theirs.number)) is None
                or (own.phase, theirs.phase) == (Phase.CREATING, Phase.READY)
            )
        ]

    def pairs(self) -> list[Pair]:
        """Return the volumes that are ready at both sites."""
        theirs = {v.number: v.root for v in volumes.read_ready(self._theirs)}
        ours = volumes.read_ready(self._replica.state)
        return [Pair(volume, theirs[volume.number]) for volume in ours if volume.number in theirs]

    async def carry_over(self) -> None:
        """Create the old primary's new volumes here, empty. Their keys must have been copied."""
        for theirs in self.new():
            own = volumes.find(self._replica.state, theirs.number)
            if own is None:
                phase = Phase.CREATING if theirs.phase == Phase.READY else theirs.phase
                own = replace(theirs, name=self._free_name(theirs), root=0, phase=phase)
                await self._replica.propose(commands.AdoptVolumes(volumes=(own,)))
            if theirs.phase == Phase.READY:
                await self._administer(admin.VolumeCreate(name=own.name))

    async def carry_quotas(self, common: Reader) -> None:
        """Set the quotas of the volumes that are newer than `common`, once they are filled."""
        for volume, _ in self.pairs():
            domain = Domain(VOLUME, volume.number)
            quota, is_new = quotas.find(self._theirs, domain), _is_new(volume, common)
            if quota and is_new and quotas.find(self._replica.state, domain) is None:
                limits = admin.VolumeSet(
                    name=volume.name, bytes=quota.bytes_hard, inodes=quota.inodes_hard
                )
                await self._administer(limits)

    def _free_name(self, volume: Volume) -> str:
        if volumes.find_named(self._replica.state, volume.name) is None:
            return volume.name
        return f"{volume.name[:_STEM_LENGTH]}-{volume.number}"


def state_of(records: Sequence[tuple[bytes, bytes]]) -> Reader:
    """Return the records that sites share as a state of the root group."""
    state = MemoryStore()
    for key, value in records:
        state.put(key, value)
    return state


def list_changes(common: Reader, theirs: Reader, ours: Reader) -> Iterator[UnmergedChange]:
    """List the differences between the sites' volumes that a failback does not carry over."""
    for before in volumes.read_ready(common):
        number, name = before.number, before.name
        there, here = _limits(theirs, number), _limits(ours, number)
        if there in (here, _limits(common, number)) and (here or not there):
            continue
        if not there:
            reason = (
                f"the old primary removed it; if that is still wanted, run cfs volume remove {name}"
            )
        elif not here:
            reason = "the promoted site removed it, so the old primary's files in it are deleted"
        else:
            reason = f"the old primary had {there}; if that is still wanted, run cfs volume set"
        yield UnmergedChange(path=f"volume:{name}".encode(), change=SETTING, reason=reason)


def _is_new(volume: Volume, common: Reader) -> bool:
    before = volumes.find(common, volume.number)
    return before is None or before.phase == Phase.CREATING


def _limits(state: Reader, number: int) -> str:
    """Describe a volume's limits; empty unless it is ready."""
    volume, quota = volumes.find(state, number), quotas.find(state, Domain(VOLUME, number))
    if volume is None or volume.phase != Phase.READY:
        return ""
    limits = {
        "bytes": quota.bytes_hard if quota else UNLIMITED,
        "inodes": quota.inodes_hard if quota else UNLIMITED,
        "stored bytes": volume.limits.stored_bytes or UNLIMITED,
        "operations/s": volume.limits.operations_per_s or UNLIMITED,
        "bytes/s": volume.limits.bytes_per_s or UNLIMITED,
    }
    return ", ".join(f"{n} {unit}" for unit, n in limits.items() if n != UNLIMITED) or "no limits"
