"""The oldest key version that a shard accepts in new extents, for each volume.

The default volume's is `State.key_floor`. Another volume has a record once it has retired a key.
"""

from __future__ import annotations

from collections.abc import Iterable

from cfs.core.ids import DEFAULT_VOLUME, volume_of_key
from cfs.core.kv import Reader, Writer, prefix_end
from cfs.core.meta import keys
from cfs.core.meta.records import KEY_FLOOR, KeyFloor, State


def is_retired(kv: Reader, state: State, key_version: int) -> bool:
    """Return whether a key is older than the floor of its volume."""
    volume = volume_of_key(key_version)
    return key_version < (state.key_floor if volume == DEFAULT_VOLUME else _floor(kv, volume))


def read_all(kv: Reader) -> tuple[int, ...]:
    """Return the floors of the volumes other than the default one."""
    return tuple(KEY_FLOOR.decode(value).version for _, value in kv.scan(b"f", prefix_end(b"f")))


def raise_to(kv: Writer, floors: Iterable[int]) -> None:
    """Raise the floors of volumes other than the default one to these versions."""
    for version in floors:
        volume = volume_of_key(version)
        if version > _floor(kv, volume):
            kv.put(keys.key_floor(volume), KEY_FLOOR.encode(KeyFloor(version), 0))


def _floor(kv: Reader, volume: int) -> int:
    value = kv.get(keys.key_floor(volume))
    return 0 if value is None else KEY_FLOOR.decode(value).version
