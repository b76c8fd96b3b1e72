"""Decides at failback what becomes of each volume, and recreates those of the old primary.

The promoted site creates neither volumes nor keys until the failback, so a volume that only the old
primary has keeps its number, and with it its tenants and its data. A removal at the old primary is
only listed, because it would destroy what was written here. A removal here stands.

An old primary that was reverted may have given a number out again. Its tenants and its data would
then pass for those of another volume, so such a site cannot come back (`reused`).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from cfs.core.api import admin
from cfs.core.api.methods import SITE_SETTINGS
from cfs.core.api.site import GetSettings, Site
from cfs.core.api.volumes import Phase, Volume
from cfs.core.kv import MemoryStore, Reader
from cfs.core.root import commands, volume_removal, volumes
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.sites.failover import Administer
from cfs.fs.root.sites.link import Link
from cfs.fs.root.sites.set_aside import SETTING, UnmergedChange

_STEM_LENGTH = 56
"""The part of a name that leaves room for a volume's number."""
_REMOVED_HERE = "the promoted site removed it, so the old primary's files in it are deleted"


class Pair(NamedTuple):
    """A volume's record at the promoted site, and its root at the old primary."""

    volume: Volume
    other_root: int


class VolumeMerge:
    """The volumes of both sites during one failback."""

    def __init__(self, replica: RootReplica, administer: Administer, theirs: Reader) -> None:
        self._replica = replica
        self._administer = administer
        self.theirs = theirs
        """The records that the old primary shares with its secondary."""

    @classmethod
    async def fetch(
        cls, link: Link, remote: Site, replica: RootReplica, administer: Administer
    ) -> VolumeMerge:
        """Read the old primary's volumes."""
        records = (
            (await link.call(SITE_SETTINGS, GetSettings())).records if remote.safe_failback else ()
        )
        return cls(replica, administer, state_of(records))

    def new(self) -> list[Volume]:
        """Return the old primary's volumes that this site lacks, or has not completed."""
        state = self._replica.state
        removed = volume_removal.removed(state)
        return [
            theirs
            for theirs in volumes.read_all(self.theirs)
            if theirs.number not in removed
            and (
                (own := volumes.find(state, theirs.number)) is None
                or (own.phase, theirs.phase) == (Phase.CREATING, Phase.READY)
            )
        ]

    def pairs(self) -> list[Pair]:
        """Return the volumes that are ready at both sites."""
        theirs = {v.number: v.root for v in volumes.read_ready(self.theirs)}
        ours = volumes.read_ready(self._replica.state)
        return [Pair(volume, theirs[volume.number]) for volume in ours if volume.number in theirs]

    def paths(self) -> list[str]:
        """Return the paths of the volumes that are ready at both sites after `carry_over`."""
        ready = (theirs for theirs in self.new() if theirs.phase == Phase.READY)
        new = (volumes.find(self._replica.state, v.number) or self._adopted(v) for v in ready)
        return [volume.path for volume in (*(pair.volume for pair in self.pairs()), *new)]

    def reused(self, common: Reader | None, since_ms: int) -> list[Volume]:
        """Return the old primary's volumes whose number has meant another volume here.

        `common` has the records at the promotion, and `since_ms` is its recovery point.
        """
        state = self._replica.state
        removed = volume_removal.removed(state)

        def is_reused(theirs: Volume) -> bool:
            own = volumes.find(state, theirs.number)
            if own is None and common is not None:
                own = volumes.find(common, theirs.number)
            if own is None:
                return theirs.number in removed and theirs.created_ms > since_ms
            return own.created_ms != theirs.created_ms

        return list(filter(is_reused, volumes.read_all(self.theirs)))

    async def carry_over(self) -> None:
        """Create the old primary's new volumes here, empty. Their keys must have been copied."""
        for theirs in self.new():
            own = volumes.find(self._replica.state, theirs.number)
            if own is None:
                own = self._adopted(theirs)
                await self._replica.propose(commands.AdoptVolumes(volumes=(own,)))
            if theirs.phase == Phase.READY:
                await self._administer(admin.VolumeCreate(name=own.name))

    def _adopted(self, theirs: Volume) -> Volume:
        phase = Phase.CREATING if theirs.phase == Phase.READY else theirs.phase
        return replace(theirs, name=self._free_name(theirs), root=0, phase=phase)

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


def list_removals(common: Reader, theirs: Reader, ours: Reader) -> Iterator[UnmergedChange]:
    """List the volumes that only one site has removed."""
    there, here = ({v.number for v in volumes.read_ready(state)} for state in (theirs, ours))
    for volume in volumes.read_ready(common):
        if volume.number in here - there:
            advice = f"if that is still wanted, run cfs volume remove {volume.name}"
            yield _entry(volume, f"the old primary removed it; {advice}")
        elif volume.number in there - here:
            yield _entry(volume, _REMOVED_HERE)


def list_removed_here(theirs: Reader, ours: Reader) -> list[UnmergedChange]:
    """List the old primary's volumes that this site has removed, without a common state."""
    removed = volume_removal.removed(ours)
    return [_entry(v, _REMOVED_HERE) for v in volumes.read_ready(theirs) if v.number in removed]


def _entry(volume: Volume, reason: str) -> UnmergedChange:
    return UnmergedChange(path=f"volume:{volume.name}".encode(), change=SETTING, reason=reason)
