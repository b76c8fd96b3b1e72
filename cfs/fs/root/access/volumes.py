"""Finds the volume of an S3 key, an export, a share or an SMB user."""

from __future__ import annotations

from cfs.core import levels
from cfs.core.api.volumes import DEFAULT_NAME, DIRECTORY
from cfs.core.errors import Refused
from cfs.core.ids import DEFAULT_VOLUME
from cfs.core.kv import Reader
from cfs.core.root import records, volumes

ALLOW_ADVICE = "run cfs gateway allow-volumes {name}, then restart the gateway"


def number_of(state: Reader, name: str) -> int:
    """Return the number of a ready volume; "" is the default one. Raises NotFound, Refused."""
    if name in ("", DEFAULT_NAME):
        return DEFAULT_VOLUME
    levels.require(levels.VOLUMES, records.get_counters(state).level, "--volume")
    return volumes.require(state, name).number


def number_at(state: Reader, path: str) -> int:
    """Return the number of the volume that a normalized path lies in. Raises NotFound, Refused."""
    top, name, *_ = (*path.split("/")[1:], "", "")
    if top != DIRECTORY.decode() or not records.get_counters(state).volume_epoch:
        return DEFAULT_VOLUME
    if not name:
        raise Refused(f"{path} holds all volumes: choose one with --volume")
    return volumes.require(state, name).number


def name_of(state: Reader, number: int) -> str:
    """Return the name of a volume for a listing."""
    if number == DEFAULT_VOLUME:
        return DEFAULT_NAME
    volume = volumes.find(state, number)
    return "(removed)" if volume is None else volume.name
