"""The root group's records of volumes, and the commands that change them.

A volume's keys are secrets like those of the default volume, under versions that carry its number.
Every change raises `Counters.volume_epoch`, which the cluster map shows, so members learn of it
without the map naming any volume.
"""

from __future__ import annotations

from typing import ClassVar

from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.volumes import VOLUMES_MAX, Limits, Phase, Volume
from cfs.core.errors import NotFound, Refused, Retryable
from cfs.core.ids import ALL_VOLUMES, first_key_version
from cfs.core.kv import Reader, Writer
from cfs.core.root import records
from cfs.core.root.command import Command
from cfs.core.root.records import get_counters, number_key

PREFIX = b"v"


class AddVolume(Command, frozen=True, kw_only=True, tag="addvolume"):
    """Record a volume with the next number, and its first key, which is wrapped."""

    LEVEL: ClassVar[int] = levels.VOLUMES

    number: int
    name: str
    key: bytes
    now_ms: int


class SetVolume(Command, frozen=True, kw_only=True, tag="setvolume"):
    """Change a volume's limits, or make it ready by naming its root."""

    LEVEL: ClassVar[int] = levels.VOLUMES

    number: int
    root: int = 0
    limits: Limits | None = None


def read_all(kv: Reader) -> list[Volume]:
    """Return all volumes except the default one, oldest first."""
    return records.get_all(kv, Volume, PREFIX)


def read_ready(kv: Reader) -> list[Volume]:
    """Return the volumes that are neither being created nor being removed."""
    return [volume for volume in read_all(kv) if volume.phase == Phase.READY]


def find(kv: Reader, number: int) -> Volume | None:
    """Return the volume with a number, or None."""
    return records.get(kv, Volume, number_key(PREFIX, number))


def find_named(kv: Reader, name: str) -> Volume | None:
    """Return the volume with a name, or None."""
    return next((volume for volume in read_all(kv) if volume.name == name), None)


def require(kv: Reader, name: str) -> Volume:
    """Return a volume that is ready. Raises NotFound, Refused."""
    volume = find_named(kv, name)
    if volume is None:
        raise NotFound(f"there is no volume {name!r}; see cfs volume list")
    if volume.phase == Phase.CREATING:
        raise Refused(
            f"the volume {name} is incomplete: repeat the cfs volume create or the restore"
        )
    if volume.phase == Phase.REMOVING:
        raise Refused(f"the volume {name} is being removed: wait, or run cfs volume remove {name}")
    return volume


def put(kv: Writer, volume: Volume) -> None:
    """Store a volume's record, and announce the change."""
    kv.put(number_key(PREFIX, volume.number), records.encode(volume))
    announce(kv)


def announce(kv: Writer) -> None:
    """Record in the cluster map that volumes or their keys have changed."""
    records.bump(kv, volume_epoch=get_counters(kv).volume_epoch + 1)


def add(kv: Writer, command: AddVolume) -> int:
    """Apply `AddVolume`, and return the volume's number."""
    counters, volumes = get_counters(kv), read_all(kv)
    if command.number != counters.last_volume + 1 or any(v.name == command.name for v in volumes):
        raise Retryable("another volume was created meanwhile: try again")
    if len(volumes) >= VOLUMES_MAX:
        raise Refused(f"the limit of {VOLUMES_MAX} volumes is reached: remove some")
    if command.number >= ALL_VOLUMES:
        raise Refused(
            f"the cluster has used all {ALL_VOLUMES - 1} volume numbers: reuse an existing volume"
        )
    records.put_counters(kv, replace(counters, last_volume=command.number))
    records.put_secret(kv, records.volume_key_name(first_key_version(command.number)), command.key)
    volume = Volume(
        number=command.number, name=command.name, phase=Phase.CREATING, created_ms=command.now_ms
    )
    put(kv, volume)
    return command.number


def change(kv: Writer, command: SetVolume) -> int:
    """Apply `SetVolume`."""
    volume = find(kv, command.number)
    if volume is None or volume.phase == Phase.REMOVING:
        raise NotFound("the volume was removed meanwhile; see cfs volume list")
    if command.root:
        volume = replace(volume, root=command.root, phase=Phase.READY)
    put(kv, replace(volume, limits=command.limits or volume.limits))
    return 0


records.add_kind(Volume)
