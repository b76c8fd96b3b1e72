"""Copies the keys of volumes from the other site, before any data that needs them.

The records of volumes travel with each recovery point (`cfs.core.root.volume_copies`).
"""

from __future__ import annotations

from collections.abc import Mapping

from cfs.core import levels
from cfs.core.api.meta import Empty
from cfs.core.api.methods import ROOT_VOLUMES
from cfs.core.ids import DEFAULT_VOLUME, volume_of_key
from cfs.core.root import commands, sites, volume_keys, volume_removal
from cfs.core.root.records import get_counters
from cfs.core.root.volume_keys import KEYS_PER_COMMAND
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.vault import Vault
from cfs.fs.root.sites.link import Link


async def take_keys(
    link: Link, keys: Mapping[int, bytes], replica: RootReplica, vault: Vault
) -> None:
    """Store those of the other site's keys that this one lacks, and catch up with its counters.

    A primary does not take back the keys that it has destroyed.
    """
    theirs = {v: key for v, key in keys.items() if volume_of_key(v) != DEFAULT_VOLUME}
    if not theirs and min(link.map.level, replica.require().level) < levels.VOLUMES:
        return
    table = await link.call(ROOT_VOLUMES, Empty())
    async with vault.changing:
        state = replica.state
        own = {version for known in volume_keys.versions(state).values() for version in known}
        removed = () if sites.follows(state) else volume_removal.removed(state)
        new = sorted(v for v in theirs.keys() - own if volume_of_key(v) not in removed)
        counters = get_counters(state)
        if table.last_volume > counters.last_volume or table.least_key > counters.least_key:
            await replica.propose(
                commands.AdoptVolumes(last_volume=table.last_volume, least_key=table.least_key)
            )
        for at in range(0, len(new), KEYS_PER_COMMAND):
            blobs = {
                v: vault.wrap_volume_key(v, theirs[v]) for v in new[at : at + KEYS_PER_COMMAND]
            }
            await replica.propose(commands.AdoptVolumes(keys=blobs))
