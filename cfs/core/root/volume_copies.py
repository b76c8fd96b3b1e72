"""Volumes that come from the other site or from a backup, and keep their numbers and key versions.

Certificates, inodes and segments name a volume by its number, so the counters only ever rise.
"""

from __future__ import annotations

from typing import ClassVar

import msgspec
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.volumes import Volume
from cfs.core.errors import Refused
from cfs.core.ids import ALL_VOLUMES, counter_of_key, volume_of_key
from cfs.core.kv import Reader, Writer
from cfs.core.root import records, volume_keys, volume_removal, volumes
from cfs.core.root.command import Command
from cfs.core.root.volume_removal import REMOVED_KEY, Removed

SHARED = (REMOVED_KEY, volumes.PREFIX)
"""The key prefixes of the records that the other site and full backups get."""
NUMBER_SKIP = 1000
KEY_SKIP = 256
"""How many volume numbers, and key versions of each volume, a metadata restore leaves unused."""
_EPOCH_SKIP = 1 << 20


class AdoptVolumes(Command, frozen=True, kw_only=True, tag="adoptvolumes"):
    """Store records and wrapped keys of volumes as they are, and raise the counters."""

    LEVEL: ClassVar[int] = levels.VOLUMES

    volumes: tuple[Volume, ...] = ()
    keys: dict[int, bytes] = msgspec.field(default_factory=dict)
    removed: Removed | None = None
    """Replaces the record of removed volumes, in a cluster that is being restored."""
    last_volume: int = 0
    least_key: int = 0


class DropAdoptedKeys(Command, frozen=True, kw_only=True, tag="dropadopted"):
    """Delete the keys that an aborted restore has left in a cluster without volumes."""

    LEVEL: ClassVar[int] = levels.VOLUMES


def layout(kv: Reader) -> list[tuple[int, str, int]]:
    """Return what a copy of the shards must agree with: each volume's number, phase and root."""
    return [(volume.number, volume.phase, volume.root) for volume in volumes.read_all(kv)]


def adopt(kv: Writer, command: AdoptVolumes) -> int:
    """Apply `AdoptVolumes`."""
    names = {volume.name: volume.number for volume in volumes.read_all(kv)}
    for volume in command.volumes:
        if names.setdefault(volume.name, volume.number) != volume.number:
            raise Refused(f"another volume is named {volume.name}: remove it, and try again")
    for volume in command.volumes:
        volumes.put(kv, volume)
    for version, blob in command.keys.items():
        volume_keys.put(kv, version, blob)
    if command.removed is not None:
        kv.put(REMOVED_KEY, records.encode(command.removed))
    if command.keys or command.removed is not None:
        volumes.announce(kv)
    numbers = (*names.values(), *map(volume_of_key, command.keys), command.last_volume)
    _raise_counters(kv, max(*numbers, volume_removal.removed(kv).highest), command.least_key)
    return 0


def drop_adopted_keys(kv: Writer, _command: DropAdoptedKeys) -> int:
    """Apply `DropAdoptedKeys`."""
    if volumes.read_all(kv):
        raise Refused("this cluster has volumes, so their keys stay")
    for versions in volume_keys.versions(kv).values():
        volume_keys.delete(kv, versions)
        volumes.announce(kv)
    return 0


def follow(kv: Writer) -> None:
    """Act on the records of volumes that a secondary site has just received from the primary."""
    removed = volume_removal.removed(kv)
    for number, versions in volume_keys.versions(kv).items():
        if number in removed:
            volume_keys.delete(kv, versions)
    volume_removal.revoke_tenants(kv, removed)
    _raise_counters(kv, max([removed.highest, *(v.number for v in volumes.read_all(kv))]), 0)
    volumes.announce(kv)


def skip_ahead(kv: Writer) -> None:
    """Leave out the numbers and versions that may have been used since restored metadata."""
    counters = records.get_counters(kv)
    if counters.level < levels.VOLUMES:
        return
    used = (counter_of_key(versions[-1]) for versions in volume_keys.versions(kv).values())
    records.put_counters(
        kv,
        replace(
            counters,
            last_volume=min(counters.last_volume + NUMBER_SKIP, ALL_VOLUMES - 1),
            least_key=max([counters.least_key, *used]) + KEY_SKIP,
            volume_epoch=counters.volume_epoch and counters.volume_epoch + _EPOCH_SKIP,
        ),
    )


def _raise_counters(kv: Writer, last_volume: int, least_key: int) -> None:
    counters = records.get_counters(kv)
    raised = replace(
        counters,
        last_volume=max(counters.last_volume, last_volume),
        least_key=max(counters.least_key, least_key),
    )
    records.put_counters(kv, raised)
